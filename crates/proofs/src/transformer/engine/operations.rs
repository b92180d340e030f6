//! The row-wise operations of a forward pass, with the advice values that their constraints need.
//!
//! A circuit cannot divide or take roots, so the prover commits to each result and to *advice* that
//! pins it down, such as a remainder. A *slack* is the remainder of a division or square root, and
//! its *room* is the distance to its bound; both must be non-negative. Every recorded name must
//! match a wire that `constraints/operations.rs` or `constraints.rs` declares.

use std::ops::Range;

use super::Engine;
use crate::error::{ProofError, Result};
use crate::transformer::architecture::{
    ACTIVATION_BITS, FINAL_SHIFT, LOGIT_BITS, NORM_NUMERATOR, NORM_SHIFT, RESIDUAL_BITS, ROPE_SHIFT,
};
use crate::transformer::matmul::{self, Rows};
use crate::transformer::tables;
use crate::transformer::wire::{Operation, Site, Wire};

/// Receives the committed values of a forward pass.
pub(in crate::transformer) trait Recorder: Sync {
    /// Stores a wire. The pass continues with `values`, so tests can forge a consistent witness.
    fn record(&self, wire: Wire, values: &mut [i64]) -> Result<()>;
}

/// One forward pass. Tensors are row-major, with one row per position.
pub(in crate::transformer) struct Pass<'a> {
    pub(in crate::transformer) engine: &'a Engine,
    pub(in crate::transformer) recorder: Option<&'a dyn Recorder>,
}

/// Divides by `2^shift`, rounding ties up. A negative shift multiplies.
pub(super) fn round(value: i64, shift: i32) -> i64 {
    if shift > 0 { value.wrapping_add(1 << (shift - 1)) >> shift } else { value << -shift }
}

/// Fails unless all values are signed integers of `bits` bits.
pub(super) fn check_range(operation: Operation, values: &[i64], bits: usize) -> Result<()> {
    if values.iter().fold(0, |all, value| all | (value ^ (value >> 63))) >> (bits - 1) == 0 {
        return Ok(());
    }
    Err(ProofError::Overflow(format!("a value of {operation} does not fit {bits} bits")))
}

pub(super) fn zip_map(a: &[i64], b: &[i64], f: impl Fn(i64, i64) -> i64) -> Vec<i64> {
    a.iter().zip(b).map(|(a, b)| f(*a, *b)).collect()
}

