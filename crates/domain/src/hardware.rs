//! Hardware resources as the operating system reports them, and the largest model that fits.
//!
//! Values that the system does not report are unknown, and no conclusions are drawn from them.

/// Total and available memory of a machine or a cgroup, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryStats {
    /// Total memory.
    pub total: u64,
    /// Memory available without taking it from other processes, in bytes.
    pub available: u64,
}

/// Name and memory size of a GPU in this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gpu {
    /// Product or vendor name.
    pub name: String,
    /// Dedicated memory (VRAM), in bytes.
    pub memory: Option<u64>,
}

/// Resources of a machine; `None` where the system does not report them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MachineResources {
    /// Number of CPUs available to this process.
    pub cores: Option<usize>,
    /// CPU quota of the cgroup, in CPUs, if it is limited.
    pub cpu_quota: Option<f64>,
    /// Physical memory.
    pub memory: Option<MemoryStats>,
    /// Memory of the cgroup, if it is limited.
    pub memory_limit: Option<MemoryStats>,
    /// Detected GPUs.
    pub gpus: Option<Vec<Gpu>>,
}

impl MachineResources {
    /// Memory available for a model, in bytes, within the cgroup limit.
    pub fn memory_available(&self) -> Option<u64> {
        let limit = self.memory_limit.map(|limit| limit.available);
        let memory = self.memory.map(|memory| memory.available);
        memory.into_iter().chain(limit).min()
    }

    /// CPUs available for a model, within the cgroup quota.
    pub fn available_cpus(&self) -> Option<f64> {
        #[expect(clippy::cast_precision_loss, reason = "no machine has 2^53 processors")]
        let cores = self.cores.map(|cores| cores as f64);
        cores.into_iter().chain(self.cpu_quota).reduce(f64::min)
    }
}

/// Common model sizes, in parameters.
pub const MODEL_SIZES: [u64; 7] = [
    500_000_000,
    1_500_000_000,
    3_000_000_000,
    7_000_000_000,
    14_000_000_000,
    32_000_000_000,
    70_000_000_000,
];

/// Estimated size of a model's weights at 4-bit quantization, in bytes per 100 parameters. Based on `Q4_K_M`, which
/// takes 4.9 bits per weight including its scale factors.
const WEIGHT_BYTES_PER_100_PARAMS: u64 = 62;
/// Estimated KV cache size with a full context window, in bytes per 100 model parameters. This gives 2 GiB for a 7B
/// model.
const KV_CACHE_BYTES_PER_100_PARAMS: u64 = 31;
/// Memory that the node needs besides the model, in bytes.
const NODE_OVERHEAD_BYTES: u64 = 256 << 20;
/// Percentage of available memory that a model may use; the rest is left for the system.
const USABLE_MEMORY_PERCENT: u64 = 90;

/// Model weights that one CPU processes per second, used to estimate generation speed. Measured on the in-process
/// engine with 4-bit weights and two CPUs, and rounded down.
const WEIGHTS_PER_SECOND: f64 = 6e9;
/// CPU count above which more CPUs do not speed up token generation, because memory bandwidth is the bottleneck.
const USEFUL_CPUS_MAX: f64 = 8.0;
/// Minimum generation speed for interactive use, in tokens per second.
const TOKENS_PER_SECOND_MIN: f64 = 5.0;

/// Estimated file size, in bytes, of a 4-bit model with `parameter_count` parameters.
pub fn estimate_4bit_model_bytes(parameter_count: u64) -> u64 {
    (parameter_count / 100).saturating_mul(WEIGHT_BYTES_PER_100_PARAMS)
}

/// Estimated memory, in bytes, for a 4-bit model with `parameter_count` parameters at full context.
pub fn estimate_model_memory_bytes(parameter_count: u64) -> u64 {
    (parameter_count / 100)
        .saturating_mul(WEIGHT_BYTES_PER_100_PARAMS + KV_CACHE_BYTES_PER_100_PARAMS)
        .saturating_add(NODE_OVERHEAD_BYTES)
}

/// Estimated memory, in bytes, for a model file of size `bytes` at full context.
pub fn estimate_memory_from_file_size(bytes: u64) -> u64 {
    let cache = (bytes / WEIGHT_BYTES_PER_100_PARAMS).saturating_mul(KV_CACHE_BYTES_PER_100_PARAMS);
    bytes.saturating_add(cache).saturating_add(NODE_OVERHEAD_BYTES)
}

/// Whether `needed_bytes` is at most 90 % of `available_bytes`. The rest is left for the system.
pub fn fits_in_memory(available_bytes: u64, needed_bytes: u64) -> bool {
    needed_bytes <= available_bytes / 100 * USABLE_MEMORY_PERCENT
}

/// The hardware resource that prevents this machine from running a larger model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitingResource {
    /// Not enough memory.
    Memory,
    /// Too few CPUs: a larger model would generate tokens too slowly.
    Cpu,
    /// Neither memory nor CPU is a limit: the largest of [`MODEL_SIZES`] fits.
    None,
}

