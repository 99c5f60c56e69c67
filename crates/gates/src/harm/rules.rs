//! Secret detection rules in the format of gitleaks (<https://github.com/gitleaks/gitleaks#configuration>).
//!
//! One pass finds the keywords of all rules. A rule's regex is compiled lazily when its keyword first occurs, and runs
//! only around its keywords. Our own rules (`rules.toml`) add checks that a regex cannot express.

use std::ops::Range;
use std::sync::{LazyLock, OnceLock};

use aho_corasick::{AhoCorasick, AhoCorasickKind};
use regex::bytes::{Captures, Regex, RegexBuilder, RegexSet, RegexSetBuilder};
use serde::Deserialize;

use crate::harm::HarmKind;
use crate::harm::assigned_secrets::{self, LABEL_KEYWORDS, Label, Literal};
use crate::harm::entropy::{CharEntropyStats, LEN_MAX};
use crate::harm::secrets;
use crate::harm::shape::Shape;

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
pub(crate) static BUILT_IN: LazyLock<SecretRuleSet> =
    LazyLock::new(|| SecretRuleSet::built_in().expect("the built-in rules are tested"));

/// Starts of the ids of the bundled rules that are left out.
const UNWANTED_RULES: [&str; 8] = [
    // Ours replace them.
    "generic-api-key",
    "private-key",
    "jwt\"",
    // They hide a whole URL for its password.
    "mongodb-atlas-db-uri",
    "neon-connection-uri",
    "snowflake-postgres-",
    // They match ordinary code, or are an example.
    "kingfisher.",
    "my-internal-",
];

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
    check: Check,
    kind: Option<HarmKind>,
    weight: u8,
    #[serde(skip)]
    compiled: OnceLock<Result<Regex, regex::Error>>,
}

/// Test that a match of a rule must pass. Those from [`Self::Assignment`] on belong to rules that start at the end of a
/// name with a [`Label`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Check {
    /// Every match is a secret.
    #[default]
    None,
    /// A word of its own, with a random part.
    Format,
    /// Like `Format`, with GitHub's checksum.
    Checksum,
    Jwt,
    /// A PEM header that key data follows.
    Pem,
    /// A bundled rule, which is scored if the token has its keyword, such as `ghp_`.
    Gitleaks,
    Url,
    Bearer,
    /// Lines of base64 outside public PEM blocks.
    PemBody,
    /// A generated value.
    Random,
    /// A value in a position that only a password has.
    Password,
    /// A value that is neither prose nor code.
    Argument,
    /// A quoted `Password` or a bare `Argument` after the match.
    Literal,
    /// A quoted or bare value.
    Assignment,
    Quoted,
    /// The content of an XML element.
    Element,
    /// A quoted value that is no word, since it may be unrelated to the name.
    Distant,
    /// A value after a space.
    Directive,
    /// Bare words up to the end of the line.
    Passphrase,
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
    /// Index into `rules` of the rule that each keyword belongs to. Further keywords are those of labels.
    keyword_rules: Vec<usize>,
    /// Indices of the rules without keywords, which run on every text.
    unconditional_rules: Vec<usize>,
    /// Indices of the rules that start at the end of a label.
    label_rules: Vec<usize>,
}

/// A secret matched by a rule.
#[derive(Clone, Debug)]
pub(crate) struct RuleMatch {
    pub(crate) range: Range<usize>,
    pub(crate) kind: HarmKind,
    /// Harm score in percent. At 0, the match is too uncertain for the harm gate, and is only redacted.
    pub(crate) weight: u8,
    /// Whether the range holds lines of a PEM block.
    pub(crate) is_pem: bool,
}

