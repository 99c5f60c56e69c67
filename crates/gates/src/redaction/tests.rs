//! Rules, fingerprints and placeholders together. `tests/cloud/secret_forms.py` has many more forms.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use proptest::prelude::*;
use serde_json::Value;

use super::*;

const RANDOM: &str = "q7Zk2LmX9vB4tR8wq1Nd5Hs3Jc6Fp0Ye";

/// Redacts what the rules find, wherever its fingerprints match.
fn redact(redactor: &Redactor, text: &str, scope: &str) -> (String, RedactionPlaceholderMap) {
    let (key, mut matches) = (redactor.fingerprint_key(scope), redactor.find(None, text));
    let mut index = FingerprintIndex::new(key);
    for found in &matches {
        for fingerprint in found.value.iter().flat_map(|it| key.of_value(it)) {
            index.insert(fingerprint, found.kind, 1);
        }
    }
    matches.extend(index.find(text));
    let mut placeholders = RedactionPlaceholderMap::new(redactor, scope);
    (placeholders.redact(text, &matches).unwrap(), placeholders)
}

fn redacted(text: &str) -> String {
    redact(&Redactor::new([1; 32]), text, "").0
}

fn numbered(text: &str) -> String {
    text.lines().zip(1..).flat_map(|(it, n)| [format!("  {n}\t"), format!("{it}\n")]).collect()
}

fn pem(name: &str) -> String {
    let lines = [
        RANDOM.repeat(2),
        RANDOM.chars().rev().collect::<String>().repeat(2),
        "Tq8wLm3vsk7BzQ==".into(),
    ];
    format!("-----BEGIN {name}-----\n{}\n-----END {name}-----\n", lines.join("\n"))
}

