//! Serves inference requests from other members, using capacity that local users leave free.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bizra_domain::gossip::roster::public_key_from_peer_id;
use bizra_domain::gossip::wire::{
    INFERENCE_HEARTBEAT_INTERVAL, PeerInferenceChunk, PeerInferenceFailure, PeerInferenceRequest,
};
use bizra_domain::inference::{AnswerChunk, InferenceRequest, PROGRESS_INTERVAL};
use bizra_domain::rate::ClientIdentity;
use bizra_p2p::FrameStream;
use bizra_proof::bytes::from_hex;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::id::NodeId;
use serde::de::IgnoredAny;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval_at};
use tracing::debug;

use crate::actors::gossip::NAME;
use crate::actors::gossip::members::{EXCHANGE_TIMEOUT, GossipService, LOCAL_CALL_TIMEOUT};
use crate::messages::addr::Deadline;
use crate::messages::inference_router::GenerationProgress;

/// Maximum chunks buffered for a slow network before the model is backpressured.
const CHUNKS_MAX: usize = 32;

/// Embedding vectors per frame: 2.8 MB at the maximum dimension.
const VECTORS_PER_FRAME: usize = 32;

/// Retry delay suggested to the requester when this node is busy.
const BUSY_RETRY_AFTER_MS: u64 = 1000;

/// Upper bound on the timeout of a request from another node.
const PEER_REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

impl GossipService {
    /// Serves one inference request from another node. Non-members get no response, not even a refusal.
    pub(super) async fn serve_inference(self: Arc<Self>, from: String, mut frames: FrameStream) {
        if self.roster().await.member(&from).is_none() {
            self.rejected_count.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let received = tokio::time::timeout(
            EXCHANGE_TIMEOUT,
            frames.receive_request::<PeerInferenceRequest>(),
        )
        .await;
        let Ok(Ok(request)) = received else {
            self.rejected_count.fetch_add(1, Ordering::Relaxed);
            return;
        };
        if let Err(failure) = self.try_serve_inference(&from, request, &mut frames).await {
            debug!(actor = NAME, from, ?failure, "inference request from a member failed");
            let _ = frames.send(&PeerInferenceChunk::Failed(failure)).await;
        }
        // Wait until the peer has read the response and closed the stream.
        let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, frames.receive::<IgnoredAny>()).await;
    }

    async fn try_serve_inference(
        &self,
        from: &str,
        peer_request: PeerInferenceRequest,
        frames: &mut FrameStream,
    ) -> Result<(), PeerInferenceFailure> {
        let rejected = |reason: String| PeerInferenceFailure::Rejected { reason };
        let id = from_hex(&peer_request.envelope_id).map(EnvelopeId);
        let id = id.map_err(|error| rejected(format!("envelope_id: {error}")))?;
        let request = peer_request.request.validate(&self.actor.limits);
        let request = request.map_err(|error| rejected(error.to_string()))?;
        let request =
            InferenceRequest { is_from_peer: true, salt: Some(peer_request.salt), ..request };
        if self.actor.config.parallel == 0 {
            let reason =
                "the member does not serve requests from other nodes (gossip.parallel is 0)"
                    .to_owned();
            return Err(PeerInferenceFailure::Unavailable { reason });
        }
        let busy = PeerInferenceFailure::Busy { wait_ms: BUSY_RETRY_AFTER_MS };
        let _permit = self.inference_permits.try_acquire().map_err(|_| busy.clone())?;
        let backends = self.actor.inference.backends(Deadline::after(LOCAL_CALL_TIMEOUT)).await;
        // Local requests take priority.
        if backends.map_or(true, |backends| backends.iter().any(|backend| backend.queued > 0)) {
            return Err(busy);
        }
        let deadline = Deadline::after(
            Duration::from_millis(peer_request.wait_ms).min(PEER_REQUEST_TIMEOUT_MAX),
        );
        let (progress, mut progress_receiver) = mpsc::channel(CHUNKS_MAX);
        let progress = peer_request.is_streamed.then_some(progress);
        let generated = self.actor.inference.generate(
            deadline,
            format!("peer_{}", peer_request.envelope_id),
            client_identity_for_peer(from),
            Box::new(request),
            progress,
            Some(id),
        );
        tokio::pin!(generated);
        let mut last_sent_at = Instant::now();
        let mut heartbeats = interval_at(
            (last_sent_at + INFERENCE_HEARTBEAT_INTERVAL).into(),
            INFERENCE_HEARTBEAT_INTERVAL,
        );
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let answer = loop {
            tokio::select! {
                biased;
                Some(progress) = progress_receiver.recv() => forward_progress(progress, frames, &mut last_sent_at).await?,
                answer = &mut generated => break answer,
                _ = heartbeats.tick() => {
                    frames.send(&PeerInferenceChunk::Heartbeat).await.map_err(|_| peer_disconnected_error())?;
                }
                // The requester sends nothing more, so any frame or a close means that it cancelled.
                _ = frames.receive::<IgnoredAny>() => return Err(peer_disconnected_error()),
            }
        };
        while let Ok(progress) = progress_receiver.try_recv() {
            forward_progress(progress, frames, &mut last_sent_at).await?;
        }
        let failed = |reason: String| PeerInferenceFailure::Failed { reason };
        let answer = answer.map_err(|error| failed(error.to_string()))??;
        for vectors in answer.generated.vectors.chunks(VECTORS_PER_FRAME) {
            frames
                .send(&PeerInferenceChunk::Vectors(vectors.to_vec()))
                .await
                .map_err(|_| peer_disconnected_error())?;
        }
        let envelope = PeerInferenceChunk::Envelope(answer.envelope.to_value());
        frames.send(&envelope).await.map_err(|error| failed(error.to_string()))
    }
}

/// Forwards a generated chunk to the requesting peer. A chunk of a kind that the protocol lacks becomes an empty
/// keep-alive chunk, at most once per `PROGRESS_INTERVAL`.
async fn forward_progress(
    progress: GenerationProgress,
    frames: &mut FrameStream,
    last_sent_at: &mut Instant,
) -> Result<(), PeerInferenceFailure> {
    let chunk = match progress {
        GenerationProgress::Chunk(AnswerChunk::Text(text)) => PeerInferenceChunk::Text(text),
        GenerationProgress::Chunk(AnswerChunk::Reasoning(text)) => {
            PeerInferenceChunk::Reasoning(text)
        }
        GenerationProgress::Chunk(AnswerChunk::Producer(it)) => PeerInferenceChunk::Producer(it),
        GenerationProgress::Chunk(_) if last_sent_at.elapsed() >= PROGRESS_INTERVAL => {
            PeerInferenceChunk::Text(String::new())
        }
        GenerationProgress::Chunk(_) | GenerationProgress::Waiting(_) => return Ok(()),
    };
    *last_sent_at = Instant::now();
    frames.send(&chunk).await.map_err(|_| peer_disconnected_error())
}

fn peer_disconnected_error() -> PeerInferenceFailure {
    PeerInferenceFailure::Failed { reason: "the other node disconnected".to_owned() }
}

/// Maps a member's peer id to a `ClientIdentity`, so that per-client limits treat the member as one client.
pub(super) fn client_identity_for_peer(peer_id: &str) -> ClientIdentity {
    // Only a non-member can have a peer id without a transport key.
    let key = public_key_from_peer_id(peer_id).map_or_else(
        || *domain_separated_digest(peer_id.as_bytes()).as_bytes(),
        |key| *key.as_bytes(),
    );
    ClientIdentity::Member(NodeId::from_public_key(&key))
}
