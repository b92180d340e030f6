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

    /// Advances the chain over everything pending and opens a stream of pseudo-random bytes.
    fn squeeze(&mut self) -> blake3::OutputReader {
        #[cfg(test)]
        if self.programmed {
            self.pending.clear();
        }
        let mut stream =
            blake3::Hasher::new_keyed(&self.state).update(&self.pending).finalize_xof();
        self.pending.clear();
        stream.fill(&mut self.state);
        stream
    }

    /// Derives an independent transcript that depends on everything absorbed so far.
    pub(crate) fn fork(&mut self) -> Self {
        let mut stream = self.squeeze();
        let mut fork = self.clone();
        stream.fill(&mut fork.state);
        fork
    }

    /// Absorbs everything that a fork has absorbed.
    pub(crate) fn join(&mut self, mut fork: Self) {
        fork.squeeze();
        self.absorb("fork", &fork.state);
    }

    /// A uniform challenge in E that depends on everything absorbed so far.
    pub fn challenge<E: Extension>(&mut self) -> E {
        element(&mut self.squeeze())
    }

    /// Several independent challenges.
    pub fn challenges<E: Extension>(&mut self, count: usize) -> Vec<E> {
        let mut stream = self.squeeze();
        (0..count).map(|_| element(&mut stream)).collect()
    }

    /// Draws `count` independent uniform positions below `2^log_size`, then sorts and deduplicates.
    pub fn positions(&mut self, count: usize, log_size: u32) -> Vec<usize> {
        let mut stream = self.squeeze();
        let mask = (1_u32 << log_size) - 1;
        let mut positions: Vec<usize> = (0..count)
            .map(|_| {
                let mut bytes = [0; 4];
                stream.fill(&mut bytes);
                (u32::from_le_bytes(bytes) & mask) as usize
            })
            .collect();
        positions.sort_unstable();
        positions.dedup();
        positions
    }
}

/// 128 bits modulo p per coordinate: within a factor 1 ± 2^−64 of uniform.
fn element<E: Extension>(stream: &mut blake3::OutputReader) -> E {
    E::from_fn(|_| {
        let mut bytes = [0; 16];
        stream.fill(&mut bytes);
        F::from_u128(u128::from_le_bytes(bytes))
    })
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
