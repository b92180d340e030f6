//! A WASI preview 1 implementation on top of `cap-std`, charged per call and per byte.
//!
//! A guest gets arguments, environment variables, stdio, two clocks, random bytes and its
//! configured directories, in which it can open only regular files and directories. Blocking calls
//! (`poll_oneoff`, `sched_yield` and stdio with a slow peer) return a [`Pause`] to the scheduler
//! instead of blocking the thread. The exception is relayed stdin in deterministic mode, where
//! virtual time stops until the data arrives.
//!
//! # Isolation
//! Every pointer is checked against the guest's memory (`EFAULT`; no alignment is required).
//! `cap-std` resolves every path beneath its preopen (`EPERM` on escape). Every guest-supplied size
//! is bounded by [`limits`], which also bounds host allocations. One call transfers at most
//! [`limits::CALL_BYTES_MAX`].
//!
//! # Deterministic mode
//! With [`WasiConfig::deterministic`] and [`RandomSource::Seeded`], everything a guest observes
//! depends only on its inputs. File times, device IDs and link counts are constants, inode numbers
//! are hashes of guest paths, and directory sizes are 0. Listings are sorted by name in every mode.
//!
//! # Differences from other runtimes
//! - Above 1 MiB, reads and writes are short and `random_get` returns `EINVAL`.
//! - `fd_sync` and `fd_datasync` succeed without flushing, which would stall the cell.
//! - Rights are reported but not stored, so `fd_fdstat_set_rights` returns `ENOTSUP`. Read-only
//!   preopens are enforced (`EROFS`).
//! - A closed stdio descriptor is not reused by the next open, but can be the target of
//!   `fd_renumber`. Any other closed target gives `EBADF`.
//! - There are no sockets: `sock_*` returns `EBADF` for a closed descriptor and `ENOTSOCK` for an
//!   open one. `proc_raise` returns `ENOSYS`. [`WasiContext::unsupported`] lists such calls.
//! - A guest can create relative symbolic links. It cannot escape its preopen through them, but
//!   they can point anywhere on the host, so host programs must not follow them.

mod args;
mod clocks;
mod context;
mod descriptors;
mod directories;
mod errno;
mod files;
mod input;
pub mod limits;
mod linker;
mod memory;
mod metadata;
mod output;
mod paths;
mod poll;
mod process;
mod random;
mod read_write;
mod streams;
mod unsupported;

use std::path::PathBuf;

use wasmtime::{Caller, Memory};

use crate::guest_suspend::{Pause, PauseFuture};

pub use context::{WasiContext, WasiError};
pub use input::{Input, RELAY_BYTES_MAX, Relay};
pub use linker::add_to_linker;
pub use output::{OutputChunk, OutputQueue, Stream};
pub use process::Exit;

/// Per-process services that WASI calls need. Implemented by the store's data.
pub trait WasiView: Send + 'static {
    /// The process's files, arguments, environment, output and randomness.
    fn wasi(&mut self) -> &mut WasiContext;
    /// Charges one host call that moved `bytes` between guest and host.
    fn charge(&mut self, bytes: u64);
    /// Returns the cached `memory` export, if available, to avoid a lookup by name.
    fn cached_memory(&self) -> Option<Memory> {
        None
    }
    /// Records the wall time of a host call that may have waited for disk I/O.
    fn record_host_time(&mut self, ns: u64) {
        let _ = ns;
    }
    /// The guest's monotonic clock, ns.
    fn monotonic_ns(&mut self) -> u64;
    /// The guest's wall clock, ns since 1970-01-01.
    fn realtime_ns(&mut self) -> u64;
    /// Returns a future that suspends the guest. It must be awaited without borrowing the store.
    fn pause(&mut self, pause: Pause) -> PauseFuture;
    /// Called before a guest waits for longer than the rest of its slice.
    fn before_wait(caller: &mut Caller<'_, Self>)
    where
        Self: Sized,
    {
        let _ = caller;
    }
}

/// Configuration for a [`WasiContext`].
#[derive(Clone, Debug)]
pub struct WasiConfig {
    /// Arguments; the first is the program's name.
    pub args: Vec<String>,
    /// Environment variables, in the order in which the guest sees them.
    pub env: Vec<(String, String)>,
    /// Preopened directories, assigned descriptors 3, 4, ….
    pub preopens: Vec<Preopen>,
    /// Source of standard input.
    pub stdin: Input,
    /// Source of bytes for `random_get`.
    pub random: RandomSource,
    /// Output buffered before the guest's writes block, in bytes.
    pub output_bytes_max: usize,
    /// Lifetime quota for file writes in bytes, counting [`limits::ENTRY_BYTES`] per created entry.
    /// Exceeding it gives `EDQUOT`.
    pub disk_bytes_max: u64,
    /// Descriptors that may be open at once, stdio and preopens included; at most
    /// [`limits::OPEN_FILES_MAX`].
    pub open_files_max: usize,
    /// Whether to mask host-dependent file metadata: times, inode numbers, device IDs and link
    /// counts.
    pub deterministic: bool,
}

impl Default for WasiConfig {
    /// No arguments, no files, an empty standard input, random bytes of the operating system.
    fn default() -> Self {
        Self {
            args: Vec::new(),
            env: Vec::new(),
            preopens: Vec::new(),
            stdin: Input::default(),
            random: RandomSource::Os,
            output_bytes_max: limits::OUTPUT_BYTES_DEFAULT,
            disk_bytes_max: limits::DISK_BYTES_DEFAULT,
            open_files_max: limits::OPEN_FILES_MAX,
            deterministic: false,
        }
    }
}

/// A host directory preopened for a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preopen {
    /// Path inside the guest, such as `/` or `/data`.
    pub guest_path: String,
    /// The directory on the host; it must exist.
    pub host_path: PathBuf,
    /// Whether modifications beneath the directory fail with `EROFS`.
    pub read_only: bool,
}

/// Where a guest's random bytes come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RandomSource {
    /// ChaCha20 with a fixed key, for deterministic mode.
    Seeded([u8; 32]),
    /// A ChaCha20 stream keyed once by the operating system.
    Os,
}
