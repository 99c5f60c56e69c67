//! The closed vocabularies. They are append-only: removing a value would make stored profiles that use it unreadable.

/// An allowed preference value, with the sentence that it adds to the system prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AllowedPreferenceValue {
    /// Canonical value, as stored and reported.
    pub value: &'static str,
    /// Alternative name; empty if there is none.
    alias: &'static str,
    /// Sentence added to the system prompt while this preference is active.
    pub sentence: &'static str,
}

impl AllowedPreferenceValue {
    /// Whether `name` is the value or its alias, ignoring case and treating hyphen and space as underscore.
    pub(super) fn matches_name(&self, name: &str) -> bool {
        let normalize = |byte: u8| match byte {
            b'-' | b' ' => b'_',
            byte => byte.to_ascii_lowercase(),
        };
        let is_same =
            |candidate: &str| candidate.bytes().map(normalize).eq(name.bytes().map(normalize));
        is_same(self.value) || (!self.alias.is_empty() && is_same(self.alias))
    }
}

const fn allowed_value_without_alias(
    value: &'static str,
    sentence: &'static str,
) -> AllowedPreferenceValue {
    AllowedPreferenceValue { value, alias: "", sentence }
}

/// Builds the vocabulary entry for a language preference from the language's ISO 639-1 code and English name.
const fn allowed_language_value(
    value: &'static str,
    alias: &'static str,
    sentence: &'static str,
) -> AllowedPreferenceValue {
    AllowedPreferenceValue { value, alias, sentence }
}

pub(super) const STYLES: &[AllowedPreferenceValue] = &[
    allowed_value_without_alias("academic", "Write as in an academic paper."),
    allowed_value_without_alias("casual", "Write in a casual tone."),
    allowed_value_without_alias("concise", "Write concisely."),
    allowed_value_without_alias("direct", "Come to the point without an introduction."),
    allowed_value_without_alias("formal", "Write in a formal tone."),
    allowed_value_without_alias("friendly", "Write in a friendly tone."),
    allowed_value_without_alias("neutral", "Write in a neutral tone."),
    allowed_value_without_alias("playful", "Write in a playful tone."),
    allowed_value_without_alias("professional", "Write in a professional tone."),
    allowed_value_without_alias("simple", "Use simple words and short sentences."),
    allowed_value_without_alias("technical", "Write for readers with technical knowledge."),
];

pub(super) const VERBOSITIES: &[AllowedPreferenceValue] = &[
    allowed_value_without_alias("minimal", "Answer in one sentence where that is enough."),
    allowed_value_without_alias("brief", "Answer in a few sentences."),
    allowed_value_without_alias("medium", "Answer at medium length."),
    allowed_value_without_alias("detailed", "Answer in detail."),
    allowed_value_without_alias("exhaustive", "Answer in full detail, with examples."),
    allowed_value_without_alias("step_by_step", "Explain step by step."),
];

pub(super) const CODE_STYLES: &[AllowedPreferenceValue] = &[
    allowed_value_without_alias("commented", "Comment code."),
    allowed_value_without_alias("compact", "Keep code compact."),
    allowed_value_without_alias("explicit", "Prefer explicit code to short code."),
    allowed_value_without_alias("functional", "Write code in a functional style."),
    allowed_value_without_alias("idiomatic", "Write code that is idiomatic in its language."),
    allowed_value_without_alias("object_oriented", "Write code in an object-oriented style."),
    allowed_value_without_alias("procedural", "Write code in a procedural style."),
    allowed_value_without_alias("tested", "Write tests for code."),
    allowed_value_without_alias("typed", "Annotate code with types where the language allows it."),
    allowed_value_without_alias("uncommented", "Leave comments out of code."),
];

pub(super) const LANGUAGES: &[AllowedPreferenceValue] = &[
    allowed_language_value("ar", "Arabic", "Answer in Arabic."),
    allowed_language_value("bg", "Bulgarian", "Answer in Bulgarian."),
    allowed_language_value("bn", "Bengali", "Answer in Bengali."),
    allowed_language_value("ca", "Catalan", "Answer in Catalan."),
    allowed_language_value("cs", "Czech", "Answer in Czech."),
    allowed_language_value("da", "Danish", "Answer in Danish."),
    allowed_language_value("de", "German", "Answer in German."),
    allowed_language_value("el", "Greek", "Answer in Greek."),
    allowed_language_value("en", "English", "Answer in English."),
    allowed_language_value("es", "Spanish", "Answer in Spanish."),
    allowed_language_value("et", "Estonian", "Answer in Estonian."),
    allowed_language_value("eu", "Basque", "Answer in Basque."),
    allowed_language_value("fa", "Persian", "Answer in Persian."),
    allowed_language_value("fi", "Finnish", "Answer in Finnish."),
    allowed_language_value("fr", "French", "Answer in French."),
    allowed_language_value("ga", "Irish", "Answer in Irish."),
    allowed_language_value("gl", "Galician", "Answer in Galician."),
    allowed_language_value("he", "Hebrew", "Answer in Hebrew."),
    allowed_language_value("hi", "Hindi", "Answer in Hindi."),
    allowed_language_value("hr", "Croatian", "Answer in Croatian."),
    allowed_language_value("hu", "Hungarian", "Answer in Hungarian."),
    allowed_language_value("hy", "Armenian", "Answer in Armenian."),
    allowed_language_value("id", "Indonesian", "Answer in Indonesian."),
    allowed_language_value("is", "Icelandic", "Answer in Icelandic."),
    allowed_language_value("it", "Italian", "Answer in Italian."),
    allowed_language_value("ja", "Japanese", "Answer in Japanese."),
    allowed_language_value("ka", "Georgian", "Answer in Georgian."),
    allowed_language_value("kk", "Kazakh", "Answer in Kazakh."),
    allowed_language_value("ko", "Korean", "Answer in Korean."),
    allowed_language_value("lt", "Lithuanian", "Answer in Lithuanian."),
    allowed_language_value("lv", "Latvian", "Answer in Latvian."),
    allowed_language_value("ms", "Malay", "Answer in Malay."),
    allowed_language_value("nb", "Norwegian", "Answer in Norwegian."),
    allowed_language_value("nl", "Dutch", "Answer in Dutch."),
    allowed_language_value("pl", "Polish", "Answer in Polish."),
    allowed_language_value("pt", "Portuguese", "Answer in Portuguese."),
    allowed_language_value("ro", "Romanian", "Answer in Romanian."),
    allowed_language_value("ru", "Russian", "Answer in Russian."),
    allowed_language_value("sk", "Slovak", "Answer in Slovak."),
    allowed_language_value("sl", "Slovenian", "Answer in Slovenian."),
    allowed_language_value("sq", "Albanian", "Answer in Albanian."),
    allowed_language_value("sr", "Serbian", "Answer in Serbian."),
    allowed_language_value("sv", "Swedish", "Answer in Swedish."),
    allowed_language_value("sw", "Swahili", "Answer in Swahili."),
    allowed_language_value("ta", "Tamil", "Answer in Tamil."),
    allowed_language_value("te", "Telugu", "Answer in Telugu."),
    allowed_language_value("th", "Thai", "Answer in Thai."),
    allowed_language_value("tr", "Turkish", "Answer in Turkish."),
    allowed_language_value("uk", "Ukrainian", "Answer in Ukrainian."),
    allowed_language_value("ur", "Urdu", "Answer in Urdu."),
    allowed_language_value("vi", "Vietnamese", "Answer in Vietnamese."),
    allowed_language_value("zh", "Chinese", "Answer in Chinese."),
];
