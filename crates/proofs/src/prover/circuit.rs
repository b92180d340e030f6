//! Proves that a witness satisfies a circuit. See `verifier/circuit.rs` for the protocol.

mod batching;
mod binding;
mod tasks;

use std::sync::Arc;

use rayon::prelude::*;

use super::channel::{Channel, Fork, Honest, Tamper};
use super::commit::{BlockData, Commitment, LigeroCommitment};
use super::hiding::{self, CommitmentClaims};
use super::opening;
use crate::circuit::packing::PackedTensors;
use crate::circuit::{Circuit, Source};
use crate::error::Result;
use crate::evaluation_claims::Claim;
use crate::extension::Extension;
use crate::header::Profile;
use crate::transcript::Transcript;
use crate::verifier;

/// A circuit with the values of all its tensors.
pub(crate) struct Assignment<'a> {
    circuit: &'a Circuit,
    witness: Arc<PackedTensors>,
    weights: &'a PackedTensors,
}

impl<'a> Assignment<'a> {
    /// Completes the witness `tensors` with the multiplicities of the lookups.
    pub(crate) fn new(
        circuit: &'a Circuit,
        mut tensors: Vec<Vec<i16>>,
        weights: &'a PackedTensors,
    ) -> Self {
        let count = |batch| tasks::multiplicities(batch, &circuit.witness, &tensors);
        let counts: Vec<_> = circuit.batches.par_iter().map(count).collect();
        tensors.resize(circuit.witness.shapes.len(), Vec::new());
        for (batch, limbs) in circuit.batches.iter().zip(counts) {
            for (tensor, limb) in batch.multiplicities.iter().zip(limbs) {
                tensors[*tensor] = limb;
            }
        }
        let witness = Arc::new(PackedTensors { packing: Arc::clone(&circuit.witness), tensors });
        Self { circuit, witness, weights }
    }

    fn tensors(&self, source: Source) -> &PackedTensors {
        match source {
            Source::Witness => &self.witness,
            Source::Weights => self.weights,
        }
    }

    /// Creates the proof. `weights` must commit to this assignment's weights under `profile`.
    pub(crate) fn prove<E: Extension>(
        &self,
        profile: Profile,
        weights: &LigeroCommitment,
        transcript: Transcript,
        tamper: &mut dyn Tamper<E>,
    ) -> Result<Vec<u8>> {
        let values = vec![BlockData::Packed(Arc::clone(&self.witness))];
        if profile.hides() {
            let (plan, pad_counts) =
                verifier::circuit::plan_hiding::<E>(self.circuit, weights.matrix.clone(), profile)?;
            let reduce = |channel: &mut Channel<'_, E>| {
                let [witness, weights] = self.reduce(channel, &pad_counts);
                CommitmentClaims { columns: vec![witness], external: vec![vec![weights]] }
            };
            let functional = |proof: &[u8]| {
                let transcript = transcript.clone();
                let checks =
                    verifier::circuit::hiding_checks(self.circuit, &plan, transcript, proof)?;
                Ok((checks.functional, checks.target))
            };
            let transcript = transcript.clone();
            return hiding::run_protocol(
                &plan,
                values,
                &[weights],
                transcript,
                tamper,
                reduce,
                functional,
            );
        }
        let matrix = profile.packed_matrix(self.circuit.witness.block())?;
        let witness = LigeroCommitment::new::<E>(matrix, values, None, tamper);
        let mut channel = Channel::<E>::new(transcript, tamper);
        channel.send_bytes("columns root", &witness.root());
        let claims = self.reduce(&mut channel, &[]);
        for (committed, claim) in [&witness, weights].into_iter().zip(claims) {
            opening::open_and_reveal(&mut channel, committed, &[claim]);
        }
        Ok(channel.finish())
    }

    /// Proves all tasks in parallel, and batches their claims into one evaluation of the witness
    /// and one of the weights. A hiding proof needs each task's number of message elements.
    fn reduce<E: Extension>(
        &self,
        channel: &mut Channel<'_, E>,
        pad_counts: &[usize],
    ) -> [Claim<E, E>; 2] {
        let tasks = self.circuit.tasks().into_iter().enumerate();
        let fork = |(index, task)| (index, task, channel.fork(pad_counts.get(index).copied()));
        let queue: Vec<_> = tasks.map(fork).collect();
        let prove = |scratch: &mut _, (index, task, fork): (usize, _, Fork<E>)| {
            (index, fork.run(|channel| tasks::prove(self, channel, task, scratch)))
        };
        // A shared queue starts the tasks in order, unlike splitting the list between threads.
        let mut done: Vec<_> =
            queue.into_iter().par_bridge().map_init(Default::default, prove).collect();
        done.sort_by_key(|(index, _)| *index);
        let (mut witness, mut weights) = (Vec::new(), Vec::new());
        for (_, (fork, claims)) in done {
            channel.join(fork);
            witness.extend(claims.witness);
            weights.extend(claims.weights);
        }
        [
            batching::prove(channel, &self.witness, witness),
            batching::prove(channel, self.weights, weights),
        ]
    }

    /// Lists the constraints that the assignment violates, and "lookup" for a missing table row.
    #[cfg(test)]
    pub(crate) fn violations(&self) -> std::collections::BTreeSet<&'static str> {
        use crate::circuit::expression::{self, Point};
        use crate::extension::Quadratic;

        let mut transcript = Transcript::new("violations");
        let mut found = std::collections::BTreeSet::new();
        for constraint in &self.circuit.constraints {
            let axes = constraint.expression.axes();
            let coordinates: Vec<Quadratic> = transcript.challenges(expression::bits(axes));
            let point = Point::default().with(axes, &coordinates);
            if binding::bind(self, &constraint.expression, &point, &[]) != [Quadratic::ZERO] {
                found.insert(constraint.name);
            }
        }
        for batch in &self.circuit.batches {
            for (tensors, _) in batch.parts.iter().filter_map(|part| part.cells.as_ref()) {
                let column = |index: usize| &self.witness.tensors[tensors[index]];
                let is_listed = |(cell, key): (usize, &i16)| {
                    let mut values = batch.table.values.iter().enumerate();
                    let row = batch.table.row(*key);
                    row.is_some_and(|row| values.all(|(i, v)| v[row] == column(i + 1)[cell]))
                };
                if !column(0).iter().enumerate().all(is_listed) {
                    found.insert("lookup");
                }
            }
        }
        found
    }
}

/// Proves that two hiding commitments to `weights` hold the same vector, by opening both at one
/// random point.
pub(crate) fn link<E: Extension>(
    profile: Profile,
    weights: &PackedTensors,
    commitments: [&LigeroCommitment; 2],
    transcript: Transcript,
) -> Result<Vec<u8>> {
    let block = weights.packing.block();
    let plan = verifier::circuit::plan_link(profile, block)?;
    let evaluate = |_, point: &[E]| batching::evaluate(weights, 0, point);
    hiding::link(&plan, &[block], commitments, evaluate, transcript, &mut Honest)
}
