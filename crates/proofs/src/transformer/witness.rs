//! Runs the engine on a statement and stores the values that its circuit commits to.

use std::collections::HashMap;
use std::sync::OnceLock;

use super::architecture::TILE;
use super::constraints::Ranged;
use super::engine::{self, Cache, Engine, Pass, Recorder};
use super::statement::Statement;
use super::wire::Wire;
use crate::error::{ProofError, Result};

/// The values of all *wires* (named intermediate tensors), split into 16-bit digits, or *limbs*.
pub(super) struct Witness {
    pub(super) wires: HashMap<Wire, Ranged>,
    tensors: Vec<OnceLock<Vec<i16>>>,
}

impl Witness {
    pub(super) fn new(wires: HashMap<Wire, Ranged>) -> Self {
        let count = wires.values().flat_map(Ranged::limbs).count();
        Self { wires, tensors: vec![OnceLock::new(); count] }
    }

    /// Splits values into limbs. The top limb keeps excess bits, as far as it has room for them.
    pub(super) fn store(&self, wire: Wire, values: &[i64]) {
        let range = &self.wires[&wire];
        for (tensor, low, width) in range.limbs() {
            let offset = 1_i64 << (width - 1);
            let limb =
                |value: &i64| (value.wrapping_sub(range.min) >> low).wrapping_sub(offset) as i16;
            let stored = self.tensors[tensor].set(values.iter().map(limb).collect());
            assert!(stored.is_ok(), "BUG: a wire is recorded twice");
        }
    }

    pub(super) fn into_tensors(self) -> Vec<Vec<i16>> {
        let missing = || unreachable!("BUG: a wire is not recorded");
        self.tensors.into_iter().map(|tensor| tensor.into_inner().unwrap_or_else(missing)).collect()
    }
}

impl Recorder for Witness {
    fn record(&self, wire: Wire, values: &mut [i64]) -> Result<()> {
        let Ranged { min, bits, .. } = self.wires[&wire];
        if values.iter().fold(0, |all, value| all | value.wrapping_sub(min)) >> bits != 0 {
            let (operation, name) = (wire.0.operation, wire.1);
            return Err(ProofError::Overflow(format!(
                "the {name} of {operation} does not fit {bits} bits"
            )));
        }
        self.store(wire, values);
        Ok(())
    }
}

/// Runs a checked statement in one pass. `check_tokens` compares each tile of a claimed reply with
/// the greedy tokens.
pub(super) fn run(
    engine: &Engine,
    statement: &Statement<'_>,
    recorder: &dyn Recorder,
    check_tokens: impl Fn(&[u32], &[u32]) -> Result<()>,
) -> Result<()> {
    let pass = Pass { engine, recorder: Some(recorder) };
    let outputs = pass.forward(&statement.input(), &mut Cache::default())?;
    if let Statement::Reply { prompt, reply, .. } = *statement {
        let (width, vocabulary) = (engine.architecture.width, engine.architecture.vocabulary);
        let rows = outputs[(prompt.len() - 1) * width..].chunks(TILE * width);
        for (tile, (rows, tokens)) in rows.zip(reply.chunks(TILE)).enumerate() {
            let logits = pass.logits(rows)?;
            check_tokens(
                tokens,
                &logits.chunks(vocabulary).map(engine::argmax).collect::<Vec<_>>(),
            )?;
            pass.advise_argmax(tile, logits, tokens)?;
        }
    }
    Ok(())
}
