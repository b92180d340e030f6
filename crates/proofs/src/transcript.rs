//! The Fiat–Shamir transcript: a hash chain over all public data and prover messages.
//!
//! Each challenge is the BLAKE3 hash of the messages since the last challenge, keyed with the
//! previous state. Labels and lengths are included, so the encoding is injective. The hash is
//! deliberately non-algebraic: the attack on Fiat–Shamir GKR by Khovratovich, Rothblum and
//! Soukhanov (2025) needs a model that can compute it.

use crate::extension::{self, Extension};
use crate::field::F;

/// The running transcript of one proof.
#[derive(Clone)]
pub struct Transcript {
    state: [u8; 32],
    pending: Vec<u8>,
    /// Makes challenges independent of messages, for the zero-knowledge simulator.
    #[cfg(test)]
    programmed: bool,
}

impl Transcript {
    /// Starts the transcript of a protocol.
    #[must_use]
    pub fn new(protocol: &str) -> Self {
        Self {
            state: blake3::derive_key(protocol, b"transcript"),
            pending: Vec::new(),
            #[cfg(test)]
            programmed: false,
        }
    }

    /// A transcript whose challenges are known beforehand.
    #[cfg(test)]
    pub(crate) fn programmed(protocol: &str) -> Self {
        Self { programmed: true, ..Self::new(protocol) }
    }

    /// Absorbs a message together with its label and length.
    pub fn absorb(&mut self, label: &str, message: &[u8]) {
        for part in [label.as_bytes(), message] {
            self.pending.extend_from_slice(&(part.len() as u64).to_le_bytes());
            self.pending.extend_from_slice(part);
        }
    }

    /// Absorbs field elements.
    pub fn absorb_elements<E: Extension>(&mut self, label: &str, elements: &[E]) {
        self.absorb(label, &extension::to_bytes(elements));
    }

    /// Advances the chain over everything pending and fills `buffer` with pseudo-random bytes, in one
    /// read because each read compresses again. The first 32 become the state; returns the others.
    fn squeeze<'a>(&mut self, buffer: &'a mut [u8]) -> &'a [u8] {
        #[cfg(test)]
        if self.programmed {
            self.pending.clear();
        }
        blake3::Hasher::new_keyed(&self.state).update(&self.pending).finalize_xof().fill(buffer);
        self.pending.clear();
        let (state, rest) = buffer.split_at(self.state.len());
        self.state.copy_from_slice(state);
        rest
    }

    /// Derives an independent transcript that depends on everything absorbed so far.
    pub(crate) fn fork(&mut self) -> Self {
        let mut state = [0; 32];
        state.copy_from_slice(self.squeeze(&mut [0; 64]));
        Self { state, ..self.clone() }
    }

    /// Absorbs everything that a fork has absorbed.
    pub(crate) fn join(&mut self, mut fork: Self) {
        fork.squeeze(&mut [0; 32]);
        self.absorb("fork", &fork.state);
    }

    /// A uniform challenge in E that depends on everything absorbed so far.
    pub fn challenge<E: Extension>(&mut self) -> E {
        element(self.squeeze(&mut [0; 128][..32 + 16 * E::DEGREE]))
    }

    /// Several independent challenges.
    pub fn challenges<E: Extension>(&mut self, count: usize) -> Vec<E> {
        let mut buffer = vec![0; 32 + 16 * E::DEGREE * count];
        self.squeeze(&mut buffer).chunks(16 * E::DEGREE).map(element).collect()
    }

    /// Draws `count` independent uniform positions below `2^log_size`, then sorts and deduplicates.
    pub fn positions(&mut self, count: usize, log_size: u32) -> Vec<usize> {
        let (mut buffer, mask) = (vec![0; 32 + 4 * count], (1_u32 << log_size) - 1);
        let words = self.squeeze(&mut buffer).as_chunks().0.iter();
        let mut positions: Vec<usize> =
            words.map(|word| (u32::from_le_bytes(*word) & mask) as usize).collect();
        positions.sort_unstable();
        positions.dedup();
        positions
    }
}

/// 128 bits modulo p per coordinate: within a factor 1 ± 2^−64 of uniform.
fn element<E: Extension>(bytes: &[u8]) -> E {
    E::from_fn(|index| F::from_u128(u128::from_le_bytes(bytes.as_chunks().0[index])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::Cubic as E;

    fn after(messages: &[(&str, &[u8])]) -> E {
        let mut transcript = Transcript::new("test");
        for (label, message) in messages {
            transcript.absorb(label, message);
        }
        transcript.challenge()
    }

    /// Moving a byte between label and message, or between messages, changes the challenge.
    #[test]
    fn framing_is_injective() {
        let all = [
            after(&[("a", b"bc")]),
            after(&[("ab", b"c")]),
            after(&[("a", b"b"), ("", b"c")]),
            after(&[("a", b"bc"), ("", b"")]),
            after(&[]),
        ];
        for (i, a) in all.iter().enumerate() {
            assert!(all[i + 1..].iter().all(|b| a != b));
        }
    }

    #[test]
    fn challenges_chain() {
        let mut transcript = Transcript::new("test");
        let first: E = transcript.challenge();
        assert_ne!(first, transcript.challenge());
        assert_ne!(first, Transcript::new("other").challenge());
        let positions = transcript.positions(148, 9);
        assert!(positions.windows(2).all(|w| w[0] < w[1]) && positions.iter().all(|p| *p < 512));
    }
}
