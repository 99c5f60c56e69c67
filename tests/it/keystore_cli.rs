//! Black-box tests of the keystore: its CLI commands, and the errors of both binaries for each invalid state.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::live::programs::BIZRA;
use crate::live::*;

/// A data directory with passphrase files next to it.
struct KeystoreCliFixture {
    dir: tempfile::TempDir,
}

fn new_fixture() -> KeystoreCliFixture {
    let fixture = KeystoreCliFixture { dir: tempfile::tempdir().unwrap() };
    fixture.write("right", b"correct horse\n", 0o600);
    fixture.write("wrong", b"battery staple\n", 0o600);
    fixture
}

impl KeystoreCliFixture {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn data_dir(&self) -> PathBuf {
        self.path("data")
    }

    fn write(&self, name: &str, content: &[u8], mode: u32) {
        fs::write(self.path(name), content).unwrap();
        fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
    }

    /// Builds a `bizra identity` command for the data directory; `passphrase` names one of the passphrase files.
    fn command(&self, passphrase: Option<&str>, args: &[&str]) -> Command {
        let mut command = Command::new(BIZRA.as_str());
        command.arg("identity").args(args).arg("--data-dir").arg(self.data_dir());
        command.env_clear().env("HOME", self.dir.path()).stdin(Stdio::null());
        if let Some(name) = passphrase {
            command.env("BIZRA_PASSPHRASE_FILE", self.path(name));
        }
        command.current_dir(self.dir.path());
        command
    }

    fn run_identity(&self, passphrase: Option<&str>, args: &[&str]) -> (i32, String, String) {
        decode_output(self.command(passphrase, args).output().unwrap())
    }

    /// Runs a command that must succeed and returns its JSON output.
    fn run_json(&self, passphrase: Option<&str>, args: &[&str]) -> Value {
        let (code, stdout, stderr) = self.run_identity(passphrase, &[args, &["--json"]].concat());
        assert_eq!((code, stderr.as_str()), (0, ""), "{args:?}: {stdout}");
        serde_json::from_str(&stdout).unwrap()
    }

    /// Runs the node; returns its exit code and error message.
    fn run_node(&self, passphrase: Option<&str>) -> (i32, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bizra-api"));
        command.args(["--port", "0", "--log-format", "json", "--data-dir"]).arg(self.data_dir());
        command.env_clear().env("HOME", self.dir.path()).stdin(Stdio::null());
        if let Some(name) = passphrase {
            command.env("BIZRA_PASSPHRASE_FILE", self.path(name));
        }
        let (code, _, stderr) = decode_output(command.output().unwrap());
        let line: Value = serde_json::from_str(stderr.lines().last().unwrap()).unwrap();
        (code, line["fields"]["reason"].as_str().unwrap().to_owned())
    }
}

