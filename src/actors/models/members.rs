//! Copies models from other members.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bizra_domain::gossip::wire::{MODEL_COPY_PROTOCOL, ModelCopyChunk, ModelCopyRequest};
use bizra_domain::model_store::index::{ModelRecord, sanitize_index_text};
use bizra_domain::model_store::{ModelName, Sha256};
use bizra_models::plan::PeerModelSource;
use bizra_p2p::FrameStream;
use bizra_p2p::link::{AvailablePeer, PeerRoutingEntry};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::time::timeout;

/// Timeout for a peer's first response frame when a model is copied from it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connections to the federation members from which models can be copied.
#[derive(Debug)]
pub(super) struct ModelSourcePeers(pub(super) Vec<PeerRoutingEntry>);

impl ModelSourcePeers {
    fn connected_peers(&self) -> Vec<Arc<AvailablePeer>> {
        self.0.iter().filter_map(PeerRoutingEntry::current_peer).collect()
    }
}

async fn send_request(
    peer: &AvailablePeer,
    request: &ModelCopyRequest,
) -> Result<(ModelCopyChunk, FrameStream), String> {
    let response = timeout(
        RESPONSE_TIMEOUT,
        peer.network.request(&peer.peer_id, &peer.addresses, MODEL_COPY_PROTOCOL, request),
    )
    .await;
    response
        .map_err(|_| "the request to the member timed out".to_owned())?
        .map_err(|error| error.to_string())
}

fn decode_chunk(chunk: ModelCopyChunk) -> Option<Vec<u8>> {
    let ModelCopyChunk::Data(text) = chunk else { return None };
    BASE64_STANDARD.decode(text).ok().filter(|bytes| !bytes.is_empty())
}

impl PeerModelSource for ModelSourcePeers {
    fn find_peer_with_model<'m>(
        &'m self,
        name: &'m ModelName,
        from: Option<&'m str>,
    ) -> BoxFuture<'m, Result<(String, ModelRecord), String>> {
        Box::pin(async move {
            let is_requested_peer = |peer: &Arc<AvailablePeer>| {
                from.is_none_or(|it| {
                    peer.name == it
                        || it.len() >= 8 && peer.public_key.node_id().to_hex().starts_with(it)
                })
            };
            let mut last_error =
                "cannot copy the model: the member is unknown or unreachable; see bizra peers"
                    .to_owned();
            for peer in self.connected_peers().into_iter().filter(is_requested_peer) {
                let reason =
                    match send_request(&peer, &ModelCopyRequest::Record(name.to_string())).await {
                        Ok((ModelCopyChunk::Record(record), _)) => {
                            return Ok((peer.name.clone(), *record));
                        }
                        Ok((ModelCopyChunk::Refused(reason), _)) | Err(reason) => {
                            sanitize_index_text(&reason)
                        }
                        Ok(_) => "unexpected response".to_owned(),
                    };
                last_error = format!("{name} cannot be copied from {}: {reason}", peer.name);
            }
            Err(last_error)
        })
    }

    fn stream_file_from_peer(
        &self,
        sha256: Sha256,
        offset: u64,
    ) -> BoxFuture<'_, Option<(String, BoxStream<'static, Vec<u8>>)>> {
        Box::pin(async move {
            for peer in self.connected_peers() {
                let Ok((first, frames)) =
                    send_request(&peer, &ModelCopyRequest::File { sha256, offset }).await
                else {
                    continue;
                };
                let Some(first) = decode_chunk(first) else { continue };
                let rest = stream::unfold(frames, |mut frames| async move {
                    Some((decode_chunk(frames.receive().await.ok()?)?, frames))
                });
                return Some((peer.name.clone(), stream::iter([first]).chain(rest).boxed()));
            }
            None
        })
    }
}
