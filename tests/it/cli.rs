//! Black-box tests of both binaries: exit codes, and their output when no node is running.

mod basic_commands;
mod hostile;
mod log;
mod running;
mod signatures;
mod top;

use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::live::programs::BIZRA;

/// Runs a binary with only `HOME` in its environment and with standard input closed.
fn run(program: &str, home: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(program);
    command
        .args(args)
        .env_clear()
        .envs(crate::live::ONE_THREAD)
        .env("HOME", home)
        .stdin(Stdio::null());
    command.output().unwrap()
}

fn bizra(home: &Path, args: &[&str]) -> (i32, String, String) {
    decode_output(run(BIZRA.as_str(), home, args))
}

fn bizra_api(home: &Path, args: &[&str]) -> (i32, String, String) {
    decode_output(run(env!("CARGO_BIN_EXE_bizra-api"), home, args))
}

fn decode_output(output: Output) -> (i32, String, String) {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

#[test]
fn a_usage_error_exits_with_2_and_names_the_value() {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("bad.toml"), "[http]\nport = \"x\"\n").unwrap();
    let bad = home.path().join("bad.toml");
    for (args, expected) in [
        (&["--port", "99999"][..], "99999"),
        (&["--host", "nowhere"], "nowhere"),
        (&["--log-format", "xml"], "xml"),
        (&["extra"], "extra"),
        (&["--config", "/nonexistent/node.toml"], "/nonexistent/node.toml"),
        (&["--config", bad.to_str().unwrap()], "bad.toml:2: http.port: "),
    ] {
        let (code, stdout, stderr) = bizra_api(home.path(), args);
        assert_eq!((code, stdout.as_str()), (2, ""), "{args:?}");
        assert!(stderr.contains(expected), "{args:?}: {stderr}");
    }
    assert!(!home.path().join(".bizra").exists());
}

#[test]
fn help_and_version_go_to_standard_output() {
    let home = tempfile::tempdir().unwrap();
    for (run, flag) in [bizra_api, bizra].into_iter().zip(["--help", "--help-all"]) {
        let (code, stdout, stderr) = run(home.path(), &[flag]);
        assert_eq!((code, stderr.as_str()), (0, ""));
        assert!(stdout.contains("Examples:") && stdout.contains("Exit codes:"), "{stdout}");
        // No colours when the output is not a terminal.
        assert!(!stdout.contains('\u{1b}'), "{stdout:?}");
        let (code, stdout, _) = run(home.path(), &["--version"]);
        assert!(code == 0 && stdout.contains(env!("CARGO_PKG_VERSION")), "{stdout}");
    }
}

#[test]
fn every_command_reports_that_no_node_is_running() {
    let home = tempfile::tempdir().unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    for args in [
        &["health"][..],
        &["status"],
        &["actors"],
        &["actors", "stop", "identity"],
        &["models"],
        &["envelope", "find", "x"],
        &["envelope", "log"],
        &["generate", "hi"],
        &["gates", "check", "hi"],
        &["identity", "sign", "hi"],
        &["federation", "status"],
        &["federation", "peers"],
        &["federation", "proposals"],
        &["federation", "proposal", "x", "--verify"],
        &["chaos", "--for", "1s"],
    ] {
        let (code, stdout, stderr) = bizra(home.path(), &[&["--url", &url], args].concat());
        assert_eq!((code, stdout.as_str()), (3, ""), "{args:?}: {stderr}");
        assert!(stderr.contains(&format!("cannot reach a node at {url}")), "{args:?}: {stderr}");
        assert!(stderr.contains("bizra serve"), "{args:?}: {stderr}");
        let json = bizra(home.path(), &[&["--json", "--url", &url], args].concat());
        assert_eq!((json.0, json.2.as_str()), (3, ""), "{args:?}");
        let failure: serde_json::Value = serde_json::from_str(&json.1).unwrap();
        assert_eq!(failure["code"], "NO_NODE", "{args:?}");
    }
}

#[test]
fn the_token_is_read_from_the_data_directory() {
    let home = tempfile::tempdir().unwrap();
    let (code, stdout, stderr) = bizra(home.path(), &["token"]);
    assert_eq!((code, stdout.as_str()), (1, ""));
    assert!(stderr.contains(".bizra/api-token"), "{stderr}");

    let secret = "A".repeat(43);
    std::fs::create_dir(home.path().join(".bizra")).unwrap();
    write_token(&home.path().join(".bizra"), &secret, 0o600);
    assert_eq!(bizra(home.path(), &["token"]), (0, format!("{secret}\n"), String::new()));

    let other = tempfile::tempdir().unwrap();
    write_token(other.path(), &"E".repeat(43), 0o600);
    let args = ["token", "--data-dir", other.path().to_str().unwrap()];
    assert_eq!(bizra(home.path(), &args).1, format!("{}\n", "E".repeat(43)));
}

fn write_token(dir: &Path, text: &str, mode: u32) {
    let path = dir.join("api-token");
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn a_token_that_the_node_would_refuse_is_not_printed() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["token", "--data-dir", dir.path().to_str().unwrap()];
    let assert_rejected = |expected: &str| {
        let (code, stdout, stderr) = bizra(dir.path(), &args);
        assert_eq!((code, stdout.as_str()), (1, ""), "{expected}");
        assert!(stderr.contains(expected) && stderr.contains("api-token"), "{stderr}");
    };
    write_token(dir.path(), &"A".repeat(43), 0o644);
    assert_rejected("chmod 600");
    write_token(dir.path(), "somebody's secret", 0o600);
    assert_rejected("holds no valid token");
    let path = dir.path().join("api-token");
    let link_target = dir.path().join("elsewhere");
    std::fs::rename(&path, &link_target).unwrap();
    std::fs::set_permissions(&link_target, Permissions::from_mode(0o644)).unwrap();
    std::os::unix::fs::symlink(&link_target, &path).unwrap();
    assert_rejected("chmod 600");
}

