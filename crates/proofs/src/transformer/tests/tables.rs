//! The lookup tables are part of every model, but not of its digest. They must never change.

use crate::transformer::architecture::{ACTIVATION_LOG_STEPS, Activation};
use crate::transformer::tables::{self, EXCESS_UNIT, EXP, EXP_ROWS};

fn hash(values: impl IntoIterator<Item = i16>) -> String {
    let bytes: Vec<u8> = values.into_iter().flat_map(i16::to_le_bytes).collect();
    blake3::hash(&bytes).to_hex()[..16].to_owned()
}

/// If a `libm` upgrade fails this test, keep the old version: new hashes would redefine all models.
#[test]
fn tables_match_golden_hashes() {
    let functions = [Activation::Gelu, Activation::GeluTanh, Activation::Silu, Activation::Relu];
    let activations = functions.map(|function| {
        let table = |log_step| tables::activation(function, log_step).values.concat();
        hash(ACTIVATION_LOG_STEPS.flat_map(table))
    });
    let frequencies: Vec<u64> =
        std::iter::successors(Some(1 << 50), |frequency| Some(frequency / 3)).take(32).collect();
    let rotations = (0..1 << 13).flat_map(|position| tables::rotation(&frequencies, position));
    let others = [hash(EXP.values.concat()), hash(rotations.flatten().map(|value| value as i16))];
    assert_eq!(
        activations,
        ["5327a477f7281ac3", "e0951095a6638a19", "09c95a824a011f43", "784334fad01ff29e"]
    );
    assert_eq!(others, ["4fae5c50c8f3df6c", "8f25627b76e696fc"]);
}

/// The attention constraints rely on these properties.
#[test]
fn exponential_table_decreases_to_zero() {
    let [weights, is_maximum] = &EXP.values[..] else { panic!("expected two columns") };
    assert_eq!(weights[0], i16::MAX);
    assert!(weights.is_sorted_by(|a, b| a >= b));
    assert!(weights[(EXP_ROWS - EXCESS_UNIT) as usize..].iter().all(|weight| *weight == 0));
    assert!(is_maximum[0] == 1 && is_maximum[1..].iter().all(|flag| *flag == 0));
}
