//! Constraints of the row-wise operations. A *site* is one operation on a run of token positions.
//!
//! Every committed value is range-checked, and every equation stays strictly between −p and p (see
//! `tests/magnitudes.rs`). It therefore holds over the integers, where it has only one solution.

use std::sync::Arc;

use super::builder::{Builder, Ranged};
use crate::circuit::expression::{Axis, Expr};
use crate::circuit::public_factor::PublicFactor;
use crate::field::F;
use crate::transformer::architecture::{
    ACTIVATION_BITS, Layer, NORM_NUMERATOR, NORM_SHIFT, RESIDUAL_BITS, ROPE_SHIFT, TILE,
};
use crate::transformer::tables;
use crate::transformer::wire::Site;

impl Builder<'_> {
    fn with_position(&self, site: Site, channels: &[Axis]) -> Vec<Axis> {
        [channels, &[self.position(site.tile)]].concat()
    }

    /// Requires `result` to be `sums` divided by `2^shift` and rounded.
    fn require_rounding(
        &mut self,
        site: Site,
        sums: Expr,
        result: Expr,
        axes: &[Axis],
        shift: i32,
    ) {
        let remainder =
            self.signed((site, "remainder"), axes, shift.unsigned_abs() as usize).expr();
        self.require("a value is not the rounded result", sums - result * (1 << shift) - remainder);
    }

    pub(super) fn rescale(
        &mut self,
        site: Site,
        sums: Expr,
        channels: &[Axis],
        shift: i32,
        bits: usize,
    ) -> Ranged {
        let axes = self.with_position(site, channels);
        let result = self.signed((site, "result"), &axes, bits);
        self.require_rounding(site, sums, result.expr(), &axes, shift);
        result
    }

    /// Requires 0 ≤ `slack` ≤ `bound`, where the bound is below 2^32, by committing to `slack` and
    /// to its `room` below the bound as unsigned values. The slack is the remainder of a division
    /// or square root. For example, only `q = ⌊a / b⌋` keeps `a − q·b` from 0 to `b − 1`.
    pub(super) fn require_bounded(
        &mut self,
        site: Site,
        names: [&'static str; 2],
        axes: &[Axis],
        slack: Expr,
        bound: Expr,
    ) {
        let [committed, room] = names.map(|name| self.unsigned((site, name), axes, 32).expr());
        self.require("a mean, root or reciprocal is too large", slack - committed.clone());
        self.require("a mean, root or reciprocal is too small", bound - committed - room);
    }

    fn accumulate(&self, site: Site, inputs: &Expr, from: &[Axis], to: &[Axis]) -> Expr {
        let weight = self.parameter((site.operation, "weight"), &[from, to].concat());
        inputs.contract(&weight, from) + self.parameter((site.operation, "bias"), to)
    }

    pub(super) fn dense(&mut self, site: Site, normed: &Expr, to: &[Axis], shift: i32) -> Ranged {
        let sums = self.accumulate(site, normed, &[self.axes.width], to);
        self.rescale(site, sums, to, shift, ACTIVATION_BITS)
    }

    pub(super) fn residual(
        &mut self,
        site: Site,
        inputs: &Expr,
        from: &[Axis],
        skipped: &Expr,
        shift: i32,
    ) -> Expr {
        let width = [self.axes.width];
        let skip = skipped.times(&self.parameter((site.operation, "skip"), &width));
        let sums = self.accumulate(site, inputs, from, &width) + skip;
        self.rescale(site, sums, &width, shift, RESIDUAL_BITS).expr()
    }

    /// Constrains a dense layer and its activation. The table lookup also checks the result's range.
    pub(super) fn activate(&mut self, site: Site, normed: &Expr, layer: &Layer) -> Expr {
        let sums = self.accumulate(site, normed, &[self.axes.width], &[self.axes.hidden]);
        let axes = self.with_position(site, &[self.axes.hidden]);
        let table = tables::activation(self.architecture.activation, layer.activation_log_step);
        let [result, activation] =
            self.table_row([(site, "result"), (site, "activation")], &axes, table);
        self.require_rounding(site, sums, result, &axes, layer.hidden_shift);
        activation
    }

    /// Constrains `centered·⌊NORM_NUMERATOR / (root + 1)⌋`, where `root = ⌊√(Σ centered² + ε)⌋`.
    pub(super) fn norm(&mut self, site: Site, inputs: &Expr, epsilon: i64) -> Expr {
        let (width, row) = (self.axes.width, [self.position(site.tile)]);
        let mut centered = inputs.clone();
        if self.architecture.centered {
            let count = width.size as i64;
            let mean = self.signed((site, "mean"), &row, RESIDUAL_BITS).expr();
            let slack =
                inputs.clone().total(width) + Expr::constant(count / 2) - mean.clone() * count;
            self.require_bounded(
                site,
                ["mean_slack", "mean_room"],
                &row,
                slack,
                Expr::constant(count - 1),
            );
            centered = centered - mean;
        }
        // This is the circuit's largest value, at most 2^63 + 2^56.
        let square = centered.contract(&centered, &[width]) + Expr::constant(epsilon);
        let root = self.unsigned((site, "root"), &row, 31).expr();
        self.require_bounded(
            site,
            ["root_slack", "root_room"],
            &row,
            square - root.times(&root),
            root.clone() * 2,
        );

        // The reciprocal has 47 bits and the divisor 31, so their product could wrap modulo p.
        // Bounding the high part's product first keeps it below 2^49.
        let divisor = root.clone() + Expr::constant(1);
        let high = self.unsigned((site, "reciprocal_high"), &row, 31).expr();
        let high_product = self.unsigned((site, "high_product"), &row, 32).expr();
        self.require("a reciprocal wraps around", high.times(&divisor) - high_product);
        let reciprocal =
            high * (1 << 16) + self.unsigned((site, "reciprocal_low"), &row, 16).expr();
        let slack = Expr::constant(NORM_NUMERATOR) - reciprocal.times(&divisor);
        self.require_bounded(site, ["reciprocal_slack", "reciprocal_room"], &row, slack, root);
        self.rescale(site, centered.times(&reciprocal), &[width], NORM_SHIFT, ACTIVATION_BITS)
            .expr()
    }

    pub(super) fn rope(&mut self, site: Site, inputs: Ranged) -> Ranged {
        let frequencies = &self.architecture.rope_frequencies;
        if frequencies.is_empty() {
            return inputs;
        }
        let (source, position) = (Axis { name: "source half", size: 2 }, self.position(site.tile));
        let matrices = |row: usize| {
            let rotation = tables::rotation(frequencies, site.tile * TILE + row);
            let entries = |(part, sign): (usize, i64)| {
                rotation.iter().map(|pair| F::from_i64(sign * pair[part])).collect::<Vec<_>>()
            };
            [(0, 1), (1, -1), (1, 1), (0, 1)].map(entries).concat() // cos, −sin, sin, cos
        };
        let entry = self.public_tensors.entry(("rotation", site.tile));
        let values =
            Arc::clone(entry.or_insert_with(|| (0..position.size).flat_map(matrices).collect()));
        let axes = vec![self.axes.pair, source, self.axes.half, position];
        let rotation = Expr::public(PublicFactor::Dense(axes, values));
        let rename = |axis: &Axis| if *axis == self.axes.half { source } else { *axis };
        let renamed: Vec<Axis> = inputs.axes.iter().map(rename).collect();
        let sums = inputs.along(&renamed).contract(&rotation, &[source]);
        self.rescale(site, sums, &inputs.axes[..inputs.axes.len() - 1], ROPE_SHIFT, ACTIVATION_BITS)
    }
}
