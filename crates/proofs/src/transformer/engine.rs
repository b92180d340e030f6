//! Runs a transformer in integer arithmetic. Generation and witness generation share this code.
//!
//! It works on *tiles* of up to `TILE` positions. A *site* names an operation on a tile, so that a
//! proof can record its values. `residual::<N>` takes inputs of N bytes; gated products need 4.

mod attention;
mod operations;

use std::io::Read;
use std::sync::Arc;

use rayon::prelude::*;

use self::attention::LayerCache;
pub(super) use self::operations::{Pass, Recorder};
use super::architecture::{Architecture, Output, RESIDUAL_BITS, TILE};
use super::weights::Weights;
use super::wire::Operation;
use crate::error::{ProofError, Result};
use crate::prover::in_thread_pool;

/// A transformer with its weights.
pub struct Engine {
    pub(super) architecture: Architecture,
    pub(super) weights: Weights,
}

/// The keys and values of the positions that have been run.
#[derive(Default)]
pub(super) struct Cache {
    layers: Vec<LayerCache>,
    positions: usize,
}

impl Engine {
    /// Reads and validates a weight file.
    ///
    /// # Errors
    /// [`ProofError::InvalidModel`] if the file does not match the architecture.
    pub fn new(architecture: Architecture, weights: impl Read) -> Result<Self> {
        Ok(Self { weights: Weights::read(&architecture, weights)?, architecture })
    }

    /// Returns an encoder's pooled output.
    ///
    /// # Errors
    /// [`ProofError::InvalidData`] for a decoder or invalid tokens; [`ProofError::Overflow`].
    pub fn embed(&self, tokens: &[u32]) -> Result<Vec<i64>> {
        self.architecture.require_decoder(false)?;
        let pass = Pass { engine: self, recorder: None };
        Ok(self.pool(&in_thread_pool(|| pass.forward(tokens, &mut Cache::default()))?))
    }

    pub(super) fn pool(&self, rows: &[i64]) -> Vec<i64> {
        let width = self.architecture.width;
        let pooled = if self.architecture.output == Output::First { &rows[..width] } else { rows };
        (0..width).map(|channel| pooled[channel..].iter().step_by(width).sum()).collect()
    }
}

/// A decoder's key/value cache.
pub struct Session {
    engine: Arc<Engine>,
    cache: Cache,
}

impl Session {
    /// Starts decoding.
    ///
    /// # Errors
    /// [`ProofError::InvalidData`] for an encoder.
    pub fn new(engine: Arc<Engine>) -> Result<Self> {
        engine.architecture.require_decoder(true)?;
        Ok(Self { engine, cache: Cache::default() })
    }

    /// Appends tokens and returns the logits after each of the last `rows` of them.
    ///
    /// # Errors
    /// [`ProofError::InvalidData`] for invalid tokens or a full context; [`ProofError::Overflow`].
    pub fn logits(&mut self, tokens: &[u32], rows: usize) -> Result<Vec<i64>> {
        let Some(first) = tokens.len().checked_sub(rows).filter(|_| rows > 0) else {
            let count = tokens.len();
            return Err(ProofError::InvalidData(format!(
                "cannot return {rows} rows for {count} tokens"
            )));
        };
        let pass = Pass { engine: &self.engine, recorder: None };
        in_thread_pool(|| {
            let outputs = pass.forward(tokens, &mut self.cache)?;
            pass.logits(&outputs[first * self.engine.architecture.width..])
        })
    }

    /// Appends tokens and returns the greedy next token.
    ///
    /// # Errors
    /// As [`Session::logits`].
    pub fn next_token(&mut self, tokens: &[u32]) -> Result<u32> {
        Ok(argmax(&self.logits(tokens, 1)?))
    }
}

/// Returns the lowest index with the largest logit.
pub(super) fn argmax(logits: &[i64]) -> u32 {
    let best = (0..).zip(logits).min_by_key(|(_, logit)| std::cmp::Reverse(**logit));
    best.map_or(0, |(token, _)| token)
}