impl SecretRuleSet {
    /// Parses a gitleaks configuration. Path-specific rules are skipped, and `extend` is ignored.
    ///
    /// # Errors
    /// A message if the TOML is malformed or a regex is invalid.
    pub fn parse(toml: &str) -> Result<Self, String> {
        let SecretRulesFile { rules, allowlists, .. } = SecretRulesFile::parse(toml)?;
        Self::new(rules, allowlists)?.compile_all()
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

    fn built_in() -> Result<Self, String> {
        let is_wanted =
            |rule: &&str| !UNWANTED_RULES.iter().any(|it| rule.contains(&format!("id = \"{it}")));
        let bundled: Vec<&str> =
            secrets_scanner::rules::BUNDLED_RULES.split("[[rules]]\n").filter(is_wanted).collect();
        let bundled = SecretRulesFile::parse(&bundled.join("[[rules]]\n"))?;
        let mut rules = SecretRulesFile::parse(include_str!("rules.toml"))?.rules;
        let with_check =
            |rule| SecretRule { check: Check::Gitleaks, kind: Some(HarmKind::Token), ..rule };
        rules.extend(bundled.rules.into_iter().map(with_check));
        // Of two matches that overlap, the harm gate counts that of the earlier rule.
        rules.sort_by_key(|it| it.check.max(Check::Pem));
        Self::new(rules, bundled.allowlists)
    }

    fn new(rules: Vec<SecretRule>, allowlists: Vec<SecretRuleAllowlist>) -> Result<Self, String> {
        let keywords = rules
            .iter()
            .enumerate()
            .flat_map(|(index, rule)| rule.keywords.iter().map(move |it| (index, it.as_str())));
        let (keyword_rules, mut keywords): (Vec<usize>, Vec<&str>) = keywords.unzip();
        let (label_rules, unconditional_rules): (Vec<usize>, _) = (0..rules.len())
            .filter(|it| rules[*it].keywords.is_empty())
            .partition(|it| rules[*it].follows_label());
        keywords.extend(LABEL_KEYWORDS.iter().filter(|_| !label_rules.is_empty()));
        let keywords = AhoCorasick::builder()
            .ascii_case_insensitive(true)
            .kind(Some(AhoCorasickKind::DFA))
            .build(keywords);
        Ok(Self {
            keywords: keywords.map_err(|error| error.to_string())?,
            unconditional_rules,
            label_rules,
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

    /// Finds the secrets in `text`, in the order of the rules. With `only_scored`, finds only those with a harm score.
    pub(crate) fn find_secrets(&self, text: &[u8], only_scored: bool) -> Vec<RuleMatch> {
        let is_wanted = |index: &usize| !only_scored || self.rules[*index].may_score();
        let (mut hits, mut label_offsets) = (Vec::new(), Vec::new());
        for hit in self.keywords.find_overlapping_iter(text) {
            match self.keyword_rules.get(hit.pattern().as_usize()) {
                Some(index) => hits.extend(is_wanted(index).then_some((*index, hit.start()))),
                None => label_offsets.push(hit.start()),
            }
        }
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
                    text,
                    cluster[0].1.saturating_sub(LOOKBEHIND_BYTES)..end + rest.count(),
                    &mut matches,
                );
            }
        }
        for index in self.unconditional_rules.iter().filter(|it| is_wanted(it)) {
            self.collect_rule_matches(&self.rules[*index], text, 0..text.len(), &mut matches);
        }
        let (mut examined_end, mut table_end) = (0, 0);
        for offset in label_offsets {
            if offset < examined_end {
                continue;
            }
            let (name, label) = Label::around(text, offset);
            let mut rules = self.label_rules.iter().filter(|it| is_wanted(it));
            let found = label.and_then(|label| {
                rules.find_map(|it| self.rules[*it].match_after_label(text, name.clone(), label))
            });
            if let Some(label) = label.filter(|it| {
                !only_scored && found.is_none() && *it > Label::Weak && offset >= table_end
            }) && let Some((cells, end)) =
                assigned_secrets::find_in_column(text, name.clone(), label)
            {
                let kind = HarmKind::AssignedSecret;
                matches.extend(cells.into_iter().map(|range| RuleMatch {
                    range,
                    kind,
                    weight: 0,
                    is_pem: false,
                }));
                table_end = end;
            }
            examined_end = found.as_ref().map_or(name.end, |it| it.range.end);
            matches.extend(found);
        }
        matches.retain(|it| !only_scored || it.weight > 0);
        matches
    }

    /// Runs the regex of `rule` on the `window` of `text`. Its check may read on, as to the end of a PEM block.
    fn collect_rule_matches(
        &self,
        rule: &SecretRule,
        text: &[u8],
        window: Range<usize>,
        matches: &mut Vec<RuleMatch>,
    ) {
        let Ok(regex) = rule.regex() else { return };
        let mut offset = window.start;
        while offset <= window.end
            && let Some(groups) = regex.captures_at(&text[..window.end], offset)
        {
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
            // The bundled lists exempt everything that starts with `$` or `/`, which our checks judge better.
            let shared = if matches!(rule.check, Check::None | Check::Gitleaks) {
                &self.allowlists[..]
            } else {
                &[]
            };
            let mut allowlists = shared.iter().chain(&rule.allowlists).chain(&rule.allowlist);
            if is_random
                && !bytes.is_empty()
                && !allowlists.any(|it| it.exempts_secret(bytes, full_match.as_bytes()))
                && let Some((range, weight)) = rule.check_match(text, secret.range(), &groups)
            {
                offset = offset.max(range.end);
                let is_pem = matches!(rule.check, Check::Pem | Check::PemBody);
                matches.push(RuleMatch { range, kind: rule.kind(), weight, is_pem });
            }
        }
    }
}

impl SecretRulesFile {
    fn parse(toml: &str) -> Result<Self, String> {
        let mut file: Self = toml::from_str(toml).map_err(|error| error.to_string())?;
        file.rules.retain(|rule| rule.path.is_none() && !rule.regex.is_empty());
        file.allowlists.extend(file.allowlist.take());
        Ok(file)
    }
}

impl SecretRule {
    fn kind(&self) -> HarmKind {
        self.kind.unwrap_or(HarmKind::AssignedSecret)
    }

