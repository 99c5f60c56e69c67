//! Wire protocol between a node and `bizra-sandbox`.
//!
//! The node starts `bizra-sandbox serve VERSION` for one component. Standard input is the control socket, a
//! Unix stream. Each byte on it either carries the descriptor of a new [`SandboxChannel`] (`SCM_RIGHTS`), or is a
//! ping that the sandbox echoes. The sandbox exits when the control socket closes.
//!
//! | channel | node sends | sandbox sends |
//! |---|---|---|
//! | the first | the component's bytes | [`CompileResult`] |
//! | each later one | a [`Turn`](crate::turn::AgentInvocationInput), then one reply per host call | [`SandboxToHostMessage`]s |
//!
//! Closing a channel cancels its turn.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use crate::turn::{AgentHost, AgentInvocationOutcome, CODE_BYTES_MAX};

/// Version of the protocol between the node and its sandbox process. Raise the suffix when a message changes: the node
/// and `bizra-sandbox` are built separately.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), "/1");

/// Exit code of the sandbox process if its arguments are not `serve` followed by the protocol [`VERSION`].
pub const EXIT_USAGE: u8 = 2;

/// Result of compiling a WebAssembly component: the interfaces that it imports, or the compiler's error.
pub type CompileResult = Result<Vec<String>, String>;

/// Message from the sandbox process to the node while an agent handles an event.
#[derive(Debug, Serialize, Deserialize)]
pub enum SandboxToHostMessage {
    /// The agent calls a host function and waits for the reply.
    Call(HostCall),
    /// The agent has finished handling the event. After a timeout, this may arrive while a host call is still pending.
    Done(AgentInvocationOutcome),
}

/// Call from a sandboxed agent to the node: a method of [`AgentHost`] with its arguments. The reply is that method's result.
#[derive(Debug, Serialize, Deserialize)]
pub enum HostCall {
    /// Generates a completion for a prompt and a token limit ([`AgentHost::generate`]).
    Generate(String, u64),
    /// Stores a text in pattern memory ([`AgentHost::learn_pattern`]).
    Learn(String),
    /// Searches pattern memory for similar texts ([`AgentHost::recall`]).
    Recall(String),
    /// Lists the other agents that accept messages ([`AgentHost::list_agents`]).
    Meet,
    /// Fetches a URL ([`AgentHost::fetch`]).
    Fetch(String),
    /// Lists the files in a directory that the agent may read ([`AgentHost::list_files`]).
    Paths(String),
    /// Reads a file, given a directory that the agent may read and a path in it ([`AgentHost::read_file`]).
    Read(String, String),
}

impl HostCall {
    /// Executes this request from a sandboxed agent on `host`, and serializes the reply.
    ///
    /// # Errors
    /// When the URL of a fetch is invalid, which a working sandbox never sends.
    pub async fn dispatch(self, host: &dyn AgentHost) -> io::Result<Bytes> {
        match self {
            Self::Generate(prompt, max_tokens) => encode(&host.generate(prompt, max_tokens).await),
            Self::Learn(text) => encode(&host.learn_pattern(text).await),
            Self::Recall(query) => encode(&host.recall(query).await),
            Self::Meet => encode(&host.list_agents().await),
            Self::Fetch(url) => encode(&host.fetch(url.parse().map_err(io::Error::other)?).await),
            Self::Paths(folder) => encode(&host.list_files(folder).await),
            Self::Read(folder, path) => encode(&host.read_file(folder, path).await),
        }
    }
}

/// Encodes a message as MessagePack.
///
/// # Errors
/// When the value's `Serialize` fails.
pub fn encode(message: &impl Serialize) -> io::Result<Bytes> {
    rmp_serde::to_vec_named(message).map(Bytes::from).map_err(io::Error::other)
}

/// Decodes a frame written by [`encode`].
///
/// # Errors
/// When the frame holds another type.
pub fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    rmp_serde::from_slice(frame).map_err(io::Error::other)
}

/// Channel between the node and a sandbox process: length-prefixed frames of at most [`CODE_BYTES_MAX`] bytes over a
/// Unix stream.
#[derive(Debug)]
pub struct SandboxChannel(Framed<tokio::net::UnixStream, LengthDelimitedCodec>);

impl SandboxChannel {
    /// Registers the socket with the current Tokio runtime.
    ///
    /// # Errors
    /// When the socket cannot be made non-blocking or registered.
    pub fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let socket = tokio::net::UnixStream::from_std(socket)?;
        Ok(Self(
            LengthDelimitedCodec::builder().max_frame_length(CODE_BYTES_MAX).new_framed(socket),
        ))
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// When the frame is too long or the peer has closed the channel.
    pub async fn send(&mut self, frame: Bytes) -> io::Result<()> {
        self.0.send(frame).await
    }

    /// Receives one frame. Cancel safe.
    ///
    /// # Errors
    /// When the frame is too long or the peer has closed the channel.
    pub async fn receive(&mut self) -> io::Result<Bytes> {
        Ok(self.0.next().await.ok_or(io::ErrorKind::UnexpectedEof)??.freeze())
    }
}

/// Passes the Unix socket `channel` to the sandbox process over `control_socket`.
///
/// # Errors
/// As `sendmsg(2)`.
pub fn send_channel_socket(control_socket: BorrowedFd<'_>, channel: &UnixStream) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (descriptors, mut ancillary) = ([channel.as_fd()], SendAncillaryBuffer::new(&mut space));
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(control_socket, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::empty())?;
    Ok(())
}

/// Blocks until the node passes a Unix socket over `control_socket`, and answers the node's pings meanwhile.
///
/// # Errors
/// When the control socket closes.
pub fn receive_channel_socket(control_socket: BorrowedFd<'_>) -> io::Result<UnixStream> {
    loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let (mut byte, mut ancillary) = ([0], RecvAncillaryBuffer::new(&mut space));
        let received = rustix::io::retry_on_intr(|| {
            recvmsg(
                control_socket,
                &mut [IoSliceMut::new(&mut byte)],
                &mut ancillary,
                RecvFlags::empty(),
            )
        })?;
        if received.bytes == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = ancillary.drain().next()
            && let Some(channel) = descriptors.next()
        {
            return Ok(channel.into());
        }
        rustix::io::write(control_socket, &byte)?;
    }
}
