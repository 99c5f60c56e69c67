//! `GET /api/v1/ws`: calls, streams and events over one connection (RFC 6455).
//!
//! Each text frame holds one JSON object. With the subprotocol `bizra.msgpack`, each binary frame holds one MessagePack
//! map. The server first sends `welcome`. Each client frame has a `type` and an optional `id` (a string or an integer),
//! which its responses echo.
//!
//! | client | server |
//! |---|---|
//! | `ping` | `pong` |
//! | `status` | `status` |
//! | `subscribe`, `unsubscribe` with `topic` | `subscribed`, `unsubscribed`; then `event`, `lagged` |
//! | `call` with `method`, `params` | `result` with `data` |
//! | `generate` with the fields of a generation request | `token` with `text`, then `done` |
//! | `cancel` with the `id` of a call or generation | `cancelled` |
//!
//! Any frame may get an `error` response with `code` and `message`; the socket stays open. Close codes are 1001 at
//! shutdown, 1002 or 1007 for protocol violations, 1008 for a client that stops reading, is idle, or whose token or key
//! was revoked, and 1009 for an oversized message. Limits are in
//! [`WebSocketLimits`](crate::http::limits::WebSocketLimits).
//!
//! A call is dispatched to the node's own router with the caller's address and token, so authorization, limits and
//! errors are those of the HTTP API. Its method is either a verb and a path with or without `/api/v1` (`"POST
//! /inference/tier"`), or a dotted name (`"inference.tier"`). With a dotted name, path parameters such as an actor's
//! name go in `params`. Calls and generations are aborted by `cancel` or when the socket closes.
//!
//! A client sends its token as for any request. Browsers cannot set headers, so they send it as a subprotocol:
//! `bizra.json, bizra.bearer.<token>`. A browser requires the server to select one of the offered subprotocols, and the
//! one with the token is never selected.
//!
//! A slow reader does not block other clients: its calls and generations get backpressure, its events are dropped and
//! counted, and it is eventually disconnected.

mod client;
mod codec;
mod frame;
mod in_flight;
mod limiter;
mod method;
mod session;
mod transport;
mod upgrade;

pub(super) use upgrade::{add_websocket_middleware, routes};
