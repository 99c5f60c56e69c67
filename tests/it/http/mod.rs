//! Tests of the HTTP layer: access control, error responses, slow clients, and serving during actor failures.

mod access_matrix;
mod admission;
mod bodies;
mod bundles;
mod connections;
mod docs;
mod early_errors;
mod federation;
mod fixture;
mod limits;
mod openai;
mod patterns;
mod preferences;
mod resources;
mod responses;
mod restart;
mod stream;
mod tls;
mod ws;
