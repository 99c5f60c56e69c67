//! Architecture rules that the compiler cannot check: allowed imports per layer, and forbidden source text.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

mod table;

use table::{BANNED_EVERYWHERE, LAYERS, Layer};

#[test]
fn the_dist_profile_optimizes_every_crate_that_release_does_not() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    let exceptions = |profile: &str| manifest["profile"][profile]["package"].as_table().unwrap();
    for (name, _) in exceptions("release").iter().filter(|it| it.1.get("opt-level").is_some()) {
        let level = exceptions("dist").get(name).and_then(|it| it["opt-level"].as_integer());
        assert_eq!(level, Some(3), "add {name} to [profile.dist.package]");
    }
}

#[test]
fn the_sources_follow_the_architecture_rules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut violations = Vec::new();
    for path in sources(root) {
        let text = fs::read_to_string(&path).unwrap();
        let name = path.strip_prefix(root).unwrap().to_str().unwrap().replace('\\', "/");
        violations.extend(check(&name, &text).into_iter().map(|rule| format!("{name}{rule}")));
    }
    for manifest in ["Cargo.toml", ".cargo/config.toml"] {
        let text = fs::read_to_string(root.join(manifest)).unwrap();
        violations.extend(check_manifest(&text).map(|rule| format!("{manifest}: {rule}")));
    }
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

/// Returns every Rust source file of the project.
fn sources(root: &Path) -> Vec<PathBuf> {
    let dirs =
        ["src", "crates", "tests", "benches", "bindings/python", "tools/snr/src", "xtask/src"];
    let mut found = sources_in(dirs.map(|dir| root.join(dir)).into());
    // Skip maturin's build output.
    found.retain(|path| !path.starts_with(root.join("bindings/python/target")));
    found
}

