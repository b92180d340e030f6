//! Benchmarks model registration, inference, proving and verification.
//!
//! Reports wall time, process CPU time (both the best of several runs) and proof size as JSON
//! Lines. Model accuracy is not measured: weights are random int8, and multipliers are as large as
//! a table of 4,095 quotients allows (three byte limbs). `rerun_ms` is the integer forward pass,
//! which a verifier would run without a proof; `verify_over_rerun` compares CPU times. Proving
//! targets are multiples of the forward pass, and verification targets are multiples of hashing the
//! proof with BLAKE3, both measured in the same run.
//!
//! `cargo bench -p maxwell-proofs --bench proofs [-- --smoke] [-- CASE] [-- --security 128]`
#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a bench"
)]

use std::hint::black_box;
use std::time::Instant;

use maxwell_proofs::freivalds::Secret;
use maxwell_proofs::model::{Architecture, Op, OpKind, OpWeights, Table, Tensor, Weights, Window};
use maxwell_proofs::params::Security;
use maxwell_proofs::{Prepared, Profile, Statement, forward, verifier};

/// Maximum absolute quotient.
const MAX_QUOTIENT: i32 = 2047;

struct Rng(u64);

impl Rng {
    fn int8(&mut self) -> i16 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        i16::from((self.0 >> 56) as u8 as i8).max(-127)
    }
}

struct Case {
    name: &'static str,
    input: Vec<usize>,
    ops: Vec<OpKind>,
    relu: bool,
    batch: usize,
    /// Maximum proving time as a multiple of the forward pass, with or without hiding.
    passes: f64,
    /// Maximum proof size. Hiding proofs are allowed [`HIDING_BYTES`] more.
    bytes: Option<f64>,
    runs: u32,
}

/// Maximum verification time as a multiple of hashing the proof with BLAKE3.
const MAX_VERIFY_HASH_RATIO: f64 = 80.0;
const HIDING_BYTES: f64 = 100e3;

fn dense(row_axes: usize, n: usize) -> OpKind {
    OpKind::Dense { row_axes, n }
}

fn conv(o: usize, kernel: usize, stride: usize, pad: usize) -> OpKind {
    let window = Window { kernel: [kernel; 2], strides: [stride; 2], pads: [pad; 4] };
    OpKind::Conv2d { o, window }
}

fn cases() -> Vec<Case> {
    let mlp = || vec![dense(0, 128), dense(0, 64), dense(0, 10)];
    let case = |name, input: &[usize], ops, relu, batch, passes, bytes, runs| Case {
        name,
        input: input.to_vec(),
        ops,
        relu,
        batch,
        passes,
        bytes,
        runs,
    };
    vec![
        case("dense_64", &[64], vec![dense(0, 64)], false, 1, 2000.0, Some(90e3), 20),
        case("dense_256_relu", &[256], vec![dense(0, 256)], true, 1, 1000.0, Some(170e3), 20),
        case("mlp_784_128_64_10", &[784], mlp(), true, 1, 800.0, Some(250e3), 20),
        case("mlp_784_128_64_10_b16", &[784], mlp(), true, 16, 100.0, None, 10),
        case("conv_1x28x28_4f5s2", &[1, 28, 28], vec![conv(4, 5, 2, 0)], true, 1, 500.0, None, 20),
        case("conv_8x16x16_16f3", &[8, 16, 16], vec![conv(16, 3, 1, 1)], true, 1, 150.0, None, 10),
        case("dense_1024", &[1024], vec![dense(0, 1024)], false, 1, 250.0, Some(450e3), 10),
        case("matmul_256", &[256, 256], vec![dense(1, 256)], false, 1, 60.0, None, 4),
        case("ffn_768_3072", &[768], vec![dense(0, 3072)], true, 1, 150.0, Some(750e3), 5),
        case("matmul_512", &[512, 512], vec![dense(1, 512)], false, 1, 40.0, None, 2),
    ]
}

fn clamp(lo: i32, hi: i32) -> Table {
    Table {
        q_lo: -MAX_QUOTIENT,
        values: (-MAX_QUOTIENT..=MAX_QUOTIENT).map(|q| q.clamp(lo, hi) as i16).collect(),
    }
}