impl Pass<'_> {
    /// Records values that later operations use.
    pub(super) fn commit(&self, wire: Wire, mut values: Vec<i64>) -> Result<Vec<i64>> {
        self.recorder.map_or(Ok(()), |recorder| recorder.record(wire, &mut values))?;
        Ok(values)
    }

    /// Computes and records values that only a proof needs.
    pub(super) fn advise(&self, wire: Wire, values: impl FnOnce() -> Vec<i64>) -> Result<()> {
        self.recorder.map_or(Ok(()), |recorder| recorder.record(wire, &mut values()))
    }

    /// Records that each `slack` lies between 0 and its `bound`.
    pub(super) fn advise_bounded(
        &self,
        site: Site,
        [slack_name, room_name]: [&'static str; 2],
        slack: Vec<i64>,
        bound: impl Fn(usize) -> i64,
    ) -> Result<()> {
        let slack = self.commit((site, slack_name), slack)?;
        let room = || slack.iter().enumerate().map(|(row, slack)| bound(row) - slack).collect();
        self.advise((site, room_name), room)
    }

    pub(super) fn rescale(
        &self,
        site: Site,
        mut sums: Vec<i64>,
        shift: i32,
        bits: usize,
    ) -> Result<Vec<i64>> {
        let results: Vec<i64> = sums.iter().map(|sum| round(*sum, shift)).collect();
        check_range(site.operation, &results, bits)?;
        let results = self.commit((site, "result"), results)?;
        self.advise((site, "remainder"), || {
            sums.iter_mut().zip(&results).for_each(|(sum, y)| *sum = sum.wrapping_sub(y << shift));
            sums
        })?;
        Ok(results)
    }

    /// Computes `weight · input + bias` for inputs of `BYTES` bytes.
    fn accumulate<const BYTES: usize>(&self, operation: Operation, inputs: &[i64]) -> Vec<i64> {
        let weights = &self.engine.weights;
        let (matrix, bias) =
            (weights.matrix(operation, "weight"), weights.vector(operation, "bias"));
        let length = matrix.len() / bias.len();
        let (inputs, matrix) = (Rows::dense(inputs, length), Rows::dense(matrix, length));
        let mut sums = matmul::multiply::<BYTES>(inputs, matrix, length);
        for row in sums.chunks_mut(bias.len()) {
            row.iter_mut().zip(bias).for_each(|(sum, bias)| *sum = sum.wrapping_add(*bias));
        }
        sums
    }

    pub(super) fn dense(&self, site: Site, inputs: &[i64], shift: i32) -> Result<Vec<i64>> {
        self.rescale(site, self.accumulate::<2>(site.operation, inputs), shift, ACTIVATION_BITS)
    }

    /// Runs a dense layer that adds to the residual stream.
    pub(super) fn residual<const BYTES: usize>(
        &self,
        site: Site,
        inputs: &[i64],
        skipped: &[i64],
        shift: i32,
    ) -> Result<Vec<i64>> {
        let mut sums = self.accumulate::<BYTES>(site.operation, inputs);
        let factors = self.engine.weights.vector(site.operation, "skip").iter().cycle();
        for ((sum, value), factor) in sums.iter_mut().zip(skipped).zip(factors) {
            *sum += value * factor;
        }
        self.rescale(site, sums, shift, RESIDUAL_BITS)
    }

    pub(super) fn activate(
        &self,
        site: Site,
        mut values: Vec<i64>,
        log_step: i32,
    ) -> Result<Vec<i64>> {
        let table = tables::activation(self.engine.architecture.activation, log_step);
        for value in &mut values {
            *value = table.values[0][usize::from((*value as i16).cast_unsigned() ^ 0x8000)].into();
        }
        self.commit((site, "activation"), values)
    }

    pub(super) fn norm(&self, site: Site, inputs: &[i64], epsilon: i64) -> Result<Vec<i64>> {
        let width = self.engine.architecture.width;
        let mut centered = inputs.to_vec();
        if self.engine.architecture.centered {
            let count = width as i64;
            let sums: Vec<i64> =
                inputs.chunks(width).map(|row| row.iter().sum::<i64>() + count / 2).collect();
            let means = sums.iter().map(|sum| sum.div_euclid(count)).collect();
            let means = self.commit((site, "mean"), means)?;
            let slack = zip_map(&sums, &means, |sum, mean| sum - mean * count);
            self.advise_bounded(site, ["mean_slack", "mean_room"], slack, |_| count - 1)?;
            for (row, mean) in centered.chunks_mut(width).zip(means) {
                row.iter_mut().for_each(|value| *value -= mean);
            }
        }
        let square = |row: &[i64]| row.iter().map(|value| value * value).sum::<i64>() + epsilon;
        let squares: Vec<i64> = centered.chunks(width).map(square).collect();
        let roots = self.commit((site, "root"), squares.iter().map(|x| x.isqrt()).collect())?;
        let slack = zip_map(&squares, &roots, |square, root| square - root * root);
        self.advise_bounded(site, ["root_slack", "root_room"], slack, |row| 2 * roots[row])?;

        let exact: Vec<i64> = roots.iter().map(|root| NORM_NUMERATOR / (root + 1)).collect();
        let high =
            self.commit((site, "reciprocal_high"), exact.iter().map(|x| x >> 16).collect())?;
        let low =
            self.commit((site, "reciprocal_low"), exact.iter().map(|x| x & 0xffff).collect())?;
        self.advise((site, "high_product"), || {
            zip_map(&high, &roots, |high, root| high * (root + 1))
        })?;
        let reciprocals = zip_map(&high, &low, |high, low| (high << 16) + low);
        let slack = |reciprocal: i64, root: i64| {
            NORM_NUMERATOR.wrapping_sub(reciprocal.wrapping_mul(root + 1))
        };
        let slack = zip_map(&reciprocals, &roots, slack);
        self.advise_bounded(site, ["reciprocal_slack", "reciprocal_room"], slack, |row| {
            roots[row]
        })?;
        for (row, reciprocal) in centered.chunks_mut(width).zip(reciprocals) {
            row.iter_mut().for_each(|value| *value *= reciprocal);
        }
        self.rescale(site, centered, NORM_SHIFT, ACTIVATION_BITS)
    }

    pub(super) fn rope(
        &self,
        site: Site,
        mut values: Vec<i64>,
        positions: Range<usize>,
    ) -> Result<Vec<i64>> {
        let frequencies = &self.engine.architecture.rope_frequencies;
        if frequencies.is_empty() {
            return Ok(values);
        }
        let width = values.len() / positions.len();
        for (row, position) in values.chunks_mut(width).zip(positions) {
            let rotation = tables::rotation(frequencies, position);
            for head in row.chunks_mut(2 * frequencies.len()) {
                let (first, second) = head.split_at_mut(frequencies.len());
                for ((a, b), [cos, sin]) in first.iter_mut().zip(second).zip(&rotation) {
                    (*a, *b) = (*a * cos - *b * sin, *b * cos + *a * sin);
                }
            }
        }
        self.rescale(site, values, ROPE_SHIFT, ACTIVATION_BITS)
    }

    pub(super) fn last(&self, tile: usize, stream: &[i64]) -> Result<Vec<i64>> {
        let Engine { architecture, weights } = self.engine;
        let site = Operation::global("final_norm").on(tile);
        let mut values = self.norm(site, stream, architecture.final_epsilon)?;
        let operation = Operation::global("final");
        let parameters =
            weights.vector(operation, "gain").iter().zip(weights.vector(operation, "bias"));
        for (value, (gain, bias)) in values.iter_mut().zip(parameters.cycle()) {
            *value = *value * gain + bias;
        }
        self.rescale(operation.on(tile), values, FINAL_SHIFT, ACTIVATION_BITS)
    }

    pub(in crate::transformer) fn logits(&self, rows: &[i64]) -> Result<Vec<i64>> {
        let Engine { architecture, weights } = self.engine;
        let width = architecture.width;
        let head = Rows::dense(weights.matrix(Operation::global(architecture.head()), ""), width);
        let logits = matmul::multiply::<2>(Rows::dense(rows, width), head, width);
        check_range(Operation::global("logits"), &logits, LOGIT_BITS)?;
        Ok(logits)
    }

    /// Records by how much each of `tokens` beats the other entries of its row of logits.
    pub(in crate::transformer) fn advise_argmax(
        &self,
        tile: usize,
        mut logits: Vec<i64>,
        tokens: &[u32],
    ) -> Result<()> {
        let site = Operation::global("argmax").on(tile);
        let vocabulary = self.engine.architecture.vocabulary;
        let chosen = logits.chunks(vocabulary).zip(tokens).map(|(row, token)| row[*token as usize]);
        let maxima = self.commit((site, "maximum"), chosen.collect())?;
        for ((row, token), maximum) in logits.chunks_mut(vocabulary).zip(tokens).zip(maxima) {
            row.iter_mut().for_each(|logit| *logit = maximum.wrapping_sub(*logit));
            row[..*token as usize].iter_mut().for_each(|margin| *margin = margin.wrapping_sub(1));
        }
        self.advise((site, "margin"), || logits)
    }
}
