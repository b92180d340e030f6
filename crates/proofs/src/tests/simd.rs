//! Tests that SIMD and scalar code produce identical proofs and verdicts. The slow suite also runs
//! all tests with the `scalar` feature, which disables SIMD everywhere, including in BLAKE3.

use super::models::{self, Rng};
use crate::prover::Prepared;
use crate::simd::FORCE_SCALAR;
use crate::verifier::verify;
use crate::{Profile, Result, Statement};

/// Runs `work` with SIMD disabled on this thread.
fn scalar<T>(work: impl FnOnce() -> T) -> T {
    FORCE_SCALAR.set(true);
    let result = work();
    FORCE_SCALAR.set(false);
    result
}

fn describe(verdict: &Result<()>) -> String {
    format!("{verdict:?}")
}

#[test]
fn simd_and_scalar_results_match() {
    let one_thread = rayon::ThreadPoolBuilder::new().num_threads(1).build().unwrap();
    let mut rng = Rng(7);
    for (model, profile) in [
        (models::dense(100, 33, true), Profile::Plain100),
        (models::mlp([50, 32, 17, 10]), Profile::Plain128),
        (models::all_ops(), Profile::Plain100),
        (models::all_ops(), Profile::Plain128),
    ] {
        let input = model.input(2, 4);
        let make = || {
            let architecture = model.architecture.clone();
            let prepared =
                Prepared::registered(architecture, &model.weights, profile, &[0; 32]).unwrap();
            let proof = prepared.prove(&input, 2, b"v").unwrap();
            (prepared, proof)
        };
        let (prepared, proof) = make();
        let (plain, same) = one_thread.install(|| scalar(make));
        assert_eq!(plain.header(), prepared.header());
        assert_eq!(same.bytes, proof.bytes);
        let statement = Statement { batch: 2, input: &input, output: &proof.output, context: b"v" };
        let verdict = |bytes: &[u8]| verify(prepared.header(), &statement, bytes);
        verdict(&proof.bytes).unwrap();
        scalar(|| verdict(&proof.bytes)).unwrap();
        for _ in 0..60 {
            let mut corrupted = proof.bytes.clone();
            let offset = rng.below(corrupted.len());
            corrupted[offset] ^= 1 << rng.below(8);
            let found = verdict(&corrupted);
            assert!(found.is_err());
            assert_eq!(
                describe(&scalar(|| verdict(&corrupted))),
                describe(&found),
                "byte {offset}"
            );
        }
    }
}
