use bizra_proof::digest::domain_separated_digest;
use bizra_proof::identity::{NodeKey, Signature, SignaturePurpose};
use proptest::prelude::*;

use super::approval::{ApprovalError, ApprovalStatement, LIFETIME_MS_MAX};
use super::*;

const NOW_MS: u64 = 1_750_000_000_000;

const SCORERS: &[ScorerId<'_>] = &[ScorerId { name: "harm-patterns", version: "1" }];

fn score(value: f64) -> Score {
    Score::try_from(value).unwrap()
}

fn key(seed: u8) -> NodeKey {
    NodeKey::from_secret(&[seed; 32])
}

fn intent() -> Digest {
    domain_separated_digest(b"summarise the report")
}

fn statement() -> ApprovalStatement {
    ApprovalStatement { intent: intent(), risk_max: Score::ONE, not_after_ms: NOW_MS + 1000 }
}

fn sign(statement: &ApprovalStatement, key: &NodeKey, purpose: SignaturePurpose) -> Signature {
    key.sign(purpose, &statement.to_bytes()).signature
}

fn approve(statement: ApprovalStatement, human: &NodeKey) -> VerifiedHumanApproval {
    let signature = sign(&statement, human, SignaturePurpose::Approval);
    let public = *human.public_key();
    VerifiedHumanApproval::verify(statement, public, &signature, &[public], NOW_MS).unwrap()
}

/// Facts that satisfy every predicate.
fn passing_inputs(known_keys: &[PublicKey]) -> FateInputs<'_> {
    FateInputs {
        intent_declared: Some(intent()),
        intent_of_output: Some(intent()),
        contract_holds: Some(true),
        signer: Some(*key(1).public_key()),
        known_keys: Some(known_keys),
        receipt_ready: Some(true),
        inputs: Some(domain_separated_digest(b"inputs")),
        model: Some("tiny"),
        scorers: Some(SCORERS),
        evidence: Some(domain_separated_digest(b"evidence")),
        harm: Some(score(0.3)),
        ihsan: Some(score(0.95)),
        cost: Some(ActionCost::try_from(10).unwrap()),
        cost_max: Some(ActionCost::try_from(10).unwrap()),
        autonomy: Some(AutonomyLevel::try_from(4).unwrap()),
        risk: Some(score(0.3)),
        is_reversible: Some(false),
        approval: None,
    }
}

fn known_keys() -> Vec<PublicKey> {
    vec![*key(9).public_key(), *key(1).public_key()]
}

fn passes(inputs: &FateInputs<'_>) -> bool {
    evaluate_fate_predicates(inputs, &FateThresholds::default()).passed()
}

#[test]
fn inputs_exactly_at_the_thresholds_pass() {
    let known_keys = known_keys();
    let report = evaluate_fate_predicates(&passing_inputs(&known_keys), &FateThresholds::default());
    assert_eq!(report.failure_reason(), None);
    assert!(report.passed() && report.missing_inputs().is_empty());
    assert_eq!(report.threshold_checks().len(), THRESHOLD_CHECK_COUNT);
    assert!(FatePredicate::ALL.into_iter().all(|predicate| report.predicate_holds(predicate)));
}

#[test]
fn empty_inputs_fail_and_are_all_reported_missing() {
    let report = evaluate_fate_predicates(&FateInputs::default(), &FateThresholds::default());
    assert!(!report.passed());
    assert_eq!(
        report.missing_inputs(),
        [
            "intent_declared",
            "intent_of_output",
            "contract_holds",
            "signer",
            "known_keys",
            "receipt_ready",
            "inputs",
            "model",
            "scorers",
            "evidence",
            "harm",
            "ihsan",
            "cost",
            "cost_max",
            "risk",
            "autonomy",
            "is_reversible",
        ]
    );
    assert_eq!(report.threshold_checks().len(), THRESHOLD_CHECK_COUNT);
    assert!(report.threshold_checks().iter().all(|check| !check.holds));
    assert!(!FatePredicate::ALL.into_iter().any(|predicate| report.predicate_holds(predicate)));
    assert!(!FateReport::new().passed(), "a report without checks must not pass");
}

