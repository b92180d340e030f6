//! Memory that is shared with other processes or with Linux, as an array of atomic words.

use std::sync::atomic::{AtomicU32, AtomicU64};

use memmap2::MmapRaw;

/// A shared mapping.
#[derive(Debug)]
pub(crate) struct SharedWords(MmapRaw);

impl SharedWords {
    pub(crate) fn new(map: MmapRaw) -> Self {
        Self(map)
    }

    /// Returns word `index`. Panics if it is out of range.
    #[allow(unsafe_code)]
    pub(crate) fn word(&self, index: usize) -> &AtomicU64 {
        assert!(index < self.0.len() / 8, "shared word out of range");
        // SAFETY: the mapping is page-aligned, so word `index` is in bounds (asserted above) and
        // 8-byte aligned; it lives as long as `self`; every access from any process goes through
        // an atomic, so there is no data race.
        // JUSTIFICATION: memory shared between processes can only be reached by address.
        unsafe { AtomicU64::from_ptr(self.0.as_mut_ptr().cast::<u64>().add(index)) }
    }

    /// Returns the first half of word `index`, which must not be accessed as a whole.
    #[allow(unsafe_code)]
    pub(crate) fn futex(&self, index: usize) -> &AtomicU32 {
        // SAFETY: `word` checks the bounds and the alignment, and all accesses have this size.
        // JUSTIFICATION: a futex has 32 bits.
        unsafe { AtomicU32::from_ptr(self.word(index).as_ptr().cast()) }
    }
}