fn sources_in(mut pending_dirs: Vec<PathBuf>) -> Vec<PathBuf> {
    let mut found = Vec::new();
    while let Some(dir) = pending_dirs.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                pending_dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Returns the file's rule violations, each with its line number.
fn check(name: &str, text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let banned = banned_names(name);
    let mut is_test = false;
    for (index, line) in text.lines().enumerate() {
        let line_number = index + 1;
        if let Some(non_ascii) = line.chars().find(|c| !c.is_ascii()) {
            violations.push(format!(
                ":{line_number}: contains {non_ascii:?}; sources are ASCII, use an escape"
            ));
        }
        // Unit tests at the end of a file are exempt from the import rules.
        is_test |= line.starts_with("#[cfg(test)]");
        let code = without_comment(line);
        for name in banned.iter().filter(|name| !is_test && mentions(code, name)) {
            violations.push(format!(":{line_number}: must not use {name}"));
        }
        if !is_test && mentions_other_actor(name, code) {
            violations.push(format!(":{line_number}: must not use crate::actors of another actor"));
        }
        if name.starts_with("src/") || name.starts_with("crates/") {
            if code.contains(".expose_secret()") && !name.starts_with("crates/store/src/keystore") {
                violations.push(format!(
                    ":{line_number}: secret bytes may be exposed only in the keystore"
                ));
            }
            for (word, reason) in BANNED_EVERYWHERE.iter().filter(|(word, _)| mentions(code, word))
            {
                violations.push(format!(":{line_number}: must not use {word}: {reason}"));
            }
        }
    }
    violations
}

/// Builds the actor call graph: for each actor, the message types of the addresses that its files mention.
fn actor_call_graph(root: &Path) -> BTreeMap<String, BTreeSet<String>> {
    let mut owners = BTreeMap::from([("SupervisorMsg".to_owned(), "supervisor".to_owned())]);
    let mut message_types: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let src = root.join("src");
    for path in sources_in(vec![src.clone()]) {
        let name = path.strip_prefix(&src).unwrap().to_str().unwrap().replace('\\', "/");
        let actor = match name.split(['/', '.']).collect::<Vec<_>>()[..] {
            ["actors", actor, ..] | [actor @ ("http" | "supervisor"), ..] => actor.to_owned(),
            _ => continue,
        };
        let text = fs::read_to_string(&path).unwrap();
        let code: Vec<_> = text.lines().map(without_comment).collect();
        let code = code.into_iter().take_while(|line| !line.starts_with("#[cfg(test)]"));
        let message_types = message_types.entry(actor.clone()).or_default();
        for line in code {
            if let Some((_, message)) = line.split_once("type Msg = ") {
                owners.insert(message.trim_end_matches(';').to_owned(), actor.clone());
            }
            for (offset, prefix) in line.match_indices("Addr<") {
                let message = line[offset + prefix.len()..].split('>').next().unwrap();
                message_types.insert(message.to_owned());
            }
            // An actor that receives `ActorHandles` can call every actor in it.
            if line.contains("handles: ActorHandles") {
                let handles = fs::read_to_string(root.join("src/messages/handles.rs")).unwrap();
                let all = handles.match_indices("Addr<").map(|(offset, prefix)| {
                    handles[offset + prefix.len()..].split('>').next().unwrap().to_owned()
                });
                message_types.extend(all);
            }
        }
    }
    let owner = |message: &String| owners.get(message).cloned();
    message_types
        .into_iter()
        .map(|(actor, message_types)| (actor, message_types.iter().filter_map(owner).collect()))
        .collect()
}

/// Repeatedly removes actors that call no remaining actor. Actors that are in a cycle or can reach one remain.
fn actors_in_cycles(mut calls: BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    loop {
        let remaining: BTreeSet<_> = calls.keys().cloned().collect();
        calls.retain(|_, called| called.iter().any(|called| remaining.contains(called)));
        if calls.len() == remaining.len() {
            return remaining.into_iter().collect();
        }
    }
}

#[test]
fn the_actor_call_graph_has_no_cycles() {
    let mut calls = actor_call_graph(Path::new(env!("CARGO_MANIFEST_DIR")));
    let callees = |actor: &str| calls[actor].iter().map(String::as_str).collect::<Vec<_>>();
    assert_eq!(callees("envelope"), ["gate_chain", "identity"]);
    assert_eq!(callees("inference_router"), ["backend", "envelope", "gate_chain", "secrets"]);
    assert_eq!(callees("consensus"), ["identity"]);
    assert_eq!(callees("pattern_memory"), ["backend", "consensus", "identity"]);
    assert!(callees("http").contains(&"supervisor"), "{calls:?}");
    // A supervisor calls only its children, from a task, and a tree has no cycles.
    assert!(calls.get_mut("supervisor").unwrap().remove("supervisor"));
    assert_eq!(actors_in_cycles(calls), Vec::<String>::new());
}

#[test]
fn a_call_cycle_is_found() {
    let calls = |pairs: &[(&str, &str)]| {
        let mut calls: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (actor, called) in pairs {
            calls.entry((*actor).to_owned()).or_default().insert((*called).to_owned());
        }
        calls
    };
    assert!(actors_in_cycles(calls(&[("a", "b"), ("b", "c"), ("d", "c")])).is_empty());
    let found = actors_in_cycles(calls(&[("a", "b"), ("b", "c"), ("c", "b"), ("d", "e")]));
    assert_eq!(found, ["a", "b", "c"]);
    assert_eq!(actors_in_cycles(calls(&[("a", "a")])), ["a"]);
}

/// Returns the names that are banned in the file's layer.
fn banned_names(name: &str) -> Vec<&'static str> {
    let path = name.strip_suffix(".rs").unwrap_or(name);
    let is_in = |layer: &&Layer| {
        path == layer.path
            || path.strip_prefix(layer.path).is_some_and(|rest| rest.starts_with('/'))
    };
    let layer = LAYERS.iter().filter(is_in);
    let mut banned: Vec<&str> = layer.flat_map(|layer| layer.banned.iter().copied()).collect();
    // The one actor that serves HTTP.
    if path.starts_with("src/actors/") && path != "src/actors/http" {
        banned.push("crate::http");
    }
    // The only messages file that depends on ractor, so that ractor stays replaceable.
    if path.starts_with("src/messages/") && path != "src/messages/addr" {
        banned.push("ractor");
    }
    banned
}

/// Returns whether an actor's file mentions another actor. Its own submodules are allowed.
fn mentions_other_actor(name: &str, code: &str) -> bool {
    let Some(path) = name.strip_prefix("src/actors/") else { return false };
    let own = path.split(['/', '.']).next().unwrap();
    code.match_indices("crate::actors").any(|(offset, path)| {
        let rest = code[offset + path.len()..].trim_start_matches("::");
        !rest.strip_prefix(own).is_some_and(|rest| rest.starts_with([':', ';', ' ']))
    })
}

/// Checks that a manifest keeps unwinding panics, which supervision relies on.
fn check_manifest(text: &str) -> Option<&'static str> {
    let aborts = |line: &str| {
        let line: String = line.split('#').next().unwrap().split_whitespace().collect();
        line.contains("panic=\"abort\"") || line.contains("panic='abort'")
    };
    text.lines().any(aborts).then_some("panics must unwind, or no actor can be restarted")
}

