//! Black-box tests of the configuration: the documented file, environment variables, flags and errors.

use std::path::{Path, PathBuf};

use bizra_config::{AuthMode, CliConfigOverrides, Config, LogFormat, RENAMED_KEYS};
use toml::{Table, Value};

const DOCUMENTED: &str = include_str!("../../config/node.toml");
const HOME: (&str, &str) = ("HOME", "/home/somebody");

/// Loads the configuration without a file; the home directory has none.
fn load(env: &[(&str, &str)], flags: &CliConfigOverrides) -> Result<Config, String> {
    load_from(None, env, flags)
}

fn load_from(
    path: Option<&Path>,
    env: &[(&str, &str)],
    flags: &CliConfigOverrides,
) -> Result<Config, String> {
    let env = [HOME].iter().chain(env).map(|(name, text)| (name.to_string(), text.to_string()));
    Config::load(path, env, flags).map_err(|error| error.to_string())
}

fn load_text(text: &str) -> Result<Config, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, text).unwrap();
    let result = load_from(Some(&path), &[], &CliConfigOverrides::default());
    result.map_err(|error| error.replace(dir.path().to_str().unwrap(), "DIR"))
}

/// Asserts that loading failed with an error that contains all of `parts`.
#[track_caller]
fn assert_rejected(result: Result<Config, String>, parts: &[&str]) {
    let error = result.expect_err("was accepted");
    for part in parts {
        assert!(error.contains(part), "{part:?} is not in {error:?}");
    }
}

/// Returns the full path of every leaf key.
fn keys(table: &Table, prefix: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for (key, value) in table {
        match value {
            Value::Table(inner) => paths.extend(keys(inner, &format!("{prefix}{key}."))),
            _ => paths.push(format!("{prefix}{key}")),
        }
    }
    paths
}

fn lookup<'a>(table: &'a Table, key: &str) -> &'a Value {
    let mut parts = key.split('.');
    let first = &table[parts.next().unwrap()];
    parts.fold(first, |value, part| &value[part])
}

#[test]
fn the_documented_file_is_the_default() {
    let documented: Config = toml::from_str(DOCUMENTED).unwrap();
    assert_eq!(documented, Config::default());
}

#[test]
fn every_key_is_documented_with_one_comment() {
    let documented: Table = DOCUMENTED.parse().unwrap();
    let defaults = Table::try_from(Config::default()).unwrap();
    assert_eq!(keys(&documented, ""), keys(&defaults, ""));

    let lines: Vec<&str> = DOCUMENTED.lines().collect();
    for (index, line) in lines.iter().enumerate().filter(|(_, line)| line.contains(" = ")) {
        if !line.starts_with('#') {
            assert!(lines[index - 1].starts_with("# "), "no comment above {line:?}");
        }
    }
}

#[test]
fn the_tilde_expands_to_home() {
    let config =
        load(&[("BIZRA_INFERENCE__EDGE__MODEL", "~/m.gguf")], &CliConfigOverrides::default())
            .unwrap();
    assert_eq!(config.node.data_dir, Path::new("/home/somebody/.bizra"));
    assert_eq!(config.inference.edge.model, Some(PathBuf::from("/home/somebody/m.gguf")));

    let without_home = Config::load(None, std::iter::empty(), &CliConfigOverrides::default());
    let error = without_home.unwrap_err().to_string();
    assert_eq!(error, "node.data_dir begins with ~ but HOME is not set; use an absolute path");
    let flags =
        CliConfigOverrides { data_dir: Some("/data".into()), ..CliConfigOverrides::default() };
    assert!(Config::load(None, std::iter::empty(), &flags).is_ok());
}

