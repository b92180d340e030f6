//! Shared-memory table of purses and usage counters. Each process has one slot, which its cell
//! writes and the parent reads.
//!
//! A cell can be killed at any instruction, so each slot is double-buffered with a sequence number.
//! The writer fills the inactive copy and then increments the sequence with one aligned store. The
//! parent therefore always reads a consistent record that is at most one slice old.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use memmap2::MmapOptions;

use crate::error::{KernelError, Result};
use crate::purse::Purse;
use crate::shared_words::SharedWords;

/// Layout version of the mapping.
pub const SLOTS_VERSION: u64 = 3;
const MAGIC: u64 = u64::from_le_bytes(*b"MAXWELL1");
const HEADER_WORDS: usize = 64;
const RECORD_WORDS: usize = 39;
/// Words of a slot: the sequence number, then two records, padded to cache lines.
const SLOT_WORDS: usize = 80;
const LEASE_WORD: usize = 3;
/// Offset of a job's lease epoch within its slot, in words.
const EPOCH_WORD: usize = SLOT_WORDS - 1;
/// Bits of the lease word used for the epoch. The remaining bits hold centuries of milliseconds.
const EPOCH_BITS: u32 = 20;
/// Slots a mapping may hold: 64 MiB of shared memory.
pub const SLOTS_MAX: usize = 100_000;

/// Zero-pads `words` to the record size. The size is checked at compile time.
fn padded<const WORDS: usize>(words: [u64; WORDS]) -> [u64; RECORD_WORDS] {
    const { assert!(WORDS <= RECORD_WORDS) }
    let mut record = [0; RECORD_WORDS];
    record[..WORDS].copy_from_slice(&words);
    record
}

macro_rules! record {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        /// The published state of one process. Every value is stored as a 64-bit word.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[allow(missing_docs)]
        pub struct Record {
            /// Credit balances.
            pub purse: Purse,
            $($(#[$doc])* pub $field: u64,)*
        }

        impl Record {
            fn to_words(self) -> [u64; RECORD_WORDS] {
                let p = self.purse;
                padded([
                    p.free, p.escrow, p.bond, p.funded, p.burned, p.premium, p.rent, p.tax, p.sent,
                    p.returned, p.stake, p.staked, $(self.$field,)*
                ])
            }

            fn from_words(words: &[u64; RECORD_WORDS]) -> Self {
                let mut next = words.iter().copied();
                let mut word = || next.next().unwrap_or(0);
                Self {
                    purse: Purse {
                        free: word(), escrow: word(), bond: word(), funded: word(), burned: word(),
                        premium: word(), rent: word(), tax: word(), sent: word(), returned: word(),
                        stake: word(), staked: word(),
                    },
                    $($field: word(),)*
                }
            }
        }
    };
}

record! {
    /// Process number.
    pid,
    /// See [`state`].
    state,
    energy_uj,
    uncollected_uj,
    rent_unpaid,
    fuel,
    cpu_ns,
    bytes,
    calls,
    slices,
    wins,
    memory_bytes,
    memory_bytes_max,
    memory_byte_ns_low,
    memory_byte_ns_high,
    /// Bits of memory erased on exit.
    erased_bits,
    /// Bytes freed by the guest's allocator.
    freed_bytes,
    /// Bytes released with `discard`.
    discarded_bytes,
    tax_unpaid,
    bid_ppm,
    price_ppm,
    born_ns,
    died_ns,
    stdout_bytes,
    lost_bytes,
    reports,
    /// Time of the next rent check or projected bankruptcy on the cell's clock, in ns; 0 if
    /// unknown.
    bankrupt_ns,
}

/// Values of [`Record::state`].
pub mod state {
    /// The slot is free.
    pub const FREE: u64 = 0;
    /// Created but not yet started.
    pub const CREATED: u64 = 1;
    /// Waiting for a slice.
    pub const READY: u64 = 2;
    /// In a slice.
    pub const RUNNING: u64 = 3;
    /// Sleeping.
    pub const BLOCKED: u64 = 4;
    /// Terminated and fully settled.
    pub const EXITED: u64 = 5;
    /// Cannot afford a slice and pays rent from its runway.
    pub const UNFUNDED: u64 = 6;
    /// Cannot afford a slice and pays rent from its pause reserve.
    pub const PAUSED: u64 = 7;
}

/// The lease under which a node may run cluster jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Lease epoch. Jobs from any other epoch may not run.
    pub epoch: u64,
    /// Expiry time on `CLOCK_BOOTTIME`, in ms.
    pub until_ms: u64,
}

/// The memory-mapped slot table.
#[derive(Debug)]
pub struct Slots {
    map: SharedWords,
    capacity: usize,
    path: PathBuf,
}

