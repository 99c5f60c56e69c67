//! Test guest that needs no WebAssembly toolchain. `scripted_guest.wat` lists its commands.

/// Returns the WAT of a component whose command `c` calls `interface`; for `storage` it logs.
pub(crate) fn scripted_guest_wat(interface: &str) -> String {
    let text = "(local.get $at) (local.get $size)";
    let (notes, out) = ("(i32.const 32) (i32.const 5)", "(i32.const 16)");
    let (name, parameters, arguments) = match interface {
        "model" => (
            "generate",
            r#"(param "prompt" string) (param "max-tokens" u32)"#,
            format!("{text} (i32.const 4) {out}"),
        ),
        "web" => ("get", r#"(param "url" string)"#, format!("{text} {out}")),
        "files" => (
            "read",
            r#"(param "folder" string) (param "path" string)"#,
            format!("{notes} {text} {out}"),
        ),
        "patterns" => ("learn", r#"(param "text" string)"#, format!("{text} {out}")),
        "messages" => {
            ("send", r#"(param "to" string) (param "text" string)"#, format!("{notes} {text}"))
        }
        _ => ("log", r#"(param "line" string)"#, text.to_owned()),
    };
    let result = match name {
        "send" | "log" => "",
        "learn" => "(result (result (error string)))",
        _ => "(result (result string (error string)))",
    };
    let export = format!(r#"(export "{name}" (func {parameters} {result}))"#);
    let import =
        format!(r#"(import "bizra:agent/{interface}@0.1.0" (instance ${interface} {export}))"#);
    include_str!("scripted_guest.wat")
        .replace("IMPORT", if interface == "storage" { "" } else { &import })
        .replace("FUNCTION", &format!(r#"${interface} "{name}""#))
        .replace("PARAMETERS", &"i32 ".repeat(arguments.matches('(').count()))
        .replace("ARGUMENTS", &arguments)
}
