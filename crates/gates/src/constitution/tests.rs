//! Adversarial tests of constitution documents.

use super::*;

fn score(value: f64) -> Score {
    Score::try_from(value).unwrap()
}

fn compliant_inputs() -> ConstitutionRuleInputs {
    ConstitutionRuleInputs {
        ihsan: Some(score(0.97)),
        snr: Some(score(0.9)),
        has_signature: true,
        has_provenance: true,
    }
}

fn parse_error(text: &str) -> String {
    Constitution::parse("site.toml", text).unwrap_err().to_string()
}

#[test]
fn the_default_document_has_the_published_values() {
    let constitution = Constitution::default();
    assert_eq!(constitution.version(), "1.0.0");
    assert_eq!(constitution.ihsan_threshold(), score(0.95));
    assert_eq!(constitution.document().ihsan.target, score(0.99));
    assert_eq!(constitution.snr_threshold(), score(0.85));
    let ids: Vec<_> = constitution.rules().iter().map(|rule| rule.id.as_str()).collect();
    assert_eq!(ids, ["IHSAN_001", "SNR_001", "CRYPTO_001", "PROV_001", "BFT_001", "HARM_001"]);
    assert_eq!(constitution.harm_score_max(), score(0.3));
    assert_eq!(constitution.document().autonomy.risk_max, [1.0, 0.9, 0.7, 0.5, 0.3].map(score));
    assert_eq!(constitution.rules()[3].enforcement, Enforcement::Advisory);
}

#[test]
fn the_digest_depends_on_the_values_and_not_on_the_text() {
    let default = Constitution::default();
    let reworded = DEFAULT_TOML.replace("0.85\n", "0.850 # same number\n");
    assert_ne!(reworded, DEFAULT_TOML);
    assert_eq!(Constitution::parse("x", &reworded).unwrap().digest(), default.digest());
    let tightened = DEFAULT_TOML.replace("0.85\n", "0.86\n");
    assert_ne!(Constitution::parse("x", &tightened).unwrap().digest(), default.digest());
    let strict_ihsan = DEFAULT_TOML.replacen("ihsan = \"advisory\"", "ihsan = \"strict\"", 1);
    assert_ne!(Constitution::parse("x", &strict_ihsan).unwrap().digest(), default.digest());
}

#[test]
fn passing_inputs_are_compliant() {
    assert_eq!(
        Constitution::default().check_rules(&compliant_inputs()).verdict,
        ConstitutionVerdict::Compliant
    );
    let without_provenance = ConstitutionRuleInputs { has_provenance: false, ..compliant_inputs() };
    let compliance = Constitution::default().check_rules(&without_provenance);
    assert_eq!(compliance.verdict, ConstitutionVerdict::Compliant, "provenance is advisory");
    assert_eq!(compliance.checks[3].passed, Some(false));
}

#[test]
fn a_missing_input_is_never_compliant() {
    let constitution = Constitution::default();
    for inputs in [
        ConstitutionRuleInputs { ihsan: None, ..compliant_inputs() },
        ConstitutionRuleInputs { snr: None, ..compliant_inputs() },
        ConstitutionRuleInputs { ihsan: None, snr: None, ..compliant_inputs() },
    ] {
        assert_eq!(
            constitution.check_rules(&inputs).verdict,
            ConstitutionVerdict::Indeterminate,
            "{inputs:?}"
        );
    }
    let report = constitution.check_rules(&ConstitutionRuleInputs::default());
    assert_eq!(
        report.verdict,
        ConstitutionVerdict::Violation,
        "a missing signature is a violation, not an unknown input"
    );
    assert_eq!(report.checks[0].passed, None);
}

