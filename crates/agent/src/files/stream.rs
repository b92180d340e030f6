//! The records of the file stream. `maxwell.vm.files.stream` describes each kind.

use std::fs::Metadata;
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;

pub(super) const BUFFER_BYTES: usize = 64 << 10;
pub(super) const PATH_BYTES_MAX: usize = 4_095;
pub(super) const DEPTH_MAX: usize = 256;
/// Follows a file's content if it is valid.
pub(super) const COMPLETE: u8 = 1;
pub(super) const NANOSECONDS: i64 = 1_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    End = 1,
    Share,
    ReadOnlyShare,
    Alias,
    Directory,
    File,
    Symlink,
    Replaced,
    Excluded,
    Metadata,
    Deleted,
    Failed,
}

const HOST_KINDS: [Kind; 9] = [
    Kind::End,
    Kind::Share,
    Kind::ReadOnlyShare,
    Kind::Alias,
    Kind::Directory,
    Kind::File,
    Kind::Symlink,
    Kind::Replaced,
    Kind::Excluded,
];

pub(super) struct Record<'a> {
    pub(super) kind: Kind,
    pub(super) mode: u16,
    pub(super) mtime_ns: i64,
    pub(super) size: u64,
    pub(super) path: &'a [u8],
}

impl<'a> Record<'a> {
    pub(super) fn new(kind: Kind, path: &'a [u8]) -> Self {
        Self { kind, mode: 0, mtime_ns: 0, size: 0, path }
    }

    /// Returns a record with a file's mode, modification time and size.
    pub(super) fn describe(kind: Kind, path: &'a [u8], metadata: &Metadata) -> Self {
        Self {
            kind,
            mode: mode(metadata),
            mtime_ns: mtime_ns(metadata),
            size: metadata.len(),
            path,
        }
    }

    /// Reads a record from the host, storing its path in `path`.
    pub(super) fn read(input: &mut impl Read, path: &'a mut Vec<u8>) -> io::Result<Self> {
        let [number] = read_array(input)?;
        let kind = HOST_KINDS.into_iter().find(|kind| *kind as u8 == number);
        let kind = kind.ok_or_else(|| io::Error::other(format!("unknown record type {number}")))?;
        let mode = u16::from_le_bytes(read_array(input)?);
        path.resize(u16::from_le_bytes(read_array(input)?).into(), 0);
        let mtime_ns = i64::from_le_bytes(read_array(input)?);
        let size = u64::from_le_bytes(read_array(input)?);
        input.read_exact(path)?;
        Ok(Self { kind, mode, mtime_ns, size, path })
    }

    pub(super) fn write(&self, output: &mut impl Write) -> io::Result<()> {
        let path_bytes = u16::try_from(self.path.len()).map_err(io::Error::other)?;
        output.write_all(&[self.kind as u8])?;
        output.write_all(&self.mode.to_le_bytes())?;
        output.write_all(&path_bytes.to_le_bytes())?;
        output.write_all(&self.mtime_ns.to_le_bytes())?;
        output.write_all(&self.size.to_le_bytes())?;
        output.write_all(self.path)
    }
}

pub(super) fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

pub(super) fn mode(metadata: &Metadata) -> u16 {
    (metadata.mode() & 0o777) as u16
}

pub(super) fn mtime_ns(metadata: &Metadata) -> i64 {
    metadata.mtime().saturating_mul(NANOSECONDS).saturating_add(metadata.mtime_nsec())
}

pub(super) fn ctime_ns(metadata: &Metadata) -> i64 {
    metadata.ctime().saturating_mul(NANOSECONDS).saturating_add(metadata.ctime_nsec())
}

/// Returns how many of the `remaining` bytes fit in a buffer.
pub(super) fn chunk_size(remaining: u64, capacity: usize) -> usize {
    usize::try_from(remaining).map_or(capacity, |remaining| remaining.min(capacity))
}

pub(super) fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}
