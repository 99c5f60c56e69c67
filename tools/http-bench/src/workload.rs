//! Workloads that both servers run.

use std::io;

use serde_json::{Value, json};

use crate::load::Request;
use crate::server::NodeUnderTest;

/// One workload, which is one row of the table.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// Request to the node.
    pub(crate) node_request: Request,
    /// Request to the bare server.
    pub(crate) bare_request: Request,
    /// Minimum fraction of the bare server's throughput that the node must reach.
    pub(crate) rate_ratio_min: Option<f64>,
}

impl Workload {
    pub(crate) fn all(node: &NodeUnderTest) -> io::Result<Vec<Self>> {
        let message = json!({ "message": "the same forty-eight bytes, signed and verified" });
        let sign = Request::post("/api/v1/identity/sign", &message).with_token(node.token());
        let signed = node.send(&sign)?;
        let claim = json!({
            "message": message["message"],
            "signature": signed["signature"],
            "public_key": signed["public_key"],
        });
        let verify = Request::post("/api/v1/identity/verify", &claim);
        if node.send(&verify)?["valid"] != Value::Bool(true) {
            return Err(io::Error::other("the node does not verify what it signed"));
        }
        let content = json!({
            "content": "the same forty-eight bytes, judged by its gates",
            "snr_score": 0.9,
            "ihsan_score": 0.97,
        });
        Ok(vec![
            Self {
                name: "health",
                node_request: Request::get("/api/v1/health"),
                bare_request: Request::get("/health"),
                rate_ratio_min: Some(0.75),
            },
            Self {
                name: "identity/verify",
                node_request: verify,
                bare_request: Request::post("/verify", &claim),
                rate_ratio_min: Some(0.80),
            },
            Self {
                name: "identity/sign (audited)",
                node_request: sign,
                bare_request: Request::post("/sign", &message),
                rate_ratio_min: None,
            },
            Self {
                name: "pci/gates/check",
                node_request: Request::post("/api/v1/pci/gates/check", &content),
                bare_request: Request::post("/check", &content),
                rate_ratio_min: None,
            },
        ])
    }
}
