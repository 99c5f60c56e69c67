//! Checks of engines and models, and recommendations for this machine.

use std::path::Path;
use std::sync::Arc;

use bizra_backends::edge::llama_server::LlamaServerSettings;
use bizra_domain::embedding::Embed;
use bizra_domain::hardware::{
    LargestRunnableModel, LimitingResource, MODEL_SIZES, MachineResources,
    estimate_4bit_model_bytes, estimate_memory_from_file_size, estimate_model_memory_bytes,
    fits_in_memory, largest_runnable_model,
};
use bizra_domain::inference::memory::ModelMemoryBudget;
use bizra_engine::demo::DEMO;
use bizra_engine::embedding::InProcessBertEmbedder;
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::model::ModelSource;
use bizra_models::load_catalogue;
use bizra_models::scanner::ModelScanner;
use bizra_os::program::find_executable;
use serde_json::{Value, json};

use super::{DoctorFinding, format_bytes, format_parameter_count, max_runnable_model_size_json};

/// Reports the inference engine in use, and checks that its binary exists.
pub(super) fn check_engine(config: &bizra_config::Config) -> DoctorFinding {
    let check = "engine";
    let settings = LlamaServerSettings::from_config(&config.inference.edge, &config.node.data_dir);
    let Some(LlamaServerSettings { program, .. }) = settings else {
        let text =
            "built-in; for GPU support and all GGUF models, add llama.cpp: bizra engine install";
        return DoctorFinding::ok(check, text);
    };
    let display_path = program.display();
    if find_executable(&program).is_some() {
        return DoctorFinding::ok(check, format!("llama.cpp at {display_path}"));
    }
    let remedy = "run bizra engine install, or set inference.edge.engine to auto".to_owned();
    DoctorFinding::fail(check, format!("{display_path} not found"), remedy)
}

/// Checks that each model configured to run on the node itself fits in memory. If none is configured, checks the node's
/// default model.
pub(super) fn check_edge_models(
    config: &bizra_config::EdgeConfig,
    data_dir: &Path,
    machine: &MachineResources,
    has_server_models: bool,
) -> Vec<DoctorFinding> {
    let primary =
        config.model.iter().map(|path| check_model_file(path, "inference.edge.model", machine));
    let additional =
        config.models.iter().map(|path| check_model_file(path, "inference.edge.models", machine));
    let findings: Vec<DoctorFinding> = primary.chain(additional).collect();
    if !findings.is_empty() {
        return findings;
    }
    let server = LlamaServerSettings::from_config(config, data_dir).map(Arc::new);
    let models = ModelScanner::new(vec![DEMO], Some(data_dir.to_owned())).scan(server.as_ref());
    let unusable = models.iter().filter_map(|model| model.header.as_ref().err());
    let mut findings: Vec<_> =
        unusable.map(|reason| DoctorFinding::warn("model", reason.as_str(), None)).collect();
    if let Some(ModelSource::Path(path)) = models.first().map(|model| &model.source) {
        findings.push(check_model_file(path, "the models directory", machine));
        return findings;
    }
    let text = "only the built-in demo model, whose output is meaningless";
    findings.push(match has_server_models {
        true => DoctorFinding::ok(
            "model",
            format!("{text}; other models are available from a model server"),
        ),
        false => {
            let remedy = "pull the recommended model, or pass a GGUF file with --model";
            DoctorFinding::warn("model", text, remedy.to_owned())
        }
    });
    findings
}

fn check_model_file(path: &Path, config_key: &str, machine: &MachineResources) -> DoctorFinding {
    let check = "model";
    let display_path = path.display();
    let size = match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => {
            FileSetFingerprint::for_model(path).map_or(metadata.len(), |it| it.total_bytes())
        }
        Ok(_) => {
            let remedy = format!("specify a model file in {config_key}");
            return DoctorFinding::fail(check, format!("{display_path} is not a file"), remedy);
        }
        Err(error) => {
            let remedy = format!("add the file, or change {config_key}");
            return DoctorFinding::fail(check, format!("{display_path}: {error}"), remedy);
        }
    };
    let needed = estimate_memory_from_file_size(size);
    let text = format!(
        "{display_path} is {} and needs up to {} of memory",
        format_bytes(size),
        format_bytes(needed)
    );
    match machine.memory_available() {
        None => DoctorFinding::warn(check, format!("{text}; available memory is unknown"), None),
        Some(available) if fits_in_memory(available, needed) => {
            DoctorFinding::ok(check, format!("{text}; {} available", format_bytes(available)))
        }
        Some(available) => {
            let remedy = "use a smaller model or a lower-bit quantization".to_owned();
            DoctorFinding::warn(
                check,
                format!("{text}; only {} available", format_bytes(available)),
                remedy,
            )
        }
    }
}