#[test]
fn every_key_can_be_set_by_the_environment() {
    let defaults = Table::try_from(Config::default()).unwrap();
    for key in keys(&defaults, "") {
        let new_value = match (key.as_str(), lookup(&defaults, &key)) {
            ("http.host" | "gossip.host", _) => "::1".to_owned(),
            ("gossip.advertise", _) => "[\"203.0.113.7:7946\"]".to_owned(),
            ("http.origins", _) => "[\"http://localhost:5173\"]".to_owned(),
            ("http.trusted_proxies", _) => "[\"10.0.0.0/8\"]".to_owned(),
            ("inference.pool.members", _) => "[]".to_owned(),
            ("inference.ollama.url", _) => "http://box:1".to_owned(),
            ("inference.openai" | "inference.anthropic" | "inference.ollama.servers", _) => {
                "[{name = \"a\", url = \"http://box:1\"}]".to_owned()
            }
            ("telemetry.endpoint", _) => "http://box:1".to_owned(),
            ("inference.edge.engine", _) => "built-in".to_owned(),
            ("inference.edge.model_settings", _) => "[{name = \"a\", engine_args = []}]".to_owned(),
            ("inference.edge.speculation", _) => "ngram-mod".to_owned(),
            ("inference.redaction.mode", _) => "refuse".to_owned(),
            ("auth.mode", _) => "trust-loopback".to_owned(),
            ("requests.on_loop", _) => "stop".to_owned(),
            ("log.format", _) => "json".to_owned(),
            (_, Value::Integer(default)) => (default + 1).to_string(),
            (_, Value::Boolean(default)) => (!default).to_string(),
            (_, Value::Float(default)) => (default / 2.0).to_string(),
            (_, Value::Array(_)) => "[\"example.org\"]".to_owned(),
            // Looks like a number but must stay a string.
            (_, Value::String(_)) => "17".to_owned(),
            (_, default) => panic!("no other value for {key} = {default}"),
        };
        let name = format!("BIZRA_{}", key.to_uppercase().replace('.', "__"));
        let result = load(&[(&name, &new_value)], &CliConfigOverrides::default());
        let missing_feature = match key.as_str() {
            "telemetry.endpoint" if !cfg!(feature = "otlp") => Some("--features otlp"),
            _ => None,
        };
        if let Some(missing_feature) = missing_feature {
            assert_rejected(result, &[&name, &key, missing_feature]);
            continue;
        }
        let config = result.unwrap();
        let table = Table::try_from(&config).unwrap();
        let differing: Vec<String> = keys(&defaults, "")
            .into_iter()
            .filter(|key| key != "node.data_dir" && lookup(&table, key) != lookup(&defaults, key))
            .collect();
        if key == "node.data_dir" {
            assert_eq!(config.node.data_dir, Path::new("17"));
        } else {
            assert_eq!(differing, [key]);
        }
    }
}

#[test]
fn flags_override_variables_and_variables_override_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("some.toml");
    std::fs::write(&path, "[http]\nport = 1\nidle_seconds = 2\n[gossip]\nport = 3\n").unwrap();
    let env = [("BIZRA_HTTP__PORT", "4"), ("BIZRA_GOSSIP__PORT", "5")];
    let flags = CliConfigOverrides { port: Some(6), ..CliConfigOverrides::default() };
    let config = load_from(Some(&path), &env, &flags).unwrap();
    assert_eq!((config.http.port, config.gossip.port, config.http.idle_seconds), (6, 5, 2));
}

#[test]
fn every_flag_takes_effect() {
    let flags = CliConfigOverrides {
        lan: false,
        host: Some("0.0.0.0".parse().unwrap()),
        port: Some(1),
        tls_cert: Some("/c.pem".into()),
        tls_key: Some("/k.pem".into()),
        insecure: true,
        gossip_port: Some(2),
        data_dir: Some("/data".into()),
        model: Some("/m.gguf".into()),
        log_format: Some(LogFormat::Json),
    };
    let config = load(&[("BIZRA_DATA_DIR", "/elsewhere")], &flags).unwrap();
    assert_eq!(config.http.host.to_string(), "0.0.0.0");
    assert_eq!((config.http.port, config.gossip.port), (1, 2));
    assert_eq!(config.http.tls_cert, Some(PathBuf::from("/c.pem")));
    assert_eq!(config.http.tls_key, Some(PathBuf::from("/k.pem")));
    assert!(config.http.insecure);
    assert_eq!(config.node.data_dir, Path::new("/data"));
    assert_eq!(config.inference.edge.model, Some(PathBuf::from("/m.gguf")));
    assert_eq!(config.log.format, LogFormat::Json);
}

