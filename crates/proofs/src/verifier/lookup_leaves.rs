//! The lookup argument's final check: the leaves must match the tables and committed columns.
//!
//! A leaf is a fraction, defined in `prover/lookup_leaves.rs`. `values` holds the prover's claimed
//! evaluation of each committed column at the leaves' point, which the opening proves later.

use super::channel::{Channel, Value};
use super::gkr::Leaves;
use crate::commitment_layout::{self, Block, Column, Segment, Segments};
use crate::error::Result;
use crate::extension::Extension;
use crate::field::F;
use crate::mle;
use crate::model::Architecture;

/// Checks the claimed leaves against the claimed columns and the public tables.
#[allow(clippy::too_many_arguments, reason = "one equation over everything the argument is about")]
pub(crate) fn check<E: Extension, C: Channel<E>>(
    channel: &mut C,
    architecture: &Architecture,
    segments: &Segments,
    leaves: &Leaves<E, C::Value>,
    blocks: &[(Column, Block)],
    values: &[C::Value],
    folding: E,
    alpha: E,
) -> Result<()> {
    let value = |column: Column| {
        let found = blocks.iter().position(|(name, _)| *name == column);
        found.and_then(|index| values.get(index)).ok_or_else(super::layout_error)
    };
    let square = folding * folding;
    // Tag 0 is the byte range, tables start at tag 1, and the input range follows them.
    let input_tag = E::from_i64(architecture.tables.len() as i64 + 1);
    let public = |element: E| C::Value::public(element);
    let mut numerator = public(E::ZERO);
    let mut denominator = public(E::ZERO);
    let mut covered = E::ZERO;
    for (segment, log, first) in &segments.parts {
        let (low, high) = leaves.point.split_at(*log);
        let weight = mle::eq_index(high, first >> log);
        covered += weight; // The weights of all leaves, including the padding, sum to 1.
        let (p, q) = match segment {
            Segment::TableLookups(op) => {
                let tag = E::from_i64(architecture.ops()[*op].table as i64 + 1);
                let looked_up = value(Column::Quotient(*op))?.times(folding)
                    + value(Column::Output(*op))?.times(square);
                (public(E::ONE), public(alpha - tag) - looked_up)
            }
            Segment::LimbLookups(op, limb) => {
                let looked_up = value(Column::Limb(*op, *limb))?.times(folding);
                (public(E::ONE), public(alpha) - looked_up)
            }
            Segment::Table(id) => {
                let tag = E::from_i64(*id as i64 + 1);
                let (q, y) = table_at(architecture, *id, low);
                let multiplicities = value(Column::TableMultiplicities(*id))?.times(-E::ONE);
                (multiplicities, public(alpha - tag - folding * q - square * y))
            }
            Segment::InputLookups => {
                let looked_up = value(Column::Input)?.times(folding);
                (public(E::ONE), public(alpha - input_tag) - looked_up)
            }
            Segment::InputRange => {
                let multiplicities = value(Column::InputMultiplicities)?.times(-E::ONE);
                (multiplicities, public(alpha - input_tag - folding * input_at(architecture, low)))
            }
            Segment::Range => {
                let multiplicities = value(Column::RangeMultiplicities)?.times(-E::ONE);
                (multiplicities, public(alpha - folding * identity(low)))
            }
        };
        numerator = numerator + p.times(weight);
        denominator = denominator + q.times(weight);
    }
    // Leaves beyond the last are 0/1.
    denominator = denominator + public(E::ONE - covered);
    channel.require_zero(&(numerator - leaves.p.clone()), "look-up numerator mismatch")?;
    channel.require_zero(&(denominator - leaves.q.clone()), "look-up denominator mismatch")
}

/// Evaluates the multilinear extension of the sequence 0, 1, 2, …
fn identity<E: Extension>(point: &[E]) -> E {
    let terms = point.iter().enumerate();
    terms.map(|(bit, x)| x.scale(F::from_u64(1 << bit))).sum()
}

/// Evaluates the multilinear extensions of a table's key and value columns.
fn table_at<E: Extension>(architecture: &Architecture, id: usize, point: &[E]) -> (E, E) {
    let table = &architecture.tables[id];
    let (mut q, mut y) = (E::ZERO, E::ZERO);
    for (index, weight) in mle::eq_table(point).iter().enumerate() {
        let (quotient, value) = commitment_layout::table_entry(table, index);
        q += weight.scale(F::from_i64(i64::from(quotient)));
        y += weight.scale(F::from_i64(i64::from(value)));
    }
    (q, y)
}

/// Evaluates the multilinear extension of the input range table.
fn input_at<E: Extension>(architecture: &Architecture, point: &[E]) -> E {
    let entries = mle::eq_table(point).into_iter().enumerate();
    let entry = |(index, weight): (usize, E)| {
        weight.scale(F::from_i64(commitment_layout::input_entry(architecture.input(), index)))
    };
    entries.map(entry).sum()
}
