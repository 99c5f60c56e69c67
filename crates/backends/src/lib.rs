//! Clients for inference backends (Ollama, OpenAI- and Anthropic-compatible servers, local engine processes).
//!
//! The entry point is [`model_server::ModelServer`].
//!
//! # Example
//!
//! List the models of the OpenAI-compatible server at `url`, here a stub on the loopback interface.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use bizra_backends::model_server::{ModelServer, ServerKind};
//! use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
//! # use std::io::{BufRead, BufReader, Write};
//! # let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
//! # let url = format!("http://{}", listener.local_addr()?);
//! # std::thread::spawn(move || {
//! #     let (mut stream, _) = listener.accept().unwrap();
//! #     BufReader::new(&stream).lines().map(Result::unwrap).find(|line| line.is_empty());
//! #     let body = r#"{"data":[{"id":"qwen3","max_model_len":32768}]}"#;
//! #     write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
//! # });
//!
//! let (timeouts, options) = (ServerTimeouts::default(), ConnectOptions::default());
//! let server = ModelServer::new(ServerKind::OpenAi, &url, timeouts, &options)?;
//! let models = server.models(&[]).await?;
//! assert_eq!((models[0].name.as_str(), models[0].context_length), ("qwen3", Some(32_768)));
//! # Ok(()) }
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod anthropic;
/// GGUF models that the node runs itself, each served by an engine process.
pub mod edge {
    pub mod built_in;
    pub mod checker;
    pub mod digests;
    pub mod llama_server;
    pub mod process;
    pub mod scanner;
    pub mod scheduler;
    pub mod state_store;
}

mod decision;
mod embed_batch;
pub mod forward;
pub mod model_server;

pub mod ollama;
pub mod openai;
pub mod prices;
pub mod providers;
pub mod upstream;
