//! `bizra-sandbox`: compiles one WebAssembly component and runs its turns for a node. See
//! [`bizra_agents::protocol`].
#![deny(clippy::unwrap_used, clippy::expect_used)]

use std::future::poll_fn;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::thread;

use bizra_agents::protocol::{
    CompileResult, EXIT_USAGE, HostCall, SandboxChannel, SandboxToHostMessage, VERSION, decode,
    encode, receive_channel_socket,
};
use bizra_agents::turn::{AgentHost, HostFuture, ModelCompletionForAgent};
use bizra_sandbox::CompiledComponent;
use bytes::Bytes;
use rustix::process::{Resource, Rlimit, setrlimit};
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};

const HELP: &str = "\
Runs the WebAssembly agents of a bizra node. The node starts this binary automatically: keep it
next to bizra-api or in the PATH, or set agents.sandbox. To start an agent: bizra agent --help";

/// Agent's WebAssembly component, compiled from the bytes that the node sends on its first connection.
static COMPONENT: OnceLock<CompiledComponent> = OnceLock::new();

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let args: Vec<_> = args.iter().map(|arg| arg.to_str().unwrap_or_default()).collect();
    let (result, exit_code) = match args[..] {
        ["serve", VERSION] => (serve(), 0),
        ["--version" | "-V"] => {
            (writeln!(io::stdout(), "bizra-sandbox {}", env!("CARGO_PKG_VERSION")), 0)
        }
        ["--help" | "-h"] => (writeln!(io::stdout(), "{HELP}"), 0),
        _ => (writeln!(io::stderr(), "{HELP}"), EXIT_USAGE),
    };
    if let Err(error) = result {
        let _ = writeln!(io::stderr(), "{error}");
        return ExitCode::FAILURE;
    }
    exit_code.into()
}

/// Receives sockets from the node and serves each on a new thread, until the node closes the control socket. The
/// calling thread keeps its scheduling priority, so that it answers pings even when the CPU is overloaded.
fn serve() -> io::Result<()> {
    setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?;
    // Out of memory, the kernel should pick this process rather than the node or an engine.
    #[cfg(target_os = "linux")]
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    // After a panic in wasmtime no other guest of this process can be trusted. The node restarts it.
    std::panic::set_hook(Box::new(|panic| {
        let _ = writeln!(io::stderr(), "{panic}");
        std::process::abort();
    }));
    while let Ok(socket) = receive_channel_socket(io::stdin().as_fd()) {
        // On an error the channel closes, which the node handles.
        thread::Builder::new().spawn(move || serve_channel(socket))?;
    }
    Ok(())
}

fn serve_channel(socket: UnixStream) -> io::Result<()> {
    // Elsewhere this would lower the priority of the whole process.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::nice(19);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut channel = SandboxChannel::new(socket)?;
        match COMPONENT.get() {
            Some(component) => serve_agent_invocation(component, channel).await,
            None => {
                let compiled: CompileResult = CompiledComponent::compile(&channel.receive().await?)
                    .map(|component| COMPONENT.get_or_init(|| component).imports().to_vec())
                    .map_err(|error| error.to_string());
                channel.send(encode(&compiled)?).await
            }
        }
    })
}

async fn serve_agent_invocation(
    component: &CompiledComponent,
    mut channel: SandboxChannel,
) -> io::Result<()> {
    let turn = decode(&channel.receive().await?)?;
    #[cfg(target_os = "linux")]
    set_idle_priority();
    let (sender, mut calls) = mpsc::channel(1);
    let mut guest = pin!(component.invoke_agent(turn, Arc::new(HostCallProxy(sender))));
    // An inference engine's threads yield while they wait for each other; without this, a guest would then keep the
    // core for a whole time slice.
    let mut guest = poll_fn(|context| {
        let polled = guest.as_mut().poll(context);
        if polled.is_pending() {
            thread::yield_now();
        }
        polled
    });
    let mut pending_reply = None;
    loop {
        tokio::select! {
            outcome = &mut guest => return channel.send(encode(&SandboxToHostMessage::Done(outcome))?).await,
            Some((call, reply)) = calls.recv() => {
                pending_reply = Some(reply);
                channel.send(encode(&SandboxToHostMessage::Call(call))?).await?;
            }
            // Also read while no call is pending, to notice that the node has cancelled the turn.
            frame = channel.receive() => {
                let (frame, reply) = (frame?, pending_reply.take().ok_or(io::ErrorKind::InvalidData)?);
                let _ = reply.send(frame);
            }
        }
    }
}

/// Sets this thread's scheduling policy to `SCHED_IDLE` (sched(7)), so that agents do not slow down inference.
///
/// A low priority is not enough: the core would count as busy, and the scheduler would wake an inference engine's
/// threads together on one core.
#[cfg(target_os = "linux")]
fn set_idle_priority() {
    use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};
    let _ = thread_priority::set_thread_priority_and_policy(
        thread_priority::thread_native_id(),
        ThreadPriority::Min,
        ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle),
    );
}

/// Proxy that forwards a sandboxed agent's calls (inference, files, web) to the node process.
struct HostCallProxy(mpsc::Sender<(HostCall, oneshot::Sender<Bytes>)>);

impl HostCallProxy {
    fn call<T: DeserializeOwned>(&self, call: HostCall) -> HostFuture<'_, T> {
        Box::pin(async {
            let (sender, reply) = oneshot::channel();
            self.0.send((call, sender)).await.map_err(|error| error.to_string())?;
            let frame = reply.await.map_err(|error| error.to_string())?;
            decode(&frame).map_err(|error| error.to_string())?
        })
    }
}

impl AgentHost for HostCallProxy {
    fn generate(&self, prompt: String, max_tokens: u64) -> HostFuture<'_, ModelCompletionForAgent> {
        self.call(HostCall::Generate(prompt, max_tokens))
    }

    fn learn_pattern(&self, text: String) -> HostFuture<'_, ()> {
        self.call(HostCall::Learn(text))
    }

    fn recall(&self, query: String) -> HostFuture<'_, Vec<String>> {
        self.call(HostCall::Recall(query))
    }

    fn list_agents(&self) -> HostFuture<'_, Vec<(String, String)>> {
        self.call(HostCall::Meet)
    }

    fn fetch(&self, url: url::Url) -> HostFuture<'_, String> {
        self.call(HostCall::Fetch(url.into()))
    }

    fn list_files(&self, folder: String) -> HostFuture<'_, Vec<String>> {
        self.call(HostCall::Paths(folder))
    }

    fn read_file(&self, folder: String, path: String) -> HostFuture<'_, String> {
        self.call(HostCall::Read(folder, path))
    }
}
