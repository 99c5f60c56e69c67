#!/usr/bin/env bash
# candle-core 0.11.1 on Linux: each product of matrices reads /proc/cpuinfo.
#
# Expected: a product of two tensors in memory reads no file; the cores are counted once.
# Seen: 1,000 products of 2 x 2 numbers make thousands of reads. With RAYON_NUM_THREADS set, even to the
# number that candle would choose, they make none. (Where cores are of two kinds it keeps a list instead.)
# Matters: a model makes hundreds of products for a token, and the file grows with the cores. A benchmark
# that sets the number of threads does not show it. Always set the variable.
. "$(dirname "$0")/lib.sh"
unset RAYON_NUM_THREADS

rust 'candle-core = "=0.11.1"' <<'END'
use candle_core::{Device, Tensor};

fn reads() -> u64 {
    let counts = std::fs::read_to_string("/proc/self/io").unwrap();
    counts.lines().find_map(|line| line.strip_prefix("syscr: ")).unwrap().parse().unwrap()
}

fn reads_a_product() -> u64 {
    let matrix = Tensor::new(&[[1f32, 2.], [3., 4.]], &Device::Cpu).unwrap();
    let before = reads();
    for _ in 0..1000 {
        matrix.matmul(&matrix).unwrap();
    }
    (reads() - before) / 1000
}

fn main() {
    let unset = reads_a_product();
    std::env::set_var("RAYON_NUM_THREADS", candle_core::utils::get_num_threads().to_string());
    let set = reads_a_product();
    println!("reads for each product: {unset} without the variable, {set} with it");
    assert!(unset > 0 && set == 0);
}
END