#[test]
fn strict_violation_takes_precedence_over_missing_inputs() {
    let constitution = Constitution::default();
    for inputs in [
        ConstitutionRuleInputs { ihsan: Some(score(0.949)), ..compliant_inputs() },
        ConstitutionRuleInputs { snr: Some(score(0.849)), ihsan: None, ..compliant_inputs() },
        ConstitutionRuleInputs { ihsan: Some(score(0.1)), snr: None, ..compliant_inputs() },
        ConstitutionRuleInputs { has_signature: false, ..compliant_inputs() },
    ] {
        assert_eq!(
            constitution.check_rules(&inputs).verdict,
            ConstitutionVerdict::Violation,
            "{inputs:?}"
        );
    }
}

#[test]
fn verdict_is_indeterminate_when_no_rule_applies() {
    let retarget_to_proposal = |target: &str| DEFAULT_TOML.replace(target, "target = \"proposal\"");
    let text = retarget_to_proposal("target = \"output\"").replace("\"envelope\"", "\"proposal\"");
    assert!(
        text.contains("target = \"message\""),
        "a message rule remains, which check_rules skips"
    );
    let constitution = Constitution::parse("x", &text).unwrap();
    assert_eq!(
        constitution.check_rules(&compliant_inputs()).verdict,
        ConstitutionVerdict::Indeterminate
    );
}

#[test]
fn unknown_missing_and_mistyped_keys_are_refused_with_file_and_key() {
    let unknown = parse_error(&format!("{DEFAULT_TOML}\n[extra]\nkey = 1\n"));
    assert!(unknown.contains("site.toml") && unknown.contains("extra"), "{unknown}");
    let missing = parse_error(&DEFAULT_TOML.replace("target = 0.99", ""));
    assert!(missing.contains("target"), "{missing}");
    let mistyped = parse_error(&DEFAULT_TOML.replace("\"1.0.0\"", "1"));
    assert!(mistyped.contains("version"), "{mistyped}");
    let unknown_variant =
        parse_error(&DEFAULT_TOML.replace("\"monitoring\"", "x").replace("advisory", "lax"));
    assert!(
        unknown_variant.contains("lax") && unknown_variant.contains("strict"),
        "{unknown_variant}"
    );
    assert!(parse_error("").contains("version"));
    assert!(parse_error(&" ".repeat(DOCUMENT_BYTES_MAX + 1)).contains("at most"));
}

#[test]
fn bad_values_are_refused_with_file_key_and_reason() {
    let cases = [
        ("threshold = 0.85", "threshold = nan", "finite"),
        ("threshold = 0.85", "threshold = 1.5", "between 0 and 1"),
        ("threshold = 0.85", "threshold = -0.0", "between 0 and 1"),
        ("threshold = 0.85", "threshold = inf", "finite"),
        ("\"1.0.0\"", "\"1.0\"", "version: "),
        ("\"1.0.0\"", "\"1.0.x\"", "version: "),
        ("target = 0.99", "target = 0.9", "ihsan.target: "),
        ("\"SNR_001\"", "\"IHSAN_001\"", "rules[1].id: "),
        ("\"SNR_001\"", "\"snr 1\"", "rules[1].id: "),
        ("name = \"Excellence\"", "name = \"\"", "rules[0].name: "),
        ("kind = \"none\"", "kind = \"cooldown\", seconds = 0", "rules[3].penalty.seconds: "),
        ("kind = \"none\"", "kind = \"trust\", amount = 0.0", "rules[3].penalty.amount: "),
        ("kind = \"none\"", "kind = \"exile\"", "exile"),
        ("schema = \"strict\"", "schema = \"advisory\"", "profiles.check.gates.schema: "),
        ("snr = \"strict\" }", "harm = \"strict\" }", "profiles.check.gates: missing gate snr"),
        ("snr = \"strict\" }", "snr = \"strict\", rate = \"strict\" }", "rate is not a gate"),
        ("rate = \"strict\"\n", "", "profiles.peer-message.gates: missing gate rate"),
        ("[\"safety\"]", "[\"safety\", \"safety\"]", "profiles.check.must_verify: "),
        ("[\"safety\"]", "[\"beauty\"]", "beauty"),
        ("0.9, 0.7", "0.7, 0.9", "autonomy.risk_max: "),
        ("ceiling = 0.3", "ceiling = 0.2", "rules[5].threshold: "),
    ];
    let is_not_comment = |line: &&str| !line.starts_with('#');
    let without_comments =
        DEFAULT_TOML.lines().filter(is_not_comment).collect::<Vec<_>>().join("\n");
    for (from, to, expected) in cases {
        let text = without_comments.replacen(from, to, 1);
        assert_ne!(text, without_comments, "{from}");
        let error = parse_error(&text);
        assert!(error.starts_with("site.toml: ") && error.contains(expected), "{to}: {error}");
    }
}

