//! Converts `tokenizer.json` to GGUF tokenizer metadata.
//!
//! A wrong vocabulary causes no error, only bad output. The result is therefore checked to tokenize a probe text
//! exactly as the `tokenizers` library does, which also identifies the pre-tokenizer.

use std::collections::HashMap;
use std::path::Path;

use serde_json::Value as Json;
use tokenizers::{OffsetReferential, OffsetType, PreTokenizedString, PreTokenizer, Tokenizer};

use crate::byte_encoding::parse_byte_token;
use crate::convert::{ConvertError, GgufMetadataEntries, SIDE_FILE_BYTES_MAX, read_json};
use crate::embedding::{TOKENIZER_KEY, read_file, tokenizer_file};
use crate::encoding::{SPACE, token_type};
use crate::gguf::Value;
use crate::metadata::GgufMetadata;
use crate::pretokenizer::{self, Pretokenizer};
use crate::vocabulary::{PromptSegment, Vocabulary};

/// Sample text that each known pre-tokenizer splits differently, used to identify a model's pre-tokenizer.
const PROBE: &str = "Hello World, it's 2026: I'LL pay $1234567.89 for camelCaseNames/and_paths!\n\n  def f(x):\r\n\treturn x  +1 # caf\u{e9} \u{4f60}\u{597d} \u{1f600}.\nEnd";

/// GGUF token type of a padding entry in the embedding table.
const UNUSED: i64 = 5;

/// Maximum vocabulary size; the largest published vocabularies have 262,144 tokens.
const TOKENS_MAX: usize = 1 << 21;

/// Returns the text and GGUF token type of each of the `size` token ids.
fn token_texts_and_types(
    tokenizer: &Tokenizer,
    size: usize,
) -> Result<(Vec<String>, Vec<i64>), ConvertError> {
    if size > TOKENS_MAX || tokenizer.get_vocab(true).into_values().any(|id| id as usize >= size) {
        return Err(
            format!("tokenizer.json does not match the model's vocabulary size of {size}").into()
        );
    }
    let added = tokenizer.get_added_tokens_decoder();
    let token = |id: u32| match (tokenizer.id_to_token(id), added.get(&id)) {
        (None, _) => (format!("[PAD{id}]"), UNUSED),
        // Some publishers forget to mark these as special.
        (Some(text), Some(added))
            if added.special || text.starts_with("<|") && text.ends_with("|>") =>
        {
            (text, token_type::CONTROL)
        }
        (Some(text), Some(_)) => (text, token_type::USER_DEFINED),
        (Some(text), None) => (text, token_type::NORMAL),
    };
    Ok((0..).take(size).map(token).unzip())
}