/// Weights are random; each multiplier is the largest that keeps every quotient in the table.
fn build(case: &Case) -> (Architecture, Weights) {
    let mut rng = Rng(1);
    let input = Tensor { shape: case.input.clone(), lo: -127, hi: 127 };
    let (mut ops, mut weights) = (Vec::new(), Weights::new());
    let tables = vec![if case.relu { clamp(0, 127) } else { clamp(-128, 127) }];
    for (index, kind) in case.ops.iter().enumerate() {
        ops.push(Op {
            kind: kind.clone(),
            input: index,
            multipliers: vec![1],
            shift: 24,
            table: 0,
        });
        let shape = Architecture::new(input.clone(), tables.clone(), ops.clone()).unwrap();
        let (count, channels) = shape.weight_counts(index);
        let op_weights = OpWeights {
            weights: (0..count).map(|_| rng.int8()).collect(),
            bias: (0..channels).map(|_| i64::from(rng.int8()) * 50).collect(),
        };
        let per_channel = |channel: usize| -> i64 {
            let magnitude = |weight: &i16| i64::from(weight.unsigned_abs());
            match kind {
                OpKind::Dense { n, .. } => {
                    op_weights.weights[channel..].iter().step_by(*n).map(magnitude).sum()
                }
                _ => op_weights
                    .weights
                    .chunks(count / channels)
                    .nth(channel)
                    .unwrap()
                    .iter()
                    .map(magnitude)
                    .sum(),
            }
        };
        let bound =
            (0..channels).map(|c| 128 * per_channel(c) + op_weights.bias[c].abs()).max().unwrap();
        ops[index].multipliers = vec![((i64::from(MAX_QUOTIENT) << 24) / bound) as u32];
        weights.push(op_weights);
    }
    (Architecture::new(input, tables, ops).unwrap(), weights)
}

/// Process CPU time, ms.
fn cpu_ms() -> f64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    now.tv_sec as f64 * 1e3 + now.tv_nsec as f64 / 1e6
}

/// The best wall and CPU milliseconds of several runs, and the last result.
fn best<T>(runs: u32, mut work: impl FnMut() -> T) -> (f64, f64, T) {
    let (mut wall, mut cpu, mut result) = (f64::INFINITY, f64::INFINITY, None);
    for _ in 0..runs {
        let (from, start) = (cpu_ms(), Instant::now());
        result = Some(black_box(work()));
        wall = wall.min(start.elapsed().as_secs_f64() * 1e3);
        cpu = cpu.min(cpu_ms() - from);
    }
    (wall, cpu, result.unwrap())
}

/// The target for a measurement.
enum Bound {
    Unbounded,
    AtMost(f64),
    /// At most `times` the named baseline's measured `value`.
    Times {
        times: f64,
        peer: &'static str,
        value: f64,
    },
}

/// Prints one result line. `extra` holds additional JSON members.
fn print(
    (security, case): (Security, &str),
    (key, column): (&str, &str),
    value: f64,
    unit: &str,
    bound: &Bound,
    extra: &str,
) {
    // Targets only apply at 100-bit security.
    let (group, enforced) = match security {
        Security::Bits100 => ("proofs", true),
        Security::Bits128 => ("proofs128", false),
    };
    let (target, times, peer, peer_value) = match *bound {
        Bound::Unbounded => (None, None, None, None),
        Bound::AtMost(target) => (Some(target), None, None, None),
        Bound::Times { times, peer, value } => {
            (Some(times * value), Some(times), Some(format!("\"{peer}\"")), Some(value))
        }
    };
    let ok = !enforced || target.is_none_or(|target| value <= target);
    let number =
        |value: Option<f64>| value.map_or("null".to_owned(), |value| format!("{value:.6}"));
    let (target, times) = (number(target.filter(|_| enforced)), number(times.filter(|_| enforced)));
    let peer = peer.unwrap_or("null".to_owned());
    let bits = if enforced { "" } else { ", 128 bits" };
    println!(
        "{{\"bench\":\"{group}.{case}.{key}\",\"value\":{value:.4},\"unit\":\"{unit}\",\"target\":{target},\
         \"peer\":{peer},\"peer_value\":{},\"ok\":{ok},\"target_times_peer\":{times},\
         \"row\":\"{case}{bits}\",\"what\":\"{column}\"{extra}}}",
        number(peer_value),
    );
}

/// Cases that are measured at 128 bits too.
const CASES_128: [&str; 3] = ["dense_64", "mlp_784_128_64_10", "dense_1024"];

/// Opening budget of the weight commitment in hiding cases.
const OPENINGS: u32 = 16;