/// Estimate of the largest model that this machine can run at an interactive speed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LargestRunnableModel {
    /// Parameter count of the largest runnable model; `None` if this machine cannot run even the smallest common model
    /// size.
    pub parameter_count: Option<u64>,
    /// The resource that prevents the machine from running a larger model.
    pub limited_by: LimitingResource,
    /// Estimated generation speed.
    pub tokens_per_second: Option<f64>,
}

/// Finds the largest 4-bit model that runs well on a machine; `None` if its memory or CPU count is unknown.
pub fn largest_runnable_model(machine: &MachineResources) -> Option<LargestRunnableModel> {
    let (available, cpus) = (machine.memory_available()?, machine.available_cpus()?);
    let mut largest = LargestRunnableModel {
        parameter_count: None,
        limited_by: LimitingResource::None,
        tokens_per_second: None,
    };
    for parameter_count in MODEL_SIZES {
        let speed = estimate_tokens_per_second(parameter_count, cpus);
        if !fits_in_memory(available, estimate_model_memory_bytes(parameter_count)) {
            return Some(LargestRunnableModel { limited_by: LimitingResource::Memory, ..largest });
        }
        // The smallest size is accepted at any speed.
        if speed < TOKENS_PER_SECOND_MIN && largest.parameter_count.is_some() {
            return Some(LargestRunnableModel { limited_by: LimitingResource::Cpu, ..largest });
        }
        largest = LargestRunnableModel {
            parameter_count: Some(parameter_count),
            tokens_per_second: Some(speed),
            ..largest
        };
    }
    Some(largest)
}

/// Estimates generation speed from the parameter and CPU counts.
fn estimate_tokens_per_second(parameter_count: u64, cpus: f64) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "the result is only an estimate")]
    let weights = parameter_count as f64;
    cpus.min(USEFUL_CPUS_MAX) * WEIGHTS_PER_SECOND / weights
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(gigabytes: f64, cores: usize) -> MachineResources {
        let bytes = (gigabytes * 1e9) as u64;
        let memory = MemoryStats { total: bytes * 2, available: bytes };
        MachineResources { cores: Some(cores), memory: Some(memory), ..MachineResources::default() }
    }

    #[test]
    fn the_largest_model_is_bound_by_memory_or_by_processors() {
        for (gigabytes, cores, billions, limited_by) in [
            (0.5, 8, None, LimitingResource::Memory),
            (1.0, 8, Some(0.5), LimitingResource::Memory),
            (4.0, 8, Some(3.0), LimitingResource::Memory),
            (16.0, 8, Some(7.0), LimitingResource::Cpu),
            (16.0, 2, Some(1.5), LimitingResource::Cpu),
            (16.0, 1, Some(0.5), LimitingResource::Cpu),
            // Memory bandwidth limits the gain from more CPUs.
            (500.0, 128, Some(7.0), LimitingResource::Cpu),
        ] {
            let largest = largest_runnable_model(&machine(gigabytes, cores)).unwrap();
            let parameter_count = billions.map(|billions: f64| (billions * 1e9) as u64);
            assert_eq!(
                (largest.parameter_count, largest.limited_by),
                (parameter_count, limited_by),
                "{gigabytes} GB, {cores} cores"
            );
            assert_eq!(largest.tokens_per_second.is_some(), parameter_count.is_some());
        }
    }

    #[test]
    fn cgroup_limits_cap_available_cpus_and_memory() {
        let limited = MachineResources {
            cpu_quota: Some(0.5),
            memory_limit: Some(MemoryStats { total: 4_000_000_000, available: 1_900_000_000 }),
            ..machine(64.0, 16)
        };
        assert_eq!(limited.available_cpus(), Some(0.5));
        assert_eq!(limited.memory_available(), Some(1_900_000_000));
        assert_eq!(largest_runnable_model(&limited).unwrap().parameter_count, Some(500_000_000));
        // A limit above the machine's memory has no effect.
        let memory_limit = Some(MemoryStats { total: u64::MAX, available: u64::MAX });
        assert_eq!(
            MachineResources { memory_limit, ..machine(4.0, 8) }.memory_available(),
            Some(4_000_000_000)
        );
    }

    #[test]
    fn largest_model_is_unknown_without_cpu_and_memory_data() {
        assert_eq!(largest_runnable_model(&MachineResources::default()), None);
        assert_eq!(
            largest_runnable_model(&MachineResources { cores: None, ..machine(64.0, 1) }),
            None
        );
        assert_eq!(
            largest_runnable_model(&MachineResources { memory: None, ..machine(64.0, 1) }),
            None
        );
    }

    #[test]
    fn memory_estimate_grows_with_parameters_and_matches_file_size_estimate() {
        assert!(MODEL_SIZES.windows(2).all(
            |pair| estimate_model_memory_bytes(pair[0]) < estimate_model_memory_bytes(pair[1])
        ));
        let parameter_count = 7_000_000_000;
        let file_bytes = parameter_count / 100 * WEIGHT_BYTES_PER_100_PARAMS;
        assert_eq!(
            estimate_memory_from_file_size(file_bytes),
            estimate_model_memory_bytes(parameter_count)
        );
        assert_eq!(estimate_memory_from_file_size(u64::MAX), u64::MAX);
        assert!(fits_in_memory(100, 90) && !fits_in_memory(100, 91));
    }
}
