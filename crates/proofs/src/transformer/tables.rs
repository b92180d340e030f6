//! The catalogue of lookup tables. They use `libm`, so every platform computes the same entries.

use std::f64::consts::FRAC_1_SQRT_2;
use std::sync::{Arc, LazyLock, OnceLock};

use super::architecture::{ACTIVATION_LOG_STEPS, Activation, ROPE_SHIFT, SCORE_BITS};
use crate::circuit::lookups::Table;

/// A score's distance from the row's maximum is `index + EXCESS_UNIT · excess`. The last
/// `EXCESS_UNIT` entries of the exponential table are zero, so large distances can use them.
pub(super) const EXCESS_UNIT: i64 = 1 << 12;
pub(super) const EXP_ROWS: i64 = 1 << 14;
/// Added to the distance of a masked score, which puts it among the table's zeros.
pub(super) const MASK_DISTANCE: i64 = (1 << SCORE_BITS) + EXP_ROWS - EXCESS_UNIT;

/// Maps an index to its attention weight, and to whether it is the maximum.
pub(super) static EXP: LazyLock<Arc<Table>> = LazyLock::new(|| {
    let weight = |index: i64| libm::rint(32767.0 * libm::exp(-index as f64 / 1024.0)) as i16;
    let weights = (0..EXP_ROWS).map(weight).collect();
    let is_maximum = (0..EXP_ROWS).map(|index| i16::from(index == 0)).collect();
    let log_size = EXP_ROWS.ilog2() as usize;
    Arc::new(Table { first_key: 0, log_size, values: vec![weights, is_maximum] })
});

/// Returns the table of signed integers with 1 to 16 bits.
pub(super) fn range(bits: usize) -> Arc<Table> {
    static ALL: LazyLock<[Arc<Table>; 16]> =
        LazyLock::new(|| std::array::from_fn(|index| Arc::new(Table::signed(index + 1))));
    Arc::clone(&ALL[bits - 1])
}

/// Returns the table of an activation function on all int16 values.
pub(super) fn activation(function: Activation, log_step: i32) -> Arc<Table> {
    const STEPS: usize = ACTIVATION_LOG_STEPS.start().unsigned_abs() as usize + 1;
    static ALL: [[OnceLock<Arc<Table>>; STEPS]; 4] =
        [const { [const { OnceLock::new() }; STEPS] }; 4];
    let build = || {
        let step = libm::scalbn(1.0, log_step);
        let entry = |key: i16| libm::rint(apply(function, f64::from(key) * step) / step) as i16;
        let values = vec![(i16::MIN..=i16::MAX).map(entry).collect()];
        Arc::new(Table { values, ..Table::signed(16) })
    };
    Arc::clone(ALL[function as usize][log_step.unsigned_abs() as usize].get_or_init(build))
}

fn apply(function: Activation, x: f64) -> f64 {
    match function {
        Activation::Gelu => 0.5 * x * (1.0 + libm::erf(x * FRAC_1_SQRT_2)),
        Activation::GeluTanh => {
            0.5 * x * (1.0 + libm::tanh(0.797_884_560_802_865_4 * (x + 0.044_715 * x * x * x)))
        }
        Activation::Silu => 0.5 * x * (1.0 + libm::tanh(0.5 * x)),
        Activation::Relu => x.max(0.0),
    }
}

/// Returns the cosine and sine by which a position rotates each pair of channels.
pub(super) fn rotation(frequencies: &[u64], position: usize) -> Vec<[i64; 2]> {
    let entry = |frequency: &u64| {
        let angle = libm::scalbn((position as u64 * frequency) as f64, -48);
        [libm::cos(angle), libm::sin(angle)].map(|x| libm::rint(libm::scalbn(x, ROPE_SHIFT)) as i64)
    };
    frequencies.iter().map(entry).collect()
}
