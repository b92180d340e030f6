//! The verifier under libFuzzer: no panic, no acceptance of anything but the honest input.
//!
//! `cargo install cargo-fuzz`, then in `crates/proofs`: `cargo fuzz run --sanitizer none verify`.
#![no_main]

#[path = "../harness.rs"]
mod harness;

use std::sync::LazyLock;

use harness::{Input, Rng, cases, decode_and_verify, mutate, transformers};
use libfuzzer_sys::fuzz_target;

static CASES: LazyLock<Vec<Input>> = LazyLock::new(|| [cases(), transformers::cases()].concat());

// The first 9 bytes select a case and structured mutations. The rest is XORed into the proof.
fuzz_target!(|data: &[u8]| {
    let Some((head, tail)) = data.split_first_chunk::<9>() else { return };
    let case = &CASES[usize::from(head[0] >> 1) % CASES.len()];
    let seed = u64::from_le_bytes(head[1..].try_into().unwrap());
    let mut input = if head[0] & 1 == 0 {
        case.clone()
    } else {
        mutate(case, &CASES[seed as usize % CASES.len()], &mut Rng(seed))
    };
    for (offset, byte) in tail.iter().enumerate() {
        match input.proof.get_mut(offset) {
            Some(old) => *old ^= byte,
            None => input.proof.push(*byte),
        }
    }
    assert!(decode_and_verify(&input).is_err() || input == *case, "a false proof was accepted");
});