#[test]
fn the_data_directory_is_searched_for_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().to_str().unwrap();
    let port =
        |env: &[(&str, &str)], flags: &CliConfigOverrides| load(env, flags).unwrap().http.port;
    let by_flag =
        CliConfigOverrides { data_dir: Some(dir.path().into()), ..CliConfigOverrides::default() };
    assert_eq!(port(&[], &by_flag), 3001);
    std::fs::write(dir.path().join("node.toml"), "[http]\nport = 7\n").unwrap();
    assert_eq!(port(&[], &by_flag), 7);
    assert_eq!(port(&[("BIZRA_DATA_DIR", data_dir)], &CliConfigOverrides::default()), 7);
    assert_eq!(port(&[("BIZRA_NODE__DATA_DIR", data_dir)], &CliConfigOverrides::default()), 7);
    assert_eq!(port(&[], &CliConfigOverrides::default()), 3001);
}

#[test]
fn bizra_variables_override_their_aliases() {
    let flags = CliConfigOverrides::default();
    let config =
        load(&[("OLLAMA_HOST", "box:1"), ("RUST_LOG", "warn"), ("BIZRA_DATA_DIR", "/d")], &flags);
    let config = config.unwrap();
    assert_eq!(config.inference.ollama.url, "http://box:1");
    assert_eq!(config.log.filter, "warn");
    assert_eq!(config.node.data_dir, Path::new("/d"));

    let telemetry =
        load(&[("OTEL_TRACES_SAMPLER_ARG", "0.25"), ("OTEL_SERVICE_NAME", "n")], &flags).unwrap();
    assert_eq!(telemetry.telemetry.sampling_ratio.as_f64(), 0.25);
    assert_eq!(telemetry.telemetry.service_name, "n");
    let collector = load(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://box:4318")], &flags);
    if cfg!(feature = "otlp") {
        assert_eq!(collector.unwrap().telemetry.endpoint.as_deref(), Some("http://box:4318"));
    } else {
        assert_rejected(collector, &["OTEL_EXPORTER_OTLP_ENDPOINT", "telemetry.endpoint"]);
    }

    let both = [("OLLAMA_HOST", "https://x"), ("BIZRA_INFERENCE__OLLAMA__URL", "http://box:2")];
    assert_eq!(load(&both, &flags).unwrap().inference.ollama.url, "http://box:2");
    assert!(load(&[("OLLAMA_HOST", "")], &flags).is_ok());
    assert_rejected(
        load(&both[..1], &flags),
        &["environment variable OLLAMA_HOST", "inference.ollama.url", "https://x:443"],
    );
}

#[test]
fn hugging_face_variables_keep_their_meaning() {
    let flags = CliConfigOverrides::default();
    let models = |env: &[(&str, &str)]| load(env, &flags).unwrap().inference.models;
    let settings = models(&[("HF_ENDPOINT", "https://mirror.example"), ("HF_TOKEN", "hf_secret")]);
    assert_eq!(settings.endpoint, "https://mirror.example");
    assert_eq!(settings.token.expose(), "hf_secret");
    assert!(!format!("{settings:?}").contains("hf_secret"));
    for (text, is_offline) in [("1", true), ("TRUE", true), ("on", true), ("0", false), ("", false)]
    {
        assert_eq!(models(&[("HF_HUB_OFFLINE", text)]).offline, is_offline, "{text}");
    }
    let both = [("HF_HUB_OFFLINE", "1"), ("BIZRA_INFERENCE__MODELS__OFFLINE", "false")];
    assert!(!models(&both).offline);
    let catalogue = models(&[("BIZRA_INFERENCE__MODELS__CATALOGUE", "~/models.toml")]).catalogue;
    assert_eq!(catalogue, Some(PathBuf::from("/home/somebody/models.toml")));
    assert_rejected(load(&[("HF_TOKEN", "\u{fffd}")], &flags), &["HF_TOKEN", "is not UTF-8"]);
}

#[test]
fn an_unknown_variable_is_refused_only_if_it_looks_like_a_key() {
    let flags = CliConfigOverrides::default();
    assert!(load(&[("BIZRA_PASSPHRASE_FILE", "/p"), ("BIZRA_API_BIN", "b")], &flags).is_ok());
    assert!(load(&[("OTHER_HTTP__PORT", "1")], &flags).is_ok());
    for (name, key) in [
        ("BIZRA_HTTP__PROT", "http.prot"),
        ("BIZRA_HTPT__PORT", "htpt"),
        ("BIZRA_HTTP__PORT__X", "http.port"),
        ("BIZRA_SUPERVISOR__ACTORS__X__Y", "supervisor.actors.x.y"),
        ("BIZRA___", ""),
    ] {
        assert_rejected(load(&[(name, "1")], &flags), &[name, key]);
    }
}

#[test]
fn a_bad_variable_is_refused_with_its_name_and_its_key() {
    let flags = CliConfigOverrides::default();
    for (name, text, key, reason) in [
        ("BIZRA_HTTP__PORT", "65536", "http.port", "65536"),
        ("BIZRA_HTTP__PORT", "-1", "http.port", "-1"),
        ("BIZRA_HTTP__PORT", "", "http.port", "string"),
        ("BIZRA_HTTP__PORT", "3001x", "http.port", "3001x"),
        ("BIZRA_HTTP__HOST", "nowhere", "http.host", "neither an IP address nor localhost"),
        ("BIZRA_HTTP__HOSTS", "a", "http.hosts", "expected a sequence"),
        ("BIZRA_HTTP__HOSTS", "[\"a:1\"]", "http.hosts", "\"a:1\""),
        ("BIZRA_HTTP__ORIGINS", "[\"*\"]", "http.origins", "\"*\""),
        ("BIZRA_HTTP__IDLE_SECONDS", "0", "http.idle_seconds", "is 0, not within 1..=86400"),
        ("BIZRA_AUTH__MODE", "none", "auth.mode", "`token`, `local`, `trust-loopback`"),
        ("BIZRA_CHAOS__ENABLED", "yes", "chaos.enabled", "boolean"),
        ("BIZRA_INFERENCE__EDGE__PARALLEL", "257", "inference.edge.parallel", "0..=256"),
        ("BIZRA_INFERENCE__MAX_TOKENS_DEFAULT", "50000", "max_tokens_default", "1..=32768"),
        ("BIZRA_SUPERVISOR__BACKOFF_MAX_MS", "5", "supervisor.backoff_max_ms", "backoff_min_ms 10"),
        ("BIZRA_TELEMETRY__SAMPLING_RATIO", "1.5", "telemetry.sampling_ratio", "0..=1"),
        ("BIZRA_TELEMETRY__SAMPLING_RATIO", "nan", "telemetry.sampling_ratio", "0..=1"),
        ("BIZRA_TELEMETRY__SERVICE_NAME", "", "telemetry.service_name", "is empty"),
        ("BIZRA_TELEMETRY__ENDPOINT", "https://box", "telemetry.endpoint", "telemetry"),
        ("BIZRA_WS__IDLE_SECONDS", "20", "ws.idle_seconds", "ping_seconds is 20"),
        ("BIZRA_WS__MESSAGE_BYTES_MAX", "10", "ws.message_bytes_max", "not within"),
        ("BIZRA_SUPERVISOR__ACTORS__A__WAITING_MAX", "0", "actors.a.waiting_max", "is 0"),
        ("BIZRA_LOG__FILTER", "a\u{fffd}", "log.filter", "is not UTF-8"),
        ("BIZRA_NODE__DATA_DIR", "", "node.data_dir", "is empty"),
    ] {
        let prefix = format!("environment variable {name}: ");
        assert_rejected(load(&[(name, text)], &flags), &[&prefix, key, reason]);
    }
}

#[test]
fn a_bad_file_is_refused_with_its_path_its_line_and_its_key() {
    for (text, parts) in [
        ("[http\n", &["DIR/node.toml:1: "][..]),
        ("\n[http]\nport = \n", &["DIR/node.toml:3: "]),
        ("[http]\nport = 1\nport = 2\n", &["DIR/node.toml:3: ", "duplicate key"]),
        ("\n[http]\nprot = 1\n", &["DIR/node.toml:3: http.prot: unknown field `prot`", "`port`"]),
        ("top = 1\n", &["DIR/node.toml:1: top: unknown field `top`"]),
        ("[http]\nport = \"x\"\n", &["DIR/node.toml:2: http.port: ", "string \"x\""]),
        ("[http]\nport = 70000\n", &["DIR/node.toml:2: http.port: ", "70000"]),
        ("http = 3\n", &["DIR/node.toml:1: http: "]),
        ("[supervisor.actors.x]\ny = 1\n", &["supervisor.actors.x.y: unknown field"]),
        ("[http]\nidle_seconds = 0\n", &["DIR/node.toml:2: http.idle_seconds: is 0"]),
        (
            "[supervisor.actors]\na-b = {}\na_b = {}\n",
            &["supervisor.actors.a-b", "the same actor as \"a_b\""],
        ),
    ] {
        assert_rejected(load_text(text), parts);
    }
}

#[test]
fn a_renamed_key_is_refused_with_its_new_name() {
    let documented = keys(&toml::from_str(DOCUMENTED).unwrap(), "");
    let variable = |key: &str| format!("BIZRA_{}", key.replace('.', "__").to_uppercase());
    for (old, new) in RENAMED_KEYS {
        assert!(documented.iter().any(|key| key == new), "{new}");
        let advice = format!("{old}: was renamed to {new}");
        assert_rejected(load_text(&format!("{old} = 1")), &["DIR/node.toml:1: ", &advice]);
        let from_env = load(&[(&variable(old), "1")], &CliConfigOverrides::default());
        assert_rejected(from_env, &[&variable(old), &advice, &variable(new)]);
    }
}

#[test]
fn model_servers_are_parsed_and_each_invalid_value_is_located() {
    let config = load_text(
        "[[inference.openai]]\nname = \"gpu\"\nurl = \"https://box/v1\"\ntier = \"pool\"\n\
         api_key = \"sk-1\"\n[[inference.openai]]\nname = \"lm\"\nurl = \"http://[::1]:1234\"\n\
         api_key_file = \"~/key\"\n[[inference.ollama.servers]]\nname = \"gpu\"\n\
         url = \"http://box:1\"\n",
    );
    let inference = config.unwrap().inference;
    assert_eq!(inference.openai[0].api_key.as_ref().unwrap().reveal(), "sk-1");
    assert_eq!(inference.openai[1].api_key_file, Some(PathBuf::from("/home/somebody/key")));
    assert_eq!(
        inference.ollama.servers[0].name, "gpu",
        "names need only be unique within one list"
    );
    assert_eq!(inference.ollama.url, "http://127.0.0.1:11434");

    let load_server =
        |text: &str| load_text(&format!("[[inference.openai]]\nname = \"a\"\n{text}"));
    let url = "url = \"http://a:1\"\n";
    for (text, parts) in [
        ("", &["DIR/node.toml:1: inference.openai[0].url: \"\""][..]),
        ("url = \"http://u:p@a\"", &["inference.openai[0].url"]),
        ("url = \"http://a:1\"\nproxy = \"box\"", &["[0].proxy", "\"box\""]),
        ("url = \"http://a:1\"\nca_file = \"c\"", &["[0].ca_file", "without TLS"]),
        ("url = \"http://a:1\"\nparallel = 0", &["[0].parallel: is 0"]),
        ("url = \"http://a:1\"\ntier = \"edge\"", &["`local`", "`pool`"]),
        ("url = \"http://a:1\"\nnmae = 1", &["unknown field `nmae`"]),
    ] {
        assert_rejected(load_server(text), parts);
    }
    let duplicate = format!("{url}[[inference.openai]]\nname = \"a\"\n{url}");
    assert_rejected(load_server(&duplicate), &["inference.openai[1].name", "\"a\" is used twice"]);
    let load_named =
        |name: &str| load_text(&format!("[[inference.openai]]\nname = {name:?}\n{url}"));
    for name in ["", "A", "a b", "a/b", "-a", &"a".repeat(33)] {
        assert_rejected(load_named(name), &["inference.openai[0].name"]);
    }
}

#[test]
fn headers_and_dns_discovery_are_validated_without_showing_values() {
    let load_server = |url: &str, text: &str| {
        load_text(&format!("[[inference.openai]]\nname = 'a'\nurl = '{url}'\n{text}"))
    };
    for (text, reason) in [
        ("headers = 'hunter2'", "headers: must be a table"),
        ("headers = { 'a: hunter2' = 'b' }", "a header name must be"),
        ("headers = { Host = 'hunter2' }", "host is reserved"),
        ("headers = { a = ['hunter2'] }", "a must be a string"),
        ("headers = { a = \"hunter2\\r\\nb: c\" }", "a must be a string"),
        ("headers = { a = 'hunter2 {key}' }", "a has an unknown placeholder"),
        ("headers = { a = 'hunter2', A = 'b' }", "a is set twice"),
        ("api_key = 'k'\nheaders = { Authorization = 'hunter2' }", "together with an API key"),
        ("dns_discovery = true\nproxy = 'http://b:1'", "together with proxy"),
    ] {
        let error = load_server("http://a", text).expect_err(text);
        assert!(error.contains(reason) && !error.contains("hunter2"), "{error}");
    }
    for url in ["http://10.0.0.1/v1", "http://[::1]:80"] {
        assert_rejected(
            load_server(url, "dns_discovery = true"),
            &["[0].dns_discovery: needs a host name"],
        );
    }
    let config =
        load_server("http://a", r#"headers = { x-json = '{"hunter2":{priority}}' }"#).unwrap();
    for printed in [format!("{config:?}"), toml::to_string(&config).unwrap()] {
        assert!(printed.contains("x-json") && !printed.contains("hunter2"), "{printed}");
    }
    assert!(!config.inference.openai[0].is_shared_with_peers());
}

#[test]
fn no_error_leaks_an_api_key() {
    let variable = "BIZRA_INFERENCE__OPENAI";
    for text in [
        "sk-secret",
        "[{name = \"a\", url = \"http://a\", api_key = \"sk-secret\" api",
        "[{name = \"a\", url = \"http://a\", api_key = \"sk-secret x\"}]",
        "[{name = \"a\", url = \"http://a\", api_key = [\"sk-secret\"]}]",
        "[{name = \"a\", url = \"http://a\", api_key = \"sk-secret\", api_key_file = \"f\"}]",
    ] {
        let error = load(&[(variable, text)], &CliConfigOverrides::default()).expect_err(text);
        assert!(error.contains("inference.openai") && !error.contains("secret"), "{error}");
    }
    let error = load_text("[[inference.openai]]\nname = \"a\"\napi_key = \"sk-secret x\"\n");
    let error = error.unwrap_err();
    assert!(error.contains("DIR/node.toml:3: ") && !error.contains("secret"), "{error}");
}

#[test]
fn an_explicitly_named_file_must_exist() {
    let missing = Path::new("/nonexistent/some.toml");
    let result = load_from(Some(missing), &[], &CliConfigOverrides::default());
    assert_rejected(result, &["/nonexistent/some.toml: ", "No such file"]);
}

#[test]
fn file_values_can_be_given_programmatically() {
    let home = Path::new("/home/somebody");
    let from_values = |values: serde_json::Value, flags: &CliConfigOverrides| {
        Config::from_values(&values, Some(home), flags).map_err(|error| error.to_string())
    };
    let values = serde_json::json!({
        "node": { "data_dir": "~/data" },
        "http": { "port": 0, "rate": { "loopback": true } },
        "supervisor": { "actors": { "gate-chain": { "max_restarts": 9 } } },
    });
    let config = from_values(values.clone(), &CliConfigOverrides::default()).unwrap();
    assert_eq!(config.node.data_dir, home.join("data"));
    assert_eq!((config.http.port, config.http.rate.loopback), (0, true));
    assert_eq!(config.supervisor.actor_overrides("gate-chain").max_restarts, Some(9));
    let flags =
        CliConfigOverrides { data_dir: Some("/elsewhere".into()), ..CliConfigOverrides::default() };
    assert_eq!(from_values(values, &flags).unwrap().node.data_dir, Path::new("/elsewhere"));
    let defaults = from_values(serde_json::json!({}), &CliConfigOverrides::default()).unwrap();
    assert_eq!(defaults.node.data_dir, home.join(".bizra"));

    for (values, parts) in [
        (serde_json::json!({ "htp": {} }), ["supplied configuration: htp", "unknown field"]),
        (serde_json::json!({ "http": { "prot": 1 } }), ["http.prot", "unknown field"]),
        (
            serde_json::json!({ "http": { "port": 65_536 } }),
            ["http.port", "supplied configuration"],
        ),
        (serde_json::json!({ "http": { "port": "x" } }), ["http.port", "invalid type"]),
        (
            serde_json::json!({ "http": { "idle_seconds": 0 } }),
            ["supplied configuration", "idle_sec"],
        ),
        (serde_json::json!({ "http": null }), ["supplied configuration", ""]),
        (serde_json::json!([1]), ["supplied configuration", ""]),
        (serde_json::json!("http"), ["supplied configuration", ""]),
    ] {
        assert_rejected(from_values(values, &CliConfigOverrides::default()), &parts);
    }
    let tilde = serde_json::json!({ "node": { "data_dir": "~" } });
    let without_home = Config::from_values(&tilde, None, &CliConfigOverrides::default());
    assert_rejected(without_home.map_err(|error| error.to_string()), &["node.data_dir", "HOME"]);
}

#[test]
fn actor_names_match_with_hyphens_or_underscores() {
    let name = "BIZRA_SUPERVISOR__ACTORS__GATE_CHAIN__MAX_RESTARTS";
    let config = load(&[(name, "9")], &CliConfigOverrides::default()).unwrap();
    assert_eq!(config.supervisor.actor_overrides("gate-chain").max_restarts, Some(9));
    assert_eq!(config.supervisor.actor_overrides("gate_chain").max_restarts, Some(9));
    assert_eq!(config.supervisor.actor_overrides("gate").max_restarts, None);
    assert_eq!(config.supervisor.find_unknown_actor(&["gate-chain"]), None);
    assert_eq!(config.supervisor.find_unknown_actor(&["http"]), Some("gate_chain"));
}

#[test]
fn auth_modes_are_parsed_by_name() {
    let modes = ["token", "local", "trust-loopback"].map(|word| {
        load(&[("BIZRA_AUTH__MODE", word)], &CliConfigOverrides::default()).unwrap().auth.mode
    });
    assert_eq!(modes, [AuthMode::Token, AuthMode::Local, AuthMode::TrustLoopback]);
}
