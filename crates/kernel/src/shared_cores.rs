//! Shared memory through which each cell's Wasm guests bid against commands for their core.
//!
//! A cell writes its guests' combined bid, and the command cell writes whether they may run. Both
//! expire unless they are renewed, so neither side waits for a cell that has crashed.

use std::fs::OpenOptions;
use std::path::Path;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use memmap2::MmapOptions;
use rustix::thread::futex;

use crate::clock::monotonic_ns;
use crate::error::{KernelError, Result};
use crate::shared_words::SharedWords;

/// Words per core. `python/maxwell/engine/cells/shared_memory.py` allocates them.
const CORE_WORDS: usize = 8;
const BID: usize = 0;
const BID_EXPIRY: usize = 1;
const USED_NS: usize = 2;
const ACCESS: usize = 3;
const ACCESS_EXPIRY: usize = 4;
/// Lifetime of a bid or a decision, in ns. It must exceed the longest Wasm slice.
const LIFETIME_NS: u64 = 300_000_000;

const OPEN: u32 = 0;
const TAKEN: u32 = 1;
const SHARED: u32 = 2;

/// Whether a cell's guests may use their core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// No command is running on the node.
    Open,
    /// The guests may run, but commands can outbid them at any time.
    Shared {
        /// The price at which they won the core, in ppm of their bid; 0 if there was no premium.
        price_ppm: u32,
    },
    /// A command has won the core.
    Taken,
}

/// The mapping.
#[derive(Debug)]
pub struct SharedCores(SharedWords);

impl SharedCores {
    /// Maps the file that the parent allocated for `count` cores.
    ///
    /// # Errors
    /// [`KernelError::Io`] if it cannot be mapped; [`KernelError::Protocol`] if it is too short.
    pub fn open(path: &Path, count: usize) -> Result<Self> {
        let what = "failed to map the core allocation file";
        let io = |source| KernelError::Io { what, path: path.to_owned(), source };
        let file = OpenOptions::new().read(true).write(true).open(path).map_err(io)?;
        let map = MmapOptions::new().map_raw(&file).map_err(io)?;
        if map.len() < count * CORE_WORDS * 8 {
            return Err(KernelError::Protocol("the core allocation file is too short".to_owned()));
        }
        Ok(Self(SharedWords::new(map)))
    }

    /// Submits or withdraws the guests' bid, given as `Quote::log_rate`.
    pub fn set_bid(&self, core: usize, log_rate: Option<u32>) {
        self.renew(core, BID_EXPIRY);
        let bid = log_rate.map_or(0, |log_rate| u64::from(log_rate) + 1);
        self.0.word(core * CORE_WORDS + BID).store(bid, Release);
    }

    /// Returns the guests' bid, if any of them is runnable.
    #[must_use]
    pub fn bid(&self, core: usize) -> Option<u32> {
        let log_rate = self.0.word(core * CORE_WORDS + BID).load(Acquire).checked_sub(1)?;
        u32::try_from(log_rate).ok().filter(|_| self.is_current(core, BID_EXPIRY))
    }

    /// Publishes the guests' cumulative CPU time, in ns.
    pub fn set_used_ns(&self, core: usize, ns: u64) {
        self.0.word(core * CORE_WORDS + USED_NS).store(ns, Relaxed);
    }

    /// Returns the guests' cumulative CPU time, in ns.
    #[must_use]
    pub fn used_ns(&self, core: usize) -> u64 {
        self.0.word(core * CORE_WORDS + USED_NS).load(Relaxed)
    }

    /// Tells a cell whether its guests may run, and wakes it if it is waiting.
    pub fn set_access(&self, core: usize, access: Access) {
        self.renew(core, ACCESS_EXPIRY);
        let value = match access {
            Access::Open => OPEN,
            Access::Taken => TAKEN,
            Access::Shared { price_ppm } => SHARED.saturating_add(price_ppm),
        };
        let word = self.0.futex(core * CORE_WORDS + ACCESS);
        if word.swap(value, Release) == TAKEN && value != TAKEN {
            let _ = futex::wake(word, futex::Flags::empty(), 1);
        }
    }

    /// Returns whether the guests may run.
    #[must_use]
    pub fn access(&self, core: usize) -> Access {
        match self.0.futex(core * CORE_WORDS + ACCESS).load(Acquire) {
            value if value == OPEN || !self.is_current(core, ACCESS_EXPIRY) => Access::Open,
            TAKEN => Access::Taken,
            value => Access::Shared { price_ppm: value - SHARED },
        }
    }

    /// Sleeps while a command has the core, for at most `timeout_ns`.
    pub fn wait_while_taken(&self, core: usize, timeout_ns: u32) {
        let timeout = futex::Timespec { tv_sec: 0, tv_nsec: timeout_ns.into() };
        let word = self.0.futex(core * CORE_WORDS + ACCESS);
        let _ = futex::wait(word, futex::Flags::empty(), TAKEN, Some(&timeout));
    }

    fn renew(&self, core: usize, expiry: usize) {
        self.0.word(core * CORE_WORDS + expiry).store(monotonic_ns() + LIFETIME_NS, Relaxed);
    }

    fn is_current(&self, core: usize, expiry: usize) -> bool {
        monotonic_ns() < self.0.word(core * CORE_WORDS + expiry).load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bids_and_decisions_of_a_crashed_cell_expire() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(SharedCores::open(file.path(), 2).is_err());
        file.as_file().set_len(128).unwrap();
        let cores = SharedCores::open(file.path(), 2).unwrap();
        let expire_at = |ns| {
            for expiry in [BID_EXPIRY, ACCESS_EXPIRY] {
                cores.0.word(CORE_WORDS + expiry).store(ns, Relaxed);
            }
        };
        cores.set_bid(1, Some(0));
        cores.set_access(1, Access::Taken);
        expire_at(u64::MAX);
        assert_eq!((cores.bid(0), cores.access(0)), (None, Access::Open));
        assert_eq!((cores.bid(1), cores.access(1)), (Some(0), Access::Taken));
        expire_at(0);
        assert_eq!((cores.bid(1), cores.access(1)), (None, Access::Open));
    }
}