fn without_comment(line: &str) -> &str {
    let code = line.trim_start();
    if code.starts_with("//") { "" } else { line.split(" // ").next().unwrap() }
}

/// Returns whether `code` mentions `path` as a whole word.
fn mentions(code: &str, path: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_crate = !path.contains("::") && !path.contains('!') && path != "unbounded_channel";
    code.match_indices(path).any(|(offset, _)| {
        let before = code[..offset].chars().next_back();
        let after = &code[offset + path.len()..];
        let starts = !before.is_some_and(|c| is_word(c) || (is_crate && c == ':') || c == '.');
        let ends = !after.starts_with(is_word) || path.ends_with("Tcp");
        // A crate name counts only in a path or a `use`, not as a word in a string.
        let is_path = !is_crate || after.starts_with("::") || code.trim_start().starts_with("use ");
        starts && ends && is_path
    })
}

#[test]
fn a_forbidden_import_is_reported_with_its_line() {
    for (name, line, rule) in [
        ("crates/proof/src/id.rs", "    let t = std::time::Instant::now();", "Instant::now"),
        ("crates/gates/src/gate/run.rs", "use std::fs;", "must not use std::fs"),
        ("src/messages/addr.rs", "use crate::actors::http;", "must not use crate::actors"),
        ("src/supervisor/root.rs", "crate::actors::identity::NAME", "must not use crate::actors"),
        ("src/http/ws.rs", "    ractor::spawn()", "must not use ractor"),
        ("src/messages/event.rs", "use ractor::OutputPort;", "must not use ractor"),
        ("src/actors/identity.rs", "use crate::http::App;", "must not use crate::http"),
        ("src/actors/identity.rs", "use crate::actors::envelope;", "must not use crate::actors"),
        (
            "src/actors/backend/edge.rs",
            "use crate::actors::backends;",
            "must not use crate::actors",
        ),
        (
            "src/actors/http.rs",
            "use crate::actors::{http, identity};",
            "must not use crate::actors",
        ),
        ("crates/config/src/load.rs", "    std::env::var(\"X\")", "must not use std::env"),
        ("src/actors/identity.rs", "    key.expose_secret()", "only in the keystore"),
        ("bindings/python/src/id.rs", "use bizra_omega::actors::identity;", "bizra_omega::actors"),
        ("bindings/python/src/node/a.rs", "use bizra_omega::http::app;", "bizra_omega::http"),
        ("src/node.rs", "    let (a, b) = unbounded_channel();", "every queue has a limit"),
        ("src/node.rs", "    let c = '\u{2500}';", "sources are ASCII"),
    ] {
        let violations = check(name, &format!("//! File.\n{line}\n"));
        assert_eq!(violations.len(), 1, "{name}: {line}: {violations:?}");
        assert!(
            violations[0].starts_with(":2: ") && violations[0].contains(rule),
            "{violations:?}"
        );
    }
}

#[test]
fn allowed_imports_are_not_reported() {
    for (name, line) in [
        ("src/messages/envelope.rs", "use bizra_gates::score::Score; // as ractor would"),
        ("src/messages/envelope.rs", "/// See crate::actors; ractor::time is not used."),
        ("src/messages/envelope.rs", "    let factor::new = operand;"),
        ("src/actors/identity.rs", "use crate::actor::Actor;"),
        ("crates/store/src/keystore/files.rs", "    key.expose_secret()"),
        ("src/actors/http.rs", "use crate::http::router;"),
        ("src/actors/backend/edge.rs", "use crate::actors::backend::Shared;"),
        ("src/messages/addr.rs", "use ractor::ActorRef;"),
        ("bindings/python/src/id.rs", "use bizra_omega::proof::id;"),
        ("bindings/python/src/node/a.rs", "use bizra_omega::messages::addr::Addr;"),
        ("crates/gates/src/gate.rs", "#[cfg(test)]\nuse std::fs;"),
        ("tests/it/addr.rs", "use ractor::Actor;"),
    ] {
        assert_eq!(check(name, line), Vec::<String>::new(), "{name}: {line}");
    }
}

#[test]
fn an_aborting_profile_is_reported() {
    assert!(check_manifest("[profile.release]\npanic  = \"abort\"\n").is_some());
    assert!(check_manifest("panic = \"unwind\" # not panic = \"abort\"\n").is_none());
}
