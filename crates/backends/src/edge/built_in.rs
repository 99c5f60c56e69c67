//! The built-in engine as the node sees it: a process that runs one model, see
//! [`engine_program`](bizra_engine::program).

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::Duration;

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::answer::{AnswerPart, ServerError};
use bizra_domain::inference::continuation::Prefix;
use bizra_domain::inference::fit::{AnswerFit, ClaimedAnswer};
use bizra_engine::files::Stamp;
use bizra_engine::generate::GenerateLimits;
use bizra_engine::model::ModelSource;
use bizra_engine::program::{Asked, KEY, Started, serve_command};
use bizra_proof::bytes::to_hex;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use crate::edge::process::{EngineProcess, Killer, LIFE_WAIT, Process, frozen};
use crate::model_server::ServerAnswer;

/// The longest time to the first piece of text, and from each to the next: the longest prompt that a model
/// takes, on a slow machine.
const SILENCE_MAX: Duration = Duration::from_secs(600);

/// The longest line that an engine writes, in bytes: the vectors of the largest task.
const LINE_BYTES_MAX: u64 = 64 << 20;

/// Memory for one request beside the weights, in bytes.
const REQUEST_BYTES: u64 = 4 << 30;

/// Why there is no engine.
#[derive(Debug, thiserror::Error)]
pub enum BuiltInError {
    /// The program does not start.
    #[error("the built-in engine does not start: {0}")]
    Start(String),
    /// It says why it cannot run the model.
    #[error("{0}")]
    Model(String),
    /// It ended over the model.
    #[error("model {model} ended the engine that loaded it: {end}")]
    Ended {
        /// Which model.
        model: String,
        /// How it ended.
        end: String,
    },
}

/// Limits and kind of an engine process.
#[derive(Clone, Copy, Debug)]
pub struct BuiltInSettings {
    /// Most memory of the process, in bytes.
    pub memory_bytes: u64,
    /// Limits of one request.
    pub limits: GenerateLimits,
    /// Threads that compute; `None` is as many as the node was told.
    pub threads: Option<usize>,
    /// Whether the model embeds or reranks.
    pub is_encoder: bool,
}

/// A running engine with its model. Dropping it ends the process.
#[derive(Debug)]
pub struct BuiltInEngine {
    process: Process,
    /// Its end is the end of the process.
    _line: BufReader<UnixStream>,
    started: Started,
    key: String,
    limits: GenerateLimits,
}

impl BuiltInEngine {
    /// Starts a process, and waits until it has loaded the model.
    ///
    /// # Errors
    /// See [`BuiltInError`].
    pub async fn start(
        source: &ModelSource,
        settings: BuiltInSettings,
    ) -> Result<Self, BuiltInError> {
        let BuiltInSettings { memory_bytes, limits, threads, is_encoder } = settings;
        let fail = |error: io::Error| BuiltInError::Start(error.to_string());
        let path = match source {
            ModelSource::Path(path) => Some(path.as_path()),
            ModelSource::Embedded { .. } => None,
        };
        let mut command =
            serve_command(path, is_encoder, memory_bytes, threads).map_err(BuiltInError::Start)?;

        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|error| BuiltInError::Start(error.to_string()))?;
        let key = to_hex(&secret);
        command.env(KEY, &key);
        let (line, theirs) = UnixStream::pair().map_err(fail)?;
        let theirs = theirs.into_std().map_err(fail)?;
        theirs.set_nonblocking(false).map_err(fail)?;
        let process = Process::start(command, Stdio::from(OwnedFd::from(theirs))).map_err(fail)?;
        let mut line = BufReader::new(line);
        let Ok(started) = read_line::<Result<Started, String>>(&mut line).await else {
            let (model, end) = (source.title(), process.ended().await);
            return Err(BuiltInError::Ended { model, end });
        };
        let started = started.map_err(BuiltInError::Model)?;
        Ok(Self { process, _line: line, started, key, limits })
    }

    /// Starts one without a node, for one request at a time.
    ///
    /// # Errors
    /// See [`BuiltInError`].
    pub async fn start_alone(source: &ModelSource) -> Result<Self, BuiltInError> {
        let bytes = match source {
            ModelSource::Path(path) => Stamp::of_model(path).map_or(0, |stamp| stamp.bytes()),
            ModelSource::Embedded { bytes, .. } => bytes.len() as u64,
        };
        let memory_bytes = bytes.saturating_mul(2).saturating_add(REQUEST_BYTES);
        Self::start(
            source,
            BuiltInSettings {
                memory_bytes,
                limits: GenerateLimits::default(),
                threads: None,
                is_encoder: false,
            },
        )
        .await
    }

    /// Has the model read an answer that was made at `now` once, and say how well it fits, which
    /// [`AnswerFit::is_own`] judges. Takes as long as reading a prompt of that length.
    ///
    /// # Errors
    /// When the texts do not fit the context, the chat template refuses them, or the engine ends.
    pub async fn check(
        &self,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        now: Timestamp,
    ) -> Result<AnswerFit, ServerError> {
        let mut asked = self.ask(request, Some(answer), now).await?;
        let fit = asked.receive().await;
        asked.connection = None;
        fit
    }

    async fn ask(
        &self,
        request: &InferenceRequest,
        answer: Option<&ClaimedAnswer>,
        now: Timestamp,
    ) -> Result<BuiltInAnswer, ServerError> {
        let fail = |error: io::Error| ServerError::Unreachable(error.to_string());
        let now_ms = now.as_millisecond();
        let asked = serde_json::to_string(&Asked { request, limits: self.limits, answer, now_ms })
            .map_err(|error| ServerError::Unreadable(error.to_string()))?;
        let address = EngineAddress { port: self.started.port, key: self.key.clone() };
        let connection = address.connect().await.map_err(fail)?;
        let mut answer = BuiltInAnswer {
            connection: Some(connection),
            address: address.clone(),
            killer: self.process.killer(),
            has_begun: false,
        };
        let life = async {
            address
                .send(answer.connection.as_mut().ok_or(io::ErrorKind::NotConnected)?, &asked)
                .await
        };
        match timeout(LIFE_WAIT, life).await {
            Ok(Ok(())) => Ok(answer),
            Ok(Err(error)) => Err(fail(error)),
            Err(_) => Err(ServerError::Silent(LIFE_WAIT)),
        }
    }
}