/// Returns the exit code, stdout and stderr.
fn decode_output(output: Output) -> (i32, String, String) {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

fn id(identity: &Value) -> &str {
    identity["node_id"].as_str().unwrap()
}

#[test]
fn keys_are_generated_listed_activated_and_rotated_without_a_node() {
    let fixture = new_fixture();
    assert_eq!(fixture.run_json(None, &["list"])["identities"], Value::Array(Vec::new()));
    assert!(!fixture.data_dir().exists(), "listing must not create the data directory");
    let first = fixture.run_json(None, &["generate", "--label", "home"]);
    assert_eq!((&first["active"], &first["label"]), (&true.into(), &"home".into()));
    let spare = fixture.run_json(None, &["generate", "--idle"]);
    assert_eq!(spare["active"], false);
    assert_eq!(fixture.run_json(None, &["activate", id(&spare)])["active"], true);
    fixture.run_json(None, &["activate", id(&first)]);

    let rotated = fixture.run_json(None, &["rotate"]);
    assert_eq!(rotated["label"], "home");
    let listed = fixture.run_json(None, &["list"]);
    let all = listed["identities"].as_array().unwrap();
    assert_eq!((all.len(), id(&all[0])), (3, id(&rotated)));
    let (code, stdout, _) = fixture.run_identity(None, &["list"]);
    let row = stdout.lines().find(|line| line.starts_with(id(&first))).unwrap();
    assert!(code == 0 && row.contains("no") && row.ends_with(id(&rotated)), "{stdout}");
    let (code, stdout, stderr) = fixture.run_identity(None, &["activate", id(&first)]);
    let (old, new) = (id(&first), id(&rotated));
    let expected = format!("bizra: identity {old} was rotated to {new} and can no longer sign\n");
    assert_eq!((code, stdout.as_str(), stderr), (1, "", expected));

    // The rotation record, the response and the list each verify on their own.
    let record = rotated["rotation"].to_string();
    for text in [record.clone(), rotated.to_string(), listed.to_string(), format!("[{record}]")] {
        fixture.write("record", text.as_bytes(), 0o644);
        let verified = fixture.run_json(None, &["verify-rotation", "record"]);
        assert_eq!(verified["records"][0]["old_node_id"], *old);
        assert_eq!(verified["records"][0]["new_public_key"], rotated["public_key"]);
    }
    for (text, reason) in [
        (
            record.replace("\"at\":\"2", "\"at\":\"3"),
            "the old key did not sign this rotation record",
        ),
        ("[]".to_owned(), "no rotation record found"),
        ("nonsense".to_owned(), "expected null at byte 0"),
    ] {
        fixture.write("record", text.as_bytes(), 0o644);
        let (code, stdout, stderr) = fixture.run_identity(None, &["verify-rotation", "record"]);
        assert_eq!((code, stderr.as_str()), (1, ""), "{text}");
        assert_eq!(stdout, format!("invalid: {reason}\n"));
    }
    assert_eq!(fixture.run_identity(None, &["verify-rotation", "absent"]).0, 2);
}

#[test]
fn a_key_is_exported_only_in_a_passphrase_protected_file() {
    let (source, target) = (new_fixture(), new_fixture());
    let key = source.run_json(None, &["generate", "--label", "home"]);
    let export_path = source.path("key.json");
    let export_path = export_path.to_str().unwrap();
    let (code, _, stderr) = source.run_identity(None, &["export", "--out", export_path]);
    let text = "bizra: missing passphrase for the exported key: pass --passphrase-file FILE\n";
    assert_eq!((code, stderr.as_str()), (2, text));
    let export = ["export", "--out", export_path, "--passphrase-file", "right"];
    assert_eq!(source.run_json(None, &export)["node_id"], key["node_id"]);
    assert_eq!(fs::metadata(export_path).unwrap().permissions().mode() & 0o777, 0o600);
    let (code, _, stderr) = source.run_identity(None, &export);
    assert!(code == 1 && stderr.contains("already exists"), "it is not overwritten: {stderr}");

    let (code, _, stderr) =
        target.run_identity(None, &["import", export_path, "--passphrase-file", "wrong"]);
    assert_eq!((code, stderr.as_str()), (2, "bizra: the passphrase is wrong\n"));
    let first = target.run_json(None, &["generate"]);
    let import = ["import", export_path, "--passphrase-file", "right"];
    let imported = target.run_json(None, &import);
    assert_eq!((&imported["public_key"], &imported["label"]), (&key["public_key"], &"home".into()));
    assert_eq!(imported["active"], false);
    assert_eq!(target.run_json(None, &["list"])["identities"][0]["node_id"], first["node_id"]);
    let (code, _, stderr) = target.run_identity(None, &import);
    let text = format!("bizra: identity {} already exists in the keystore\n", id(&key));
    assert_eq!((code, stderr), (1, text));
    target.write("cut", &fs::read(export_path).unwrap()[..100], 0o600);
    let (code, _, stderr) =
        target.run_identity(None, &["import", "cut", "--passphrase-file", "right"]);
    let text = "bizra: the file was modified or truncated; restore it from a backup\n";
    assert_eq!((code, stderr.as_str()), (1, text));
}

#[test]
fn a_keystore_is_encrypted_and_decrypted() {
    let fixture = new_fixture();
    let (code, _, stderr) = fixture.run_identity(Some("right"), &["encrypt"]);
    let data = fixture.data_dir();
    let text = format!(
        "bizra: no identity in {}; create one with: bizra identity generate\n",
        data.display()
    );
    assert_eq!((code, stderr), (2, text));
    fixture.run_json(None, &["generate"]);
    let before = fixture.run_json(None, &["list"]);
    let (code, _, stderr) = fixture.run_identity(None, &["encrypt"]);
    let text = "bizra: missing keystore passphrase: set BIZRA_PASSPHRASE_FILE to a file that \
                contains the passphrase\n";
    assert_eq!((code, stderr.as_str()), (2, text));
    let encrypted = fixture.run_json(Some("right"), &["encrypt"]);
    assert_eq!(encrypted, serde_json::json!({ "encrypted": true, "identities": 1 }));
    assert_eq!(fixture.run_identity(Some("right"), &["encrypt"]).0, 2, "it is encrypted already");
    assert_eq!(fixture.run_json(Some("right"), &["list"]), before);
    fixture.run_json(Some("right"), &["passwd", "--new-passphrase-file", "wrong"]);
    assert_eq!(fixture.run_identity(Some("right"), &["list"]).0, 2);
    fixture.run_json(Some("wrong"), &["rotate"]);
    fixture.run_json(Some("wrong"), &["decrypt"]);
    assert_eq!(fixture.run_json(None, &["list"])["identities"].as_array().unwrap().len(), 2);
    let (code, _, stderr) = fixture.run_identity(Some("wrong"), &["decrypt"]);
    let keystore = data.join("identities");
    let text = format!("bizra: the keystore {} is not encrypted\n", keystore.display());
    assert_eq!((code, stderr), (1, text));
}

/// Checks the exit code and the message of both binaries for each invalid state.
#[test]
fn each_invalid_state_has_its_error_message() {
    let fixture = new_fixture();
    let key = fixture.run_json(None, &["generate"]);
    let keystore = fixture.data_dir().join("identities");
    let file = keystore.join(format!("{}.json", id(&key)));
    let key_file = keystore.join("keystore.key");
    let (file_path, key_file_path) = (file.display().to_string(), key_file.display().to_string());
    let original = fs::read(&file).unwrap();
    let assert_both_fail = |passphrase: Option<&str>, code: i32, text: &str| {
        let (exit_code, stdout, stderr) = fixture.run_identity(passphrase, &["list"]);
        assert_eq!((exit_code, stdout.as_str(), stderr), (code, "", format!("bizra: {text}\n")));
        let (exit_code, reason) = fixture.run_node(passphrase);
        let reason = reason.trim_start_matches("environment variable BIZRA_PASSPHRASE_FILE: ");
        assert_eq!((exit_code, reason), (code, text));
    };

    for mode in [0o644, 0o640] {
        fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        let text = format!(
            "{file_path} is accessible to other users (mode {mode:04o}); run: chmod 600 {file_path}, or mount it with mode 0440"
        );
        assert_both_fail(None, 1, &text);
    }
    fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
    fs::set_permissions(&keystore, Permissions::from_mode(0o750)).unwrap();
    let dir = keystore.display();
    assert_both_fail(
        None,
        1,
        &format!("{dir} is accessible to other users (mode 0750); run: chmod 700 {dir}"),
    );
    fs::set_permissions(&keystore, Permissions::from_mode(0o700)).unwrap();

    fs::write(&file, &original[..original.len() / 2]).unwrap();
    let text = "not an identity file, or truncated; restore it from a backup or move it away";
    assert_both_fail(None, 1, &format!("{file_path}: {text}"));
    fs::remove_file(&file).unwrap();
    fixture.write("elsewhere", &original, 0o644);
    std::os::unix::fs::symlink(fixture.path("elsewhere"), &file).unwrap();
    let text = format!(
        "{file_path} is accessible to other users (mode 0644); run: chmod 600 {file_path}, or mount it with mode 0440"
    );
    assert_both_fail(None, 1, &text);
    fs::rename(fixture.path("elsewhere"), &file).unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
    // Only root can change a file's owner.
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(&file, Some(12345), None).unwrap();
        assert_both_fail(
            None,
            1,
            &format!(
                "{file_path} is owned by user 12345, but must be owned by the current user or root"
            ),
        );
        std::os::unix::fs::chown(&file, Some(0), None).unwrap();
    }

    fixture.run_json(Some("right"), &["encrypt"]);
    let locked = format!(
        "the keystore {dir} is encrypted and no passphrase was given; set \
         BIZRA_PASSPHRASE_FILE to a file that contains it, or start from a terminal to be prompted"
    );
    assert_both_fail(None, 2, &locked);
    assert_both_fail(Some("wrong"), 2, &format!("{key_file_path}: the passphrase is wrong"));
    let world_readable = fixture.path("open");
    fixture.write("open", b"correct horse\n", 0o644);
    let world_readable = world_readable.display();
    assert_both_fail(
        Some("open"),
        2,
        &format!(
            "cannot load the passphrase: {world_readable} is accessible to other users (mode 0644); run: chmod 600 {world_readable}, or mount it with mode 0440"
        ),
    );
    let absent = fixture.path("absent");
    let text = format!("{}: No such file or directory (os error 2)", absent.display());
    assert_both_fail(Some("absent"), 2, &format!("cannot load the passphrase: {text}"));
    fixture.write("short", b"short\n", 0o600);
    let text = "a passphrase must have at least 8 characters";
    assert_both_fail(
        Some("short"),
        2,
        &format!("cannot load the passphrase: {}: {text}", fixture.path("short").display()),
    );
    let original = fs::read(&key_file).unwrap();
    fs::write(&key_file, &original[..original.len() / 2]).unwrap();
    let text = "the file was modified or truncated; restore it from a backup";
    assert_both_fail(Some("right"), 1, &format!("{key_file_path}: {text}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_go_through_a_running_node_and_not_its_directory() {
    let fixture = new_fixture();
    fixture.run_json(None, &["generate"]);
    fixture.run_json(Some("right"), &["encrypt"]);
    let offline = fixture.run_json(Some("right"), &["list"]);
    let file = fixture.path("right");
    let environment = [("BIZRA_PASSPHRASE_FILE", file.to_str().unwrap())];
    let process = Process::start_with(&fixture.data_dir(), &environment).await;
    let url = format!("http://{}", process.address);
    let run_via_node = |args: &[&str]| fixture.run_json(None, &[args, &["--url", &url]].concat());
    assert_eq!(run_via_node(&["list"]), offline, "online and offline listings should match");
    let generated = run_via_node(&["generate", "--idle"]);
    assert_eq!(run_via_node(&["activate", id(&generated)])["active"], true);
    let rotated = run_via_node(&["rotate"]);
    assert_eq!(run_via_node(&["list"])["identities"][0]["node_id"], rotated["node_id"]);

    let (data, pid) = (fixture.data_dir(), process.child.id().unwrap());
    let lock_error = format!(
        "data directory {} is in use by process {pid}; use the running node (bizra health), stop it, or \
         choose another directory (--data-dir)",
        data.display()
    );
    for args in [
        &["export", "--out", "x", "--passphrase-file", "right"][..],
        &["import", "x", "--passphrase-file", "right"],
        &["encrypt"],
        &["decrypt"],
        &["passwd", "--new-passphrase-file", "wrong"],
    ] {
        let (code, stdout, stderr) = fixture.run_identity(Some("right"), args);
        assert_eq!(
            (code, stdout.as_str(), stderr),
            (1, "", format!("bizra: {lock_error}\n")),
            "{args:?}"
        );
    }
    // Two nodes on one directory.
    assert_eq!(fixture.run_node(Some("right")), (1, lock_error.clone()));
    // The node does not listen at the configured address; it has recorded its actual one.
    let unused_address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut command = fixture.command(Some("right"), &["list"]);
    command.env("BIZRA_HTTP__PORT", unused_address.port().to_string());
    let (code, stdout, stderr) = decode_output(command.output().unwrap());
    assert_eq!((code, stderr.as_str()), (0, ""), "{stdout}");
}

#[test]
fn a_passphrase_is_prompted_for_on_a_terminal_without_echo() {
    let fixture = new_fixture();
    fixture.run_json(None, &["generate"]);
    let (code, output) = fixture.run_in_pty(&["encrypt"], "correct horse\ncorrect horsf\n");
    assert!(code == 2 && output.contains("the two passphrases differ"), "{output}");
    let (code, output) = fixture.run_in_pty(&["encrypt"], "short\n");
    assert!(code == 2 && output.contains("at least 8 characters"), "{output}");
    let (code, output) = fixture.run_in_pty(&["encrypt"], "correct horse\ncorrect horse\n");
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("keystore passphrase: ") && output.contains("repeat the passphrase: "));
    assert!(!output.contains("horse"), "{output}");
    assert_eq!(fixture.run_in_pty(&["list"], "battery staple\n").0, 2);
    let (code, output) = fixture.run_in_pty(&["list"], "correct\u{3}\n");
    assert!(code == 1 && output.contains("interrupted"), "{output}");
    // Type, erase by character and by line, and type again.
    let edited = "wrong\u{15}correct horss\u{6f22}\u{7f}\u{8}e\n";
    assert_eq!(fixture.run_in_pty(&["list"], edited).0, 0);
    let (code, output) = fixture.run_in_pty(&["list"], "correct horse\n");
    assert!(code == 0 && output.contains("NODE ID") && !output.contains("horse"), "{output}");
}

impl KeystoreCliFixture {
    /// Runs a command in a pseudo-terminal and types `text`; returns the exit code and terminal output.
    fn run_in_pty(&self, args: &[&str], text: &str) -> (i32, String) {
        run_interactive(self.command(None, args), ": ", text)
    }
}
