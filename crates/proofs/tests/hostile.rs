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

use harness::{Case, Rng, cases, decode_and_verify, mutate};
use memory::peak_bytes;

/// Maximum bytes of verifier memory per byte of a valid proof.
const MEMORY_PER_BYTE: usize = 8;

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

fn fuzz(rounds: usize, seed: u64) {
    let cases = cases();
    // Verify twice so that the twiddle factor cache is excluded from the measurement.
    let honest: Vec<usize> = cases
        .iter()
        .map(|case| {
            let input = case.input();
            decode_and_verify(&input).unwrap();
            let (peak, found) = peak_bytes(|| decode_and_verify(&input));
            found.unwrap();
            assert!(peak <= MEMORY_PER_BYTE * case.proof.len(), "{peak} for {}", case.proof.len());
            peak
        })
        .collect();
    let mut rng = Rng(seed);
    for round in 0..rounds {
        let chosen = rng.below(cases.len());
        let case: &Case = &cases[chosen];
        let input = mutate(case, &cases[rng.below(cases.len())], &mut rng);
        let (peak, found) = peak_bytes(|| decode_and_verify(&input));
        assert!(found.is_err() || input == case.input(), "accepted: round {round} of seed {seed}");
        // Allow for the error message.
        let limit = honest[chosen] + 4096;
        assert!(peak <= limit, "{peak} bytes beside {limit}: round {round} of seed {seed}");
    }
}

/// 4,000 inputs over four models.
#[test]
fn hostile_inputs_are_rejected_within_memory() {
    fuzz(4_000, 1);
}

#[test]
#[ignore = "slow: a million inputs"]
fn million_hostile_inputs_are_rejected() {
    fuzz(1_000_000, 2);
}
