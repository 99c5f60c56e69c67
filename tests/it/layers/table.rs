//! Table of forbidden dependencies per layer.

/// Source directory of the Python bindings.
const BINDINGS: &str = "bindings/python/src";

/// Names that the files under `path` must not mention.
pub(crate) struct Layer {
    /// Repository directory or file, without extension; a directory also covers the module file of the same name.
    pub(crate) path: &'static str,
    pub(crate) banned: &'static [&'static str],
}

/// I/O and clocks that the pure crates could reach without a new dependency.
const IMPURE: &[&str] = &[
    "std::fs",
    "std::net::Tcp",
    "std::process",
    "Instant::now",
    "SystemTime::now",
    "Timestamp::now",
    "Zoned::now",
];

/// Forbidden dependencies per layer. A name is banned where code mentions it as a path (`ractor::...`).
pub(crate) const LAYERS: &[Layer] = &[
    Layer { path: "crates/api/src", banned: IMPURE },
    Layer { path: "crates/documents/src", banned: IMPURE },
    Layer { path: "crates/extract/src", banned: IMPURE },
    Layer { path: "crates/domain/src", banned: IMPURE },
    Layer { path: "crates/gates/src", banned: IMPURE },
    Layer { path: "crates/gateway/src", banned: IMPURE },
    Layer { path: "crates/proof/src", banned: IMPURE },
    Layer { path: "crates/protocol/src", banned: IMPURE },
    Layer { path: "crates/config/src", banned: &["std::env"] },
    Layer {
        path: "src/messages",
        banned: &[
            "crate::actor",
            "crate::actors",
            "crate::adapters",
            "bizra_backends",
            "bizra_engine",
            "bizra_p2p",
            "bizra_store",
            "bizra_config",
            "crate::http",
            "crate::node",
            "crate::supervisor",
            "axum",
            "hyper",
            "libp2p",
        ],
    },
    Layer {
        path: "src/adapters",
        banned: &[
            "crate::actor",
            "crate::actors",
            "crate::http",
            "crate::messages",
            "crate::node",
            "crate::supervisor",
            "axum",
            "ractor",
        ],
    },
    Layer {
        path: "src/http",
        banned: &[
            "crate::actor",
            "crate::actors",
            "crate::node",
            "crate::supervisor",
            "libp2p",
            "ractor",
        ],
    },
    Layer {
        path: "src/actors",
        banned: &["crate::node", "crate::supervisor", "axum", "clap", "ractor"],
    },
    Layer {
        path: "src/metrics",
        banned: &[
            "crate::actor",
            "crate::actors",
            "crate::adapters",
            "bizra_backends",
            "bizra_engine",
            "bizra_p2p",
            "bizra_store",
            "bizra_config",
            "bizra_domain",
            "crate::http",
            "crate::node",
            "crate::supervisor",
        ],
    },
    Layer {
        path: "src/actor",
        banned: &[
            "crate::actors",
            "crate::adapters",
            "bizra_backends",
            "bizra_engine",
            "bizra_p2p",
            "bizra_store",
            "bizra_config",
            "crate::http",
            "crate::node",
            "crate::supervisor",
        ],
    },
    Layer {
        path: "src/gate_runner",
        banned: &[
            "crate::actors",
            "crate::adapters",
            "bizra_backends",
            "bizra_engine",
            "bizra_p2p",
            "bizra_store",
            "bizra_config",
            "crate::http",
            "crate::node",
            "crate::supervisor",
        ],
    },
    Layer {
        path: "src/supervisor",
        banned: &[
            "crate::actors",
            "crate::adapters",
            "bizra_backends",
            "bizra_engine",
            "bizra_p2p",
            "bizra_store",
            "crate::http",
            "crate::node",
            "axum",
        ],
    },
    Layer { path: "src/node", banned: &["clap", "ractor"] },
    Layer {
        path: BINDINGS,
        banned: &[
            "bizra_omega::actor",
            "bizra_omega::actors",
            "bizra_omega::adapters",
            "bizra_omega::http",
            "bizra_omega::metrics",
            "bizra_omega::supervisor",
            "axum",
            "hyper",
            "ractor",
        ],
    },
];

/// Names that no source file may use, each with the reason.
pub(crate) const BANNED_EVERYWHERE: &[(&str, &str)] = &[
    ("ractor::registry", "there is one registry per process, and tests run several nodes"),
    ("call_t!", "calls go through Addr, which is bounded"),
    ("unbounded_channel", "every queue has a limit"),
];
