//! Proves one lookup batch or constraint. This mirrors `Reduction` in `verifier/circuit.rs`.
//!
//! A batch of lookups is a sum of fractions that must be zero, which `gkr` proves. A constraint is
//! an expression that must be zero, which is tested at a random point. Both end in *linear claims*:
//! sums of `Term`s, each an evaluation of committed cells, which `batching` proves later.

use super::{Assignment, batching, binding};
use crate::circuit::Task;
use crate::circuit::expression::{self, Expr, Point};
use crate::circuit::linear_form::{LinearForm, ProductTerm, Term};
use crate::circuit::lookups::{Batch, MULTIPLICITY_BITS};
use crate::circuit::packing::{PackedTensors, Packing};
use crate::extension::Extension;
use crate::field::F;
use crate::prover::channel::Channel;
use crate::prover::gkr::{self, Level};
use crate::prover::sumcheck;

/// The terms of each linear claim, in the verifier's order.
#[derive(Default)]
pub(super) struct LinearClaims<E> {
    pub(super) witness: Vec<Vec<Term<E>>>,
    pub(super) weights: Vec<Vec<Term<E>>>,
}

/// Buffers that one thread reuses between tasks.
#[derive(Default)]
pub(super) struct Scratch<E: Extension> {
    leaves: Level<E>,
    tree: gkr::Tree<E>,
}

pub(super) fn prove<E: Extension>(
    assignment: &Assignment<'_>,
    channel: &mut Channel<'_, E>,
    task: Task<'_>,
    scratch: &mut Scratch<E>,
) -> LinearClaims<E> {
    let mut claims = LinearClaims::default();
    match task {
        Task::Lookups(batch) => {
            let (folding, alpha) = (channel.challenge(), channel.challenge());
            fill_leaves(&mut scratch.leaves, batch, &assignment.witness, alpha, folding);
            let point = scratch.tree.prove(channel, &scratch.leaves, batch.depth());
            let forms = batch.leaves_at(&assignment.circuit.witness, &point, alpha, folding);
            claims.witness.extend(forms.map(|(_, terms)| terms));
        }
        Task::Constraint(constraint) => {
            let axes = constraint.expression.axes();
            let point = Point::default().with(axes, &channel.challenges(expression::bits(axes)));
            reduce(assignment, channel, &constraint.expression, &point, &mut claims);
        }
    }
    claims
}

/// Replaces each product by sum-check with its operands, until only committed terms remain.
fn reduce<E: Extension>(
    assignment: &Assignment<'_>,
    channel: &mut Channel<'_, E>,
    expression: &Expr,
    point: &Point<E>,
    claims: &mut LinearClaims<E>,
) {
    let form = LinearForm::new(assignment.circuit, expression, point);
    for ProductTerm { product, point, .. } in &form.products {
        let axes = product.summed_axes();
        let bound = point.without(&axes);
        let tables =
            product.operands.each_ref().map(|x| binding::bind(assignment, x, &bound, &axes));
        let coordinates = sumcheck::contraction(channel, tables, &point.concat(&product.shared));
        let point = point.with(&axes, &coordinates);
        for operand in &product.operands {
            reduce(assignment, channel, operand, &point, claims);
        }
    }
    if !form.witness.is_empty() && !form.weights.is_empty() {
        let value = |term: &Term<E>| {
            term.coefficient * batching::evaluate(assignment.weights, term.offset, &term.point)
        };
        channel.send("weight terms", vec![form.weights.iter().map(value).sum()]);
    }
    for (list, terms) in [(&mut claims.witness, form.witness), (&mut claims.weights, form.weights)]
    {
        if !terms.is_empty() {
            list.push(terms);
        }
    }
}

/// Counts how often a batch looks up each table row, as low and high limbs.
pub(super) fn multiplicities(
    batch: &Batch,
    packing: &Packing,
    tensors: &[Vec<i16>],
) -> [Vec<i16>; 2] {
    let mut counts = vec![0_i32; 1 << batch.table.log_size];
    let mut keys = Vec::new();
    for (columns, piece) in batch.parts.iter().filter_map(|part| part.cells.as_ref()) {
        let (tensor, piece) = (columns[0], &packing.pieces[columns[0]][*piece]);
        keys.resize(1 << piece.log_size, 0);
        piece.read(&packing.shapes[tensor], &tensors[tensor], 0, &mut keys);
        for row in keys.iter().filter_map(|key| batch.table.row(*key)) {
            counts[row] += 1;
        }
    }
    let limb = |count: i32| (count & ((1 << MULTIPLICITY_BITS) - 1)) as i16;
    [0, MULTIPLICITY_BITS].map(|shift| counts.iter().map(|count| limb(count >> shift)).collect())
}

/// Computes the numerators `p` and denominators `q` that [`Batch::leaves_at`] describes.
fn fill_leaves<E: Extension>(
    Level { p, q }: &mut Level<E>,
    batch: &Batch,
    witness: &PackedTensors,
    alpha: E,
    folding: E,
) {
    let table = &batch.table;
    let powers = folding.powers(1 + table.values.len());
    p.clear();
    q.clear();
    for part in &batch.parts {
        let count = 1 << part.log_size;
        let columns: Vec<Vec<i16>> = if let Some((tensors, piece)) = &part.cells {
            p.resize(p.len() + count, E::ONE);
            let offset = |tensor: &usize| witness.packing.pieces[*tensor][*piece].offset;
            tensors.iter().map(|tensor| witness.cells(offset(tensor), count)).collect()
        } else {
            let [low, high] = batch.multiplicities.map(|tensor| &witness.tensors[tensor]);
            let join = |(low, high): (&i16, &i16)| {
                E::from_i64(-i64::from(*low) - (i64::from(*high) << MULTIPLICITY_BITS))
            };
            p.extend(low.iter().zip(high).map(join));
            let keys = (table.first_key..=i16::MAX).take(count).collect();
            std::iter::once(keys).chain(table.values.iter().cloned()).collect()
        };
        let first = q.len();
        q.extend(columns[0].iter().map(|key| alpha - E::from_i64((*key).into())));
        for (column, power) in columns.iter().zip(&powers).skip(1) {
            for (sum, value) in q[first..].iter_mut().zip(column) {
                *sum -= power.scale(F::from_i64((*value).into()));
            }
        }
    }
}
