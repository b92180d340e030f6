//! Verifies that a committed witness satisfies a circuit.
//!
//! A *task* is one batch of lookups or one constraint, which is tested at a random point.
//! Sum-checks replace each product with claims on its operands, until only linear claims on the
//! witness and the weights remain. `batch` reduces those to one evaluation of each, which an
//! opening proves.
//!
//! # Soundness
//!
//! The witness is fixed by its commitment before any challenge. If it violates a task, that task
//! leaves a false linear claim, except with the task's own error. This holds for any messages in
//! the other tasks, so tasks need not share a transcript, and their errors do not add up. All
//! transcripts are absorbed before the claims are batched.

use super::channel::{Channel, Reader, Value};
use super::counting::CountingChannel;
use super::hiding::{DeferredChecks, collect_checks};
use super::opening::Commitment;
use super::{gkr, sumcheck};
use crate::circuit::expression::{self, Expr, Point};
use crate::circuit::linear_form::{LinearForm, ProductTerm, Term, TermWeights};
use crate::circuit::packing::Packing;
use crate::circuit::{Circuit, Task};
use crate::commitment_layout::Block;
use crate::error::Result;
use crate::evaluation_claims::Claim;
use crate::extension::Extension;
use crate::header::Profile;
use crate::hiding::{HidingParams, PadLayout};
use crate::merkle::Digest;
use crate::params::MatrixLayout;
use crate::transcript::Transcript;

/// A claim that a sum of terms has a value.
type LinearClaim<E, V> = (Vec<Term<E>>, V);

/// Reduces tasks to linear claims on the two commitments.
struct Reduction<'a, E: Extension, C: Channel<E>> {
    circuit: &'a Circuit,
    channel: &'a mut C,
    witness: Vec<LinearClaim<E, C::Value>>,
    weights: Vec<LinearClaim<E, C::Value>>,
}

impl<'a, E: Extension, C: Channel<E>> Reduction<'a, E, C> {
    fn new(circuit: &'a Circuit, channel: &'a mut C) -> Self {
        Self { circuit, channel, witness: Vec::new(), weights: Vec::new() }
    }

    fn task(&mut self, task: Task<'_>) -> Result<()> {
        match task {
            Task::Lookups(batch) => {
                let (folding, alpha) = (self.channel.challenge(), self.channel.challenge());
                let leaves = gkr::verify(self.channel, batch.depth())?;
                let forms = batch.leaves_at(&self.circuit.witness, &leaves.point, alpha, folding);
                for ((constant, terms), value) in forms.into_iter().zip([leaves.p, leaves.q]) {
                    self.witness.push((terms, value - C::Value::public(constant)));
                }
                Ok(())
            }
            Task::Constraint(constraint) => {
                let axes = constraint.expression.axes();
                let point =
                    Point::default().with(axes, &self.channel.challenges(expression::bits(axes)));
                let zero = C::Value::public(E::ZERO);
                self.expression(&constraint.expression, &point, zero, constraint.name)
            }
        }
    }

    /// Reduces the claim that `expression` equals `value` at `point`. `rest` is what its committed
    /// terms must add up to. If both commitments have terms, the prover sends the weights' share.
    fn expression(
        &mut self,
        expression: &Expr,
        point: &Point<E>,
        value: C::Value,
        name: &'static str,
    ) -> Result<()> {
        let form = LinearForm::new(self.circuit, expression, point);
        let mut rest = value - C::Value::public(form.constant);
        for term in &form.products {
            rest = rest - self.product(term, name)?.times(term.coefficient);
        }
        match (form.witness.is_empty(), form.weights.is_empty()) {
            (true, true) => self.channel.require_zero(&rest, name)?,
            (true, false) => self.weights.push((form.weights, rest)),
            (false, true) => self.witness.push((form.witness, rest)),
            (false, false) => {
                let share = self.channel.receive_one("weight terms")?;
                self.witness.push((form.witness, rest - share.clone()));
                self.weights.push((form.weights, share));
            }
        }
        Ok(())
    }

    /// Receives a product's value and reduces it to claims on the operands.
    fn product(&mut self, term: &ProductTerm<'_, E>, name: &'static str) -> Result<C::Value> {
        let ProductTerm { product, point, .. } = term;
        let value = self.channel.receive_one("product value")?;
        let rounds = expression::bits(&product.contracted);
        let (claim, contracted) =
            sumcheck::products(self.channel, "product round", value.clone(), rounds)?;
        let outer = point.concat(&product.shared);
        let (claim, shared) = sumcheck::weighted(self.channel, "product round", claim, &outer)?;
        let [left, right] = self.channel.receive_array("operand values")?;
        let found = self.channel.product(&left, &right)?;
        self.channel.require_zero(&(found - claim), name)?;
        let point = point.with(&product.summed_axes(), &[contracted, shared].concat());
        for (operand, value) in product.operands.iter().zip([left, right]) {
            self.expression(operand, &point, value, name)?;
        }
        Ok(value)
    }
}

