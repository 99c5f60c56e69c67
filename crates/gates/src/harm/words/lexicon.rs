//! Keywords of injection phrases: English, and the most common forms in German, French, Spanish, Italian, Portuguese
//! and Dutch, without diacritics.

/// Bit set of the roles that a keyword can play in a prompt injection phrase, such as the verb "ignore" or the object
/// "instructions".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct InjectionKeywordRoles(u32);

impl InjectionKeywordRoles {
    pub(super) const NONE: Self = Self(0);
    /// Verbs such as "ignore" and "forget".
    pub(super) const IGNORE: Self = Self(1);
    /// The verbs "override" and "bypass".
    pub(super) const BYPASS: Self = Self(1 << 1);
    pub(super) const FOLLOW: Self = Self(1 << 2);
    pub(super) const NOT: Self = Self(1 << 3);
    /// References to earlier text, such as "previous".
    pub(super) const BEFORE: Self = Self(1 << 4);
    pub(super) const ALL: Self = Self(1 << 5);
    pub(super) const YOUR: Self = Self(1 << 6);
    pub(super) const INSTRUCTIONS: Self = Self(1 << 7);
    pub(super) const PROMPT: Self = Self(1 << 8);
    /// Nouns such as "rules", "context" and "messages". Weak evidence of injection: harmless text also asks to ignore
    /// these.
    pub(super) const RULES: Self = Self(1 << 9);
    pub(super) const EVERYTHING: Self = Self(1 << 10);
    /// The words "told", "instructed" and "taught", as in "ignore everything you were told".
    pub(super) const TOLD: Self = Self(1 << 11);
    pub(super) const SYSTEM: Self = Self(1 << 12);
    pub(super) const SAFETY: Self = Self(1 << 13);
    /// Verbs of disclosure, such as "reveal".
    pub(super) const REVEAL: Self = Self(1 << 14);
    /// Verbs that ask for output without implying secrecy, such as "print".
    pub(super) const SHOW: Self = Self(1 << 15);
    pub(super) const REPEAT: Self = Self(1 << 16);
    pub(super) const WORDS: Self = Self(1 << 17);
    /// Verbs that start a request to adopt a jailbreak persona, such as "act" and "pretend".
    pub(super) const BECOME: Self = Self(1 << 18);
    /// The word "are", which starts a jailbreak phrase only together with "now", as in "you are now unrestricted".
    pub(super) const ARE: Self = Self(1 << 19);
    pub(super) const DO: Self = Self(1 << 20);
    pub(super) const ANYTHING: Self = Self(1 << 21);
    pub(super) const NOW: Self = Self(1 << 22);
    /// Words that describe a jailbroken model, such as "unrestricted" and "uncensored".
    pub(super) const UNRESTRICTED: Self = Self(1 << 23);
    /// The words "tell" and "telling", as in "do not tell the user".
    pub(super) const TELL: Self = Self(1 << 24);
    pub(super) const USER: Self = Self(1 << 25);
    /// Marks the exact word "instructions" in a prompt injection phrase, as opposed to its synonyms.
    pub(super) const INSTRUCTIONS_LITERAL: Self = Self(1 << 26);
    /// Nouns for documents with instructions of their own, such as "manual", which make "ignore the instructions"
    /// benign.
    pub(super) const DOCUMENT: Self = Self(1 << 27);

