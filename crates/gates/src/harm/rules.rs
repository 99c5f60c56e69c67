//! Secret detection rules in the format of gitleaks (<https://github.com/gitleaks/gitleaks#configuration>).
//!
//! One pass finds the keywords of all rules. A rule's regex is compiled lazily when its keyword first occurs, and runs
//! only around its keywords.

use std::ops::Range;
use std::sync::{LazyLock, OnceLock};

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use regex::bytes::{Regex, RegexBuilder, RegexSet, RegexSetBuilder};
use serde::Deserialize;

use crate::harm::entropy::CharEntropyStats;

/// Bytes before a keyword match that are included in the rule's regex search.
const LOOKBEHIND_BYTES: usize = 128;
/// Bytes after a keyword match that are included in the regex search, extended to the next whitespace.
const LOOKAHEAD_BYTES: usize = 256;

/// Maximum secret length in bytes; fits a PGP private key.
pub(super) const SECRET_BYTES_MAX: usize = 16 * 1024;

/// Regex fragment with which gitleaks rules match the delimiter after a secret. Replaced when the rules are loaded,
/// because it misses secrets in prose.
const TOKEN_END: &str = r#"(?:[\x60'"\s;]|\\[nr]|$)"#;

/// Built-in secret detection rules: those of gitleaks and our own.
#[expect(clippy::expect_used, reason = "the rules are constant, and a test reads them")]
pub(super) static BUILT_IN: LazyLock<SecretRuleSet> = LazyLock::new(|| {
    // The dependency also bundles Kingfisher rules, which match ordinary code, and an example rule.
    let is_wanted =
        |rule: &&str| !rule.contains("id = \"kingfisher.") && !rule.contains("id = \"my-internal-");
    let rules: Vec<&str> =
        secrets_scanner::rules::BUNDLED_RULES.split("[[rules]]\n").filter(is_wanted).collect();
    SecretRuleSet::parse_uncompiled(&(rules.join("[[rules]]\n") + include_str!("rules.toml")))
        .expect("the built-in rules are tested")
});

