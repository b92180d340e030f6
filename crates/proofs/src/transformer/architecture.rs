//! A transformer's public description, and the limits that keep its arithmetic below the modulus.

use std::fmt::Display;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::error::{ProofError, Result};

/// Bits of an activation, including the sign.
pub(super) const ACTIVATION_BITS: usize = 16;
pub(super) const RESIDUAL_BITS: usize = 26;
pub(super) const SCORE_BITS: usize = 27;
pub(super) const LOGIT_BITS: usize = 32;
/// A norm multiplies a row by this over the row's length, and rounds by [`NORM_SHIFT`].
pub(super) const NORM_NUMERATOR: i64 = 32_700 << NORM_SHIFT;
pub(super) const NORM_SHIFT: i32 = 32;
/// Fraction bits of the softmax reciprocal.
pub(super) const MIX_SHIFT: i32 = 44;
/// Fraction bits of the rotation's sines and cosines.
pub(super) const ROPE_SHIFT: i32 = 14;
/// Fraction bits of the last norm's gain.
pub(super) const FINAL_SHIFT: i32 = 16;
/// Positions that share a set of witness tensors and constraints.
pub(super) const TILE: usize = 64;

pub(super) const ACTIVATION_LOG_STEPS: RangeInclusive<i32> = -24..=0;
const JSON_BYTES_MAX: usize = 1 << 18;

/// The output that is computed from a model's last layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Output {
    /// A decoder's next tokens. The others are an encoder's summed rows and its first row.
    Tokens,
    Sum,
    First,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Activation {
    Gelu,
    GeluTanh,
    Silu,
    Relu,
}

/// The public constants of one block. An operation divides its result by `2^shift` and rounds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Layer {
    pub(super) attention_epsilon: i64,
    pub(super) query_shift: i32,
    pub(super) key_shift: i32,
    pub(super) value_shift: i32,
    pub(super) score_shift: i32,
    pub(super) output_shift: i32,
    pub(super) mlp_epsilon: i64,
    pub(super) hidden_shift: i32,
    pub(super) activation_log_step: i32,
    pub(super) up_shift: i32,
    pub(super) down_shift: i32,
}

/// A transformer without its weights. The order of the fields is part of the model digest, and
/// docs/reference/transformer-model.md defines them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Architecture {
    pub(super) output: Output,
    pub(super) vocabulary: usize,
    pub(super) context_length: usize,
    pub(super) width: usize,
    pub(super) heads: usize,
    pub(super) key_heads: usize,
    pub(super) head_size: usize,
    pub(super) hidden: usize,
    pub(super) centered: bool,
    pub(super) post_norm: bool,
    pub(super) gated: bool,
    pub(super) tied: bool,
    pub(super) learned_positions: bool,
    pub(super) activation: Activation,
    pub(super) rope_frequencies: Vec<u64>,
    pub(super) end_tokens: Vec<u32>,
    pub(super) layers: Vec<Layer>,
    pub(super) final_epsilon: i64,
    pub(super) manifest: String,
}

fn within<T: PartialOrd + Display + Copy>(
    name: &str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<()> {
    let (low, high) = range.into_inner();
    require((low..=high).contains(&value), || {
        format!("expected {name} from {low} to {high}, found {value}")
    })
}

fn require(holds: bool, message: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(ProofError::InvalidModel(message())) }
}

impl Architecture {
    /// Parses and validates an architecture.
    ///
    /// # Errors
    /// [`ProofError::InvalidModel`] if it is malformed or exceeds a limit.
    pub fn from_json(json: &[u8]) -> Result<Self> {
        within("the architecture's size in bytes", json.len(), 0..=JSON_BYTES_MAX)?;
        let this: Self = serde_json::from_slice(json)
            .map_err(|error| ProofError::model(format!("malformed architecture: {error}")))?;
        this.check()?;
        Ok(this)
    }

    /// Returns the canonical encoding: compact JSON with the fields in declaration order.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|_| unreachable!("BUG: plain data has JSON"))
    }

    fn check(&self) -> Result<()> {
        within("vocabulary", self.vocabulary, 2..=1 << 18)?;
        within("context_length", self.context_length, 1..=1 << 13)?;
        within("width", self.width, 1..=1 << 11)?;
        within("heads", self.heads, 1..=64)?;
        within("key_heads", self.key_heads, 1..=self.heads)?;
        require(self.heads.is_multiple_of(self.key_heads), || {
            "key_heads must divide heads".into()
        })?;
        within("head_size", self.head_size, 2..=256)?;
        require(self.head_size.is_multiple_of(2), || "head_size must be even".into())?;
        within("hidden", self.hidden, 1..=1 << 14)?;
        within("the number of layers", self.layers.len(), 1..=128)?;
        within("final_epsilon", self.final_epsilon, 1..=1 << 56)?;
        require(self.is_decoder() || !self.tied, || "an encoder has no head to tie".into())?;
        let pairs = self.head_size / 2;
        require([0, pairs].contains(&self.rope_frequencies.len()), || {
            format!("expected 0 or {pairs} rope_frequencies")
        })?;
        for frequency in &self.rope_frequencies {
            within("a RoPE frequency", *frequency, 0..=1 << 50)?;
        }
        within("the number of end_tokens", self.end_tokens.len(), 0..=16)?;
        for token in &self.end_tokens {
            within("an end token", *token as usize, 0..=self.vocabulary - 1)?;
        }
        within("the manifest's length", self.manifest.len(), 0..=1 << 16)?;
        let is_printable = self.manifest.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        require(is_printable, || "the manifest must be printable ASCII".into())?;
        for layer in &self.layers {
            within("attention_epsilon", layer.attention_epsilon, 1..=1 << 56)?;
            within("mlp_epsilon", layer.mlp_epsilon, 1..=1 << 56)?;
            within("query_shift", layer.query_shift, 0..=32)?;
            within("key_shift", layer.key_shift, 0..=32)?;
            within("value_shift", layer.value_shift, 0..=32)?;
            within("score_shift", layer.score_shift, -16..=32)?;
            within("output_shift", layer.output_shift, 0..=32)?;
            within("hidden_shift", layer.hidden_shift, 0..=32)?;
            within("activation_log_step", layer.activation_log_step, ACTIVATION_LOG_STEPS)?;
            within("up_shift", layer.up_shift, 0..=if self.gated { 32 } else { 0 })?;
            within("down_shift", layer.down_shift, 0..=32)?;
        }
        let count = self.tensors().iter().map(|tensor| tensor.len() as u64).sum();
        within("the number of weights", count, 1..=1_u64 << 31)
    }

    pub(super) fn is_decoder(&self) -> bool {
        self.output == Output::Tokens
    }

    /// Returns the number of query heads per key head.
    pub(super) fn group(&self) -> usize {
        self.heads / self.key_heads
    }

    /// Returns the name of the matrix that maps a decoder's last layer to logits.
    pub(super) fn head(&self) -> &'static str {
        if self.tied { "embeddings" } else { "head" }
    }

    /// Returns the keys per key tile and the number of key tiles that a tile of queries attends to.
    pub(super) fn key_tiles(&self, positions: usize, tile: usize) -> (usize, usize) {
        (positions.min(TILE), if self.is_decoder() { tile + 1 } else { positions.div_ceil(TILE) })
    }
}