    fn follows_label(&self) -> bool {
        self.check >= Check::Assignment
    }

    fn may_score(&self) -> bool {
        self.check <= Check::Bearer || self.check == Check::Assignment
    }

    /// Applies the rule's check to the secret at `range`. Returns the final range and the harm score.
    fn check_match(
        &self,
        text: &[u8],
        range: Range<usize>,
        groups: &Captures<'_>,
    ) -> Option<(Range<usize>, u8)> {
        let value = &text[range.clone()];
        let is_password = || assigned_secrets::is_secret_value(Label::Password, value);
        let is_random =
            || Shape::of(value) != Shape::Word && secrets::is_plausible_gitleaks_match(value);
        let weight = match self.check {
            Check::Format | Check::Checksum => {
                let body = groups.iter().skip(2).flatten().next()?.as_bytes();
                // Longer tokens exist and have no published checksum.
                let is_inert = self.check == Check::Checksum
                    && body.len() == 36
                    && !secrets::has_valid_github_checksum(body);
                // An id of AWS may have letters only.
                let is_key = secrets::is_high_entropy_secret(body)
                    || body.len() == 16 && !secrets::is_example_credential(body);
                (is_key && secrets::stands_alone(text, &range)).then_some(if is_inert {
                    secrets::INERT_TOKEN_WEIGHT
                } else {
                    self.weight
                })
            }
            Check::Jwt => secrets::jwt_weight(value, self.weight)
                .filter(|_| secrets::begins_word(text, range.start)),
            Check::Pem => return secrets::check_pem_key(text, range, self.weight),
            Check::Gitleaks => {
                let has_keyword = self.keywords.iter().any(|word| {
                    word.len() > 2
                        && value
                            .windows(word.len())
                            .any(|it| it.eq_ignore_ascii_case(word.as_bytes()))
                });
                let is_scored = has_keyword && secrets::begins_word(text, range.start);
                is_random().then_some(if is_scored { secrets::CREDENTIAL_WEIGHT } else { 0 })
            }
            Check::Url => is_password()
                .then(|| assigned_secrets::url_password_weight(value, &text[range.end..])),
            Check::Bearer => (is_random() && !value.starts_with(b"eyJ"))
                .then(|| assigned_secrets::assigned_secret_weight(Label::Secret, value, false)),
            Check::PemBody => secrets::may_be_pem_key_line(text, &range).then_some(0),
            Check::Random => is_random().then_some(0),
            Check::Password => is_password().then_some(0),
            Check::Argument => {
                assigned_secrets::is_secret_argument(Label::Password, value).then_some(0)
            }
            Check::Literal => {
                let literal =
                    Literal::parse(text, range.end).filter(|it| it.quote != Some(b'`'))?;
                let value = &text[literal.range.clone()];
                // `-pword` is no prose.
                let is_secret = match literal.quote.is_some() || !text[..range.end].ends_with(b" ")
                {
                    true => assigned_secrets::is_secret_value(Label::Password, value),
                    false => assigned_secrets::is_secret_argument(Label::Password, value),
                };
                return is_secret.then(|| (literal.full_range(text), 0));
            }
            _ => Some(self.weight),
        };
        Some((range, weight?))
    }