/// Checks the embedding model by loading it completely, as a node does.
pub(super) async fn check_embedding_model(config: &bizra_config::EmbeddingConfig) -> DoctorFinding {
    let check = "embedding";
    let Some(dir) = config.model.clone() else {
        let text = "document search uses an embedding model if one is installed; to get one: bizra models pull all-minilm";
        return DoctorFinding::ok(check, text);
    };
    let remedy =
        "put an embedding model in that directory, or leave embedding.model empty".to_owned();
    match tokio::task::spawn_blocking(move || InProcessBertEmbedder::load(&dir)).await {
        Ok(Ok(embedder)) => DoctorFinding::ok(check, embedder.id().to_string()),
        Ok(Err(error)) => DoctorFinding::fail(check, error.to_string(), remedy),
        Err(error) => DoctorFinding::fail(check, error.to_string(), remedy),
    }
}

/// Reports the largest model size that this machine can run itself, and whether memory or CPU limits it.
pub(super) fn check_max_model_size(machine: &MachineResources) -> DoctorFinding {
    let check = "tier edge";
    match largest_runnable_model(machine) {
        None => {
            let text = "cannot estimate a model size: memory or CPU count is unknown";
            DoctorFinding::warn(check, text, None)
        }
        Some(LargestRunnableModel { parameter_count: None, .. }) => {
            let text = format!(
                "only the built-in demo fits; the smallest common model size needs {}",
                format_bytes(estimate_model_memory_bytes(MODEL_SIZES[0]))
            );
            DoctorFinding::warn(check, text, "free memory, or raise its limit".to_owned())
        }
        Some(LargestRunnableModel {
            parameter_count: Some(weights),
            limited_by,
            tokens_per_second,
        }) => {
            let reason = match limited_by {
                LimitingResource::Memory => "a larger one does not fit in memory",
                LimitingResource::Cpu => "a larger one would be slow on these processors",
                LimitingResource::None => "larger sizes are uncommon",
            };
            let text = format!(
                "up to {} at 4 bits, using {} with a full context, at about {:.0} tokens/s; \
                 {reason}",
                format_parameter_count(weights),
                format_bytes(estimate_model_memory_bytes(weights)),
                tokens_per_second.unwrap_or_default(),
            );
            DoctorFinding::ok(check, text)
        }
    }
}

/// Recommends the largest catalogue model that fits in GPU memory or generates text on the CPU about as fast as a
/// person reads.
pub(super) fn model_recommendation_finding(
    config: &bizra_config::Config,
    machine: &MachineResources,
    memory: ModelMemoryBudget,
) -> Option<DoctorFinding> {
    let detected_gpu_bytes = machine.gpus.iter().flatten().filter_map(|gpu| gpu.memory).sum();
    let gpu_budget_bytes = memory.gpu_bytes.max(detected_gpu_bytes) / 4 * 3;
    let cpu_budget_bytes = largest_runnable_model(machine)
        .and_then(|it| it.parameter_count)
        .map_or(0, estimate_4bit_model_bytes);
    let catalogue = load_catalogue(config.inference.models.catalogue.as_deref()).ok()?;
    let entry = catalogue
        .recommend_for_size_limit(gpu_budget_bytes.max(cpu_budget_bytes.min(memory.ram_bytes)))?;
    let has_unknown_gpu =
        gpu_budget_bytes == 0 && machine.gpus.as_ref().is_some_and(|gpus| !gpus.is_empty());
    let gpu_hint = if has_unknown_gpu {
        "; after bizra engine install the GPU's memory counts too"
    } else {
        ""
    };
    let text = format!(
        "bizra models pull {} (about {}{}){gpu_hint}",
        entry.name,
        format_bytes(entry.download_bytes()),
        if entry.tried { "" } else { ", not tested by this project" }
    );
    Some(DoctorFinding::ok("recommended", text))
}