fn measure(case: &Case, security: Security, smoke: bool, hiding: bool) {
    let runs = if smoke { 1 } else { case.runs };
    let (architecture, weights) = build(case);
    let seed = [1; 32];
    let registered = || {
        let profile = Profile::new(security, hiding.then_some(OPENINGS));
        Prepared::registered(architecture.clone(), &weights, profile, &seed).unwrap()
    };
    // The proving runs use the last registration's opening budget.
    let (wall, cpu, prepared) = best(if smoke { 1 } else { 2 }, registered);
    let runs = if hiding { runs.min(OPENINGS) } else { runs };
    let name = if hiding { format!("{}.zk", case.name) } else { case.name.to_owned() };
    let name = (security, name.as_str());
    let unbounded = &Bound::Unbounded;
    let extra = format!(",\"cpu_ms\":{cpu:.3}");
    print(name, ("register_ms", "register"), wall, "ms", unbounded, &extra);
    let mut rng = Rng(2);
    let count = case.input.iter().product::<usize>() * case.batch;
    let input: Vec<i16> = (0..count).map(|_| rng.int8()).collect();
    let (pass, rerun, _) = best(runs, || prepared.run(&input, case.batch).unwrap());
    let extra = format!(",\"cpu_ms\":{rerun:.3}");
    print(name, ("rerun_ms", "run"), pass, "ms", unbounded, &extra);
    let (wall, cpu, proof) = best(runs, || prepared.prove(&input, case.batch, b"bench").unwrap());
    let bound = Bound::Times { times: case.passes, peer: "run", value: pass };
    print(name, ("prove_ms", "prove"), wall, "ms", &bound, &format!(",\"cpu_ms\":{cpu:.3}"));
    let output = &proof.output;
    let statement = Statement { batch: case.batch, input: &input, output, context: b"bench" };
    let (wall, cpu, ()) =
        best(runs, || verifier::verify(prepared.header(), &statement, &proof.bytes).unwrap());
    let (hash, _, _) = best(runs.max(5), || blake3::hash(&proof.bytes));
    let bound =
        Bound::Times { times: MAX_VERIFY_HASH_RATIO, peer: "BLAKE3 of the proof", value: hash };
    let ratio = cpu / rerun;
    let extra = format!(",\"cpu_ms\":{cpu:.3},\"verify_over_rerun\":{ratio:.3}");
    print(name, ("verify_ms", "verify"), wall, "ms", &bound, &extra);
    let more = if hiding { HIDING_BYTES } else { 0.0 };
    let bound = case.bytes.map_or(Bound::Unbounded, |bytes| Bound::AtMost(bytes + more));
    print(name, ("proof_bytes", "proof"), proof.bytes.len() as f64, "B", &bound, "");
}

/// Benchmarks the Freivalds check of the 768→3072 layer against running the layer.
fn secret_vector(smoke: bool) {
    let case = cases().into_iter().find(|case| case.name == "ffn_768_3072").unwrap();
    let (architecture, weights) = build(&case);
    let secret = Secret::new(&weights[0].weights, &weights[0].bias, &[1; 32]).unwrap();
    let packed = forward::pack(&architecture, &weights);
    let mut rng = Rng(2);
    let input: Vec<i16> = (0..768).map(|_| rng.int8()).collect();
    let (layer, _, trace) = best(5, || forward::run(&architecture, &packed, &input, 1).unwrap());
    let accumulators = &trace.accumulators[0][..3072];
    let (wall, _, ()) = best(if smoke { 1 } else { 20 }, || {
        for _ in 0..100 {
            assert!(secret.check(black_box(&input), black_box(accumulators)));
        }
    });
    let bound = Bound::Times { times: 0.1, peer: "run", value: layer * 1e3 };
    let name = (Security::Bits100, "ffn_768_3072");
    print(name, ("secret_vector_us", "secret check"), wall * 10.0, "us", &bound, "");
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    // Only `cargo bench` passes --bench. Under `cargo test`, do a smoke run.
    let smoke = args.iter().any(|arg| arg == "--smoke") || !args.iter().any(|arg| arg == "--bench");
    // Without --security, run all cases at 100 bits and `CASES_128` also at 128 bits.
    let security_index = args.iter().position(|arg| arg == "--security").map(|offset| offset + 1);
    let only = security_index.map(|offset| {
        let bits = args.get(offset).and_then(|arg| arg.parse().ok());
        bits.and_then(Security::of_bits).expect("--security is 100 or 128")
    });
    let is_case =
        |(offset, arg): &(usize, &String)| !arg.starts_with('-') && Some(*offset) != security_index;
    let chosen = args.iter().enumerate().find(is_case).map(|(_, arg)| arg);
    for case in cases().iter().filter(|case| chosen.is_none_or(|name| name == case.name)) {
        if !smoke || case.input.iter().product::<usize>() <= 2048 && case.name != "dense_1024" {
            for security in Security::ALL {
                let wanted = only.unwrap_or(security) == security;
                let also = security == Security::Bits100
                    || only.is_some()
                    || CASES_128.contains(&case.name);
                for hiding in [false, true] {
                    if wanted && also {
                        measure(case, security, smoke, hiding);
                    }
                }
            }
        }
    }
    if chosen.is_none() && only != Some(Security::Bits128) && !smoke {
        secret_vector(smoke);
    }
}
