//! The contents of a prediction stream and the mapping from its bytes to outcome indices.

use std::path::Path;

use crate::error::{KernelError, Result};

/// Maximum stream size, in bytes.
pub const STREAM_BYTES_MAX: u64 = 64 << 20;
const NO_OUTCOME: u16 = u16::MAX;

/// A stream's symbols, one byte each.
#[derive(Debug)]
pub struct SymbolStream {
    bytes: Vec<u8>,
    outcome: Box<[u16; 256]>,
    outcomes: usize,
}

impl SymbolStream {
    /// Creates a stream over `alphabet`, which lists the symbols in outcome order. An empty
    /// alphabet means all 256 byte values.
    ///
    /// # Errors
    /// [`KernelError::Protocol`] if the alphabet has only one symbol or a duplicate, a byte is not
    /// in the alphabet, or the stream is too long.
    pub fn new(bytes: Vec<u8>, alphabet: &[u8]) -> Result<Self> {
        let bad = |what: String| Err(KernelError::Protocol(what));
        if bytes.len() as u64 > STREAM_BYTES_MAX {
            return bad(format!("a stream of {} bytes", bytes.len()));
        }
        let all: Vec<u8> = (0..=u8::MAX).collect();
        let alphabet = if alphabet.is_empty() { &all } else { alphabet };
        let mut outcome = Box::new([NO_OUTCOME; 256]);
        for (&symbol, index) in alphabet.iter().zip(0..) {
            if outcome[usize::from(symbol)] != NO_OUTCOME {
                return bad(format!("symbol {symbol} twice in an alphabet"));
            }
            outcome[usize::from(symbol)] = index;
        }
        if alphabet.len() < 2 {
            return bad("an alphabet of fewer than two symbols".to_owned());
        }
        if let Some(index) = bytes.iter().position(|&b| outcome[usize::from(b)] == NO_OUTCOME) {
            return bad(format!("byte {} at {index} is not in the alphabet", bytes[index]));
        }
        Ok(Self { bytes, outcome, outcomes: alphabet.len() })
    }

    /// Loads a stream from a file.
    ///
    /// # Errors
    /// [`KernelError::Io`], or any error of [`SymbolStream::new`].
    pub fn read(path: &Path, alphabet: &[u8]) -> Result<Self> {
        let bytes = std::fs::read(path).map_err(|source| KernelError::Io {
            what: "cannot read a stream",
            path: path.to_owned(),
            source,
        })?;
        Self::new(bytes, alphabet)
    }

    /// Returns the raw symbols that guests observe.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the alphabet size.
    #[must_use]
    pub fn outcomes(&self) -> usize {
        self.outcomes
    }

    /// Returns the outcome index of the symbol at `position`, which must be in bounds.
    #[must_use]
    pub fn outcome(&self, position: usize) -> usize {
        usize::from(self.outcome[usize::from(self.bytes[position])])
    }
}
