//! Serves installed model files to members, if `gossip.share_model_files` allows it.

use std::io::SeekFrom;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bizra_domain::gossip::wire::{ModelCopyChunk, ModelCopyRequest};
use bizra_domain::inference::route::is_same_model;
use bizra_domain::model_store::Sha256;
use bizra_p2p::FrameStream;
use serde::de::IgnoredAny;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::time::timeout;
use tracing::info;

use crate::actor::run_blocking;
use crate::actors::gossip::NAME;
use crate::actors::gossip::members::{EXCHANGE_TIMEOUT, GossipService};

/// Maximum file bytes per frame.
const CHUNK_BYTES: usize = 1 << 20;

impl GossipService {
    /// Serves one request to copy a model from this node. Non-members get no response, not even a refusal.
    pub(super) async fn serve_model_copy(self: Arc<Self>, from: String, mut frames: FrameStream) {
        let request = match self.roster().await.member(&from).is_some() {
            true => timeout(EXCHANGE_TIMEOUT, frames.receive_request()).await.ok(),
            false => None,
        };
        let Some(Ok(request)) = request else {
            self.rejected_count.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let last_chunk = self
            .try_serve_model_copy(&from, request, &mut frames)
            .await
            .unwrap_or_else(|reason| ModelCopyChunk::Refused(reason.to_owned()));
        // Wait until the peer has read the frame and closed the stream.
        let finish = async {
            frames.send(&last_chunk).await.ok()?;
            frames.receive::<IgnoredAny>().await.ok()
        };
        let _ = timeout(EXCHANGE_TIMEOUT, finish).await;
    }

    /// Streams the requested model record or file to a peer, except for the final frame, which is returned for the
    /// caller to send.
    async fn try_serve_model_copy(
        &self,
        from: &str,
        request: ModelCopyRequest,
        frames: &mut FrameStream,
    ) -> Result<ModelCopyChunk, &'static str> {
        if !self.actor.config.share_model_files {
            return Err("the member has not enabled gossip.share_model_files");
        }
        let (store, query) = (self.actor.models.clone(), request.clone());
        let record = run_blocking(move || {
            store.find_intact_model_record(|model, record| match &query {
                ModelCopyRequest::Record(name) => {
                    model.aliases.iter().chain([&model.name]).any(|it| is_same_model(it, name))
                }
                ModelCopyRequest::File { sha256, .. } => {
                    record.blobs().any(|blob| blob.sha256 == *sha256)
                }
            })
        });
        let record = record.await.ok_or("the requested model is not installed on the member")?;
        let ModelCopyRequest::File { sha256, offset } = request else {
            return Ok(ModelCopyChunk::Record(Box::new(record)));
        };
        info!(actor = NAME, from, model = %record.name, offset, "sending model to a member");
        self.send_model_blob(from, sha256, offset, frames)
            .await
            .ok_or("the model file transfer was interrupted")?;
        Ok(ModelCopyChunk::Data(String::new()))
    }

    async fn send_model_blob(
        &self,
        to: &str,
        sha256: Sha256,
        offset: u64,
        frames: &mut FrameStream,
    ) -> Option<()> {
        let mut file = File::open(self.actor.models.blob_path(&sha256)).await.ok()?;
        file.seek(SeekFrom::Start(offset)).await.ok()?;
        let mut chunk = vec![0; CHUNK_BYTES];
        while let bytes_read @ 1.. = file.read(&mut chunk).await.ok()? {
            // A transfer takes minutes, during which the member may be removed.
            self.roster().await.member(to)?;
            timeout(
                EXCHANGE_TIMEOUT,
                frames.send(&ModelCopyChunk::Data(BASE64_STANDARD.encode(&chunk[..bytes_read]))),
            )
            .await
            .ok()?
            .ok()?;
        }
        Some(())
    }
}
