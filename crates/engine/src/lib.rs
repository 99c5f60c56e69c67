//! The built-in inference engine: GGUF parsing, tokenizers, chat templates, forward pass, sampling and
//! BERT encoders, and conversion from safetensors. Models run in a child process; see [`program`].
//!
//! # Example
//!
//! Stream a few tokens from the embedded demo model, in the current process.
//!
//! ```
//! use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
//! use bizra_domain::inference::task::Task;
//! use bizra_engine::generate::{GenerateLimits, generate};
//! use bizra_engine::{demo::DEMO, model::EdgeModel};
//!
//! let model = EdgeModel::load(&DEMO)?;
//! let prompt = "The function returns".to_owned();
//! let raw = RawInferenceRequest { task: Task::from_prompt(prompt), max_tokens: Some(4), temperature: Some(0.0), ..Default::default() };
//! let request = raw.validate(&RequestLimits::default())?;
//!
//! let mut streamed = String::new();
//! let mut on_text = |chunk: &str| {
//!     streamed.push_str(chunk);
//!     std::ops::ControlFlow::Continue(())
//! };
//! let result = generate(&model, &request, GenerateLimits::default(), &mut on_text, &|| false)?;
//! assert!(!result.text.is_empty() && result.completion_tokens <= 4);
//! assert_eq!(streamed, result.text);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod build_id;
pub mod byte_encoding;
pub mod chat_template;
pub mod check;
mod constraint;
pub mod convert;
pub mod demo;
pub mod embedding;
pub mod encoding;
pub mod files;
pub mod generate;
pub mod gguf;
mod gguf_reader;
pub mod inspect;
mod jinja;
pub mod kv_layout;
mod layout;
pub mod merge;
pub mod metadata;
pub mod model;
pub mod network;
pub mod pretokenizer;
pub mod program;
mod projection;
pub mod sampler;
pub mod session;
pub mod slot;
pub mod threads;
pub mod vocabulary;
pub mod weights;