impl Slots {
    /// Creates a mapping for `capacity` processes at `path` and reserves its memory.
    ///
    /// # Errors
    /// [`KernelError::Io`] when the file exists, cannot be created, or there is no memory for it.
    pub fn create(path: &Path, capacity: usize) -> Result<Self> {
        if capacity == 0 || capacity > SLOTS_MAX {
            let (value, limit) = (capacity as u64, SLOTS_MAX as u64);
            return Err(KernelError::OverLimit {
                what: "number of processes per node",
                value,
                limit,
            });
        }
        let io = |what| move |source| KernelError::Io { what, path: path.to_owned(), source };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .open(path)
            .map_err(io("failed to create the meters file"))?;
        // Preallocate the file: touching a page that the file system cannot back would raise
        // SIGBUS.
        rustix::fs::fallocate(
            &file,
            rustix::fs::FallocateFlags::empty(),
            0,
            bytes(capacity) as u64,
        )
        .map_err(|errno| io("failed to allocate the meters file")(errno.into()))?;
        let slots = Self::map(&file, capacity, path)?;
        slots.word(0).store(MAGIC, Ordering::Relaxed);
        slots.word(1).store(SLOTS_VERSION, Ordering::Relaxed);
        slots.word(2).store(capacity as u64, Ordering::Release);
        Ok(slots)
    }

    /// Opens a table that the parent created.
    ///
    /// # Errors
    /// [`KernelError::Io`] if it cannot be opened; [`KernelError::Protocol`] if it is corrupt or
    /// has a different version.
    pub fn open(path: &Path) -> Result<Self> {
        let io = |what| move |source| KernelError::Io { what, path: path.to_owned(), source };
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
            .map_err(io("failed to open the meters file"))?;
        let length = file.metadata().map_err(io("failed to read the meters file"))?.len();
        let words = usize::try_from(length).unwrap_or(0) / 8;
        if words < HEADER_WORDS + SLOT_WORDS {
            return Err(KernelError::Protocol(format!(
                "meters file `{}` is truncated",
                path.display()
            )));
        }
        let capacity = (words - HEADER_WORDS) / SLOT_WORDS;
        let slots = Self::map(&file, capacity, path)?;
        let header =
            [slots.word(0), slots.word(1), slots.word(2)].map(|w| w.load(Ordering::Acquire));
        if header != [MAGIC, SLOTS_VERSION, capacity as u64] {
            let shown = path.display();
            return Err(KernelError::Protocol(format!(
                "meters file `{shown}` is corrupt or has an unsupported version"
            )));
        }
        Ok(slots)
    }

    fn map(file: &File, capacity: usize, path: &Path) -> Result<Self> {
        let map = MmapOptions::new().len(bytes(capacity)).map_raw(file).map_err(|source| {
            KernelError::Io { what: "failed to map the meters file", path: path.to_owned(), source }
        })?;
        Ok(Self { map: SharedWords::new(map), capacity, path: path.to_owned() })
    }

