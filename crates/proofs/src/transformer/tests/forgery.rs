//! A cheating prover. It changes cells of a witness and recomputes everything that depends on them,
//! including the claimed result, so that a forgery violates as few checks as possible.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use super::models;
use crate::ProofError;
use crate::circuit::Circuit;
use crate::error::Result;
use crate::prover::circuit::Assignment;
use crate::transformer::architecture::TILE;
use crate::transformer::engine::Recorder;
use crate::transformer::wire::{Operation, Wire};
use crate::transformer::witness::{self, Witness};
use crate::transformer::{Engine, Prover, Statement, constraints};

/// Finishes the hiding proof of a forged witness, which the honest prover refuses to do, by sending
/// the coefficient that the verifier expects.
struct ForgeLinearTest;

impl<E> crate::prover::Tamper<E> for ForgeLinearTest {
    fn linear_test_polynomial(&mut self, polynomial: &mut [E], tested: usize, target: E) {
        polynomial[tested] = target;
    }
}

/// Names a wire of the first layer and tile.
pub(super) fn wire(operation: &'static str, name: &'static str) -> Wire {
    (Operation::in_layer(0, operation).on(0), name)
}

/// A wire, the index of a cell, and the amount to add to it.
type Change = (Wire, usize, i64);

/// Applies changes and stores the values without range checks.
struct ForgingRecorder<'a> {
    witness: Witness,
    changes: &'a [Change],
    values: Mutex<HashMap<Wire, Vec<i64>>>,
}

impl Recorder for ForgingRecorder<'_> {
    fn record(&self, wire: Wire, values: &mut [i64]) -> Result<()> {
        for (_, cell, amount) in self.changes.iter().filter(|change| change.0 == wire) {
            values[*cell] = values[*cell].wrapping_add(*amount);
        }
        self.witness.store(wire, values);
        self.values.lock().unwrap().insert(wire, values.to_vec());
        Ok(())
    }
}

/// The result of a forward pass.
pub(super) struct Trace {
    pub(super) circuit: Circuit,
    pub(super) tensors: Vec<Vec<i16>>,
    pub(super) values: HashMap<Wire, Vec<i64>>,
    greedy: Vec<u32>,
}

#[derive(Clone)]
pub(super) struct Forgery<'a> {
    prover: &'a Prover,
    /// The model that computes the witness.
    engine: Arc<Engine>,
    prompt: Vec<u32>,
    /// The claimed reply, or `None` to claim the forged pass's next token.
    reply: Option<Vec<u32>>,
    /// Added to the first channel of the claimed embedding.
    output_error: i64,
    changes: Vec<Change>,
}

impl<'a> Forgery<'a> {
    /// Starts from the honest witness for a prompt of `length` tokens.
    pub(super) fn new(prover: &'a Prover, length: usize) -> Self {
        let (engine, prompt) = (Arc::clone(&prover.engine), models::tokens(length));
        Self { prover, engine, prompt, reply: None, output_error: 0, changes: Vec::new() }
    }

    pub(super) fn add(&self, wire: Wire, cell: usize, amount: i64) -> Self {
        Self { changes: [&self.changes[..], &[(wire, cell, amount)]].concat(), ..self.clone() }
    }

    pub(super) fn set(&self, wire: Wire, cell: usize, value: i64) -> Self {
        self.add(wire, cell, value.wrapping_sub(self.values(wire)[cell]))
    }

    pub(super) fn with_reply(&self, reply: &[u32]) -> Self {
        Self { reply: Some(reply.to_vec()), ..self.clone() }
    }

    pub(super) fn with_output_error(&self, output_error: i64) -> Self {
        Self { output_error, ..self.clone() }
    }

    pub(super) fn with_engine(&self, engine: Arc<Engine>) -> Self {
        Self { engine, ..self.clone() }
    }

    pub(super) fn values(&self, wire: Wire) -> Vec<i64> {
        self.draft().values.remove(&wire).unwrap()
    }

    fn statement<'b>(&'b self, reply: &'b [u32], output: &'b [i64]) -> Statement<'b> {
        if self.engine.architecture.is_decoder() {
            models::statement(&self.prompt, reply)
        } else {
            Statement::Embedding { tokens: &self.prompt, output }
        }
    }

    /// Runs the model before its result is known.
    pub(super) fn draft(&self) -> Trace {
        let output = vec![0; self.engine.architecture.width];
        self.run(&self.statement(self.reply.as_deref().unwrap_or(&[0]), &output))
    }

    fn run(&self, statement: &Statement<'_>) -> Trace {
        let Engine { architecture, weights } = &*self.engine;
        let (circuit, wires) = constraints::build(architecture, &weights.layout, statement);
        let (witness, values) = (Witness::new(wires), Mutex::default());
        let recorder = ForgingRecorder { witness, changes: &self.changes, values };
        let greedy = Mutex::new(Vec::new());
        let collect = |_: &[u32], tokens: &[u32]| {
            greedy.lock().unwrap().extend(tokens);
            Ok(())
        };
        witness::run(&self.engine, statement, &recorder, collect).unwrap();
        Trace {
            circuit,
            tensors: recorder.witness.into_tensors(),
            values: recorder.values.into_inner().unwrap(),
            greedy: greedy.into_inner().unwrap(),
        }
    }

    /// Passes the forged assignment and the statement that suits it best to `work`.
    pub(super) fn assign<T>(&self, work: impl FnOnce(&Assignment<'_>, &Statement<'_>) -> T) -> T {
        let Trace { values, greedy, .. } = self.draft();
        let reply = self.reply.clone().unwrap_or(greedy);
        let rows = |tile| values[&(Operation::global("final").on(tile), "result")].clone();
        let rows: Vec<i64> = (0..self.prompt.len().div_ceil(TILE)).flat_map(rows).collect();
        let mut output = self.engine.pool(&rows);
        output[0] += self.output_error;
        let statement = self.statement(&reply, &output);
        let Trace { circuit, tensors, .. } = self.run(&statement);
        work(&Assignment::new(&circuit, tensors, &self.engine.weights.packed), &statement)
    }

    pub(super) fn violations(&self) -> BTreeSet<&'static str> {
        self.assign(|assignment, _| assignment.violations())
    }

    /// Proves the forged witness and runs the verifier.
    pub(super) fn verify(&self) -> Result<()> {
        self.assign(|assignment, statement| {
            let proof =
                self.prover.prove_assignment(assignment, statement, b"", &mut ForgeLinearTest)?;
            self.prover.header().verify(statement, b"", &proof)
        })
    }

    /// Asserts that exactly the `expected` checks fail, and that the verifier rejects the proof.
    #[track_caller]
    pub(super) fn assert_rejected(&self, expected: &[&'static str]) {
        assert_eq!(self.violations(), expected.iter().copied().collect(), "{:?}", self.changes);
        let found = self.verify();
        assert!(matches!(found, Err(ProofError::Rejected(_))), "{found:?}");
    }
}