fn to_gguf_tokenizer_metadata(
    entries: impl IntoIterator<Item = (&'static str, Value)>,
) -> GgufMetadataEntries {
    entries.into_iter().map(|(key, value)| (format!("tokenizer.ggml.{key}"), value)).collect()
}

/// Builds the tokenizer metadata of a BERT model: the whole `tokenizer.json` for the built-in engine, and the WordPiece
/// vocabulary in llama.cpp's notation.
pub(super) fn word_piece_metadata(
    model_dir: &Path,
    vocabulary_size: usize,
) -> Result<GgufMetadataEntries, ConvertError> {
    let file = read_file(model_dir, "tokenizer.json", SIDE_FILE_BYTES_MAX)?;
    let tokenizer = tokenizer_file::parse_tokenizer_json(&file)?;
    let (texts, types) = token_texts_and_types(&tokenizer, vocabulary_size)?;
    let to_gguf_notation = |(text, kind): (String, &i64)| match text.strip_prefix("##") {
        Some(rest) => rest.to_owned(),
        None if *kind == token_type::NORMAL => format!("{SPACE}{text}"),
        None => text,
    };
    let texts = texts.into_iter().zip(&types).map(to_gguf_notation).collect();
    // "seperator" is GGUF's spelling.
    let special = [
        ("bos_token_id", "[CLS]"),
        ("cls_token_id", "[CLS]"),
        ("eos_token_id", "[SEP]"),
        ("seperator_token_id", "[SEP]"),
        ("unknown_token_id", "[UNK]"),
        ("padding_token_id", "[PAD]"),
    ];
    let special = special
        .into_iter()
        .filter_map(|(key, text)| Some((key, (tokenizer.token_to_id(text)? as usize).into())));
    let base_entries = [
        ("model", "bert".into()),
        ("tokens", Value::Texts(texts)),
        ("token_type", Value::Integers(types)),
    ];
    let mut entries = to_gguf_tokenizer_metadata(base_entries.into_iter().chain(special));
    entries.insert(TOKENIZER_KEY.to_owned(), Value::Text(String::from_utf8(file)?));
    Ok(entries)
}

/// Builds the tokenizer metadata and chat templates of a decoder: byte-level BPE, or SentencePiece stored as BPE.
pub(super) fn bpe_metadata(
    dir: &Path,
    vocab_size: usize,
) -> Result<GgufMetadataEntries, ConvertError> {
    let mut tokenizer = tokenizer_file::parse_tokenizer_json(&read_file(
        dir,
        "tokenizer.json",
        SIDE_FILE_BYTES_MAX,
    )?)?;
    tokenizer.with_padding(None).with_truncation(None)?;
    let (model, tokenizer_config) = (
        read_json(dir, "tokenizer.json")?["model"].take(),
        read_json(dir, "tokenizer_config.json")?,
    );
    let merge = |merge: &Json| match merge {
        Json::String(both) => Some(both.clone()),
        pair => Some(format!("{} {}", pair[0].as_str()?, pair[1].as_str()?)),
    };
    let merges = model["merges"]
        .as_array()
        .and_then(|all| all.iter().map(merge).collect::<Option<Vec<_>>>());
    let merges = merges.ok_or("tokenizer.json: only BPE vocabularies are supported")?;
    let (texts, mut types) = token_texts_and_types(&tokenizer, vocab_size)?;
    let expected = tokenizer.encode_fast(PROBE, true)?.get_ids().to_vec();

    let mut entries = special_token_metadata(dir, &tokenizer, &tokenizer_config)?;
    let adds_bos = entries.get("tokenizer.ggml.bos_token_id")
        == expected.first().map(|id| Value::from(*id as usize)).as_ref();
    let variants: Vec<(&str, Value)> = if model["byte_fallback"] == true {
        // SentencePiece merges the pair whose result has the highest score, and BPE the pair that is listed first.
        let ranks: HashMap<String, usize> = merges
            .iter()
            .enumerate()
            .rev()
            .map(|(rank, it)| (it.replacen(' ', "", 1), rank))
            .collect();
        let scores =
            texts.iter().map(|text| -(ranks.get(text).copied().unwrap_or(merges.len()) as f32));
        types
            .iter_mut()
            .zip(&texts)
            .filter(|(_, text)| parse_byte_token(text).is_some())
            .for_each(|(kind, _)| *kind = token_type::BYTE);
        entries.extend(to_gguf_tokenizer_metadata([
            ("model", "llama".into()),
            ("scores", Value::Floats(scores.collect())),
        ]));
        [true, false].map(|flag| ("add_space_prefix", Value::Bool(flag))).into()
    } else {
        entries.extend(to_gguf_tokenizer_metadata([
            ("model", "gpt2".into()),
            ("merges", Value::Texts(merges)),
        ]));
        let expected_lengths = pretoken_lengths_of_sample_text(&tokenizer)?;
        let splits_alike = |name: &&str| {
            Pretokenizer::from_name(name).is_some_and(|splitter| {
                splitter.split(PROBE).iter().map(|it| it.len()).eq(expected_lengths.iter().copied())
            })
        };
        pretokenizer::supported_names()
            .into_iter()
            .filter(splits_alike)
            .map(|name| ("pre", name.into()))
            .collect()
    };
    entries.extend(to_gguf_tokenizer_metadata([
        ("tokens", Value::Texts(texts)),
        ("token_type", Value::Integers(types)),
        ("add_bos_token", Value::Bool(adds_bos)),
    ]));
    entries.extend(chat_template_metadata(dir, &tokenizer_config)?);
    for variant in variants {
        entries.extend(to_gguf_tokenizer_metadata([variant]));
        if Vocabulary::from_metadata(GgufMetadata(&entries))?
            .encode(&[PromptSegment { text: PROBE, is_trusted: false }])
            == expected
        {
            return Ok(entries);
        }
    }
    Err("the built-in engine cannot reproduce this model's tokenizer: no supported tokenizer gives the same tokens for a test text".into())
}

/// Returns the byte length of each pre-token into which the tokenizer splits [`PROBE`].
fn pretoken_lengths_of_sample_text(tokenizer: &Tokenizer) -> Result<Vec<usize>, ConvertError> {
    let mut pretokens = PreTokenizedString::from(PROBE);
    if let Some(splitter) = tokenizer.get_pre_tokenizer() {
        splitter.pre_tokenize(&mut pretokens)?;
    }
    let pretokens = pretokens.get_splits(OffsetReferential::Original, OffsetType::Byte);
    Ok(pretokens.into_iter().map(|(_, (start, end), _)| end - start).collect())
}

fn special_token_metadata(
    model_dir: &Path,
    tokenizer: &Tokenizer,
    tokenizer_config: &Json,
) -> Result<GgufMetadataEntries, ConvertError> {
    let config = read_json(model_dir, "config.json")?;
    let id = |name: &str| {
        let token = &tokenizer_config[format!("{name}_token")];
        let by_text = token
            .as_str()
            .or(token["content"].as_str())
            .and_then(|text| tokenizer.token_to_id(text));
        by_text.map(u64::from).or(config[format!("{name}_token_id")].as_u64())
    };
    // Chat models list end-of-turn tokens in addition to the end-of-text token.
    let eos_ids = read_json(model_dir, "generation_config.json")?["eos_token_id"].take();
    let mut eos_ids = eos_ids
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Json::as_u64)
        .filter(|end| Some(*end) != id("eos"));
    let ids = [
        ("bos_token_id", id("bos")),
        ("eos_token_id", id("eos")),
        ("unknown_token_id", id("unk")),
        ("eot_token_id", eos_ids.next()),
        ("eom_token_id", eos_ids.next()),
    ];
    Ok(to_gguf_tokenizer_metadata(
        ids.into_iter().filter_map(|(key, id)| Some((key, Value::Integer(id?.into())))),
    ))
}

fn chat_template_metadata(
    model_dir: &Path,
    tokenizer_config: &Json,
) -> Result<GgufMetadataEntries, ConvertError> {
    const KEY: &str = "tokenizer.chat_template";
    if model_dir.join("chat_template.jinja").exists() {
        let template =
            String::from_utf8(read_file(model_dir, "chat_template.jinja", SIDE_FILE_BYTES_MAX)?)?;
        return Ok([(KEY.to_owned(), Value::Text(template))].into());
    }
    let named =
        tokenizer_config["chat_template"].as_array().into_iter().flatten().filter_map(|it| {
            let key = match it["name"].as_str()? {
                "default" => KEY.to_owned(),
                name => format!("{KEY}.{name}"),
            };
            Some((key, it["template"].as_str()?.into()))
        });
    Ok(named
        .chain(tokenizer_config["chat_template"].as_str().map(|it| (KEY.to_owned(), it.into())))
        .collect())
}