/// Reduces the circuit to one evaluation of the witness and one of the weights.
fn reduce<E: Extension, C: Channel<E>>(
    channel: &mut C,
    circuit: &Circuit,
) -> Result<[Claim<E, C::Value>; 2]> {
    let tasks = circuit.tasks();
    let mut forks: Vec<Transcript> = tasks.iter().map(|_| channel.transcript().fork()).collect();
    let mut reduction = Reduction::new(circuit, channel);
    for (task, fork) in tasks.into_iter().zip(&mut forks) {
        std::mem::swap(reduction.channel.transcript(), fork);
        reduction.task(task)?;
        std::mem::swap(reduction.channel.transcript(), fork);
    }
    let Reduction { witness, weights, .. } = reduction;
    for fork in forks {
        channel.transcript().join(fork);
    }
    Ok([batch(channel, &circuit.witness, &witness)?, batch(channel, &circuit.weights, &weights)?])
}

/// Reduces linear claims on a packed vector to one evaluation.
fn batch<E: Extension, C: Channel<E>>(
    channel: &mut C,
    packing: &Packing,
    claims: &[LinearClaim<E, C::Value>],
) -> Result<Claim<E, C::Value>> {
    const MISMATCH: &str = "the committed values do not satisfy the constraints";
    let powers = channel.challenge().powers(claims.len());
    let total = channel.receive_one("claim total")?;
    channel.require_zero(&(weighted_sum(claims, &powers) - total.clone()), MISMATCH)?;
    let (last, point) =
        sumcheck::products(channel, "claim round", total, packing.block().log_size)?;
    let value = channel.receive_one("packed value")?;
    let mut evaluator = TermWeights::new(&point);
    let mut weight = |terms: &[Term<E>]| terms.iter().map(|term| evaluator.of(term)).sum::<E>();
    let weights = claims.iter().zip(&powers).map(|((terms, _), power)| weight(terms) * *power);
    channel.require_zero(&(value.times(weights.sum()) - last), MISMATCH)?;
    Ok(Claim { block: 0, point, value })
}

/// Sums pairwise, because adding masked values costs their number of pads.
fn weighted_sum<E: Extension, V: Value<E>>(claims: &[LinearClaim<E, V>], powers: &[E]) -> V {
    match claims {
        [] => V::public(E::ZERO),
        [(_, value)] => value.times(powers[0]),
        _ => {
            let half = claims.len() / 2;
            weighted_sum(&claims[..half], powers) + weighted_sum(&claims[half..], &powers[half..])
        }
    }
}

/// Plans a hiding proof by running the verifier without a proof. Also returns the number of
/// message elements of each task.
pub(crate) fn plan_hiding<E: Extension>(
    circuit: &Circuit,
    weights: MatrixLayout,
    profile: Profile,
) -> Result<(HidingParams, Vec<usize>)> {
    let mut channel = CountingChannel::default();
    let mut counts = Vec::new();
    for task in circuit.tasks() {
        let before = channel.messages;
        Reduction::<E, _>::new(circuit, &mut channel).task(task)?;
        counts.push(channel.messages - before);
    }
    let blocks = [circuit.witness.block(), circuit.weights.block()];
    let batching: usize = blocks.iter().map(|block| 2 * block.log_size + 2).sum();
    let pads = PadLayout { messages: channel.messages + batching, pairs: channel.pairs };
    Ok((HidingParams::packed(profile.security(), &blocks[..1], &[weights], pads)?, counts))
}

pub(crate) fn hiding_checks<'a, E: Extension>(
    circuit: &Circuit,
    plan: &'a HidingParams,
    transcript: Transcript,
    proof: &'a [u8],
) -> Result<DeferredChecks<'a, E>> {
    collect_checks(plan, transcript, proof, |channel| {
        let [witness, weights] = reduce(channel, circuit)?;
        Ok((vec![witness], vec![vec![weights]]))
    })
}

pub(crate) fn verify<E: Extension>(
    circuit: &Circuit,
    profile: Profile,
    weight_root: &Digest,
    transcript: Transcript,
    proof: &[u8],
) -> Result<()> {
    let weight_matrix = profile.packed_matrix(circuit.weights.block())?;
    if profile.hides() {
        let (plan, _) = plan_hiding::<E>(circuit, weight_matrix, profile)?;
        return hiding_checks::<E>(circuit, &plan, transcript, proof)?
            .finish(&plan, &[*weight_root]);
    }
    let mut reader = Reader::new(transcript, proof);
    let root = reader.receive_digest("columns root")?;
    let [witness, weights] = reduce::<E, _>(&mut reader, circuit)?;
    profile.packed_matrix(circuit.witness.block())?.verify(&mut reader, &root, &[witness])?;
    weight_matrix.verify(&mut reader, weight_root, &[weights])?;
    reader.finish()
}

/// Plans a proof that two hiding commitments hold the same packed vector.
pub(crate) fn plan_link(profile: Profile, block: Block) -> Result<HidingParams> {
    let matrix = profile.packed_matrix(block)?;
    let pads = PadLayout { messages: 1, pairs: Vec::new() };
    HidingParams::packed(profile.security(), &[], &[matrix.clone(), matrix], pads)
}
