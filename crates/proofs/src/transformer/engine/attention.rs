//! Attention over a key/value cache. `commit` and `advise` record values if a proof is being made.
//!
//! `attend` multiplies the queries by the keys, turns the products into weights (`softmax`), and
//! sums the values by weight. It normalises last, by multiplying by the reciprocal of the total
//! weight. The products have a row of `slots` entries for each position and head. Only the first
//! `visible` entries count, because a decoder *masks* the keys of later positions.

use rayon::prelude::*;

use super::operations::{Pass, check_range, round, zip_map};
use crate::error::Result;
use crate::transformer::architecture::{ACTIVATION_BITS, Architecture, MIX_SHIFT, SCORE_BITS};
use crate::transformer::matmul::{self, Rows};
use crate::transformer::tables::{EXCESS_UNIT, EXP, EXP_ROWS, MASK_DISTANCE};
use crate::transformer::wire::Site;

#[derive(Default)]
pub(super) struct LayerCache {
    /// One row per position.
    keys: Vec<i16>,
    /// One row of `capacity` positions per channel.
    values: Vec<i16>,
    capacity: usize,
    positions: usize,
}

impl LayerCache {
    /// Replaces everything from position `start` on, so a failed pass leaves no trace.
    pub(super) fn store(
        &mut self,
        architecture: &Architecture,
        start: usize,
        keys: &[i64],
        values: &[i64],
    ) {
        let channels = architecture.key_heads * architecture.head_size;
        self.positions = start + keys.len() / channels;
        self.keys.truncate(start * channels);
        self.keys.extend(keys.iter().map(|key| *key as i16));
        if self.positions > self.capacity {
            let capacity = self.positions.next_power_of_two();
            let mut grown = vec![0; channels * capacity];
            for (channel, row) in grown.chunks_mut(capacity).enumerate() {
                row[..start].copy_from_slice(&self.values[channel * self.capacity..][..start]);
            }
            (self.values, self.capacity) = (grown, capacity);
        }
        for (position, row) in (start..).zip(values.chunks(channels)) {
            for (channel, value) in row.iter().enumerate() {
                self.values[channel * self.capacity + position] = *value as i16;
            }
        }
    }
}

/// Runs `work` for each head, and interleaves the results into one row of `width` values per
/// position and head. Shorter rows are padded with zeros.
fn per_head(
    heads: usize,
    rows: usize,
    width: usize,
    work: impl Fn(usize) -> Vec<i64> + Sync + Send,
) -> Vec<i64> {
    let results: Vec<Vec<i64>> = (0..heads).into_par_iter().map(work).collect();
    let (mut all, length) = (vec![0; rows * heads * width], results[0].len() / rows);
    for (index, row) in all.chunks_mut(width).enumerate() {
        row[..length].copy_from_slice(&results[index % heads][index / heads * length..][..length]);
    }
    all
}

