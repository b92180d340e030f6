//! Mounts the host's directories (*shares*) in the guest and sends the changes back.
//!
//! A share is an overlay of the host's read-only copy (the *base*) and a writable upper layer.
//! `maxwell.runtimes.vm.files` is the host side and documents the stream format.

mod changes;
pub(crate) mod layers;
mod mounts;
mod receive;
mod scan;
mod stream;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::PathBuf;
use std::process;

use layers::Layers;
use mounts::{NoMounts, Overlays};
use stream::{BUFFER_BYTES, Kind, Record};

use crate::boot;
use crate::disk::{self, Disk};

/// The directories that were copied in, and what the host knows about their content.
pub(crate) struct Shares {
    writable: Vec<Share>,
    /// The most file content that the host accepts in one change set.
    limit_bytes: u64,
    /// `None` in tests on the host, where an upper layer is a complete copy of its share.
    disk: Option<Disk>,
}

struct Share {
    /// The host's number for this share.
    index: u64,
    root: PathBuf,
    layers: Layers,
    /// The host's version of each path that a change set has mentioned. For any other path, the
    /// host has the version in the base.
    sent: HashMap<OsString, Version>,
    /// Paths that the host left out and does not accept.
    excluded: HashSet<OsString>,
    /// Directories that the host does not accept, as `/PATH`, or as `NAME` at any depth.
    ignored: HashSet<OsString>,
    /// Replaced files and the roots of nested shares.
    mount_points: HashSet<OsString>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Version {
    Directory {
        mode: u16,
    },
    Symlink {
        checksum: u64,
    },
    File(FileVersion),
    Absent,
    /// The host may have any version, or none.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    mode: u16,
    size: u64,
    mtime_ns: i64,
    checksum: u64,
    /// The inode number and change time, if every later write is certain to change them.
    stamp: Option<(u64, i64)>,
}

impl Shares {
    /// Reads the list of the host's directories, and mounts each at its guest path.
    pub(crate) fn receive(input: impl Read) -> io::Result<Self> {
        let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
        // A template waits here, before its placeholder drive has been read.
        io::BufRead::fill_buf(&mut input)?;
        disk::mount_base()?;
        let disk = Some(Disk::open()?);
        if boot::is_recovery() {
            receive::receive(&mut input, &NoMounts, disk)
        } else {
            receive::receive(&mut input, &Overlays, disk)
        }
    }

    /// Writes one change set with everything that has changed since the previous one.
    pub(crate) fn send_changes(&mut self, output: impl Write) -> io::Result<()> {
        let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
        changes::send(self, &mut output)?;
        Record::new(Kind::End, b"").write(&mut output)?;
        output.flush()
    }

    /// Makes the next change set repeat all earlier changes.
    ///
    /// Call this after a restore in a new runner, whose directory may be a fresh copy of the
    /// original.
    pub(crate) fn mark_unsent(&mut self) {
        for version in self.writable.iter_mut().flat_map(|share| share.sent.values_mut()) {
            *version = Version::Unknown;
        }
    }
}

/// Runs the guest's side on standard streams without mounting anything, for tests on the host.
///
/// After the directories, each input byte is a command: `u` calls [`Shares::mark_unsent`], and any
/// other byte sends a change set.
pub(crate) fn serve_standard_streams() -> io::Result<Infallible> {
    let mut input = io::stdin().lock();
    let mut shares = receive::receive(&mut input, &NoMounts, None)?;
    for command in input.bytes() {
        match command? {
            b'u' => shares.mark_unsent(),
            _ => shares.send_changes(io::stdout().lock())?,
        }
    }
    process::exit(0)
}
