//! The prover's Fiat–Shamir channel. Sending a message also absorbs it into the transcript, so none
//! can be omitted.

use crate::extension::{self, Extension};
use crate::transcript::Transcript;

/// Hooks that let soundness tests simulate a malicious prover. All default to no-ops.
pub(crate) trait Tamper<E>: Sync {
    /// Changes the witness before it is committed.
    fn trace(&mut self, _trace: &mut crate::forward::Trace) {}
    /// Changes message number `nth` (counted from 0 per proof) before it is sent and hashed.
    fn message(&mut self, _label: &'static str, _nth: usize, _elements: &mut Vec<E>) {}
    fn challenge(&mut self, _challenge: E) {}
    /// Changes the pads of a hiding proof after they were drawn, before they are committed to.
    fn pads(&mut self, _pads: &mut Vec<E>) {}
    /// Changes mask rows before commitment: the witness combination and linear test masks, and the
    /// weight masks.
    fn masks(
        &mut self,
        _columns: &mut [Vec<crate::field::F>],
        _weights: &mut [Vec<crate::field::F>],
    ) {
    }
    /// Replaces the randomness of a hiding proof.
    fn seed(&mut self, _seed: &mut crate::random::Seed) {}
    /// Changes the linear test polynomial. The verifier expects `target` at index `tested`.
    fn linear_test_polynomial(&mut self, _polynomial: &mut [E], _tested: usize, _target: E) {}
    /// Changes the codewords of the external commitments' masks before hashing.
    fn mask_words(&mut self, _words: &mut [Vec<crate::field::F>]) {}
    /// Changes codewords (row after row) before they are hashed.
    fn code_words(&mut self, _words: &mut [crate::field::F], _length: usize) {}
    /// Returns whether the hooks leave the proof unmodified.
    fn is_honest(&self) -> bool {
        false
    }
    /// Changes raw bytes (roots, columns, paths) before they are written.
    fn bytes(&mut self, _label: &'static str, _bytes: &mut Vec<u8>) {}
}

pub(crate) struct Honest;
impl<E> Tamper<E> for Honest {
    fn is_honest(&self) -> bool {
        true
    }
}

/// Writes prover messages to the proof and the transcript.
pub(crate) struct Channel<'a, E> {
    pub(crate) transcript: Transcript,
    pub(crate) tamper: &'a mut dyn Tamper<E>,
    pub(crate) proof: Vec<u8>,
    sent: usize,
    /// Remaining one-time pads in message order, or `None` when not hiding.
    pads: Option<std::vec::IntoIter<E>>,
}

impl<'a, E: Extension> Channel<'a, E> {
    pub(crate) fn new(transcript: Transcript, tamper: &'a mut dyn Tamper<E>) -> Self {
        Self { transcript, tamper, proof: Vec::new(), sent: 0, pads: None }
    }

    /// Masks all subsequent messages by adding `pads`.
    pub(crate) fn hide(&mut self, pads: Vec<E>) {
        self.pads = Some(pads.into_iter());
    }

    pub(crate) fn hides(&self) -> bool {
        self.pads.is_some()
    }

    /// Sends field elements, adding one-time pads in hiding mode.
    pub(crate) fn send(&mut self, label: &'static str, mut elements: Vec<E>) {
        if let Some(pads) = &mut self.pads {
            assert!(pads.len() >= elements.len(), "BUG: a message without a pad");
            for (element, pad) in elements.iter_mut().zip(pads) {
                *element += pad;
            }
        }
        self.send_clear(label, elements);
    }

    /// Sends elements without pads. They must be public or already blinded.
    pub(crate) fn send_clear(&mut self, label: &'static str, mut elements: Vec<E>) {
        self.tamper.message(label, self.sent, &mut elements);
        self.sent += 1;
        self.transcript.absorb_elements(label, &elements);
        self.proof.extend(extension::to_bytes(&elements));
    }

    /// Sends raw bytes and absorbs them into the transcript.
    pub(crate) fn send_bytes(&mut self, label: &'static str, bytes: &[u8]) {
        let mut bytes = bytes.to_vec();
        self.tamper.bytes(label, &mut bytes);
        self.transcript.absorb(label, &bytes);
        self.proof.extend_from_slice(&bytes);
    }

    /// Sends bytes without absorbing them. Only for data on which no later challenge must depend.
    pub(crate) fn send_unabsorbed(&mut self, label: &'static str, mut bytes: Vec<u8>) {
        self.tamper.bytes(label, &mut bytes);
        self.proof.extend_from_slice(&bytes);
    }

    pub(crate) fn challenge(&mut self) -> E {
        let challenge = self.transcript.challenge();
        self.tamper.challenge(challenge);
        challenge
    }

    pub(crate) fn challenges(&mut self, count: usize) -> Vec<E> {
        let challenges = self.transcript.challenges(count);
        challenges.iter().for_each(|challenge| self.tamper.challenge(*challenge));
        challenges
    }

    /// Splits off a part of the proof. In hiding mode, it takes the next `pad_count` pads.
    pub(crate) fn fork(&mut self, pad_count: Option<usize>) -> Fork<E> {
        let pads =
            self.pads.as_mut().zip(pad_count).map(|(pads, count)| pads.take(count).collect());
        Fork { transcript: self.transcript.fork(), proof: Vec::new(), pads }
    }

    /// Appends a finished part of the proof.
    pub(crate) fn join(&mut self, fork: Fork<E>) {
        self.transcript.join(fork.transcript);
        self.proof.extend(fork.proof);
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.proof
    }
}

/// A part of a proof that another thread can write.
pub(crate) struct Fork<E> {
    transcript: Transcript,
    proof: Vec<u8>,
    pads: Option<Vec<E>>,
}

impl<E: Extension> Fork<E> {
    pub(crate) fn run<T>(self, work: impl FnOnce(&mut Channel<'_, E>) -> T) -> (Self, T) {
        let mut honest = Honest;
        let mut channel = Channel::new(self.transcript, &mut honest);
        channel.pads = self.pads.map(Vec::into_iter);
        let result = work(&mut channel);
        (Self { transcript: channel.transcript, proof: channel.proof, pads: None }, result)
    }
}
