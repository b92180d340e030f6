//! The records of the file stream. `maxwell.runtimes.vm.files.stream` describes each kind.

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
    Pending,
    Listed,
    Sent,
    Ignored,
}

const HOST_KINDS: [Kind; 8] = [
    Kind::End,
    Kind::Share,
    Kind::ReadOnlyShare,
    Kind::Alias,
    Kind::Replaced,
    Kind::Excluded,
    Kind::Sent,
    Kind::Ignored,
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

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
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

/// Writes exactly `size` bytes. Returns their checksum, or the error that made them invalid.
pub(super) fn copy_content(
    mut file: impl Read,
    size: u64,
    buffer: &mut [u8],
    output: &mut impl Write,
) -> io::Result<io::Result<u64>> {
    let mut checksum = DefaultHasher::new();
    let mut result = Ok(());
    let mut remaining = size;
    while remaining > 0 {
        let count = usize::try_from(remaining).unwrap_or(usize::MAX).min(buffer.len());
        let chunk = &mut buffer[..count];
        result = result.and_then(|()| file.read_exact(chunk));
        checksum.write(chunk);
        output.write_all(chunk)?;
        remaining -= count as u64;
    }
    Ok(result.map(|()| checksum.finish()))
}

pub(super) fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}