/// Recommends where to run models on this machine: in the node itself (edge tier) or in a separate model server (local
/// tier).
pub(super) fn tier_recommendation_finding(
    machine: &MachineResources,
    has_model_server: bool,
    gpu_bytes: u64,
) -> DoctorFinding {
    let check = "advice";
    let has_gpu = machine.gpus.as_ref().is_some_and(|gpus| !gpus.is_empty());
    match (has_model_server, has_gpu) {
        (true, true) => {
            DoctorFinding::ok(check, "use the local tier (model server), which can use the GPU")
        }
        (true, false) => DoctorFinding::ok(
            check,
            "use the local tier for long requests, the edge tier for short answers",
        ),
        (false, _) if gpu_bytes > 0 => DoctorFinding::ok(check, "use the edge tier, on the GPU"),
        (false, true) => {
            let remedy = "the built-in engine uses no GPU; run bizra engine install";
            DoctorFinding::warn(check, "use the edge tier, on the CPU only", remedy.to_owned())
        }
        (false, false) => {
            DoctorFinding::ok(check, "use the edge tier, since no model server is available")
        }
    }
}

/// Returns, as JSON, the recommended backend tier and the largest model size that this machine can run.
pub(super) fn tier_recommendation_json(
    machine: &MachineResources,
    has_server_models: bool,
) -> Value {
    let tier = if has_server_models { "Local" } else { "Edge" };
    json!({ "tier": tier, "edge": max_runnable_model_size_json(machine), "local": has_server_models })
}

#[cfg(test)]
mod tests {
    use bizra_domain::hardware::{Gpu, MemoryStats};

    use super::*;
    use crate::doctor::Severity;

    fn machine(gigabytes: u64) -> MachineResources {
        let memory =
            MemoryStats { total: gigabytes * 1_000_000_000, available: gigabytes * 1_000_000_000 };
        let gpus = Some(Vec::new());
        MachineResources {
            cores: Some(4),
            memory: Some(memory),
            gpus,
            ..MachineResources::default()
        }
    }

    #[test]
    fn recommendation_states_model_size_memory_and_limiting_resource() {
        let finding = check_max_model_size(&machine(16));
        let text = "up to 3 billion parameters at 4 bits, using 3.1 GB with a full context, at about \
                    8 tokens/s; a larger one would be slow on these processors";
        assert_eq!((finding.severity, finding.text.as_str()), (Severity::Ok, text));
        assert!(check_max_model_size(&machine(0)).text.contains("only the built-in demo fits"));
        assert_eq!(check_max_model_size(&MachineResources::default()).severity, Severity::Warn);
        assert!(
            tier_recommendation_finding(&machine(16), false, 0).text.starts_with("use the edge")
        );
        assert!(
            tier_recommendation_finding(&machine(16), true, 0).text.starts_with("use the local")
        );
        let with_gpu = MachineResources {
            gpus: Some(vec![Gpu { name: "AMD".into(), memory: None }]),
            ..machine(16)
        };
        assert!(
            tier_recommendation_finding(&with_gpu, false, 0)
                .remedy
                .is_some_and(|remedy| remedy.contains("engine install"))
        );
        assert_eq!(tier_recommendation_finding(&with_gpu, true, 0).severity, Severity::Ok);
        assert_eq!(tier_recommendation_json(&machine(16), false)["edge"]["bound_by"], "processors");
        assert_eq!(
            tier_recommendation_json(&MachineResources::default(), true)["edge"],
            Value::Null
        );
    }

    #[test]
    fn missing_model_fails_and_oversized_model_warns() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("model.gguf");
        let config = bizra_config::EdgeConfig {
            model: Some(path.clone()),
            ..bizra_config::EdgeConfig::default()
        };
        let severities = |config: &bizra_config::EdgeConfig,
                          machine: &MachineResources,
                          has_server_models: bool| {
            check_edge_models(config, dir.path(), machine, has_server_models)
                .iter()
                .map(|finding| finding.severity)
                .collect::<Vec<_>>()
        };
        assert_eq!(severities(&config, &machine(16), false), [Severity::Fail]);
        std::fs::File::create(&path).unwrap().set_len(4_000_000_000).unwrap();
        for (machine, expected) in [
            (machine(16), Severity::Ok),
            (machine(4), Severity::Warn),
            (MachineResources::default(), Severity::Warn),
        ] {
            assert_eq!(severities(&config, &machine, false), [expected]);
        }
        let with_extra_model =
            bizra_config::EdgeConfig { models: vec!["/absent.gguf".into()], ..config };
        assert_eq!(
            severities(&with_extra_model, &machine(16), true),
            [Severity::Ok, Severity::Fail]
        );
        let built_in = bizra_config::EdgeConfig::default();
        assert_eq!(severities(&built_in, &machine(4), false), [Severity::Warn]);
        assert_eq!(severities(&built_in, &machine(4), true), [Severity::Ok]);
    }
}
