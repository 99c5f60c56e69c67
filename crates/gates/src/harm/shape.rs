//! Classification of a value by how likely it is to occur in text that has nothing to do with it.

/// Resemblance of a value to ordinary text, from most to least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shape {
    /// Could be a word, a name or an identifier: `user`, `my_project`, `hunter22`.
    Word,
    /// Made by a person, and unlikely to occur by chance: `Summer2024!`, `otter-maple-canyon-velvet`.
    Phrase,
    /// Generated: `q7Zk2LmX9vB4`.
    Random,
}

/// Length in bytes below which every value is a [`Shape::Word`].
const DISTINCTIVE_BYTES_MIN: usize = 8;

/// Number of leading bytes that decide the shape.
const EXAMINED_BYTES_MAX: usize = 256;

/// Words of two letters that are common in camel case.
const SHORT_WORDS: [&[u8]; 10] =
    [b"My", b"Db", b"Id", b"By", b"To", b"Of", b"Is", b"In", b"On", b"At"];

impl Shape {
    /// Classifies `value` by the share of its bytes that belong to no pronounceable word.
    pub(crate) fn of(value: &[u8]) -> Self {
        let value = &value[..value.len().min(EXAMINED_BYTES_MAX)];
        if value.len() < DISTINCTIVE_BYTES_MIN {
            return Self::Word;
        }
        let (mut noise, mut digits, mut symbols, mut fragments) = (0, 0, 0, 0);
        let (mut word_count, mut shortest_word, mut longest_word) = (0, usize::MAX, 0);
        for part in value.split(|it| b"-_./ ".contains(it)) {
            let mut has_number = false;
            for segment in segments(part) {
                let is_alone = segment.len() == part.len();
                fragments += usize::from(!is_alone && segment.len() <= 2);
                if segment[0].is_ascii_digit() {
                    digits += segment.len();
                    // People append one number, such as a year.
                    noise += if has_number || !is_alone && segment.len() > 4 {
                        segment.len()
                    } else {
                        0
                    };
                    has_number = true;
                } else if !segment[0].is_ascii_alphabetic() {
                    symbols += segment.len();
                    noise += segment.iter().filter(|it| it.is_ascii()).count();
                } else if is_pronounceable(segment)
                    || SHORT_WORDS.contains(&segment)
                    || is_alone && segment.len() <= 5
                {
                    word_count += 1;
                    shortest_word = shortest_word.min(segment.len());
                    longest_word = longest_word.max(segment.len());
                } else {
                    noise += segment.len();
                }
            }
        }
        let is_joined_as_prose =
            value.iter().all(|it| it.is_ascii_alphanumeric() || b"- ".contains(it))
                && value.iter().any(|it| b"- ".contains(it));
        let is_passphrase =
            is_joined_as_prose && (word_count >= 4 || word_count == 3 && shortest_word >= 4);
        let has_letter = value.iter().any(u8::is_ascii_alphabetic);
        match () {
            () if !has_letter => {
                if digits >= 12 || symbols > 0 && digits >= 6 {
                    Self::Phrase
                } else {
                    Self::Word
                }
            }
            // Random letters often form syllables, but with stray characters between them.
            () if noise * 5 >= value.len() * 2
                || fragments >= 5 && fragments * 8 >= value.len() =>
            {
                Self::Random
            }
            () if symbols > 0 || digits > 2 || noise > 3 => Self::Phrase,
            () if is_passphrase || longest_word >= 16 || value.len() >= 20 => Self::Phrase,
            () => Self::Word,
        }
    }
}

/// Splits `name` into words, numbers and runs of other bytes, at changes of case too: `HTTPServer2` has three.
pub(crate) fn segments(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = name;
    std::iter::from_fn(move || {
        let run = |from: usize, is_member: fn(&u8) -> bool| {
            from + rest[from..].iter().take_while(|it| is_member(it)).count()
        };
        let len = match *rest.first()? {
            b'0'..=b'9' => run(0, u8::is_ascii_digit),
            b'a'..=b'z' => run(0, u8::is_ascii_lowercase),
            b'A'..=b'Z' => match run(0, u8::is_ascii_uppercase) {
                1 => run(1, u8::is_ascii_lowercase),
                len => len - usize::from(rest.get(len).is_some_and(u8::is_ascii_lowercase)),
            },
            _ => run(0, |it| !it.is_ascii_alphanumeric()),
        };
        rest.split_off(..len)
    })
}

/// Whether the letters of `value` change their case often, and not only at the starts of words.
pub(crate) fn has_random_case(value: &[u8]) -> bool {
    let value = &value[..value.len().min(EXAMINED_BYTES_MAX)];
    let changes = value.windows(2).filter(|it| {
        it.iter().all(u8::is_ascii_alphabetic)
            && it[0].is_ascii_lowercase() != it[1].is_ascii_lowercase()
    });
    let has_stray_letter = segments(value)
        .any(|it| it.len() <= 2 && it[0].is_ascii_alphabetic() && !SHORT_WORDS.contains(&it));
    value.len() >= 12 && has_stray_letter && changes.count() * 4 >= value.len()
}

fn is_pronounceable(letters: &[u8]) -> bool {
    let is_vowel = |it: &u8| b"aeiouy".contains(&it.to_ascii_lowercase());
    let rare_letters =
        letters.iter().filter(|it| b"jqxz".contains(&it.to_ascii_lowercase())).count();
    let vowels = letters.iter().filter(|it| is_vowel(it)).count();
    letters.len() >= 3
        && vowels * 6 >= letters.len()
        && rare_letters * 3 <= letters.len()
        && letters.split(is_vowel).all(|consonants| consonants.len() <= 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_passphrases_and_random_strings_are_told_apart() {
        for (shape, values) in [
            (
                Shape::Word,
                "user saleor my_project paperless-ngx getUserById oauth2_proxy hunter22 10.0.0.1",
            ),
            (Shape::Phrase, "Summer2024! devpass123 otter-maple-canyon-velvet correcthorsebattery"),
            (Shape::Random, "q7Zk2LmX9vB4 Xk9#mP2$vL5nQ8wz 9f86d081884c7d65 xKqPzLmWvTrB"),
        ] {
            for value in values.split(' ') {
                assert_eq!(Shape::of(value.as_bytes()), shape, "{value}");
            }
        }
    }
}
