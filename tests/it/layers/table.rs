//! Table of forbidden dependencies per layer.

/// Source directory of the Python bindings.
const BINDINGS: &str = "bindings/python/src";

/// Names that the files under `at` must not mention.
pub(crate) struct Layer {
    /// Repository directory or file, without extension; a directory also covers the module file of the same name.
    pub(crate) at: &'static str,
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
    Layer { at: "crates/api/src", banned: IMPURE },
    Layer { at: "crates/domain/src", banned: IMPURE },
    Layer { at: "crates/gates/src", banned: IMPURE },
    Layer { at: "crates/proof/src", banned: IMPURE },
    Layer { at: "crates/config/src", banned: &["std::env"] },
    Layer {
        at: "src/messages",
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
        at: "src/adapters",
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
        at: "src/http",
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
        at: "src/actors",
        banned: &["crate::node", "crate::supervisor", "axum", "clap", "ractor"],
    },
    Layer {
        at: "src/metrics",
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
        at: "src/actor",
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
        at: "src/gate_runner",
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
        at: "src/supervisor",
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
    Layer { at: "src/node", banned: &["clap", "ractor"] },
    Layer {
        at: BINDINGS,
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
pub(crate) const WORDS: &[(&str, &str)] = &[
    ("ractor::registry", "there is one registry per process, and tests run several nodes"),
    ("call_t!", "calls go through Addr, which is bounded"),
    ("unbounded_channel", "every queue has a limit"),
];
