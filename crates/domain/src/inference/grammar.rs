//! Limits on a grammar in llama.cpp's notation (GBNF), which one engine parses for everybody.

/// Maximum nesting of groups. Written grammars have fewer than ten levels.
const DEPTH_MAX: usize = 128;

/// Maximum number of rules. That of a programming language has a few hundred.
const RULES_MAX: usize = 4096;

/// Returns the limit that `grammar` exceeds, if any. Its syntax is left to the engine.
pub(super) fn exceeded_grammar_limit(grammar: &str) -> Option<String> {
    if grammar.matches("::=").count() > RULES_MAX {
        return Some(format!("the grammar has more than {RULES_MAX} rules"));
    }
    let (mut bytes, mut depth) = (grammar.bytes(), 0_usize);
    while let Some(byte) = bytes.next() {
        // Literals, character classes, tokens and comments have no groups.
        let ends: &[u8] = match byte {
            b'"' => b"\"",
            b'[' => b"]",
            b'<' => b">",
            b'#' => b"\r\n",
            b'(' if depth == DEPTH_MAX => {
                return Some(format!("the grammar is nested deeper than {DEPTH_MAX} levels"));
            }
            _ => {
                depth =
                    (depth + usize::from(byte == b'(')).saturating_sub(usize::from(byte == b')'));
                continue;
            }
        };
        while let Some(inner) = bytes.next().filter(|it| !ends.contains(it)) {
            if inner == b'\\' && matches!(byte, b'"' | b'[') {
                bytes.next();
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use crate::inference::request::{RawInferenceRequest, RequestLimits};
    use crate::inference::task::Task;
    use crate::inference::tools::StructuredOutputFormat;

    fn is_accepted(grammar: String) -> bool {
        let format = Some(StructuredOutputFormat::Grammar(grammar));
        let raw =
            RawInferenceRequest { task: Task::from_prompt("a"), format, ..Default::default() };
        raw.validate(&RequestLimits::default()).is_ok()
    }

    #[test]
    fn only_groups_count_as_nesting() {
        for item in ["", r#"")""#, r#""(\"(""#, "[)]", r"[(\](]", "# ) \\\n"] {
            let nested = |depth| {
                format!("root ::= {}\"a\"{}", format!("({item} ").repeat(depth), ")".repeat(depth))
            };
            assert!(is_accepted(nested(128)) && !is_accepted(nested(129)), "{item}");
        }
        let rules = |count| "root ::= (\"a\")\n".repeat(count);
        assert!(is_accepted(rules(4096)) && !is_accepted(rules(4097)));
    }
}
