//! A channel that runs the verifier without a proof, to count its messages and their products.
//!
//! A hiding proof must commit beforehand to a random *pad* per element, and to their products.

use std::ops::{Add, Sub};

use super::channel::{Channel, Value};
use crate::error::{ProofError, Result};
use crate::extension::Extension;
use crate::transcript::Transcript;

/// The index of a message element, or `None` for a derived value.
#[derive(Clone, Copy)]
pub(super) struct MessageIndex(Option<usize>);

impl Add for MessageIndex {
    type Output = Self;
    fn add(self, _: Self) -> Self {
        Self(None)
    }
}

impl Sub for MessageIndex {
    type Output = Self;
    fn sub(self, _: Self) -> Self {
        Self(None)
    }
}

impl<E> Value<E> for MessageIndex {
    fn public(_: E) -> Self {
        Self(None)
    }

    fn times(&self, _: E) -> Self {
        Self(None)
    }
}

pub(super) struct CountingChannel {
    pub(super) messages: usize,
    pub(super) pairs: Vec<[usize; 2]>,
    transcript: Transcript,
}

impl Default for CountingChannel {
    fn default() -> Self {
        Self { messages: 0, pairs: Vec::new(), transcript: Transcript::new("unused") }
    }
}

impl<E: Extension> Channel<E> for CountingChannel {
    type Value = MessageIndex;

    fn receive(&mut self, _: &'static str, count: usize) -> Result<Vec<MessageIndex>> {
        self.messages += count;
        Ok((self.messages - count..self.messages).map(|index| MessageIndex(Some(index))).collect())
    }

    fn receive_clear(&mut self, _: &'static str, count: usize) -> Result<Vec<E>> {
        Ok(vec![E::ZERO; count])
    }

    fn hides(&self) -> bool {
        true
    }

    fn transcript(&mut self) -> &mut Transcript {
        &mut self.transcript
    }

    /// The structure of a proof does not depend on its challenges.
    fn challenge(&mut self) -> E {
        E::X
    }

    fn product(&mut self, a: &MessageIndex, b: &MessageIndex) -> Result<MessageIndex> {
        let pair = a.0.zip(b.0).ok_or(ProofError::Rejected("BUG: a product of derived values"))?;
        self.pairs.push(pair.into());
        Ok(MessageIndex(None))
    }

    fn require_zero(&mut self, _: &MessageIndex, _: &'static str) -> Result<()> {
        Ok(())
    }
}