impl Pass<'_> {
    /// Mixes the cached values for the queries of the positions from `start` on.
    pub(super) fn attend(
        &self,
        site: Site,
        queries: &[i64],
        start: usize,
        cache: &LayerCache,
        shift: i32,
    ) -> Result<Vec<i64>> {
        let architecture = &self.engine.architecture;
        let (heads, size) = (architecture.heads, architecture.head_size);
        let rows = queries.len() / (heads * size);
        let visible =
            |row: usize| if architecture.is_decoder() { start + row + 1 } else { cache.positions };
        let keys = visible(rows - 1);
        // A proof has a score for every position of each key tile, including masked ones.
        let (tile_size, tiles) = architecture.key_tiles(cache.positions, site.tile);
        let slots = if self.recorder.is_some() { tile_size * tiles } else { keys };
        let channel = |head: usize| head / architecture.group() * size;

        let products = per_head(heads, rows, slots, |head| {
            let queries =
                Rows { values: &queries[head * size..], count: rows, stride: heads * size };
            let stride = architecture.key_heads * size;
            let keys = Rows { values: &cache.keys[channel(head)..], count: keys, stride };
            matmul::multiply::<2>(queries, keys, size)
        });
        let weights = self.softmax(site, products, slots, shift, |row| visible(row / heads))?;

        let totals: Vec<i64> = weights.chunks(slots).map(|row| row.iter().sum()).collect();
        let reciprocals = totals.iter().map(|total| (1 << MIX_SHIFT) / total.max(&1)).collect();
        let reciprocals = self.commit((site, "reciprocal"), reciprocals)?;
        let slack = zip_map(&reciprocals, &totals, |reciprocal, total| {
            (1 << MIX_SHIFT) - reciprocal * total
        });
        self.advise_bounded(site, ["reciprocal_slack", "reciprocal_room"], slack, |row| {
            totals[row] - 1
        })?;
        let mut sums = per_head(heads, rows, size, |head| {
            let weights =
                Rows { values: &weights[head * slots..], count: rows, stride: heads * slots };
            let values = &cache.values[channel(head) * cache.capacity..];
            matmul::multiply::<2>(
                weights,
                Rows { values, count: size, stride: cache.capacity },
                keys,
            )
        });
        for (row, reciprocal) in sums.chunks_mut(size).zip(reciprocals) {
            row.iter_mut().for_each(|sum| *sum *= reciprocal);
        }
        self.rescale(site, sums, MIX_SHIFT, ACTIVATION_BITS)
    }

    /// Turns rows of `slots` query–key products into unnormalised attention weights, by looking up
    /// each score's distance below its row's maximum. That is `index + EXCESS_UNIT·excess`, where
    /// `excess` moves large distances into the table's zeros. See `constraints/attention.rs`.
    fn softmax(
        &self,
        site: Site,
        products: Vec<i64>,
        slots: usize,
        shift: i32,
        visible: impl Fn(usize) -> usize,
    ) -> Result<Vec<i64>> {
        let mut scores: Vec<i64> = products.iter().map(|product| round(*product, shift)).collect();
        self.advise((site, "score_remainder"), || {
            let mut rest = products;
            let scaled = |score: i64| if shift > 0 { score << shift } else { score >> -shift };
            rest.iter_mut()
                .zip(&scores)
                .for_each(|(rest, z)| *rest = rest.wrapping_sub(scaled(*z)));
            rest
        })?;
        let mut maxima = Vec::with_capacity(scores.len() / slots);
        for (index, row) in scores.chunks(slots).enumerate() {
            // A proof also commits to the masked scores, which generation never sees.
            let checked = if self.recorder.is_some() { slots } else { visible(index) };
            check_range(site.operation, &row[..checked], SCORE_BITS)?;
            let row = &row[..visible(index)];
            maxima.push(row.iter().fold(i64::MIN, |maximum, score| maximum.max(*score)));
        }
        let maxima = self.commit((site, "maximum"), maxima)?;
        for (index, (row, maximum)) in scores.chunks_mut(slots).zip(maxima).enumerate() {
            let (seen, masked) = row.split_at_mut(visible(index));
            seen.iter_mut().for_each(|score| *score = maximum.wrapping_sub(*score));
            masked.iter_mut().for_each(|score| *score = maximum + MASK_DISTANCE - *score);
        }
        let distances = scores;
        let excess =
            |distance: &i64| (distance.wrapping_sub(EXP_ROWS - EXCESS_UNIT)).max(0) / EXCESS_UNIT;
        let excess = self.commit((site, "excess"), distances.iter().map(excess).collect())?;
        let indices = zip_map(&distances, &excess, |all, excess| {
            all.wrapping_sub(excess.wrapping_mul(EXCESS_UNIT))
        });
        let indices = self.commit((site, "index"), indices)?;
        self.advise((site, "is_maximum"), || {
            indices.iter().map(|index| i64::from(*index == 0)).collect()
        })?;
        self.advise((site, "ties"), || {
            let count = |row: &[i64]| row.iter().filter(|index| **index == 0).count() as i64 - 1;
            indices.chunks(slots).map(count).collect()
        })?;
        let table = &EXP.values[0];
        let weight =
            |index: &i64| table.get(index.cast_unsigned() as usize).map_or(0, |x| (*x).into());
        self.commit((site, "weight"), indices.iter().map(weight).collect())
    }
}