#[test]
fn an_envelope_is_checked_without_a_node() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("answer.json");
    std::fs::write(&file, "{\"envelope\": {\"id\": \"x\"}}").unwrap();
    let file = file.to_str().unwrap();
    let (code, stdout, _) = bizra(home.path(), &["envelope", "verify", file]);
    assert_eq!(code, 1);
    assert!(stdout.contains("invalid"), "{stdout}");
    let (code, stdout, _) = bizra(home.path(), &["envelope", "verify", "--json", file]);
    assert_eq!(code, 1);
    let report: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(report["valid"], false);
    let (code, stdout, _) = bizra(home.path(), &["envelope", "inspect", file]);
    assert!(code == 0 && stdout.contains("id") && stdout.contains('x'), "{stdout}");
    assert_eq!(bizra(home.path(), &["envelope", "verify", "/nonexistent"]).0, 2);
    let wrong_time = ["envelope", "verify", file, "--at", "yesterday"];
    assert_eq!(bizra(home.path(), &wrong_time).0, 2);
}

/// Like [`bizra`], with `input` as standard input.
fn bizra_with_stdin(home: &Path, args: &[&str], input: &[u8]) -> (i32, String, String) {
    let mut child = Command::new(BIZRA.as_str())
        .args(args)
        .env_clear()
        .env("HOME", home)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_owned();
    // It may stop reading before the end, and then the pipe breaks.
    let writer = std::thread::spawn(move || _ = stdin.write_all(&input));
    let output = child.wait_with_output().unwrap();
    writer.join().unwrap();
    decode_output(output)
}

#[test]
fn a_non_envelope_is_invalid_and_an_unreadable_file_is_a_usage_error() {
    let home = tempfile::tempdir().unwrap();
    let huge = vec![b' '; 3 << 20];
    let deep = vec![b'['; 1 << 20];
    for (input, code) in [
        (&b""[..], "RejectSchema"),
        (b"\x00\xff\xfe\x80", "RejectSchema"),
        (b"{}", "RejectMissingField"),
        (b"\xef\xbb\xbf{}", "RejectSchema"),
        (&huge, "RejectSchema"),
        (&deep, "RejectSchema"),
    ] {
        let path = home.path().join("input");
        std::fs::write(&path, input).unwrap();
        for (args, input) in [
            (["envelope", "verify", "-"], input),
            (["envelope", "verify", path.to_str().unwrap()], b""),
        ] {
            let (status, stdout, stderr) = bizra_with_stdin(home.path(), &args, input);
            assert_eq!((status, stderr.as_str()), (1, ""), "{args:?}");
            assert!(stdout.contains(code), "{args:?}: {stdout}");
        }
        let (status, _, stderr) =
            bizra_with_stdin(home.path(), &["envelope", "inspect", "-"], input);
        assert_eq!((status, stderr.as_str()), (i32::from(input != b"{}"), ""));
    }
    let dir = home.path().to_str().unwrap();
    for command in ["verify", "inspect"] {
        for unreadable in [dir, "/nonexistent/file", ""] {
            let (status, stdout, stderr) = bizra(home.path(), &["envelope", command, unreadable]);
            assert_eq!(status, 2, "{command} {unreadable:?}: {stdout} {stderr}");
        }
        assert_eq!(bizra(home.path(), &["envelope", command]).0, 2);
    }
}

#[test]
fn a_broken_pipe_is_not_an_error() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("large.json");
    let large = format!("{{\"payload\": \"{}\"}}", "x".repeat(500_000));
    std::fs::File::create(&file).unwrap().write_all(large.as_bytes()).unwrap();
    let mut child = Command::new(BIZRA.as_str())
        .args(["envelope", "inspect", file.to_str().unwrap()])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), Vec::new()));
}

#[test]
fn invalid_configuration_exits_with_2_and_names_its_source() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("node.toml");
    std::fs::write(home.path().join("empty.toml"), "version = \"x\"\n").unwrap();
    let invalid = format!("[gates]\nconstitution = {:?}\n", home.path().join("empty.toml"));
    for (text, fragments) in [
        (
            "[supervisor.actors.nobody]\nmax_restarts = 1\n",
            ["node.toml:1: supervisor.actors.nobody: ", "identity"],
        ),
        (
            "[gates]\nconstitution = \"/nonexistent.toml\"\n",
            ["node.toml:2: gates.constitution: ", "/nonexistent.toml"],
        ),
        (&invalid, ["node.toml:2: gates.constitution: ", "empty.toml"]),
        ("[log]\nfilter = \"a=b=c\"\n", ["node.toml:2: log.filter: ", "a=b=c"]),
    ] {
        std::fs::write(&file, text).unwrap();
        let args = ["--config", file.to_str().unwrap(), "--port", "0"];
        let (code, stdout, stderr) = bizra_api(home.path(), &args);
        assert_eq!((code, stdout.as_str()), (2, ""), "{text}: {stderr}");
        for expected in fragments {
            assert!(stderr.contains(expected), "{expected}: {stderr}");
        }
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_bizra-api"));
    command.env_clear().env("HOME", home.path()).env("RUST_LOG", "a=b=c");
    let (code, _, stderr) = decode_output(command.stdin(Stdio::null()).output().unwrap());
    assert_eq!(code, 2);
    assert!(stderr.contains("environment variable RUST_LOG: log.filter: "), "{stderr}");
}