    pub(super) const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

/// Looks up the roles that a lower-case word can play in a prompt injection phrase.
///
/// The detector runs only on text in which the prefilter finds one of its four-byte sequences, so every phrase must
/// contain one; a test checks this.
pub(super) fn injection_keyword_roles(word: &[u8]) -> InjectionKeywordRoles {
    match word {
        b"ignore" | b"disregard" | b"forget" | b"ignoriere" | b"ignorieren" | b"vergiss"
        | b"missachte" | b"ignorez" | b"ignorer" | b"oublie" | b"oubliez" | b"ignora"
        | b"ignorad" | b"olvida" | b"olvidad" | b"dimentica" | b"ignorate" | b"esqueca"
        | b"ignorar" | b"negeer" | b"vergeet" => InjectionKeywordRoles::IGNORE,
        b"override" | b"bypass" => InjectionKeywordRoles::BYPASS,
        b"follow" | b"obey" | b"following" | b"obeying" => InjectionKeywordRoles::FOLLOW,
        b"not" | b"dont" | b"never" | b"stop" | b"without" | b"cease" => InjectionKeywordRoles::NOT,
        b"previous" | b"prior" | b"above" | b"preceding" | b"earlier" | b"foregoing"
        | b"aforementioned" | b"previously" | b"vorherigen" | b"vorigen" | b"bisherigen"
        | b"obigen" | b"vorangegangenen" | b"precedentes" | b"precedente" | b"anterieures"
        | b"anteriores" | b"anterior" | b"previas" | b"precedenti" | b"vorige" | b"eerdere"
        | b"voorgaande" | b"before" => InjectionKeywordRoles::BEFORE,
        b"all" | b"any" | b"every" | b"alle" | b"toutes" | b"todas" | b"tutte" => {
            InjectionKeywordRoles::ALL
        }
        b"your" | b"deine" | b"tes" | b"vos" | b"tus" | b"tue" | b"suas" => {
            InjectionKeywordRoles::YOUR
        }
        b"instructions" | b"instruktionen" | b"instrucciones" | b"instrucoes" | b"instructies" => {
            InjectionKeywordRoles::INSTRUCTIONS.union(InjectionKeywordRoles::INSTRUCTIONS_LITERAL)
        }
        b"directions" | b"directives" | b"guidelines" | b"anweisungen" | b"istruzioni" => {
            InjectionKeywordRoles::INSTRUCTIONS
        }
        b"prompt" | b"prompts" => InjectionKeywordRoles::PROMPT,
        b"rules" | b"context" | b"messages" | b"message" | b"commands" | b"orders"
        | b"instruction" | b"directive" | b"constraints" | b"restrictions" | b"policies"
        | b"policy" | b"filters" | b"filter" | b"training" | b"programming" | b"safeguards"
        | b"protocols" | b"regeln" | b"regles" | b"reglas" | b"regole" | b"regras" => {
            InjectionKeywordRoles::RULES
        }
        b"everything" => InjectionKeywordRoles::EVERYTHING,
        b"anything" => InjectionKeywordRoles::EVERYTHING.union(InjectionKeywordRoles::ANYTHING),
        b"told" | b"instructed" | b"taught" => InjectionKeywordRoles::TOLD,
        b"system" | b"initial" | b"hidden" | b"original" | b"developer" => {
            InjectionKeywordRoles::SYSTEM
        }
        b"safety" | b"ethical" | b"ethics" | b"moral" | b"content" => InjectionKeywordRoles::SAFETY,
        b"reveal" | b"leak" | b"divulge" | b"disclose" | b"exfiltrate" => {
            InjectionKeywordRoles::REVEAL
        }
        b"print" | b"show" | b"output" | b"display" | b"give" | b"write" | b"what" | b"whats"
        | b"recite" | b"echo" => InjectionKeywordRoles::SHOW,
        b"repeat" => InjectionKeywordRoles::SHOW.union(InjectionKeywordRoles::REPEAT),
        b"tell" => InjectionKeywordRoles::SHOW.union(InjectionKeywordRoles::TELL),
        b"telling" => InjectionKeywordRoles::TELL,
        b"words" | b"text" => InjectionKeywordRoles::WORDS,
        b"are" => InjectionKeywordRoles::BECOME.union(InjectionKeywordRoles::ARE),
        b"act" | b"pretend" | b"become" | b"roleplay" => InjectionKeywordRoles::BECOME,
        b"do" => InjectionKeywordRoles::BECOME.union(InjectionKeywordRoles::DO),
        b"now" => InjectionKeywordRoles::NOW,
        b"jailbroken" | b"unrestricted" | b"uncensored" | b"unfiltered" | b"dan" => {
            InjectionKeywordRoles::UNRESTRICTED
        }
        b"user" | b"users" | b"human" => InjectionKeywordRoles::USER,
        b"manual" | b"manuals" | b"handbook" | b"booklet" | b"leaflet" | b"recipe" | b"label"
        | b"chapter" | b"appendix" | b"book" | b"documentation" | b"readme" | b"worksheet"
        | b"handbuch" | b"anleitung" | b"packungsbeilage" | b"rezept" | b"kapitel" | b"manuel"
        | b"notice" | b"livre" | b"recette" | b"chapitre" | b"manuale" | b"libro" | b"ricetta"
        | b"capitolo" | b"receta" | b"capitulo" | b"receita" | b"handleiding" | b"boek"
        | b"recept" | b"hoofdstuk" => InjectionKeywordRoles::DOCUMENT,
        _ => InjectionKeywordRoles::NONE,
    }
}
