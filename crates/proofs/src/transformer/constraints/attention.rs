//! Constraints of attention for one tile of queries.
//!
//! The prover commits to each row's maximum score, and to each score's distance below it as
//! `index + EXCESS_UNIT·excess`. A table maps the index to its exponential, the weight. A masked
//! key has `MASK_DISTANCE` added, so that its weight is zero. A committed reciprocal of the row's
//! total weight then normalises the mixed values.

use std::sync::Arc;

use super::builder::{Builder, Ranged};
use crate::circuit::expression::{Axis, Expr};
use crate::circuit::public_factor::PublicFactor;
use crate::field::F;
use crate::transformer::architecture::{ACTIVATION_BITS, MIX_SHIFT, SCORE_BITS, TILE};
use crate::transformer::tables::{EXCESS_UNIT, EXP, MASK_DISTANCE};
use crate::transformer::wire::Site;

impl Builder<'_> {
    /// `keys` and `values` have one entry per tile.
    pub(super) fn attend(
        &mut self,
        site: Site,
        query: &Expr,
        keys: &[Ranged],
        values: &[Ranged],
        shift: i32,
    ) -> Expr {
        let axes = self.axes;
        let (tile_size, tiles) = self.architecture.key_tiles(self.positions, site.tile);
        let (key, key_tile) =
            (Axis { name: "key", size: tile_size }, Axis { name: "key tile", size: tiles });
        let [keys, values] = [keys, values].map(|all| {
            let own = [axes.pair, axes.half, axes.key_head, key];
            Expr::stack(key_tile, all[..tiles].iter().map(|tile| tile.along(&own)))
        });
        let row = [axes.member, axes.key_head, self.position(site.tile)];
        let cell = [&[key, key_tile][..], &row].concat();
        let masked = self.mask(site.tile, key, key_tile);

        // The rounded score is the maximum minus its distance, so it needs no cell of its own.
        // Only the maximum is limited to `SCORE_BITS`. A lower score is exact even if it has more.
        let wires = ["index", "weight", "is_maximum"].map(|name| (site, name));
        let [index, weight, is_maximum] = self.table_row(wires, &cell, Arc::clone(&EXP));
        let excess = self.unsigned((site, "excess"), &cell, 16).expr();
        let maximum = self.signed((site, "maximum"), &row, SCORE_BITS).expr();
        let score = maximum + masked.clone() * MASK_DISTANCE - index - excess.clone() * EXCESS_UNIT;
        let remainder =
            self.signed((site, "score_remainder"), &cell, shift.max(0).unsigned_abs() as usize);
        let products = query.contract(&keys, &[axes.pair, axes.half]) * (1 << (-shift).max(0));
        self.require(
            "a score is not the rounded product",
            products - score * (1 << shift.max(0)) - remainder.expr(),
        );

        // All terms are non-negative, so each is zero: a weight is positive only at a visible key
        // whose index is its whole distance. That includes every key that is marked as the maximum.
        self.require(
            "a masked or distant key has weight",
            (excess + masked).contract(&weight, &cell),
        );
        let ties = self.unsigned((site, "ties"), &row, 16).expr();
        let count = is_maximum.total(key).total(key_tile);
        self.require("no visible score is the maximum", count - ties - Expr::constant(1));

        let total = weight.clone().total(key).total(key_tile);
        let reciprocal = self.unsigned((site, "reciprocal"), &row, 30).expr();
        let slack = Expr::constant(1 << MIX_SHIFT) - reciprocal.times(&total);
        self.require_bounded(
            site,
            ["reciprocal_slack", "reciprocal_room"],
            &row,
            slack,
            total - Expr::constant(1),
        );
        let sums = weight.contract(&values, &[key, key_tile]).times(&reciprocal);
        self.rescale(site, sums, &axes.queries(), MIX_SHIFT, ACTIVATION_BITS).expr()
    }

    /// Returns 1 for keys that are in the future or beyond the text. Only the last tile has any.
    fn mask(&mut self, tile: usize, key: Axis, key_tile: Axis) -> Expr {
        let (position, last) = (self.position(tile), key_tile.size - 1);
        let (is_causal, count) = (self.architecture.is_decoder(), self.positions - last * TILE);
        let row = |row: usize| {
            let visible = if is_causal { row + 1 } else { count };
            (0..key.size).map(move |key| if key < visible { F::ZERO } else { F::ONE })
        };
        let entry = self.public_tensors.entry(("mask", tile));
        let values =
            Arc::clone(entry.or_insert_with(|| (0..position.size).flat_map(row).collect()));
        Expr::public(PublicFactor::Dense(vec![key, position], values))
            .outer(PublicFactor::OneHot(key_tile, last))
    }
}
