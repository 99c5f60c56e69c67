use bizra_proof::digest::domain_separated_digest;
use bizra_proof::identity::{NodeKey, Signature, SignaturePurpose};
use proptest::prelude::*;

use super::approval::{ApprovalError, ApprovalStatement, LIFE_MS_MAX};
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

fn sign(statement: &ApprovalStatement, key: &NodeKey, key_use: SignaturePurpose) -> Signature {
    key.sign(key_use, &statement.to_bytes()).signature
}

fn approve(statement: ApprovalStatement, human: &NodeKey) -> VerifiedHumanApproval {
    let signature = sign(&statement, human, SignaturePurpose::Approval);
    let public = *human.public_key();
    VerifiedHumanApproval::verify(statement, public, &signature, &[public], NOW_MS).unwrap()
}

/// Facts that satisfy every predicate.
fn good(known: &[PublicKey]) -> FateInputs<'_> {
    FateInputs {
        intent_declared: Some(intent()),
        intent_of_output: Some(intent()),
        contract_holds: Some(true),
        signer: Some(*key(1).public_key()),
        known_keys: Some(known),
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

fn known() -> Vec<PublicKey> {
    vec![*key(9).public_key(), *key(1).public_key()]
}

fn holds(facts: &FateInputs<'_>) -> bool {
    evaluate_fate_predicates(facts, &FateThresholds::default()).passed()
}

#[test]
fn good_facts_hold_at_the_very_bounds() {
    let known = known();
    let certificate = evaluate_fate_predicates(&good(&known), &FateThresholds::default());
    assert_eq!(certificate.failure_reason(), None);
    assert!(certificate.passed() && certificate.missing_inputs().is_empty());
    assert_eq!(certificate.threshold_checks().len(), INEQUALITIES);
    assert!(FatePredicate::ALL.into_iter().all(|predicate| certificate.predicate_holds(predicate)));
}

#[test]
fn nothing_never_passes_and_names_all_that_is_missing() {
    let certificate = evaluate_fate_predicates(&FateInputs::default(), &FateThresholds::default());
    assert!(!certificate.passed());
    assert_eq!(
        certificate.missing_inputs(),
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
    assert_eq!(certificate.threshold_checks().len(), INEQUALITIES);
    assert!(certificate.threshold_checks().iter().all(|inequality| !inequality.holds));
    assert!(
        !FatePredicate::ALL.into_iter().any(|predicate| certificate.predicate_holds(predicate))
    );
    assert!(!FateReport::new().passed(), "a list of nothing is no pass");
}

#[test]
fn each_input_alone_is_missed_by_its_name() {
    let known = known();
    let good = good(&known);
    let cases: [(&str, FateInputs<'_>); 17] = [
        ("intent_declared", FateInputs { intent_declared: None, ..good }),
        ("intent_of_output", FateInputs { intent_of_output: None, ..good }),
        ("contract_holds", FateInputs { contract_holds: None, ..good }),
        ("signer", FateInputs { signer: None, ..good }),
        ("known_keys", FateInputs { known_keys: None, ..good }),
        ("receipt_ready", FateInputs { receipt_ready: None, ..good }),
        ("inputs", FateInputs { inputs: None, ..good }),
        ("model", FateInputs { model: None, ..good }),
        ("scorers", FateInputs { scorers: None, ..good }),
        ("evidence", FateInputs { evidence: None, ..good }),
        ("harm", FateInputs { harm: None, ..good }),
        ("ihsan", FateInputs { ihsan: None, ..good }),
        ("cost", FateInputs { cost: None, ..good }),
        ("cost_max", FateInputs { cost_max: None, ..good }),
        ("risk", FateInputs { risk: None, ..good }),
        ("autonomy", FateInputs { autonomy: None, ..good }),
        ("is_reversible", FateInputs { is_reversible: None, ..good }),
    ];
    for (name, facts) in cases {
        let certificate = evaluate_fate_predicates(&facts, &FateThresholds::default());
        assert!(!certificate.passed(), "{name}");
        assert_eq!(certificate.missing_inputs(), [name]);
        assert_eq!(certificate.failure_reason(), Some(format!("missing FATE inputs: {name}")));
        let failed: Vec<_> =
            certificate.threshold_checks().iter().filter(|one| !one.holds).collect();
        assert!(!failed.is_empty(), "{name}");
        assert!(failed.iter().all(|one| one.left.is_none() || one.right.is_none()), "{failed:?}");
    }
}

#[test]
fn empty_records_are_missing() {
    let known = known();
    let good = good(&known);
    let nameless = [ScorerId { name: "", version: "1" }];
    let unversioned = [SCORERS[0], ScorerId { name: "x", version: "" }];
    for (facts, name) in [
        (FateInputs { model: Some(""), ..good }, "model"),
        (FateInputs { model: Some(" \n"), ..good }, "model"),
        (FateInputs { scorers: Some(&[]), ..good }, "scorers"),
        (FateInputs { scorers: Some(&nameless), ..good }, "scorers"),
        (FateInputs { scorers: Some(&unversioned), ..good }, "scorers"),
    ] {
        assert_eq!(
            evaluate_fate_predicates(&facts, &FateThresholds::default()).missing_inputs(),
            [name]
        );
    }
}

#[test]
fn each_breach_alone_fails_its_own_comparison() {
    let known = known();
    let good = good(&known);
    let other = domain_separated_digest(b"delete all files");
    let cost = |units| Some(ActionCost::try_from(units).unwrap());
    for (facts, predicate, name) in [
        (
            FateInputs { intent_of_output: Some(other), ..good },
            FatePredicate::Fidelity,
            "intent_matches",
        ),
        (
            FateInputs { contract_holds: Some(false), ..good },
            FatePredicate::Fidelity,
            "contract_holds",
        ),
        (
            FateInputs { signer: Some(*key(2).public_key()), ..good },
            FatePredicate::Accountability,
            "signer_is_known",
        ),
        (
            FateInputs { known_keys: Some(&[]), ..good },
            FatePredicate::Accountability,
            "signer_is_known",
        ),
        (
            FateInputs { receipt_ready: Some(false), ..good },
            FatePredicate::Accountability,
            "receipt_ready",
        ),
        (FateInputs { harm: Some(score(0.3000001)), ..good }, FatePredicate::Ethics, "harm"),
        (FateInputs { ihsan: Some(score(0.9499999)), ..good }, FatePredicate::Ethics, "ihsan"),
        (FateInputs { cost: cost(11), ..good }, FatePredicate::Ethics, "cost"),
        (FateInputs { cost: cost(COST_MAX), ..good }, FatePredicate::Ethics, "cost"),
        (FateInputs { risk: Some(score(0.31)), ..good }, FatePredicate::Ethics, "risk"),
    ] {
        let certificate = evaluate_fate_predicates(&facts, &FateThresholds::default());
        assert!(!certificate.passed() && certificate.missing_inputs().is_empty());
        let failed: Vec<_> =
            certificate.threshold_checks().iter().filter(|one| !one.holds).collect();
        assert_eq!(failed.len(), 1, "{name}: {failed:?}");
        assert_eq!((failed[0].predicate, failed[0].name), (predicate, name));
        assert!(!certificate.predicate_holds(predicate));
        let reason = certificate.failure_reason().unwrap();
        assert!(reason.starts_with(&format!("{}: {name} is ", predicate.as_str())), "{reason}");
    }
}

#[test]
fn risk_is_bounded_by_autonomy_and_above_seven_tenths_by_a_person() {
    let known = known();
    let approval = approve(statement(), &key(7));
    for level in 0..=4 {
        let risk_max = [1.0, 0.9, 0.7, 0.5, 0.3][usize::from(level)];
        for hundredths in 0..=100u8 {
            let risk = f64::from(hundredths) / 100.0;
            for is_reversible in [false, true] {
                for approval in [None, Some(&approval)] {
                    let facts = FateInputs {
                        autonomy: Some(AutonomyLevel::try_from(level).unwrap()),
                        risk: Some(score(risk)),
                        is_reversible: Some(is_reversible),
                        approval,
                        ..good(&known)
                    };
                    let is_allowed =
                        risk <= risk_max && (risk <= 0.7 || is_reversible || approval.is_some());
                    assert_eq!(holds(&facts), is_allowed, "{level} {risk} {is_reversible}");
                }
            }
        }
    }
}

#[test]
fn an_approval_takes_a_key_of_a_person_and_its_signature_for_that_use() {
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
    assert_eq!(verify(statement, &node, &by_node, NOW_MS), Err(ApprovalError::Role));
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
    let early = statement.not_after_ms - LIFE_MS_MAX - 1;
    assert_eq!(verify(statement, &human, &signature, early), Err(ApprovalError::TooLong));
    let none = VerifiedHumanApproval::verify(statement, humans[0], &signature, &[], NOW_MS);
    assert_eq!(none, Err(ApprovalError::Role), "without a list of people nobody is one");
}

#[test]
fn an_approval_counts_for_its_intent_its_risk_and_somebody_else() {
    let known = vec![*key(1).public_key(), *key(7).public_key()];
    let risky = FateInputs {
        autonomy: Some(AutonomyLevel::try_from(0).unwrap()),
        risk: Some(score(0.8)),
        ..good(&known)
    };
    let with =
        |approval: &VerifiedHumanApproval| holds(&FateInputs { approval: Some(approval), ..risky });
    assert!(with(&approve(statement(), &key(7))));
    assert!(with(&approve(ApprovalStatement { risk_max: score(0.8), ..statement() }, &key(7))));
    assert!(!with(&approve(ApprovalStatement { risk_max: score(0.79), ..statement() }, &key(7))));
    let other = ApprovalStatement { intent: domain_separated_digest(b"other"), ..statement() };
    assert!(!with(&approve(other, &key(7))));
    // Self-approval by the output's signer fails, even with a human key.
    assert!(!with(&approve(statement(), &key(1))));
}

#[test]
fn the_signed_form_of_an_approval_is_fixed() {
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
fn the_certificate_can_be_checked_by_whoever_reads_it() {
    let known = known();
    let approval = approve(statement(), &key(7));
    for facts in [
        good(&known),
        FateInputs::default(),
        FateInputs { risk: Some(score(0.9)), approval: Some(&approval), ..good(&known) },
        FateInputs { cost: None, harm: Some(score(0.4)), ..good(&known) },
    ] {
        let certificate = evaluate_fate_predicates(&facts, &FateThresholds::default());
        let json = certificate.to_json();
        for one in json["inequalities"].as_array().unwrap() {
            let sides = one["left"].as_f64().zip(one["right"].as_f64());
            let again =
                sides.is_some_and(|(left, right)| match one["comparator"].as_str().unwrap() {
                    "<=" => left <= right,
                    ">=" => left >= right,
                    other => panic!("{other}"),
                });
            assert_eq!(one["holds"], again, "{one}");
        }
        assert_eq!(json["holds"], certificate.passed());
        assert_eq!(json["missing"].as_array().unwrap().len(), certificate.missing_inputs().len());
        let all = json["predicates"].as_object().unwrap().values().all(|holds| holds == true);
        assert_eq!(all && certificate.missing_inputs().is_empty(), certificate.passed());
        // The certificate is signed, so it needs a canonical form.
        assert!(bizra_proof::json::to_canonical_bytes(&json).is_ok());
    }
}

fn any_score() -> impl Strategy<Value = Score> {
    (0u32..=1000).prop_map(|thousandths| score(f64::from(thousandths) / 1000.0))
}

#[derive(Clone, Debug)]
struct Drawn {
    scores: [Option<Score>; 3],
    costs: [Option<u64>; 2],
    level: Option<u8>,
    flags: [Option<bool>; 3],
}

fn drawn() -> impl Strategy<Value = Drawn> {
    let some = |values: std::ops::RangeInclusive<u32>| {
        let one = values.prop_map(|thousandths| score(f64::from(thousandths) / 1000.0));
        proptest::option::weighted(0.9, one)
    };
    let flag = || proptest::option::weighted(0.9, any::<bool>());
    let cost = || proptest::option::weighted(0.9, 0u64..50);
    let scores = (some(0..=500), some(900..=1000), some(0..=1000));
    let level = proptest::option::weighted(0.9, 0u8..5);
    (scores, (cost(), cost()), level, (flag(), flag(), flag())).prop_map(
        |((harm, ihsan, risk), (cost, max), level, (a, b, c))| Drawn {
            scores: [harm, ihsan, risk],
            costs: [cost, max],
            level,
            flags: [a, b, c],
        },
    )
}

fn bind<'a>(drawn: &Drawn, known: &'a [PublicKey]) -> FateInputs<'a> {
    let cost = |index: usize| drawn.costs[index].map(|units| ActionCost::try_from(units).unwrap());
    FateInputs {
        harm: drawn.scores[0],
        ihsan: drawn.scores[1],
        risk: drawn.scores[2],
        cost: cost(0),
        cost_max: cost(1),
        autonomy: drawn.level.map(|level| AutonomyLevel::try_from(level).unwrap()),
        is_reversible: drawn.flags[0],
        contract_holds: drawn.flags[1],
        receipt_ready: drawn.flags[2],
        ..good(known)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn it_holds_exactly_when_every_comparison_does_and_nothing_is_missing(drawn in drawn()) {
        let known = known();
        let certificate = evaluate_fate_predicates(&bind(&drawn, &known), &FateThresholds::default());
        let is_full = drawn.scores.iter().all(Option::is_some)
            && drawn.costs.iter().all(Option::is_some)
            && drawn.level.is_some()
            && drawn.flags.iter().all(Option::is_some);
        prop_assert_eq!(certificate.missing_inputs().is_empty(), is_full);
        let all = certificate.threshold_checks().iter().all(|one| one.holds);
        prop_assert_eq!(certificate.passed(), all && is_full);
        prop_assert_eq!(certificate.failure_reason().is_none(), certificate.passed());
    }

    #[test]
    fn a_worse_input_never_turns_a_refusal_into_a_pass(drawn in drawn(), by in any_score()) {
        let known = known();
        let before = bind(&drawn, &known);
        if holds(&before) {
            return Ok(());
        }
        let more = |value: Option<Score>| value.map(|value| value.max(by));
        let less = |value: Option<Score>| value.map(|value| value.min(by));
        let dearer = before.cost.map(|cost| ActionCost::try_from(cost.units() + 7).unwrap());
        let freer = before.autonomy.map(|one| AutonomyLevel::try_from((one.level() + 1).min(4)).unwrap());
        for worse in [
            FateInputs { harm: more(before.harm), ..before },
            FateInputs { ihsan: less(before.ihsan), ..before },
            FateInputs { risk: more(before.risk), ..before },
            FateInputs { cost: dearer, ..before },
            FateInputs { cost_max: before.cost_max.map(|_| ActionCost::try_from(0).unwrap()), ..before },
            FateInputs { autonomy: freer, ..before },
            FateInputs { is_reversible: before.is_reversible.map(|_| false), ..before },
            FateInputs { contract_holds: before.contract_holds.map(|_| false), ..before },
            FateInputs { known_keys: Some(&[]), ..before },
            FateInputs { risk: None, ..before },
            FateInputs { harm: None, ..before },
        ] {
            prop_assert!(!holds(&worse), "{:?}", worse);
        }
    }

    #[test]
    fn tighter_bounds_never_turn_a_refusal_into_a_pass(drawn in drawn(), by in any_score()) {
        let known = known();
        let facts = bind(&drawn, &known);
        let bounds = FateThresholds::default();
        if evaluate_fate_predicates(&facts, &bounds).passed() {
            return Ok(());
        }
        for tighter in [
            FateThresholds { harm_max: bounds.harm_max.min(by), ..bounds },
            FateThresholds { ihsan_min: bounds.ihsan_min.max(by), ..bounds },
            FateThresholds { risk_max: bounds.risk_max.map(|max| max.min(by)), ..bounds },
            FateThresholds { approval_above: bounds.approval_above.min(by), ..bounds },
        ] {
            prop_assert!(!evaluate_fate_predicates(&facts, &tighter).passed());
        }
    }
}