    /// Runs a rule that starts at the end of the `name`.
    fn match_after_label(
        &self,
        text: &[u8],
        name: Range<usize>,
        label: Label,
    ) -> Option<RuleMatch> {
        let regex = self.regex().ok()?;
        let rest = &text[name.end..text.len().min(name.end + LEN_MAX)];
        let start = name.end + regex.find(rest)?.end();
        let literal = match self.check {
            Check::Passphrase => {
                let words = regex.captures(rest)?.get(1)?;
                Literal { range: name.end + words.start()..name.end + words.end(), quote: None }
            }
            Check::Element => {
                let content = &text[start..text.len().min(start + 4 * LEN_MAX)];
                let len = content.windows(2).position(|it| it == b"</" || it == b"]]")?;
                let value = content[..len].trim_ascii_start();
                let start = start + len - value.len();
                Literal { range: start..start + value.trim_ascii_end().len(), quote: Some(b'<') }
            }
            _ => Literal::parse(text, start)?,
        };
        let (value, is_quoted) = (&text[literal.range.clone()], literal.quote.is_some());
        let is_secret = match self.check {
            Check::Assignment => {
                assigned_secrets::is_secret_assignment(text, name, label, &literal)
            }
            Check::Quoted => is_quoted && assigned_secrets::is_secret_value(label, value),
            Check::Element => {
                !value.contains(&b'<') && assigned_secrets::is_secret_value(label, value)
            }
            Check::Passphrase => {
                label == Label::Password && assigned_secrets::is_secret_value(label, value)
            }
            Check::Distant => is_quoted && assigned_secrets::is_secret_argument(label, value),
            _ => assigned_secrets::is_secret_directive(text, name, label, &literal),
        };
        is_secret.then(|| RuleMatch {
            range: if self.check == Check::Element {
                literal.range.clone()
            } else {
                literal.full_range(text)
            },
            kind: self.kind(),
            is_pem: false,
            weight: match self.check {
                Check::Assignment => {
                    assigned_secrets::assigned_secret_weight(label, value, is_quoted)
                }
                _ => 0,
            },
        })
    }

    fn regex(&self) -> Result<&Regex, &regex::Error> {
        // In Go, classes such as `\w` are ASCII, which also compiles many times faster.
        let compile = || {
            let regex = self.regex.replace(TOKEN_END, r"(?:[^\w-]|$)");
            RegexBuilder::new(&if self.follows_label() { format!(r"\A(?:{regex})") } else { regex })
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