#[test]
fn secrets_are_redacted_in_any_context_and_restored() {
    let mut redactor = Redactor::new([1; 32]);
    redactor.personal = vec![HarmKind::Email];
    redactor.rules = vec![SecretRuleSet::from_patterns(&[r"ACME-\d{4}".into()]).unwrap().into()];
    redactor.literals = vec!["Project Heron".into()];
    for (template, value) in [
        ("postgres://app:{}@db:5432/app", "devpass123"),
        ("login(user='test', password='{}')", "Str0ngPass!"),
        ("DB_PASSWORD={}\n", "Xk9#mP2$vL5nQ8wz"),
        ("- name: DB_PASSWORD\n  value: \"{}\"\n", "n8Jd2mQx7Lr4"),
        ("password: |\n  {}\n", "b8Jd2mQx7Lr5"),
        ("SMTP_PASSWORD=\"{}\"", "correct horse battery staple"),
        (r#"{"password": "{}"}"#, r#"q9\"Lk2\\mZx81Tt"#),
        ("<password>{}</password>", "m8Jd2mQx7Lr6"),
        ("define('DB_PASSWORD', '{}');", "w8Jd2mQx7Lr7"),
        ("machine a.io login bob password {}\n", "t8Jd2mQx7Lr8"),
        ("redis-server --requirepass {}\n", "r8Jd2mQx7Lq"),
        ("mysql -uroot -p{}\n", "M8Jd2mQx7Ls2"),
        (r#"{"output":"a\n{}\n"}"#, &format!("sk_live_{RANDOM}")),
        ("Use ({}).", &format!("hvs.{RANDOM}{RANDOM}{RANDOM}")),
        (
            "Post to {}.",
            &format!("https://hooks.slack.com/services/T04A7K2QZ9X/B05C8M3RW1Y/{}", &RANDOM[..24]),
        ),
        ("Mine is {}.", &format!("bizra-key-{}", "9f86d081884c7d65".repeat(3))),
        ("Write to {}.", "ann.lee@heron.dev"),
        ("Ticket {}", "ACME-1234"),
        ("About {}:", "Project Heron"),
    ] {
        let text = format!("{} Again: {value} ", template.replace("{}", value));
        let (sent, placeholders) = redact(&redactor, &text, "");
        assert!(!sent.contains(&value[value.len() - 6..]), "{sent}");
        assert_eq!(placeholders.restore(&sent, false), text);
        assert_eq!(redact(&redactor, &sent, "").0, sent, "placeholders must not be redacted again");
        assert_ne!(redact(&redactor, &text, "ann").0, sent);
    }
}

#[test]
fn embedded_and_overlapping_secrets_are_redacted() {
    let text = format!("x{RANDOM}x TOKEN={RANDOM} password='Zq8wLm3vs' Zq8wLm3vsk_live_{RANDOM}");
    assert!(!redacted(&text).contains(RANDOM) && !redacted(&text).contains("Zq8w"));
}

#[test]
fn a_password_that_could_be_a_name_never_changes_an_identifier_or_a_path() {
    for word in [
        "user",
        "saleor",
        "my_project",
        "paperless-ngx",
        "oauth2_proxy",
        "shop2024",
        "my-cool-web-shop",
    ] {
        let code =
            format!("get_{word}({word}name) /home/{word}/src {word}.core {word}-api lib{word}");
        let sent = redacted(&format!("postgres://app:{word}@db/app\n{code}"));
        assert!(sent.starts_with("postgres://app:BZR_SECRET_") && sent.ends_with(&code), "{sent}");
    }
}

#[test]
fn every_part_of_a_pem_key_is_redacted_and_a_certificate_is_not() {
    let (key, certificate) = (pem("PRIVATE KEY"), pem("CERTIFICATE"));
    let escaped = |text: &str| Value::from(text).to_string();
    let as_diff = |text: &str| format!("@@ -0,0 +1 @@\n+{}", text.replace('\n', "\n+"));
    for render in [str::to_owned as fn(&str) -> String, numbered, escaped, as_diff] {
        assert_eq!(redacted(&render(&key)), render(&redacted(&key)));
        assert_eq!(redacted(&render(&certificate)), render(&certificate));
    }
    assert_eq!(redacted(&key.replace('\n', " ")), redacted(&key).replace('\n', " "));
    let long = key.replace("Tq8w", &format!("{0}{0} ", RANDOM.to_lowercase()).repeat(30));
    assert!(
        !redacted(&long.replace('\n', " ")).contains(&RANDOM.to_lowercase()[..8])
            && !redacted(&long).contains("Lm3vsk7")
    );
    let lines: Vec<_> = key.lines().collect();
    for (part, count) in [(0..5, 3), (0..2, 1), (1..3, 2), (2..5, 2), (3..5, 1)] {
        let sent = redacted(&numbered(&lines[part].join("\n")));
        assert_eq!(sent.matches("BZR_SECRET_").count(), count, "{sent}");
    }
    let sent = redacted(&format!("data:\n  tls.bundle: {}\n", BASE64_STANDARD.encode(&key)));
    assert!(sent.starts_with("data:\n  tls.bundle: BZR_SECRET_") && sent.len() < 50, "{sent}");
}

#[test]
fn code_that_only_names_secrets_is_not_redacted() {
    let code = "password = os.environ['DB_PASSWORD']\nAPI_KEY=${API_KEY}\nlabel = { password: 'Enter password' }\n\
        SECRET_KEY=settings.secret\npassword: String,\npostgres://postgres:postgres@db/app\n\
        password: Option<Vec<u8>>,\nstatic TOKEN: OnceLock<u64> = OnceLock::new();\nPWD=/home/ann/shop\n\
        {\"nextPageToken\": \"CiAKGjBpNDd2Nmp2Zml2cXRwYjBpOXA\"}\nThe tests pass flake8 now.\n\
        \"password-rules\": \"1.2.1\"\npassword = read_password(sha256_digest)\nlogin(password=password)\n";
    assert_eq!(redacted(code), code);
}

/// Redacts `text` with nothing but the fingerprints of the `private` file.
fn redacted_with(private: &str, text: &str) -> String {
    let redactor = Redactor::new([1; 32]);
    let key = redactor.fingerprint_key("");
    let mut index = FingerprintIndex::new(key);
    for fingerprint in redactor
        .fingerprint_private_text(&key, "/home/ann/acme-billing-service/.env", private)
        .fingerprints
    {
        index.insert(fingerprint, SecretKind::Private, 1);
    }
    RedactionPlaceholderMap::new(&redactor, "").redact(text, &index.find(text)).unwrap()
}

#[test]
fn ordinary_settings_of_a_private_file_stay_readable() {
    let settings = "# Copy this file and fill in your own values\nMODEL=claude-sonnet-4-5-20250929\nTZ=Europe/Berlin\n\
        NODE_OPTIONS=--max-old-space-size=4096\nLANG=en_US.UTF-8\nDJANGO_SETTINGS_MODULE=saleor.settings\nAWS_REGION=us-east-1\n\
        DATA=/tmp/trees/3f9a1c7e-5b2d-4f68-a0c1-e3b5d7f9a2c4/shop\nGOOGLE_APPLICATION_CREDENTIALS=/tmp/tmp1x6k6_rt/sa.json\n\
        PYTHON_VERSION=3.12.4\nMAX_UPLOAD=10485760\nREDIS_URL=redis://redis:6379/0\n";
    assert_eq!(redacted_with(settings, settings), settings);
    let private = "DB_PASSWORD=acme-billing-service\nPW=paperless2024\nEMBEDDER=text-embedding-3-small\nBUCKET=acme-user-uploads\n";
    let text = "cd acme-billing-service; get_paperless2024() text-embedding-3-small s3://acme-user-uploads/a";
    assert_eq!(redacted_with(private, text), text);
    assert_eq!(redacted_with(private, private).matches("=BZR_SECRET_").count(), 4);
    let private = "source .venv/bin/activate\nA=acme-billing-api-gateway\nB=S3EventHandler\nJWT_SECRET=MyJwtSecretForDevelopment1\n";
    let text =
        "source .venv/bin/activate; cd acme-billing-api-gateway; SqsEventHandler isForDevelopment";
    assert_eq!(redacted_with(private, text), text);
}

#[test]
fn a_private_secret_is_found_whatever_syntax_it_stood_in() {
    for (template, value) in [
        ("-----BEGIN OpenVPN Static key V1-----\n{}\n", "9f86d081884c7d659a2feaa0c55ad015"),
        ("CA=\"-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\"\nX={}\n", RANDOM),
        ("DB_PASSWORD={}", "$ecret-River"),
        ("DB_PASSWORD={}", "/maple/River/2931x"),
        ("DB=Server=localhost;Uid=sa;Auth={}", "maple!river#29"),
        ("\u{feff}[{\"wifi\": \"{}\", \"x\": 1}]", "maple!river#29"),
        ("A=1 TOKEN=q7Zk2LmX9vB4tR8w WIFI={}", "Maple7River_29"),
        ("WIFI={}", "otter_maple_canyon_velvet"),
        ("{}\n", "mapleriver29"),
        ("K=\"-----BEGIN PRIVATE KEY-----|{}|-----END PRIVATE KEY-----\"", RANDOM),
        (
            "db: { ca: \"-----BEGIN CERTIFICATE-----\\nMIIB\\n-----END CERTIFICATE-----\", login: {} }",
            RANDOM,
        ),
        ("DB_PASSWORD_ROOT={}", "Maple7River!29"),
        ("REDIS_ARGS=-a {}", RANDOM),
        ("WEBHOOK_PATH=/hooks/{}", RANDOM),
        ("X={}", "MAPLE7RIVER!29"),
        ("X={}", "Maple7River***29"),
        ("HOOK=/hooks/{}", "BzaQyylWPH5n6RNuyug1S4JS"),
        ("X={}", "9f86d081884c7d659a2feaa0c55ad015.3bf4f1b2b0b822cd"),
        ("machine a.io\npassword {}", "mapleriverotter"),
        ("Plans\n{}\n", "from March the salary of Dana rises to 184,000 dollars"),
    ] {
        let sent = redacted_with(&template.replace("{}", value), &format!("See {value} there."));
        assert!(sent.starts_with("See BZR_SECRET_") && sent.len() == 38, "{template}: {sent}");
    }
}

#[test]
fn a_placeholder_never_takes_in_a_line_number_or_a_header() {
    let key = pem("PRIVATE KEY");
    let private = format!("FIREBASE_PRIVATE_KEY={}\n", Value::from(key.as_str()));
    assert_eq!(redacted_with(&private, &numbered(&key)), numbered(&redacted(&key)));
    let continued = format!("API_KEY=\"{RANDOM}\\\n{RANDOM}\"\n");
    assert_eq!(redacted(&numbered(&continued)), numbered(&redacted(&continued)));
}

#[test]
fn a_long_encoded_secret_is_kept_once() {
    let encoded =
        BASE64_STANDARD.encode(format!("-----BEGIN PRIVATE KEY-----\n{}\n", RANDOM.repeat(200)));
    let wrapped = encoded
        .as_bytes()
        .chunks(40)
        .map(|it| str::from_utf8(it).unwrap())
        .collect::<Vec<_>>()
        .join("\n");
    let matches = Redactor::new([1; 32]).find(None, &wrapped);
    assert!(
        matches.len() > 200
            && matches.iter().flat_map(|it| &it.value).map(|it| it.len()).sum::<usize>()
                < wrapped.len()
    );
}

#[test]
fn a_column_of_passwords_is_redacted() {
    let sent = redacted("name,password,role\nann,Cv8!x2Qm9Lt,admin\nbob,\"Maple7River29\",user\n");
    assert!(sent.contains("ann,BZR_SECRET_") && sent.contains("bob,\"BZR_SECRET_"), "{sent}");
}

#[test]
fn a_misspelt_placeholder_is_recognized() {
    let (sent, placeholders) = redact(&Redactor::new([1; 32]), &format!("sk_live_{RANDOM}"), "");
    let unknown = |text: &str| placeholders.unknown_in(text).count();
    assert_eq!(unknown(&format!("A={sent}; grep BZR_SECRET_ .; bzr log")), 0);
    let variants = [
        sent.to_lowercase(),
        sent.replace('_', "\\_"),
        sent.replace('_', "-"),
        sent.replace("RET", "ERT"),
        sent.replace("SECRET_", ""),
    ];
    for text in variants.into_iter().chain([
        format!("{sent}0"),
        sent[..20].to_owned(),
        "BZR_SECRET_...".to_owned(),
    ]) {
        assert_eq!(unknown(&text), 1, "{text}");
    }
}

proptest! {
    #[test]
    fn a_stream_is_restored_however_it_is_split(sizes in proptest::collection::vec(1..30_usize, 200)) {
        let text = r#"B BZR_ password='a"b9cdef'a"b9cdef BZR_SECRET_"#;
        let (sent, placeholders) = redact(&Redactor::new([1; 32]), text, "");
        let (mut buffer, mut restored, mut chars) = (String::new(), String::new(), sent.chars());
        for size in sizes {
            buffer.extend(chars.by_ref().take(size));
            restored += &placeholders.restore_secrets_in_stream(&mut buffer, true);
        }
        prop_assert!(!placeholders.is_empty());
        prop_assert_eq!(restored + &buffer, text.replace('"', "\\\""));
    }

    #[test]
    fn any_text_is_restored_and_can_be_a_private_file(parts in proptest::collection::vec(prop_oneof![
        "(password|DB_PW|token|key|://|mysql -p|-----BEGIN PRIVATE KEY-----|BZR_SECRET_|@@|<!\\[CDATA\\[)",
        "[=:\"' \n\t\\\\%<>/@,(]{1,3}", "(\\\\u00e9|%C3|%41|\\\\n|&amp;|\n 12\t|</a>)", "[A-Za-z0-9+/]{1,70}", "\\PC{1,4}",
    ], 0..24)) {
        let (text, redactor) = (parts.concat(), Redactor::new([1; 32]));
        let (sent, placeholders) = redact(&redactor, &text, "");
        prop_assert_eq!(&placeholders.restore(&sent, false), &text);
        prop_assert_eq!(sent.lines().count(), text.lines().count());
        redactor.fingerprint_private_text(&redactor.fingerprint_key(""), "", &text);
    }

    #[test]
    fn any_ten_bytes_of_a_private_key_are_found(value in "[A-Za-z0-9]{32,200}", start in 0..22_usize, lead in 0..3_usize) {
        let redactor = Redactor::new([1; 32]);
        let key = redactor.fingerprint_key("ann");
        let (mut own, mut other) = (FingerprintIndex::new(key), FingerprintIndex::new(redactor.fingerprint_key("bob")));
        for fingerprint in redactor.fingerprint_private_text(&key, "", &format!("API_KEY={value}\n")).fingerprints {
            own.insert(fingerprint, SecretKind::Private, 1);
            other.insert(fingerprint, SecretKind::Private, 1);
        }
        let part = &value[start..start + 10];
        prop_assume!(part.bytes().collect::<std::collections::BTreeSet<_>>().len() > 4);
        let encoded = BASE64_STANDARD.encode(format!("{}{part}", " ".repeat(lead)));
        for text in [part.to_owned(), format!("a/b/c/{encoded}"), encoded] {
            prop_assert!(!own.find(&text).is_empty() && other.find(&text).is_empty(), "{}", text);
        }
    }
}