#[test]
fn changed_document_requires_a_higher_version() {
    let default = Constitution::default();
    let build = |version: &str, snr: &str| {
        let text = DEFAULT_TOML.replace("\"1.0.0\"", &format!("\"{version}\""));
        Constitution::parse("x", &text.replace("0.85\n", &format!("{snr}\n"))).unwrap()
    };
    for (version, snr, is_allowed) in [
        ("1.0.0", "0.850", true),
        ("1.0.0", "0.86", false),
        ("0.9.9", "0.86", false),
        ("1.0.1", "0.86", true),
        ("1.0.1", "0.85", true),
        ("2.0.0", "0.86", true),
        ("1.10.0", "0.86", true),
    ] {
        let result = build(version, snr).check_upgrade_from(&default, "site.toml");
        assert_eq!(result.is_ok(), is_allowed, "{version} {snr}: {result:?}");
    }
    let v1_10 = build("1.10.0", "0.86");
    let error =
        build("1.9.0", "0.87").check_upgrade_from(&v1_10, "site.toml").unwrap_err().to_string();
    assert_eq!(
        error,
        "site.toml: version: is 1.9.0, but must be higher than 1.10.0 because the document changed"
    );
}

#[test]
fn only_matching_strict_rules_impose_penalties() {
    let constitution = Constitution::default();
    let penalties = |constitution: &Constitution, profile, gate| {
        constitution.penalties(profile, gate).collect::<Vec<_>>()
    };
    let trust = Penalty::Trust { amount: score(0.25) };
    assert_eq!(penalties(&constitution, GateProfile::PeerMessage, Gate::Harm), [trust]);
    assert_eq!(
        penalties(&constitution, GateProfile::InferenceOutput, Gate::Ihsan),
        [Penalty::Reject]
    );
    for (profile, gate) in [
        (GateProfile::Check, Gate::Harm),
        (GateProfile::PeerMessage, Gate::Ihsan),
        (GateProfile::PeerMessage, Gate::Rate),
        (GateProfile::Proposal, Gate::Harm),
    ] {
        assert_eq!(penalties(&constitution, profile, gate), [], "{profile:?} {gate:?}");
    }
    let at = DEFAULT_TOML.find("HARM_001").unwrap();
    let (before, after) = DEFAULT_TOML.split_at(at);
    let text = format!("{before}{}", after.replacen("\"strict\"", "\"advisory\"", 1));
    let advisory = Constitution::parse("x", &text).unwrap();
    assert_eq!(penalties(&advisory, GateProfile::PeerMessage, Gate::Harm), []);
}

#[test]
fn rule_threshold_must_match_its_section() {
    let error = parse_error(&DEFAULT_TOML.replacen("threshold = 0.95", "threshold = 0.9", 1));
    assert!(error.contains("rules[0].threshold: ") && error.contains("0.9"), "{error}");
}

#[test]
fn vote_share_is_checked_against_strict_quorum_rules() {
    let constitution = Constitution::default();
    for (votes, validators, violated_rule) in
        [(1, 1, None), (3, 4, None), (2, 3, Some("BFT_001")), (0, 1, Some("BFT_001"))]
    {
        let rule =
            constitution.first_violated_quorum_rule(votes, validators).map(|rule| rule.id.as_str());
        assert_eq!(rule, violated_rule, "{votes} of {validators}");
    }
}
