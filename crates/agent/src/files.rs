//! Copies the host's directories into the guest and sends the changes back.
//!
//! `maxwell.vm.files` is the host side and documents the stream format.

mod changes;
mod mounts;
mod receive;
mod stream;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::PathBuf;
use std::process;

use mounts::{NoMounts, Tmpfs};
use stream::{BUFFER_BYTES, Kind, Record};

/// The directories that were copied in, and what the host knows about their content.
pub(crate) struct Shares {
    writable: Vec<Share>,
    /// The most file content that the host accepts in one change set.
    limit_bytes: u64,
}

struct Share {
    /// The host's number for this share.
    index: u64,
    root: PathBuf,
    /// The host's version of each entry, by relative path.
    entries: HashMap<OsString, Version>,
    /// Paths that any change set has mentioned.
    sent: HashSet<OsString>,
    /// Paths that the host left out and does not accept.
    excluded: HashSet<OsString>,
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
    /// The host may have any version, or none.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    mode: u16,
    size: u64,
    mtime_ns: i64,
    checksum: u64,
    /// The inode number and change time of a file that is still as it was received.
    received: Option<(u64, i64)>,
}

impl Shares {
    /// Reads the host's directories and creates each on a new tmpfs at its guest path.
    pub(crate) fn receive(input: impl Read) -> io::Result<Self> {
        receive::receive(&mut BufReader::with_capacity(BUFFER_BYTES, input), &Tmpfs)
    }

    /// Writes one change set with everything that has changed since the previous one.
    pub(crate) fn send_changes(&mut self, output: impl Write) -> io::Result<()> {
        let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
        changes::send(&mut self.writable, self.limit_bytes, &mut output)?;
        Record::new(Kind::End, b"").write(&mut output)?;
        output.flush()
    }

    /// Makes the next change set repeat all earlier changes.
    ///
    /// Call this after a restore in a new runner, whose directory may be a fresh copy of the
    /// original.
    pub(crate) fn mark_unsent(&mut self) {
        for share in &mut self.writable {
            share.entries.extend(share.sent.iter().map(|path| (path.clone(), Version::Unknown)));
        }
    }
}

/// Runs the guest's side on standard streams without mounting anything, for tests on the host.
///
/// After the directories, each input byte is a command: `u` calls [`Shares::mark_unsent`], and any
/// other byte sends a change set.
pub(crate) fn serve_standard_streams() -> io::Result<Infallible> {
    let mut input = io::stdin().lock();
    let mut shares = receive::receive(&mut input, &NoMounts)?;
    for command in input.bytes() {
        match command? {
            b'u' => shares.mark_unsent(),
            _ => shares.send_changes(io::stdout().lock())?,
        }
    }
    process::exit(0)
}
