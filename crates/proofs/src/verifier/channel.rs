//! The verifier's Fiat–Shamir channel, which reads and absorbs messages and derives challenges.

use std::ops::{Add, Sub};

use crate::error::{ProofError, Result};
use crate::extension::Extension;
use crate::transcript::Transcript;

/// An operand of the verifier's equations: a plain element or one masked by one-time pads.
pub(crate) trait Value<E>: Clone + Add<Output = Self> + Sub<Output = Self> {
    fn public(element: E) -> Self;
    /// The product with a public element.
    fn times(&self, factor: E) -> Self;
}

impl<E: Extension> Value<E> for E {
    fn public(element: E) -> Self {
        element
    }

    fn times(&self, factor: E) -> Self {
        *self * factor
    }
}

/// Provides prover messages and challenges, and enforces the verifier's equations.
pub(crate) trait Channel<E: Extension> {
    /// The representation of a received element.
    type Value: Value<E>;
    fn receive(&mut self, label: &'static str, count: usize) -> Result<Vec<Self::Value>>;
    /// Reads `count` elements that are not masked by pads.
    fn receive_clear(&mut self, label: &'static str, count: usize) -> Result<Vec<E>>;
    fn hides(&self) -> bool;
    /// Returns the transcript, for forking.
    fn transcript(&mut self) -> &mut Transcript;
    /// A challenge that depends on everything received so far.
    fn challenge(&mut self) -> E;
    /// The product of two received elements (not of sums of them).
    fn product(&mut self, a: &Self::Value, b: &Self::Value) -> Result<Self::Value>;
    /// Requires `value` to be zero. Hiding channels defer the check to the linear test.
    fn require_zero(&mut self, value: &Self::Value, reason: &'static str) -> Result<()>;

    fn receive_one(&mut self, label: &'static str) -> Result<Self::Value> {
        let [value] = self.receive_array(label)?;
        Ok(value)
    }

    fn receive_array<const N: usize>(&mut self, label: &'static str) -> Result<[Self::Value; N]> {
        let values = self.receive(label, N)?;
        values.try_into().map_err(|_| ProofError::Rejected("unexpected message length"))
    }

    fn challenges(&mut self, count: usize) -> Vec<E> {
        (0..count).map(|_| self.challenge()).collect()
    }
}

/// Reads messages in the clear.
pub(crate) struct Reader<'a> {
    pub(crate) transcript: Transcript,
    proof: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(transcript: Transcript, proof: &'a [u8]) -> Self {
        Self { transcript, proof }
    }

    #[cfg(test)]
    pub(crate) fn remaining(&self) -> usize {
        self.proof.len()
    }

    /// Reads `count` bytes without absorbing them into the transcript.
    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8]> {
        let (head, tail) = self
            .proof
            .split_at_checked(count)
            .ok_or(ProofError::Rejected("unexpected end of proof"))?;
        self.proof = tail;
        Ok(head)
    }

    /// The next hash, not added to the transcript.
    pub(crate) fn take_digest(&mut self) -> Option<crate::merkle::Digest> {
        let (head, tail) = self.proof.split_first_chunk()?;
        self.proof = tail;
        Some(*head)
    }

    /// The next hash, added to the transcript.
    pub(crate) fn receive_digest(&mut self, label: &'static str) -> Result<crate::merkle::Digest> {
        let bytes = self.take(32)?;
        self.transcript.absorb(label, bytes);
        bytes.try_into().map_err(|_| ProofError::Rejected("unexpected end of proof"))
    }

    /// Reads and absorbs `count` canonical field elements.
    pub(crate) fn elements<E: Extension>(
        &mut self,
        label: &'static str,
        count: usize,
    ) -> Result<Vec<E>> {
        let bytes = self.take(E::BYTES * count)?;
        self.transcript.absorb(label, bytes);
        let read: Option<Vec<E>> = bytes.chunks_exact(E::BYTES).map(E::read).collect();
        read.ok_or(ProofError::Rejected("non-canonical field element"))
    }

    /// Rejects trailing bytes.
    pub(crate) fn finish(self) -> Result<()> {
        if self.proof.is_empty() {
            Ok(())
        } else {
            Err(ProofError::Rejected("trailing bytes after the proof"))
        }
    }
}

impl<E: Extension> Channel<E> for Reader<'_> {
    type Value = E;

    fn receive(&mut self, label: &'static str, count: usize) -> Result<Vec<E>> {
        self.elements(label, count)
    }

    fn receive_clear(&mut self, label: &'static str, count: usize) -> Result<Vec<E>> {
        self.elements(label, count)
    }

    fn hides(&self) -> bool {
        false
    }

    fn transcript(&mut self) -> &mut Transcript {
        &mut self.transcript
    }

    fn challenge(&mut self) -> E {
        self.transcript.challenge()
    }

    fn challenges(&mut self, count: usize) -> Vec<E> {
        self.transcript.challenges(count)
    }

    fn product(&mut self, a: &E, b: &E) -> Result<E> {
        Ok(*a * *b)
    }

    fn require_zero(&mut self, value: &E, reason: &'static str) -> Result<()> {
        if *value == E::ZERO { Ok(()) } else { Err(ProofError::Rejected(reason)) }
    }
}