impl Pass<'_> {
    /// Appends `tokens` to the cache and returns their rows of the last layer.
    pub(super) fn forward(&self, tokens: &[u32], cache: &mut Cache) -> Result<Vec<i64>> {
        let architecture = &self.engine.architecture;
        architecture.check_tokens(tokens, cache.positions + tokens.len())?;
        cache.layers.resize_with(architecture.layers.len(), LayerCache::default);
        let start = cache.positions;
        let tiles = tokens.par_chunks(TILE).enumerate();
        let mut stream: Vec<Vec<i64>> = tiles
            .map(|(tile, tokens)| self.embeddings(tile, tokens, start + tile * TILE))
            .collect::<Result<_>>()?;
        for (layer, cache) in cache.layers.iter_mut().enumerate() {
            stream = self.block(layer, &stream, cache, start)?;
        }
        let tiles = stream.par_iter().enumerate();
        let outputs: Vec<_> = tiles.map(|(tile, x)| self.last(tile, x)).collect::<Result<_>>()?;
        cache.positions += tokens.len();
        Ok(outputs.concat())
    }

    /// Runs one block on tiles of positions from `start` on.
    fn block(
        &self,
        index: usize,
        stream: &[Vec<i64>],
        cache: &mut LayerCache,
        start: usize,
    ) -> Result<Vec<Vec<i64>>> {
        let architecture = &self.engine.architecture;
        let layer = &architecture.layers[index];
        let site = |name, tile| Operation::in_layer(index, name).on(tile);
        let project = |(tile, x): (usize, &Vec<i64>)| {
            let normed = self.norm(site("attention_norm", tile), x, layer.attention_epsilon)?;
            let query = self.dense(site("query", tile), &normed, layer.query_shift)?;
            let key = self.dense(site("key", tile), &normed, layer.key_shift)?;
            let value = self.dense(site("value", tile), &normed, layer.value_shift)?;
            let rows = start + tile * TILE..start + tile * TILE + x.len() / architecture.width;
            let query = self.rope(site("query_rope", tile), query, rows.clone())?;
            Ok([normed, query, self.rope(site("key_rope", tile), key, rows)?, value])
        };
        let projected: Vec<_> =
            stream.par_iter().enumerate().map(project).collect::<Result<_>>()?;
        for (tile, [_, _, key, value]) in projected.iter().enumerate() {
            cache.store(architecture, start + tile * TILE, key, value);
        }
        let finish = |(tile, (x, [normed, query, ..])): (usize, (&Vec<i64>, &[Vec<i64>; 4]))| {
            let mixed = self.attend(
                site("attention", tile),
                query,
                start + tile * TILE,
                cache,
                layer.score_shift,
            )?;
            let skip = if architecture.post_norm { normed } else { x };
            let x = self.residual::<2>(site("output", tile), &mixed, skip, layer.output_shift)?;
            let normed = self.norm(site("mlp_norm", tile), &x, layer.mlp_epsilon)?;
            let hidden = self.dense(site("hidden", tile), &normed, layer.hidden_shift)?;
            let mut hidden =
                self.activate(site("hidden", tile), hidden, layer.activation_log_step)?;
            let skip = if architecture.post_norm { &normed } else { &x };
            if !architecture.gated {
                return self.residual::<2>(site("down", tile), &hidden, skip, layer.down_shift);
            }
            let up = self.dense(site("up", tile), &normed, layer.up_shift)?;
            hidden.iter_mut().zip(up).for_each(|(gate, up)| *gate *= up);
            self.residual::<4>(site("down", tile), &hidden, skip, layer.down_shift)
        };
        stream.par_iter().zip(&projected).enumerate().with_max_len(1).map(finish).collect()
    }

    fn embeddings(&self, tile: usize, tokens: &[u32], start: usize) -> Result<Vec<i64>> {
        let Engine { architecture, weights } = self.engine;
        let (operation, width) = (Operation::global("embeddings"), architecture.width);
        let row = |token: &u32| &weights.matrix(operation, "")[*token as usize * width..][..width];
        let mut rows: Vec<i64> = tokens.iter().flat_map(row).map(|value| (*value).into()).collect();
        if architecture.learned_positions {
            let positions = &weights.vector(Operation::global("positions"), "")[start * width..];
            rows.iter_mut().zip(positions).for_each(|(sum, position)| *sum += position);
        }
        self.rescale(operation.on(tile), rows, 0, RESIDUAL_BITS)
    }
}