#[test]
fn each_missing_input_is_reported_by_name() {
    let known_keys = known_keys();
    let passing = passing_inputs(&known_keys);
    let cases: [(&str, FateInputs<'_>); 17] = [
        ("intent_declared", FateInputs { intent_declared: None, ..passing }),
        ("intent_of_output", FateInputs { intent_of_output: None, ..passing }),
        ("contract_holds", FateInputs { contract_holds: None, ..passing }),
        ("signer", FateInputs { signer: None, ..passing }),
        ("known_keys", FateInputs { known_keys: None, ..passing }),
        ("receipt_ready", FateInputs { receipt_ready: None, ..passing }),
        ("inputs", FateInputs { inputs: None, ..passing }),
        ("model", FateInputs { model: None, ..passing }),
        ("scorers", FateInputs { scorers: None, ..passing }),
        ("evidence", FateInputs { evidence: None, ..passing }),
        ("harm", FateInputs { harm: None, ..passing }),
        ("ihsan", FateInputs { ihsan: None, ..passing }),
        ("cost", FateInputs { cost: None, ..passing }),
        ("cost_max", FateInputs { cost_max: None, ..passing }),
        ("risk", FateInputs { risk: None, ..passing }),
        ("autonomy", FateInputs { autonomy: None, ..passing }),
        ("is_reversible", FateInputs { is_reversible: None, ..passing }),
    ];
    for (name, inputs) in cases {
        let report = evaluate_fate_predicates(&inputs, &FateThresholds::default());
        assert!(!report.passed(), "{name}");
        assert_eq!(report.missing_inputs(), [name]);
        assert_eq!(report.failure_reason(), Some(format!("missing FATE inputs: {name}")));
        let failed: Vec<_> =
            report.threshold_checks().iter().filter(|check| !check.holds).collect();
        assert!(!failed.is_empty(), "{name}");
        assert!(
            failed.iter().all(|check| check.left.is_none() || check.right.is_none()),
            "{failed:?}"
        );
    }
}

#[test]
fn blank_model_or_scorers_count_as_missing() {
    let known_keys = known_keys();
    let passing = passing_inputs(&known_keys);
    let nameless = [ScorerId { name: "", version: "1" }];
    let unversioned = [SCORERS[0], ScorerId { name: "x", version: "" }];
    for (inputs, name) in [
        (FateInputs { model: Some(""), ..passing }, "model"),
        (FateInputs { model: Some(" \n"), ..passing }, "model"),
        (FateInputs { scorers: Some(&[]), ..passing }, "scorers"),
        (FateInputs { scorers: Some(&nameless), ..passing }, "scorers"),
        (FateInputs { scorers: Some(&unversioned), ..passing }, "scorers"),
    ] {
        assert_eq!(
            evaluate_fate_predicates(&inputs, &FateThresholds::default()).missing_inputs(),
            [name]
        );
    }
}

#[test]
fn each_violation_fails_only_its_own_check() {
    let known_keys = known_keys();
    let passing = passing_inputs(&known_keys);
    let other = domain_separated_digest(b"delete all files");
    let cost = |units| Some(ActionCost::try_from(units).unwrap());
    for (inputs, predicate, name) in [
        (
            FateInputs { intent_of_output: Some(other), ..passing },
            FatePredicate::Fidelity,
            "intent_matches",
        ),
        (
            FateInputs { contract_holds: Some(false), ..passing },
            FatePredicate::Fidelity,
            "contract_holds",
        ),
        (
            FateInputs { signer: Some(*key(2).public_key()), ..passing },
            FatePredicate::Accountability,
            "signer_is_known",
        ),
        (
            FateInputs { known_keys: Some(&[]), ..passing },
            FatePredicate::Accountability,
            "signer_is_known",
        ),
        (
            FateInputs { receipt_ready: Some(false), ..passing },
            FatePredicate::Accountability,
            "receipt_ready",
        ),
        (FateInputs { harm: Some(score(0.3000001)), ..passing }, FatePredicate::Ethics, "harm"),
        (FateInputs { ihsan: Some(score(0.9499999)), ..passing }, FatePredicate::Ethics, "ihsan"),
        (FateInputs { cost: cost(11), ..passing }, FatePredicate::Ethics, "cost"),
        (FateInputs { cost: cost(COST_MAX), ..passing }, FatePredicate::Ethics, "cost"),
        (FateInputs { risk: Some(score(0.31)), ..passing }, FatePredicate::Ethics, "risk"),
    ] {
        let report = evaluate_fate_predicates(&inputs, &FateThresholds::default());
        assert!(!report.passed() && report.missing_inputs().is_empty());
        let failed: Vec<_> =
            report.threshold_checks().iter().filter(|check| !check.holds).collect();
        assert_eq!(failed.len(), 1, "{name}: {failed:?}");
        assert_eq!((failed[0].predicate, failed[0].name), (predicate, name));
        assert!(!report.predicate_holds(predicate));
        let reason = report.failure_reason().unwrap();
        assert!(reason.starts_with(&format!("{}: {name} is ", predicate.as_str())), "{reason}");
    }
}

#[test]
fn risk_is_capped_by_autonomy_and_high_irreversible_risk_needs_approval() {
    let known_keys = known_keys();
    let approval = approve(statement(), &key(7));
    for level in 0..=4 {
        let risk_max = [1.0, 0.9, 0.7, 0.5, 0.3][usize::from(level)];
        for hundredths in 0..=100u8 {
            let risk = f64::from(hundredths) / 100.0;
            for is_reversible in [false, true] {
                for approval in [None, Some(&approval)] {
                    let inputs = FateInputs {
                        autonomy: Some(AutonomyLevel::try_from(level).unwrap()),
                        risk: Some(score(risk)),
                        is_reversible: Some(is_reversible),
                        approval,
                        ..passing_inputs(&known_keys)
                    };
                    let is_allowed =
                        risk <= risk_max && (risk <= 0.7 || is_reversible || approval.is_some());
                    assert_eq!(passes(&inputs), is_allowed, "{level} {risk} {is_reversible}");
                }
            }
        }
    }
}

#[test]
fn approval_requires_approver_key_valid_signature_and_expiry() {
    let (human, node) = (key(7), key(8));
    let humans = [*human.public_key()];
    let statement = statement();
    let verify = |statement: ApprovalStatement, key: &NodeKey, signature: &Signature, now_ms| {
        VerifiedHumanApproval::verify(statement, *key.public_key(), signature, &humans, now_ms)
    };
    let signature = sign(&statement, &human, SignaturePurpose::Approval);
    assert!(verify(statement, &human, &signature, NOW_MS).is_ok());
    assert!(verify(statement, &human, &signature, statement.not_after_ms).is_ok());

    let by_node = sign(&statement, &node, SignaturePurpose::Approval);
    assert_eq!(verify(statement, &node, &by_node, NOW_MS), Err(ApprovalError::NotAnApprover));
    assert_eq!(verify(statement, &human, &by_node, NOW_MS), Err(ApprovalError::Signature));
    // Signatures for `identity.sign` or envelopes are not valid approvals.
    for other in [SignaturePurpose::Message, SignaturePurpose::Envelope] {
        let signature = sign(&statement, &human, other);
        assert_eq!(verify(statement, &human, &signature, NOW_MS), Err(ApprovalError::Signature));
    }
    for changed in [
        ApprovalStatement { intent: domain_separated_digest(b"x"), ..statement },
        ApprovalStatement { risk_max: score(0.5), ..statement },
        ApprovalStatement { not_after_ms: statement.not_after_ms + 1, ..statement },
    ] {
        assert_eq!(verify(changed, &human, &signature, NOW_MS), Err(ApprovalError::Signature));
    }
    let late = statement.not_after_ms + 1;
    assert_eq!(verify(statement, &human, &signature, late), Err(ApprovalError::Expired));
    let early = statement.not_after_ms - LIFETIME_MS_MAX - 1;
    assert_eq!(verify(statement, &human, &signature, early), Err(ApprovalError::LifetimeTooLong));
    let without_approvers =
        VerifiedHumanApproval::verify(statement, humans[0], &signature, &[], NOW_MS);
    assert_eq!(
        without_approvers,
        Err(ApprovalError::NotAnApprover),
        "an empty approver list accepts no key"
    );
}

#[test]
fn approval_must_cover_intent_and_risk_and_not_be_self_signed() {
    let known_keys = vec![*key(1).public_key(), *key(7).public_key()];
    let risky = FateInputs {
        autonomy: Some(AutonomyLevel::try_from(0).unwrap()),
        risk: Some(score(0.8)),
        ..passing_inputs(&known_keys)
    };
    let passes_with = |approval: &VerifiedHumanApproval| {
        passes(&FateInputs { approval: Some(approval), ..risky })
    };
    assert!(passes_with(&approve(statement(), &key(7))));
    assert!(passes_with(&approve(
        ApprovalStatement { risk_max: score(0.8), ..statement() },
        &key(7)
    )));
    assert!(!passes_with(&approve(
        ApprovalStatement { risk_max: score(0.79), ..statement() },
        &key(7)
    )));
    let other = ApprovalStatement { intent: domain_separated_digest(b"other"), ..statement() };
    assert!(!passes_with(&approve(other, &key(7))));
    // Self-approval by the output's signer fails, even with a human key.
    assert!(!passes_with(&approve(statement(), &key(1))));
}

#[test]
fn approval_signing_bytes_are_stable() {
    let bytes = statement().to_bytes();
    let expected = format!(
        "{{\"intent\":\"{}\",\"not_after_ms\":\"1750000001000\",\"risk_max\":1}}",
        intent().to_hex()
    );
    assert_eq!(String::from_utf8(bytes).unwrap(), expected);
}

#[test]
fn levels_and_costs_out_of_range_are_refused() {
    assert_eq!(AutonomyLevel::try_from(5), Err(InvalidAutonomyLevel(5)));
    assert_eq!(AutonomyLevel::try_from(4).unwrap().level(), 4);
    assert_eq!(ActionCost::try_from(COST_MAX + 1), Err(ActionCostTooLargeError(COST_MAX + 1)));
    assert_eq!(ActionCost::try_from(COST_MAX).unwrap().units(), COST_MAX);
}

#[test]
fn report_can_be_rechecked_from_its_json() {
    let known_keys = known_keys();
    let approval = approve(statement(), &key(7));
    for inputs in [
        passing_inputs(&known_keys),
        FateInputs::default(),
        FateInputs {
            risk: Some(score(0.9)),
            approval: Some(&approval),
            ..passing_inputs(&known_keys)
        },
        FateInputs { cost: None, harm: Some(score(0.4)), ..passing_inputs(&known_keys) },
    ] {
        let report = evaluate_fate_predicates(&inputs, &FateThresholds::default());
        let json = report.to_json();
        for check in json["inequalities"].as_array().unwrap() {
            let operands = check["left"].as_f64().zip(check["right"].as_f64());
            let recomputed =
                operands.is_some_and(|(left, right)| match check["comparator"].as_str().unwrap() {
                    "<=" => left <= right,
                    ">=" => left >= right,
                    other => panic!("{other}"),
                });
            assert_eq!(check["holds"], recomputed, "{check}");
        }
        assert_eq!(json["holds"], report.passed());
        assert_eq!(json["missing"].as_array().unwrap().len(), report.missing_inputs().len());
        let all_hold = json["predicates"].as_object().unwrap().values().all(|holds| holds == true);
        assert_eq!(all_hold && report.missing_inputs().is_empty(), report.passed());
        // The report is signed, so it needs a canonical form.
        assert!(bizra_proof::json::to_canonical_bytes(&json).is_ok());
    }
}

fn any_score() -> impl Strategy<Value = Score> {
    (0u32..=1000).prop_map(|thousandths| score(f64::from(thousandths) / 1000.0))
}

#[derive(Clone, Debug)]
struct ArbitraryFateParams {
    scores: [Option<Score>; 3],
    costs: [Option<u64>; 2],
    level: Option<u8>,
    flags: [Option<bool>; 3],
}

fn any_params() -> impl Strategy<Value = ArbitraryFateParams> {
    let optional_score = |values: std::ops::RangeInclusive<u32>| {
        let strategy = values.prop_map(|thousandths| score(f64::from(thousandths) / 1000.0));
        proptest::option::weighted(0.9, strategy)
    };
    let flag = || proptest::option::weighted(0.9, any::<bool>());
    let cost = || proptest::option::weighted(0.9, 0u64..50);
    let scores = (optional_score(0..=500), optional_score(900..=1000), optional_score(0..=1000));
    let level = proptest::option::weighted(0.9, 0u8..5);
    (scores, (cost(), cost()), level, (flag(), flag(), flag())).prop_map(
        |((harm, ihsan, risk), (cost, max), level, (a, b, c))| ArbitraryFateParams {
            scores: [harm, ihsan, risk],
            costs: [cost, max],
            level,
            flags: [a, b, c],
        },
    )
}

fn inputs_from_params<'a>(
    params: &ArbitraryFateParams,
    known_keys: &'a [PublicKey],
) -> FateInputs<'a> {
    let cost = |index: usize| params.costs[index].map(|units| ActionCost::try_from(units).unwrap());
    FateInputs {
        harm: params.scores[0],
        ihsan: params.scores[1],
        risk: params.scores[2],
        cost: cost(0),
        cost_max: cost(1),
        autonomy: params.level.map(|level| AutonomyLevel::try_from(level).unwrap()),
        is_reversible: params.flags[0],
        contract_holds: params.flags[1],
        receipt_ready: params.flags[2],
        ..passing_inputs(known_keys)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn passes_iff_all_checks_hold_and_no_input_is_missing(params in any_params()) {
        let known_keys = known_keys();
        let report = evaluate_fate_predicates(&inputs_from_params(&params, &known_keys), &FateThresholds::default());
        let is_complete = params.scores.iter().all(Option::is_some)
            && params.costs.iter().all(Option::is_some)
            && params.level.is_some()
            && params.flags.iter().all(Option::is_some);
        prop_assert_eq!(report.missing_inputs().is_empty(), is_complete);
        let all_hold = report.threshold_checks().iter().all(|check| check.holds);
        prop_assert_eq!(report.passed(), all_hold && is_complete);
        prop_assert_eq!(report.failure_reason().is_none(), report.passed());
    }

    #[test]
    fn a_worse_input_never_turns_a_refusal_into_a_pass(params in any_params(), bound in any_score()) {
        let known_keys = known_keys();
        let before = inputs_from_params(&params, &known_keys);
        if passes(&before) {
            return Ok(());
        }
        let raise = |value: Option<Score>| value.map(|value| value.max(bound));
        let lower = |value: Option<Score>| value.map(|value| value.min(bound));
        let higher_cost = before.cost.map(|cost| ActionCost::try_from(cost.units() + 7).unwrap());
        let higher_autonomy = before.autonomy.map(|autonomy| AutonomyLevel::try_from((autonomy.level() + 1).min(4)).unwrap());
        for worse in [
            FateInputs { harm: raise(before.harm), ..before },
            FateInputs { ihsan: lower(before.ihsan), ..before },
            FateInputs { risk: raise(before.risk), ..before },
            FateInputs { cost: higher_cost, ..before },
            FateInputs { cost_max: before.cost_max.map(|_| ActionCost::try_from(0).unwrap()), ..before },
            FateInputs { autonomy: higher_autonomy, ..before },
            FateInputs { is_reversible: before.is_reversible.map(|_| false), ..before },
            FateInputs { contract_holds: before.contract_holds.map(|_| false), ..before },
            FateInputs { known_keys: Some(&[]), ..before },
            FateInputs { risk: None, ..before },
            FateInputs { harm: None, ..before },
        ] {
            prop_assert!(!passes(&worse), "{:?}", worse);
        }
    }

    #[test]
    fn tighter_bounds_never_turn_a_refusal_into_a_pass(params in any_params(), bound in any_score()) {
        let known_keys = known_keys();
        let inputs = inputs_from_params(&params, &known_keys);
        let thresholds = FateThresholds::default();
        if evaluate_fate_predicates(&inputs, &thresholds).passed() {
            return Ok(());
        }
        for tighter in [
            FateThresholds { harm_max: thresholds.harm_max.min(bound), ..thresholds },
            FateThresholds { ihsan_min: thresholds.ihsan_min.max(bound), ..thresholds },
            FateThresholds { risk_max: thresholds.risk_max.map(|max| max.min(bound)), ..thresholds },
            FateThresholds { approval_above: thresholds.approval_above.min(bound), ..thresholds },
        ] {
            prop_assert!(!evaluate_fate_predicates(&inputs, &tighter).passed());
        }
    }
}
