//! Randomness for hiding proofs: one BLAKE3 output stream per label, keyed with a secret seed.

use crate::extension::Extension;
use crate::field::F;
use crate::merkle::SALT;

/// The 32-byte secret from which a commitment or proof derives all its randomness.
pub type Seed = [u8; 32];

/// Reads a fresh seed from the operating system.
///
/// # Errors
/// [`crate::ProofError::InvalidData`] if OS randomness is unavailable, for example early in boot.
pub fn fresh_seed() -> crate::Result<Seed> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_err(|error| {
        crate::ProofError::InvalidData(format!("failed to get random bytes from the OS: {error}"))
    })?;
    Ok(seed)
}

/// Derives Merkle leaf salts on demand.
#[derive(Clone)]
pub(crate) struct Salts(blake3::Hasher);

impl Salts {
    pub(crate) fn new(seed: &Seed, label: &str) -> Self {
        let mut hasher = blake3::Hasher::new_keyed(seed);
        hasher.update(label.as_bytes());
        Self(hasher)
    }

    /// Writes a salt at the start of each `width`-byte leaf, beginning with leaf index `first`.
    pub(crate) fn fill(&self, first: usize, leaves: &mut [u8], width: usize) {
        const RUN: usize = 32;
        let mut stream = self.0.finalize_xof();
        stream.set_position((first * SALT) as u64);
        for run in leaves.chunks_mut(RUN * width) {
            let mut salts = [[0; SALT]; RUN];
            stream.fill(salts.as_flattened_mut());
            for (leaf, salt) in run.chunks_exact_mut(width).zip(&salts) {
                leaf[..SALT].copy_from_slice(salt);
            }
        }
    }

    pub(crate) fn of(&self, leaf: usize) -> [u8; SALT] {
        let mut salt = [0; SALT];
        self.fill(leaf, &mut salt, SALT);
        salt
    }
}

/// A deterministic stream of uniform field elements.
pub(crate) struct FieldRng {
    stream: blake3::OutputReader,
    buffer: Box<[u8; 1024]>,
    used: usize,
}

impl FieldRng {
    pub(crate) fn new(seed: &Seed, label: &str) -> Self {
        let stream = blake3::Hasher::new_keyed(seed).update(label.as_bytes()).finalize_xof();
        Self { stream, buffer: Box::new([0; 1024]), used: 1024 }
    }

    /// The next element; exactly uniform, since words at or above the modulus are skipped.
    pub(crate) fn element(&mut self) -> F {
        loop {
            if self.used == self.buffer.len() {
                self.stream.fill(&mut *self.buffer);
                self.used = 0;
            }
            let mut word = [0; 8];
            word.copy_from_slice(&self.buffer[self.used..self.used + 8]);
            self.used += 8;
            if let Some(element) = F::from_canonical(u64::from_le_bytes(word)) {
                return element;
            }
        }
    }

    pub(crate) fn elements(&mut self, count: usize) -> Vec<F> {
        (0..count).map(|_| self.element()).collect()
    }

    /// The first elements of a stream.
    pub(crate) fn take(mut self, count: usize) -> Vec<F> {
        self.elements(count)
    }

    pub(crate) fn extension<E: Extension>(&mut self) -> E {
        E::from_fn(|_| self.element())
    }
}
