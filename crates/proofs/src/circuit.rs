//! Constraint systems over tensors of 16-bit cells.
//!
//! A circuit describes a correct run of a transformer. It lists committed witness tensors, lookups
//! of their cells in public tables, and polynomial expressions that must be zero. Prover and
//! verifier both build it from public data. `verifier/circuit.rs` reduces every lookup and
//! constraint to linear claims on the witness and the weights, and those to one evaluation of each.

pub(crate) mod expression;
pub(crate) mod linear_form;
pub(crate) mod lookups;
pub(crate) mod packing;
pub(crate) mod public_factor;

use std::sync::Arc;

use expression::Expr;
use lookups::{Batch, Lookup};
use packing::Packing;

/// The commitment that holds a tensor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Witness,
    Weights,
}

/// An expression that must be zero at every index.
pub(crate) struct Constraint {
    /// Describes the failure if it is not.
    pub(crate) name: &'static str,
    pub(crate) expression: Expr,
}

/// A part of a proof that has its own transcript, so that parts can be proved in parallel.
#[derive(Clone, Copy)]
pub(crate) enum Task<'a> {
    Lookups(&'a Batch),
    Constraint(&'a Constraint),
}

/// A complete constraint system.
pub(crate) struct Circuit {
    pub(crate) witness: Arc<Packing>,
    pub(crate) weights: Arc<Packing>,
    pub(crate) batches: Vec<Batch>,
    pub(crate) constraints: Vec<Constraint>,
}

impl Circuit {
    /// Batches the lookups. Tensors that count each table row's uses follow the witness's `shapes`.
    pub(crate) fn new(
        mut shapes: Vec<Vec<usize>>,
        weights: Arc<Packing>,
        lookups: &[Lookup],
        constraints: Vec<Constraint>,
    ) -> Self {
        let batches = lookups::batches(lookups, &mut shapes);
        let witness = Arc::new(Packing::new(shapes, lookups::LOG_PIECE_MAX));
        Self { witness, weights, batches, constraints }
    }

    /// Returns the tasks in proof order. The long ones come first, which balances the threads.
    pub(crate) fn tasks(&self) -> Vec<Task<'_>> {
        let constraints = self.constraints.iter().map(Task::Constraint);
        self.batches.iter().map(Task::Lookups).chain(constraints).collect()
    }

    pub(crate) fn packing(&self, source: Source) -> &Packing {
        match source {
            Source::Witness => &self.witness,
            Source::Weights => &self.weights,
        }
    }
}
