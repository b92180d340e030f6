//! Per-process WASI state: arguments, environment, descriptors and disk quota.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use cap_std::fs::Dir;
use rand_chacha::ChaCha20Rng;
use rustix::fs::OFlags;
use thiserror::Error;

use super::args::StringTable;
use super::descriptors::{Descriptor, Descriptors, Directory};
use super::errno::Errno;
use super::input::Stdin;
use super::metadata::SyntheticInode;
use super::output::{OutputQueue, Stream};
use super::unsupported::Unsupported;
use super::{Preopen, WasiConfig, limits, random};

/// An error creating a [`WasiContext`]. Nothing is left open or changed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum WasiError {
    /// A preopened directory cannot be opened. Create it, or correct its path or permissions.
    #[error("cannot open the directory {host_path} for the guest's {guest_path}: {source}")]
    Preopen {
        /// The directory on the host.
        host_path: PathBuf,
        /// Path inside the guest.
        guest_path: String,
        /// The underlying OS error.
        source: io::Error,
    },
    /// A preopen's guest path is empty, too long, duplicated or contains NUL. Give each directory a
    /// unique, valid path.
    #[error("the guest path {guest_path:?} is empty, too long, used twice or holds a NUL")]
    GuestPath {
        /// The rejected path.
        guest_path: String,
    },
    /// Arguments or environment variables hold a NUL, or together exceed
    /// [`limits::STRINGS_BYTES_MAX`]. Pass large inputs in files.
    #[error("{what} hold a NUL or exceed {bytes_max} bytes in all")]
    Strings {
        /// `arguments` or `environment variables`.
        what: &'static str,
        /// The size limit, in bytes.
        bytes_max: usize,
    },
    /// Standard streams and preopens need more descriptors than `open_files_max`, or it exceeds
    /// [`limits::OPEN_FILES_MAX`]. Raise it, or preopen fewer directories.
    #[error("{needed} descriptors are needed; open_files_max is {open_files_max}, at most {limit}")]
    OpenFiles {
        /// Descriptors required for stdio and preopens.
        needed: usize,
        /// The configured limit.
        open_files_max: usize,
        /// The hard limit.
        limit: usize,
    },
    /// The standard input file cannot be opened. Correct its path or permissions.
    #[error("cannot open the standard input: {source}")]
    Stdin {
        /// The underlying OS error.
        source: io::Error,
    },
    /// Reading a random seed from the OS failed. Mount `/dev/urandom`, or use a seeded source.
    #[error("cannot read a key from /dev/urandom: {source}")]
    Random {
        /// The underlying OS error.
        source: io::Error,
    },
}

/// The WASI preview 1 state of one process.
///
/// It lives as long as the process. The cell drains its [`output`](Self::output).
pub struct WasiContext {
    pub(super) args: StringTable,
    pub(super) env: StringTable,
    pub(super) descriptors: Descriptors,
    pub(super) stdin: Stdin,
    pub(super) output: OutputQueue,
    /// Number of writes that failed with `EPIPE`.
    pub(super) broken_writes: u32,
    pub(super) random: ChaCha20Rng,
    pub(super) disk: DiskQuota,
    pub(super) deterministic: bool,
    unsupported: [bool; Unsupported::ALL.len()],
}

impl WasiContext {
    /// Opens the preopened directories and lays out the strings of `config`.
    ///
    /// # Errors
    /// See [`WasiError`].
    pub fn new(config: WasiConfig) -> Result<Self, WasiError> {
        let args = strings("arguments", config.args.iter().map(String::as_str))?;
        let pairs: Vec<String> = config.env.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let env = strings("environment variables", pairs.iter().map(String::as_str))?;
        let descriptors = open_descriptors(&config.preopens, config.open_files_max)?;
        let random =
            random::generator(config.random).map_err(|source| WasiError::Random { source })?;
        let stdin = Stdin::open(config.stdin, config.deterministic)
            .map_err(|source| WasiError::Stdin { source })?;
        Ok(Self {
            args,
            env,
            descriptors,
            stdin,
            output: OutputQueue::new(config.output_bytes_max),
            broken_writes: 0,
            random,
            disk: DiskQuota { written_bytes: 0, bytes_max: config.disk_bytes_max },
            deterministic: config.deterministic,
            unsupported: [false; Unsupported::ALL.len()],
        })
    }

