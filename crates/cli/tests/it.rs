//! Completions, manual pages, and `bizra doctor` without a node. The tests of the root package cover the
//! commands that need one.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

/// Runs `bizra` without a node or model server, configured for an ephemeral port. Returns the exit code, stdout and
/// stderr.
fn bizra(home: &Path, args: &[&str]) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bizra"));
    command.env_clear().env("HOME", home).env("BIZRA_HTTP__PORT", "0");
    into_parts(command.env("OLLAMA_HOST", "http://127.0.0.1:9").args(args).output().unwrap())
}

fn into_parts(output: Output) -> (i32, String, String) {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

#[test]
fn the_bash_script_is_valid_and_completes_subcommands() {
    let home = tempfile::tempdir().unwrap();
    for program in ["bizra", "bizra-api"] {
        let (code, script, stderr) =
            bizra(home.path(), &["completions", "bash", "--program", program]);
        assert_eq!((code, stderr.as_str()), (0, ""));
        let path = home.path().join(program);
        std::fs::write(&path, script).unwrap();
        let syntax_check = Command::new("bash").arg("-n").arg(&path).output().unwrap();
        assert!(syntax_check.status.success(), "{}", String::from_utf8_lossy(&syntax_check.stderr));
    }
    // As if tab were pressed after `bizra identity ro`.
    let command = format!(
        "source {}; COMP_WORDS=(bizra identity ro) COMP_CWORD=2; _bizra bizra ro identity; \
         echo \"${{COMPREPLY[@]}}\"",
        home.path().join("bizra").display()
    );
    let output = Command::new("bash").args(["-c", &command]).stdin(Stdio::null()).output().unwrap();
    assert_eq!(into_parts(output).1, "rotate\n");
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        let (code, script, _) = bizra(home.path(), &["completions", shell]);
        assert!(code == 0 && script.contains("identity"), "{shell}");
    }
    assert_eq!(bizra(home.path(), &["completions", "tcsh"]).0, 2);
}

#[test]
fn man_writes_pages_for_both_binaries() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("man/man1");
    let (code, stdout, stderr) = bizra(home.path(), &["man", "--out", dir.to_str().unwrap()]);
    assert_eq!((code, stdout.as_str(), stderr.as_str()), (0, "", ""));
    for page in [
        "bizra.1",
        "bizra-api.1",
        "bizra-doctor.1",
        "bizra-identity-rotate.1",
        "bizra-envelope-verify.1",
        "bizra-chaos.1",
    ] {
        let text = std::fs::read_to_string(dir.join(page)).unwrap();
        assert!(text.contains(".SH NAME") && text.contains(".SH OPTIONS"), "{page}: {text}");
    }
    let (code, page, _) = bizra(home.path(), &["man"]);
    assert!(
        code == 0 && page.contains("bizra\\-doctor(1)") && page.contains("Exit codes"),
        "{page}"
    );
    let (_, page, _) = bizra(home.path(), &["man", "--program", "bizra-api"]);
    assert!(page.contains("AI node"), "{page}");
    assert_eq!(bizra(home.path(), &["man", "--out", "/dev/null/x"]).0, 2);
}

fn doctor(home: &Path, args: &[&str]) -> (i32, String, String) {
    bizra(home, &[&["doctor"], args].concat())
}

#[test]
fn the_doctor_needs_no_node_and_changes_nothing() {
    let home = tempfile::tempdir().unwrap();
    let (code, stdout, stderr) = doctor(home.path(), &[]);
    assert_eq!((code, stderr.as_str()), (0, ""), "{stdout}");
    for check in [
        "processors",
        "memory",
        "graphics",
        "clock",
        "disk",
        "node",
        "port",
        "tier",
        "model",
        "sandbox",
        "advice",
    ] {
        let is_check_line = |line: &str| line.split_whitespace().nth(1) == Some(check);
        assert!(stdout.lines().any(is_check_line), "{check}: {stdout}");
    }
    assert!(stdout.ends_with("a node can run here\n"), "{stdout}");
    assert!(!home.path().join(".bizra").exists());

    let (_, stdout, _) = doctor(home.path(), &["--json"]);
    let report: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(report["failed"], 0);
    assert!(report["machine"]["cores"].as_u64().is_some_and(|cores| cores > 0), "{report}");
    for check in report["checks"].as_array().unwrap() {
        assert!(check["check"].is_string() && check["text"].is_string(), "{check}");
        assert!(matches!(check["state"].as_str(), Some("ok" | "warn" | "fail")), "{check}");
    }
}

#[test]
fn doctor_exits_with_1_and_names_the_problem() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("node.toml");
    for (text, expected) in [
        ("[http]\nport = \"x\"\n", "node.toml:2: http.port: "),
        ("[http]\nhost = \"0.0.0.0\"\n", "without TLS"),
        ("[gates]\nconstitution = \"/absent.toml\"\n", "/absent.toml"),
        ("[inference.edge]\nmodel = \"/absent.gguf\"\n", "/absent.gguf"),
        ("[embedding]\nmodel = \"/absent\"\n", "model.safetensors"),
        (
            "[[inference.openai]]\nname = \"a\"\nurl = \"http://127.0.0.1:9\"\napi_key_file = \"/no.key\"\n",
            "/no.key",
        ),
    ] {
        std::fs::write(&file, text).unwrap();
        let (code, stdout, _) = doctor(home.path(), &["--config", file.to_str().unwrap()]);
        assert_eq!(code, 1, "{text}: {stdout}");
        assert!(stdout.contains(expected) && stdout.contains("-> "), "{text}: {stdout}");
        assert!(stdout.ends_with("1 check failed\n"), "{text}: {stdout}");
    }
}