    /// Returns the number of slots.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns the path of the backing file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn word(&self, index: usize) -> &AtomicU64 {
        self.map.word(index)
    }

    pub(crate) fn prefetch(&self, slot: usize) {
        if slot < self.capacity {
            let base = HEADER_WORDS + slot * SLOT_WORDS;
            (0..SLOT_WORDS).step_by(8).for_each(|word| prefetch(self.word(base + word)));
        }
    }

    /// Returns the node's cluster lease, or `None` if none was set.
    #[must_use]
    pub fn lease(&self) -> Option<Lease> {
        let word = self.word(LEASE_WORD).load(Ordering::Relaxed);
        let epoch = word & ((1 << EPOCH_BITS) - 1);
        (word != 0).then_some(Lease { epoch, until_ms: word >> EPOCH_BITS })
    }

    /// Sets the node's lease. Only the parent may call this. Epochs wrap modulo 1,048,575.
    pub fn set_lease(&self, epoch: u64, until_ms: u64) {
        self.word(LEASE_WORD)
            .store(until_ms << EPOCH_BITS | encode_epoch(epoch), Ordering::Relaxed);
    }

    /// Returns the lease epoch of the process in `slot`, or 0 if it is not a cluster job.
    #[must_use]
    pub fn epoch(&self, slot: usize) -> u64 {
        self.word(HEADER_WORDS + slot * SLOT_WORDS + EPOCH_WORD).load(Ordering::Relaxed)
    }

    /// Sets the lease epoch of the process in `slot`. Only the parent may call this.
    pub fn set_epoch(&self, slot: usize, epoch: u64) {
        let word = if epoch == 0 { 0 } else { encode_epoch(epoch) };
        self.word(HEADER_WORDS + slot * SLOT_WORDS + EPOCH_WORD).store(word, Ordering::Relaxed);
    }

    /// Publishes `record` in `slot`. Only the slot's own cell may call it.
    pub fn publish(&self, slot: usize, record: &Record) {
        let base = HEADER_WORDS + slot * SLOT_WORDS;
        let sequence = self.word(base);
        let next = sequence.load(Ordering::Relaxed).wrapping_add(1);
        // Order the stores below after the previous sequence update. A reader that sees any of them
        // then also sees that update after its own fence, and retries.
        fence(Ordering::Release);
        let copy = base + copy_offset(next);
        for (offset, word) in record.to_words().into_iter().enumerate() {
            self.word(copy + offset).store(word, Ordering::Relaxed);
        }
        sequence.store(next, Ordering::Release);
    }

    /// Returns the latest consistent record in `slot`, or `None` if the slot is out of range.
    #[must_use]
    pub fn read(&self, slot: usize) -> Option<Record> {
        if slot >= self.capacity {
            return None;
        }
        let base = HEADER_WORDS + slot * SLOT_WORDS;
        let sequence = self.word(base);
        // A writer publishes at most every few hundred nanoseconds, a read takes tens.
        for _ in 0..1_000_000 {
            let before = sequence.load(Ordering::Acquire);
            let copy = base + copy_offset(before);
            let mut words = [0; RECORD_WORDS];
            for (offset, word) in words.iter_mut().enumerate() {
                *word = self.word(copy + offset).load(Ordering::Relaxed);
            }
            fence(Ordering::Acquire);
            if sequence.load(Ordering::Relaxed) == before {
                return Some(Record::from_words(&words));
            }
        }
        None
    }
}

/// Prefetches every cache line of `value` without blocking.
#[allow(unsafe_code)]
pub(crate) fn prefetch<T>(value: &T) {
    #[cfg(target_arch = "x86_64")]
    for offset in (0..size_of::<T>().max(1)).step_by(64) {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        let line = std::ptr::from_ref(value).cast::<i8>().wrapping_add(offset);
        // SAFETY: a prefetch is a hint: it reads and writes no memory, raises no fault for any
        // address, and these addresses lie within a live object. SSE is part of every x86-64.
        // JUSTIFICATION: no safe form exists, and the slice loop waits for memory most of its time.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(line) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = value;
}

/// Maps an epoch to its stored form, which is never 0.
fn encode_epoch(epoch: u64) -> u64 {
    epoch % ((1 << EPOCH_BITS) - 1) + 1
}

fn bytes(capacity: usize) -> usize {
    (HEADER_WORDS + capacity * SLOT_WORDS) * 8
}

fn copy_offset(sequence: u64) -> usize {
    1 + if sequence & 1 == 0 { 0 } else { RECORD_WORDS }
}

#[cfg(test)]
mod tests {
    use super::*;

    const _: () = assert!(2 * RECORD_WORDS < EPOCH_WORD);

    fn record(seed: u64) -> Record {
        let purse = Purse { funded: seed, free: seed, ..Purse::default() };
        Record { purse, pid: seed, energy_uj: seed, bankrupt_ns: seed, ..Record::default() }
    }

    #[test]
    fn published_record_round_trips() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("slots");
        let slots = Slots::create(&path, 3).unwrap();
        let other = Slots::open(&path).unwrap();
        slots.publish(2, &record(7));
        assert_eq!(other.read(2), Some(record(7)));
        assert_eq!(other.read(1), Some(Record::default()));
        assert_eq!(other.read(3), None);
    }

    /// A reader never sees a partial record while another thread publishes continuously.
    #[test]
    fn a_record_is_never_torn() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("slots");
        let writer = Slots::create(&path, 1).unwrap();
        let reader = Slots::open(&path).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || (1..200_000).for_each(|seed| writer.publish(0, &record(seed))));
            for _ in 0..100_000 {
                let seen = reader.read(0).unwrap();
                assert_eq!(seen, record(seen.pid));
            }
        });
    }

    #[test]
    fn truncated_and_invalid_files_are_rejected() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("slots");
        std::fs::write(&path, b"short").unwrap();
        assert!(matches!(Slots::open(&path), Err(KernelError::Protocol(_))));
        std::fs::write(&path, vec![0; bytes(1)]).unwrap();
        assert!(matches!(Slots::open(&path), Err(KernelError::Protocol(_))));
        assert!(matches!(Slots::create(&path, 1), Err(KernelError::Io { .. })));
    }
}