/// The loopback port of an engine, and the key that it asks for.
#[derive(Clone, Debug)]
struct EngineAddress {
    port: u16,
    key: String,
}

impl EngineAddress {
    async fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await.map(BufReader::new)
    }

    /// Sends a line, and waits until the engine acknowledges it.
    async fn send(&self, connection: &mut BufReader<TcpStream>, line: &str) -> io::Result<()> {
        connection.write_all(format!("{}{line}\n", self.key).as_bytes()).await?;
        connection.read_u8().await.map(drop)
    }
}

impl EngineProcess for BuiltInEngine {
    fn process(&self) -> &Process {
        &self.process
    }

    fn build(&self) -> &str {
        &self.started.build
    }

    fn can_prefill(&self, request: &InferenceRequest, prefix: &Prefix) -> bool {
        // It leaves reasoning in the text, so it does not know how to put it back.
        request.logprobs.is_none() && prefix.thoughts.is_empty()
    }

    fn begin<'e>(
        &'e self,
        request: &'e InferenceRequest,
        now: Timestamp,
    ) -> BoxFuture<'e, Result<ServerAnswer, ServerError>> {
        Box::pin(async move { Ok(ServerAnswer::BuiltIn(self.ask(request, None, now).await?)) })
    }
}

/// An answer on its way. Dropping it makes the engine stop, which is ended if it does not.
#[derive(Debug)]
pub struct BuiltInAnswer {
    /// `None` when the answer has ended.
    connection: Option<BufReader<TcpStream>>,
    address: EngineAddress,
    killer: Killer,
    has_begun: bool,
}

impl BuiltInAnswer {
    /// The next part. Nothing follows [`AnswerPart::End`].
    ///
    /// # Errors
    /// When the engine ends, refuses the request or is silent for too long.
    pub async fn next(&mut self) -> Result<AnswerPart, ServerError> {
        let part = self.receive().await;
        if matches!(part, Ok(AnswerPart::End(_)) | Err(_)) {
            self.connection = None;
        }
        part
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, ServerError> {
        let broken = |reason: &str| ServerError::BrokenOff(reason.to_owned());
        let connection = self.connection.as_mut().ok_or_else(|| broken("nothing follows"))?;
        let address = &self.address;
        let probe = || async { address.send(&mut address.connect().await?, "").await };
        let part = tokio::select! {
            biased;
            part = timeout(SILENCE_MAX, read_line(connection)) => part.map_err(|_| SILENCE_MAX),
            () = frozen(probe) => Err(LIFE_WAIT),
        };
        let part = match part {
            Ok(part) => part.unwrap_or_else(|error| Err(broken(&error.to_string()))),
            Err(wait) if self.has_begun => Err(ServerError::Stalled(wait)),
            Err(wait) => Err(ServerError::Silent(wait)),
        };
        self.has_begun = true;
        part
    }
}

impl Drop for BuiltInAnswer {
    fn drop(&mut self) {
        if let Some(mut connection) = self.connection.take() {
            self.killer.clone().kill_unless(async move {
                // The engine sees it, and closes its end when it has stopped.
                let _ = connection.shutdown().await;
                let _ = tokio::io::copy(&mut connection, &mut tokio::io::sink()).await;
            });
        }
    }
}

/// What the engine says next.
async fn read_line<T: DeserializeOwned>(
    from: &mut BufReader<impl AsyncRead + Unpin>,
) -> io::Result<T> {
    let mut line = Vec::new();
    from.take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await?;
    if line.is_empty() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the engine ended"));
    }
    Ok(serde_json::from_slice(&line)?)
}
