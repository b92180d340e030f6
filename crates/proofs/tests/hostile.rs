//! Structure-aware fuzzing of the verifier on stable Rust.
//!
//! Mutated proofs, statements and headers must be rejected without panicking and without using more
//! memory than a valid proof, which needs at most `MEMORY_PER_BYTE` times its length. Failures
//! print their seed and round.
//!
//! `cargo test -p maxwell-proofs --release --test hostile -- --ignored` runs 10^6 inputs.
//! `crates/proofs/fuzz` uses the same harness with libFuzzer.
#![allow(clippy::unwrap_used, clippy::cast_possible_truncation, reason = "a test")]

#[path = "../fuzz/harness.rs"]
mod harness;

use harness::{Input, Rng, cases, decode_and_verify, mutate, transformers};
use memory::peak_bytes;

/// Maximum bytes of verifier memory per byte of a valid proof.
const MEMORY_PER_BYTE: usize = 8;

/// A transformer's circuit and tables depend on the header and statement, not on the proof.
const CIRCUIT_BYTES: usize = 16 << 20;

#[allow(unsafe_code, reason = "a global allocator is an unsafe trait; this one only counts")]
mod memory {
    use std::alloc::{GlobalAlloc, Layout, System};
    use std::cell::Cell;

    thread_local! {
        static ALLOCATED: Cell<usize> = const { Cell::new(0) };
        static PEAK: Cell<usize> = const { Cell::new(0) };
    }

    struct Counting;

    // SAFETY: every call goes to the system's allocator unchanged; counting touches no allocated memory and
    // does not allocate, since the cells are initialised by constants and have no destructor.
    unsafe impl GlobalAlloc for Counting {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            ALLOCATED.set(ALLOCATED.get().wrapping_add(layout.size()));
            PEAK.set(PEAK.get().max(ALLOCATED.get()));
            // SAFETY: the caller keeps the contract of `alloc`.
            unsafe { System.alloc(layout) }
        }

        unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
            ALLOCATED.set(ALLOCATED.get().saturating_sub(layout.size()));
            // SAFETY: the caller keeps the contract of `dealloc`.
            unsafe { System.dealloc(pointer, layout) }
        }
    }

    #[global_allocator]
    static COUNTING: Counting = Counting;

    /// Returns this thread's peak additional allocation during `work`, and the result.
    pub(crate) fn peak_bytes<T>(work: impl FnOnce() -> T) -> (usize, T) {
        let before = ALLOCATED.get();
        PEAK.set(before);
        let result = work();
        (PEAK.get() - before, result)
    }
}

/// Mutates `cases`. A mutated header or statement may use `allowance` bytes more than a valid one.
fn fuzz(cases: &[Input], allowance: usize, rounds: usize, seed: u64) {
    // Verify twice so that the twiddle factor cache is excluded from the measurement.
    let honest: Vec<usize> = cases
        .iter()
        .map(|case| {
            decode_and_verify(case).unwrap();
            let (peak, found) = peak_bytes(|| decode_and_verify(case));
            found.unwrap();
            assert!(peak <= MEMORY_PER_BYTE * case.proof.len(), "{peak} for {}", case.proof.len());
            peak
        })
        .collect();
    let mut rng = Rng(seed);
    for round in 0..rounds {
        let chosen = rng.below(cases.len());
        let case = &cases[chosen];
        let input = mutate(case, &cases[rng.below(cases.len())], &mut rng);
        let (peak, found) = peak_bytes(|| decode_and_verify(&input));
        assert!(found.is_err() || input == *case, "accepted: round {round} of seed {seed}");
        // Allow for the error message.
        let is_same_claim = input.header == case.header && input.claim == case.claim;
        let limit = honest[chosen] + 4096 + if is_same_claim { 0 } else { allowance };
        assert!(peak <= limit, "{peak} bytes beside {limit}: round {round} of seed {seed}");
    }
}

/// 4,000 inputs over four models.
#[test]
fn hostile_inputs_are_rejected_within_memory() {
    fuzz(&cases(), 0, 4_000, 1);
}

#[test]
#[ignore = "slow: a million inputs"]
fn million_hostile_inputs_are_rejected() {
    fuzz(&cases(), 0, 1_000_000, 2);
}

#[test]
fn hostile_transformer_inputs_are_rejected_within_memory() {
    fuzz(&transformers::cases(), CIRCUIT_BYTES, 200, 1);
}

#[test]
#[ignore = "slow: 20,000 inputs"]
fn many_hostile_transformer_inputs_are_rejected() {
    fuzz(&transformers::cases(), CIRCUIT_BYTES, 20_000, 2);
}

/// Narrow models with many layers have the largest circuits, and odd sizes give the most pieces.
#[test]
#[ignore = "slow: builds the largest circuits"]
fn largest_transformer_circuits_are_rejected_within_memory() {
    for (size, heads, positions) in [(3, 1, 511), (3, 1, 1700), (127, 3, 511), (31, 3, 511)] {
        let input = transformers::deep_input(size, heads, positions);
        let (peak, found) = peak_bytes(|| decode_and_verify(&input));
        assert!(found.is_err() && peak < 400 << 20, "{peak} bytes for {positions} positions");
    }
}