    /// Returns the queue that holds the guest's stdout and stderr.
    #[must_use]
    pub fn output(&self) -> &OutputQueue {
        &self.output
    }

    /// Returns the distinct names of unsupported calls that the guest attempted.
    pub fn unsupported(&self) -> impl Iterator<Item = &'static str> + '_ {
        Unsupported::ALL
            .into_iter()
            .zip(self.unsupported)
            .filter_map(|(call, attempted)| attempted.then_some(call.name()))
    }

    /// Bytes written to files so far, with [`limits::ENTRY_BYTES`] for each entry created.
    #[must_use]
    pub fn disk_written_bytes(&self) -> u64 {
        self.disk.written_bytes
    }

    /// Descriptors that are open now, stdio and preopens included.
    #[must_use]
    pub fn open_files(&self) -> usize {
        self.descriptors.open()
    }

    pub(super) fn record_unsupported(&mut self, call: Unsupported) {
        for (attempted, candidate) in self.unsupported.iter_mut().zip(Unsupported::ALL) {
            *attempted |= candidate == call;
        }
    }
}

fn strings<'a>(
    what: &'static str,
    strings: impl Iterator<Item = &'a str>,
) -> Result<StringTable, WasiError> {
    let bytes_max = limits::STRINGS_BYTES_MAX;
    StringTable::new(strings, bytes_max).ok_or(WasiError::Strings { what, bytes_max })
}

fn open_descriptors(preopens: &[Preopen], open_max: usize) -> Result<Descriptors, WasiError> {
    let needed = preopens.len() + 3;
    let limit = limits::OPEN_FILES_MAX;
    if needed > open_max || open_max > limit {
        return Err(WasiError::OpenFiles { needed, open_files_max: open_max, limit });
    }
    let mut initial = vec![
        Descriptor::Stdin,
        Descriptor::Output(Stream::Stdout),
        Descriptor::Output(Stream::Stderr),
    ];
    for (index, preopen) in preopens.iter().enumerate() {
        let guest_path = preopen.guest_path.clone();
        let length_max = limits::PATH_BYTES_MAX as usize;
        let is_duplicate = preopens[..index].iter().any(|other| other.guest_path == guest_path);
        let bad = guest_path.is_empty() || guest_path.len() > length_max;
        if is_duplicate || bad || guest_path.contains('\0') {
            return Err(WasiError::GuestPath { guest_path });
        }
        let dir = open_directory(&preopen.host_path).map_err(|source| WasiError::Preopen {
            host_path: preopen.host_path.clone(),
            guest_path: guest_path.clone(),
            source,
        })?;
        let identity = SyntheticInode::preopen(&guest_path);
        let read_only = preopen.read_only;
        let preopen = Some(guest_path);
        let directory = Directory { dir, preopen, read_only, identity, listing: None };
        initial.push(Descriptor::Directory(directory));
    }
    Ok(Descriptors::new(initial, open_max))
}

/// Opens a directory for reading. `Dir::open_ambient_dir` uses `O_PATH`, which does not allow
/// listing.
fn open_directory(path: &Path) -> io::Result<Dir> {
    let flags = OFlags::DIRECTORY.bits().cast_signed();
    OpenOptions::new().read(true).custom_flags(flags).open(path).map(Dir::from_std_file)
}

#[derive(Debug)]
pub(super) struct DiskQuota {
    written_bytes: u64,
    bytes_max: u64,
}

impl DiskQuota {
    pub(super) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    pub(super) fn remaining_bytes(&self) -> u64 {
        self.bytes_max - self.written_bytes
    }

    /// Returns `EDQUOT` if writing `bytes` would exceed the quota.
    pub(super) fn check(&self, bytes: u64) -> Result<(), Errno> {
        if bytes <= self.remaining_bytes() { Ok(()) } else { Err(Errno::Dquot) }
    }

    /// Records a write that [`check`](Self::check) allowed.
    pub(super) fn record_write(&mut self, bytes: u64) {
        self.written_bytes = self.written_bytes.saturating_add(bytes);
        assert!(self.written_bytes <= self.bytes_max, "BUG: unchecked disk write");
    }
}
