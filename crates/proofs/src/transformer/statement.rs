//! The public statement of a transformer proof.

use super::architecture::{Architecture, TILE};
use crate::error::{ProofError, Result};
use crate::merkle::Digest;
use crate::transcript::Transcript;

/// The largest supported estimate of a proof's committed cells.
pub(super) const CELLS_MAX: usize = 1 << 30;
/// The most tiles of positions in all layers together. Each adds constraints that the verifier
/// builds before it reads the proof, however few cells it has.
const LAYER_TILES_MAX: usize = 1 << 10;

/// A claim about a model's result.
#[derive(Debug, Clone, Copy)]
pub enum Statement<'a> {
    /// Greedy decoding turns `prompt` into `reply`, and stops there.
    Reply {
        /// The prompt's tokens.
        prompt: &'a [u32],
        /// The reply's tokens, including an end token.
        reply: &'a [u32],
        /// The length at which a reply stops without an end token.
        max_tokens: u32,
    },
    /// An encoder maps `tokens` to `output`.
    Embedding {
        /// The input.
        tokens: &'a [u32],
        /// The pooled output.
        output: &'a [i64],
    },
}

fn invalid<T>(message: impl Into<String>) -> Result<T> {
    Err(ProofError::InvalidData(message.into()))
}

impl Architecture {
    pub(super) fn require_decoder(&self, decoder: bool) -> Result<()> {
        match (self.is_decoder(), decoder) {
            (true, false) => invalid("a language model computes replies, not embeddings"),
            (false, true) => invalid("an encoder computes embeddings, not replies"),
            _ => Ok(()),
        }
    }

    /// Checks tokens that end a text of `positions` tokens.
    pub(super) fn check_tokens(&self, tokens: &[u32], positions: usize) -> Result<()> {
        let (context, vocabulary) = (self.context_length, self.vocabulary);
        if tokens.is_empty() {
            return invalid("expected at least one token");
        }
        if positions > context {
            return invalid(format!("{positions} tokens exceed the context length of {context}"));
        }
        match tokens.iter().find(|token| **token as usize >= vocabulary) {
            Some(token) => {
                invalid(format!("token {token} is outside the vocabulary of {vocabulary}"))
            }
            None => Ok(()),
        }
    }

    /// Estimates the cells that a proof commits to, which determine its time and memory.
    ///
    /// # Errors
    /// [`ProofError::InvalidData`] if the proof would exceed a limit.
    pub fn witness_cells(&self, positions: usize, reply_tokens: usize) -> Result<usize> {
        self.check_tokens(&[0], positions.max(reply_tokens))?;
        let layers = self.layers.len();
        let longest = LAYER_TILES_MAX / layers * TILE;
        if positions > longest {
            return invalid(format!(
                "a proof for {layers} layers covers at most {longest} tokens, found {positions}"
            ));
        }
        let (queries, keys) = (self.heads * self.head_size, self.key_heads * self.head_size);
        // The factors approximate how many 16-bit cells `constraints.rs` declares for each value.
        let rope = if self.rope_frequencies.is_empty() { 0 } else { 2 * (queries + keys) };
        let mlp = self.hidden * if self.gated { 5 } else { 3 };
        let advice = 40 + 9 * self.heads;
        let row = 13 * self.width + 6 * queries + 4 * keys + rope + mlp + advice;
        let product = |factors: &[usize]| factors.iter().map(|x| *x as u64).product::<u64>();
        let scores = |tile: usize| {
            let (size, tiles) = self.key_tiles(positions, tile);
            product(&[5, self.heads, size, tiles, (positions - tile * TILE).min(TILE)])
        };
        let layer =
            product(&[positions, row]) + (0..positions.div_ceil(TILE)).map(scores).sum::<u64>();
        let cells = layers as u64 * layer
            + product(&[7, self.width, positions])
            + product(&[2, self.vocabulary, reply_tokens]);
        if cells > CELLS_MAX as u64 {
            return invalid(format!(
                "a proof for {positions} tokens needs {cells} cells, but the limit is {CELLS_MAX}"
            ));
        }
        Ok(cells as usize)
    }
}

impl Statement<'_> {
    /// Returns the tokens that the model runs on. Nothing follows a reply's last token.
    pub(super) fn input(&self) -> Vec<u32> {
        match *self {
            Self::Reply { prompt, reply, .. } => [prompt, &reply[..reply.len() - 1]].concat(),
            Self::Embedding { tokens, .. } => tokens.to_vec(),
        }
    }

    /// Checks everything that needs no proof: sizes, ranges and the stopping rule.
    pub(super) fn check(&self, architecture: &Architecture) -> Result<()> {
        architecture.require_decoder(matches!(self, Self::Reply { .. }))?;
        match *self {
            Self::Reply { prompt, reply, max_tokens } => {
                architecture.check_tokens(prompt, prompt.len())?;
                architecture.check_tokens(reply, prompt.len() + reply.len() - 1)?;
                let end = reply.iter().position(|token| architecture.end_tokens.contains(token));
                if reply.len() > max_tokens as usize || end.is_some_and(|end| end + 1 < reply.len())
                {
                    return invalid("the reply continues after an end token or its token limit");
                }
                if end.is_none() && reply.len() < max_tokens as usize {
                    return invalid(
                        "the reply is truncated: it has no end token and is below its token limit",
                    );
                }
                architecture.witness_cells(prompt.len() + reply.len() - 1, reply.len())?;
            }
            Self::Embedding { tokens, output } => {
                architecture.check_tokens(tokens, tokens.len())?;
                let is_too_large = |value: &i64| value.unsigned_abs() > (tokens.len() as u64) << 15;
                if output.len() != architecture.width || output.iter().any(is_too_large) {
                    return invalid("the embedding does not have the model's size and range");
                }
                architecture.witness_cells(tokens.len(), 0)?;
            }
        }
        Ok(())
    }

    /// Creates a transcript that has absorbed the model digest, the context and the statement.
    pub(super) fn transcript(&self, digest: &Digest, context: &[u8]) -> Transcript {
        let bytes =
            |tokens: &[u32]| tokens.iter().flat_map(|x| x.to_le_bytes()).collect::<Vec<_>>();
        let mut transcript = Transcript::new("maxwell 2026 proof of inference v2");
        transcript.absorb("model", digest);
        transcript.absorb("context", context);
        match *self {
            Self::Reply { prompt, reply, max_tokens } => {
                transcript.absorb("prompt", &bytes(prompt));
                transcript.absorb("greedy reply", &bytes(reply));
                transcript.absorb("max tokens", &max_tokens.to_le_bytes());
            }
            Self::Embedding { tokens, output } => {
                transcript.absorb("tokens", &bytes(tokens));
                let output: Vec<u8> = output.iter().flat_map(|x| x.to_le_bytes()).collect();
                transcript.absorb("embedding", &output);
            }
        }
        transcript
    }
}