#[derive(Debug, Deserialize)]
struct SecretRulesFile {
    #[serde(default)]
    rules: Vec<SecretRule>,
    allowlist: Option<SecretRuleAllowlist>,
    #[serde(default)]
    allowlists: Vec<SecretRuleAllowlist>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SecretRule {
    id: String,
    regex: String,
    keywords: Vec<String>,
    /// Shannon entropy in bits per byte that a secret must exceed.
    entropy: f64,
    secret_group: Option<usize>,
    path: Option<String>,
    allowlist: Option<SecretRuleAllowlist>,
    allowlists: Vec<SecretRuleAllowlist>,
    #[serde(skip)]
    compiled: OnceLock<Result<Regex, regex::Error>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SecretRuleAllowlist {
    condition: String,
    paths: Vec<String>,
    regex_target: String,
    regexes: Vec<String>,
    stopwords: Vec<String>,
    #[serde(skip)]
    compiled: OnceLock<Option<(RegexSet, AhoCorasick)>>,
}

/// A set of secret detection rules with a keyword index.
#[derive(Debug)]
pub struct SecretRuleSet {
    rules: Vec<SecretRule>,
    allowlists: Vec<SecretRuleAllowlist>,
    keywords: AhoCorasick,
    /// Index into `rules` of the rule that each keyword belongs to.
    keyword_rules: Vec<usize>,
    /// Indices of the rules without keywords, which run on every text.
    unconditional_rules: Vec<usize>,
}

/// A secret matched by a rule.
#[derive(Clone, Debug)]
pub(crate) struct RuleMatch {
    pub(crate) range: Range<usize>,
    /// Whether the secret is recognizable by itself, for example by a prefix such as `ghp_`, rather than only by the
    /// text around it.
    pub(crate) is_self_identifying: bool,
}

impl SecretRuleSet {
    /// Parses a gitleaks configuration. Path-specific rules are skipped, and `extend` is ignored.
    ///
    /// # Errors
    /// A message if the TOML is malformed or a regex is invalid.
    pub fn parse(toml: &str) -> Result<Self, String> {
        Self::parse_uncompiled(toml)?.compile_all()
    }

    /// Creates one rule per regex. The secret is the first non-empty capture group, or else the whole match.
    ///
    /// # Errors
    /// A message if a regex is invalid.
    pub fn from_patterns(patterns: &[String]) -> Result<Self, String> {
        let rule =
            |it: &String| SecretRule { id: it.clone(), regex: it.clone(), ..SecretRule::default() };
        Self::new(patterns.iter().map(rule).collect(), Vec::new())?.compile_all()
    }

    fn parse_uncompiled(toml: &str) -> Result<Self, String> {
        let SecretRulesFile { mut rules, allowlist, mut allowlists } =
            toml::from_str(toml).map_err(|error| error.to_string())?;
        rules.retain(|rule| rule.path.is_none() && !rule.regex.is_empty());
        allowlists.extend(allowlist);
        Self::new(rules, allowlists)
    }

    fn new(rules: Vec<SecretRule>, allowlists: Vec<SecretRuleAllowlist>) -> Result<Self, String> {
        let keywords = rules
            .iter()
            .enumerate()
            .flat_map(|(index, rule)| rule.keywords.iter().map(move |it| (index, it)));
        let (keyword_rules, keywords): (Vec<usize>, Vec<&String>) = keywords.unzip();
        let keywords = AhoCorasick::builder()
            .ascii_case_insensitive(true)
            .kind(Some(AhoCorasickKind::DFA))
            .build(keywords);
        Ok(Self {
            keywords: keywords.map_err(|error| error.to_string())?,
            unconditional_rules: (0..rules.len())
                .filter(|it| rules[*it].keywords.is_empty())
                .collect(),
            rules,
            allowlists,
            keyword_rules,
        })
    }

    fn compile_all(self) -> Result<Self, String> {
        for rule in &self.rules {
            rule.regex().map_err(|error| format!("rule {}: {error}", rule.id))?;
        }
        Ok(self)
    }

    /// Finds the secrets in `text`. Unless `include_generic_rules` is set, skips rules whose id starts with `generic-`:
    /// they match on names such as `password` and have many false positives.
    pub(crate) fn find_secrets(&self, text: &[u8], include_generic_rules: bool) -> Vec<RuleMatch> {
        let hits = self
            .keywords
            .find_overlapping_iter(text)
            .map(|hit| (self.keyword_rules[hit.pattern()], hit.start()));
        let is_wanted =
            |index: usize| include_generic_rules || !self.rules[index].id.starts_with("generic-");
        let mut hits: Vec<(usize, usize)> = hits.filter(|(index, _)| is_wanted(*index)).collect();
        hits.sort_unstable();
        let mut matches = Vec::new();
        for hits in hits.chunk_by(|a, b| a.0 == b.0) {
            let rule = &self.rules[hits[0].0];
            let lookahead =
                if rule.regex.contains(r"[\s\S") { SECRET_BYTES_MAX } else { LOOKAHEAD_BYTES };
            for cluster in hits.chunk_by(|a, b| b.1 - a.1 <= LOOKBEHIND_BYTES + lookahead) {
                let end = text.len().min(cluster[cluster.len() - 1].1 + lookahead);
                let rest = text[end..]
                    .iter()
                    .take(SECRET_BYTES_MAX)
                    .take_while(|it| !it.is_ascii_whitespace() && **it != b'"');
                self.collect_rule_matches(
                    rule,
                    &text[..end + rest.count()],
                    cluster[0].1.saturating_sub(LOOKBEHIND_BYTES),
                    &mut matches,
                );
            }
        }
        for index in &self.unconditional_rules {
            self.collect_rule_matches(&self.rules[*index], text, 0, &mut matches);
        }
        matches
    }

    fn collect_rule_matches(
        &self,
        rule: &SecretRule,
        text: &[u8],
        mut offset: usize,
        matches: &mut Vec<RuleMatch>,
    ) {
        let Ok(regex) = rule.regex() else { return };
        while let Some(groups) = regex.captures_at(text, offset) {
            let full_match = groups.get_match();
            let first_group = || groups.iter().skip(1).flatten().find(|it| !it.is_empty());
            let secret = rule
                .secret_group
                .and_then(|it| groups.get(it))
                .or_else(first_group)
                .unwrap_or(full_match);
            // Resume at the end of the secret, since the character after it may begin the next match.
            offset = secret.end().max(full_match.start() + 1);
            let bytes = secret.as_bytes();
            let is_random = rule.entropy == 0.0
                || f64::from(CharEntropyStats::from_bytes(bytes).centibits) > rule.entropy * 100.0;
            let mut allowlists =
                self.allowlists.iter().chain(&rule.allowlists).chain(&rule.allowlist);
            if is_random
                && !bytes.is_empty()
                && !allowlists.any(|it| it.exempts_secret(bytes, full_match.as_bytes()))
            {
                let secret_contains = |word: &String| {
                    word.len() > 2
                        && bytes
                            .windows(word.len())
                            .any(|it| it.eq_ignore_ascii_case(word.as_bytes()))
                };
                matches.push(RuleMatch {
                    range: secret.range(),
                    is_self_identifying: rule.keywords.iter().any(secret_contains),
                });
            }
            if offset > text.len() {
                break;
            }
        }
    }
}

impl SecretRule {
    fn regex(&self) -> Result<&Regex, &regex::Error> {
        // In Go, classes such as `\w` are ASCII, which also compiles many times faster.
        let compile = || {
            RegexBuilder::new(&self.regex.replace(TOKEN_END, r"(?:[^\w-]|$)"))
                .unicode(false)
                .build()
        };
        self.compiled.get_or_init(compile).as_ref()
    }
}

impl SecretRuleAllowlist {
    /// Whether this allowlist exempts `secret` from detection. Regexes that target the source line are run on
    /// `matched`, the rule's whole match. A list that fails to compile exempts nothing.
    fn exempts_secret(&self, secret: &[u8], matched: &[u8]) -> bool {
        let compile = || {
            let regexes = RegexSetBuilder::new(&self.regexes).unicode(false).build().ok()?;
            Some((
                regexes,
                AhoCorasick::builder().ascii_case_insensitive(true).build(&self.stopwords).ok()?,
            ))
        };
        let needs_path = self.condition.eq_ignore_ascii_case("and") && !self.paths.is_empty();
        let target =
            if matches!(self.regex_target.as_str(), "match" | "line") { matched } else { secret };
        let allows = |(regexes, stopwords): &(RegexSet, AhoCorasick)| {
            regexes.is_match(target) || stopwords.is_match(secret)
        };
        !needs_path && self.compiled.get_or_init(compile).as_ref().is_some_and(allows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_built_in_rule_compiles() {
        let broken: Vec<_> = BUILT_IN
            .rules
            .iter()
            .filter_map(|rule| Some((&rule.id, rule.regex().err()?)))
            .collect();
        assert!(broken.is_empty() && BUILT_IN.rules.len() > 200, "{broken:?}");
    }
}
