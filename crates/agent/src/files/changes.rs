//! Finds the entries that differ from the host's versions and sends them.
//!
//! The command may still be running, so any entry can change or disappear during the scan.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::hash::{DefaultHasher, Hasher};
use std::io::{self, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::stream::{self, BUFFER_BYTES, COMPLETE, DEPTH_MAX, Kind, PATH_BYTES_MAX, Record};
use super::{FileVersion, Share, Version};

pub(super) fn send(
    shares: &mut [Share],
    limit_bytes: u64,
    output: &mut impl Write,
) -> io::Result<()> {
    let buffer = vec![0; BUFFER_BYTES];
    let mut scan = Scan { output, buffer, remaining_bytes: limit_bytes, is_complete: true };
    let mut missing = Vec::new();
    for share in shares.iter_mut() {
        scan.select(share)?;
        missing.push(scan.send_tree(share)?);
    }
    // A deleted file may have been renamed to one that could not be sent.
    if scan.is_complete {
        for (share, paths) in shares.iter_mut().zip(missing) {
            scan.select(share)?;
            for path in paths {
                Record::new(Kind::Deleted, path.as_bytes()).write(scan.output)?;
                share.entries.remove(&path);
                share.sent.insert(path);
            }
        }
    }
    Ok(())
}

enum Error {
    /// One entry could not be read. The scan continues.
    Entry(io::Error),
    Output(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Entry(error)
    }
}

struct Scan<'a, W> {
    output: &'a mut W,
    buffer: Vec<u8>,
    remaining_bytes: u64,
    /// Whether every change that was found has been sent.
    is_complete: bool,
}

impl<W: Write> Scan<'_, W> {
    fn select(&mut self, share: &Share) -> io::Result<()> {
        Record { size: share.index, ..Record::new(Kind::Share, b"") }.write(self.output)
    }

    /// Sends new and changed entries, parents first. Returns the paths that no longer exist.
    fn send_tree(&mut self, share: &mut Share) -> io::Result<Vec<OsString>> {
        let device = fs::metadata(&share.root)?.dev();
        let mut seen = HashSet::with_capacity(share.entries.len());
        let mut pending = vec![(PathBuf::new(), 0)];
        while let Some((parent, depth)) = pending.pop() {
            let listing = fs::read_dir(share.root.join(&parent));
            let Some(listing) = self.check(&parent, listing.map_err(Error::Entry))? else {
                continue;
            };
            for entry in listing {
                let Some(entry) = self.check(&parent, entry.map_err(Error::Entry))? else { break };
                let name = entry.file_name();
                let path = parent.join(&name);
                if depth >= DEPTH_MAX || path.as_os_str().len() > PATH_BYTES_MAX {
                    self.report_failure(&parent, libc::ENAMETOOLONG)?;
                    continue;
                }
                if share.mount_points.contains(path.as_os_str()) {
                    continue;
                }
                if name.eq_ignore_ascii_case(".git") || share.excluded.contains(path.as_os_str()) {
                    Record::new(Kind::Excluded, path.as_os_str().as_bytes()).write(self.output)?;
                    continue;
                }
                let metadata = self.check(&path, entry.metadata().map_err(Error::Entry))?;
                let Some(metadata) = metadata.filter(|found| is_copied(found, device)) else {
                    continue;
                };
                let result = self.send_entry(share, path.as_os_str(), &metadata);
                self.check(&path, result)?;
                if metadata.is_dir() {
                    pending.push((path.clone(), depth + 1));
                }
                seen.insert(path.into_os_string());
            }
        }
        Ok(share.entries.keys().filter(|path| !seen.contains(*path)).cloned().collect())
    }

    /// Reports an entry's error to the host, unless the entry was just removed or replaced.
    fn check<T>(&mut self, path: &Path, result: Result<T, Error>) -> io::Result<Option<T>> {
        match result {
            Ok(value) => return Ok(Some(value)),
            Err(Error::Output(error)) => return Err(error),
            Err(Error::Entry(error)) => match error.raw_os_error().unwrap_or(libc::EIO) {
                libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::EINVAL | libc::EISDIR => {
                    self.is_complete = false;
                }
                number => self.report_failure(path, number)?,
            },
        }
        Ok(None)
    }

    fn report_failure(&mut self, path: &Path, error_number: i32) -> io::Result<()> {
        self.is_complete = false;
        let record = Record::new(Kind::Failed, path.as_os_str().as_bytes());
        Record { size: error_number.unsigned_abs().into(), ..record }.write(self.output)
    }

    fn send_entry(
        &mut self,
        share: &mut Share,
        path: &OsStr,
        metadata: &Metadata,
    ) -> Result<(), Error> {
        let known = share.entries.get(path).copied().unwrap_or(Version::Unknown);
        let version = if metadata.is_dir() {
            let version = Version::Directory { mode: stream::mode(metadata) };
            if version != known {
                let record = Record::describe(Kind::Directory, path.as_bytes(), metadata);
                self.write(&Record { size: 0, ..record }, b"")?;
            }
            version
        } else if metadata.is_symlink() {
            let target = fs::read_link(share.root.join(path))?.into_os_string();
            let version = Version::Symlink { checksum: stream::checksum(target.as_bytes()) };
            if version != known {
                let record = Record::describe(Kind::Symlink, path.as_bytes(), metadata);
                self.write(&Record { size: target.len() as u64, ..record }, target.as_bytes())?;
            }
            version
        } else if is_untouched(known, metadata) {
            known
        } else {
            self.send_file(&share.root.join(path), path.as_bytes(), known)?
        };
        if version != known {
            share.entries.insert(path.into(), version);
            share.sent.insert(path.into());
        }
        Ok(())
    }

    /// Sends a file, only its metadata, or nothing. Returns the version that the host then has.
    fn send_file(&mut self, source: &Path, path: &[u8], known: Version) -> Result<Version, Error> {
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let mut file = File::options().read(true).custom_flags(flags).open(source)?;
        let before = file.metadata()?;
        let record = Record::describe(Kind::File, path, &before);
        let Record { mode, mtime_ns, size, .. } = record;
        let version = |checksum| {
            Version::File(FileVersion { mode, size, mtime_ns, checksum, received: None })
        };
        if let Version::File(old) = known
            && old.size == size
        {
            if read_content(&mut file, size, &mut self.buffer, &mut io::sink())?
                == Some(old.checksum)
            {
                if (old.mode, old.mtime_ns) == (mode, mtime_ns) {
                    return Ok(known);
                }
                self.write(&Record { kind: Kind::Metadata, size: 0, ..record }, b"")?;
                return Ok(version(old.checksum));
            }
            file.rewind()?;
        }
        let remaining = self.remaining_bytes.checked_sub(size);
        self.remaining_bytes = remaining.ok_or(io::Error::from_raw_os_error(libc::EFBIG))?;
        self.write(&record, b"")?;
        let checksum = read_content(&mut file, size, &mut self.buffer, self.output);
        // A file that grew is taken to be a log, whose beginning is still valid.
        let is_stable =
            |after: Metadata| after.len() > size || stream::mtime_ns(&after) == mtime_ns;
        let checksum = checksum.map_err(Error::Output)?;
        let checksum = checksum.filter(|_| file.metadata().is_ok_and(is_stable));
        self.is_complete &= checksum.is_some();
        self.output.write_all(&[checksum.map_or(0, |_| COMPLETE)]).map_err(Error::Output)?;
        Ok(checksum.map_or(known, version))
    }

    fn write(&mut self, record: &Record, payload: &[u8]) -> Result<(), Error> {
        record
            .write(self.output)
            .and_then(|()| self.output.write_all(payload))
            .map_err(Error::Output)
    }
}

/// Rejects sockets, FIFOs, devices and other file systems.
fn is_copied(metadata: &Metadata, device: u64) -> bool {
    metadata.dev() == device && (metadata.is_file() || metadata.is_dir() || metadata.is_symlink())
}

/// Returns whether a received file is certain to be unchanged, without reading it.
///
/// On tmpfs, writing through a memory mapping does not always update the modification or change
/// time. Creating the mapping does update the access time.
fn is_untouched(known: Version, metadata: &Metadata) -> bool {
    let Version::File(file) = known else { return false };
    file.received == Some((metadata.ino(), stream::ctime_ns(metadata))) && metadata.atime() == 0
}

/// Writes exactly `size` bytes. Returns their checksum, or `None` if the file was shorter.
fn read_content(
    file: &mut File,
    size: u64,
    buffer: &mut [u8],
    output: &mut impl Write,
) -> io::Result<Option<u64>> {
    let mut checksum = DefaultHasher::new();
    let mut is_complete = true;
    let mut remaining = size;
    while remaining > 0 {
        let count = stream::chunk_size(remaining, buffer.len());
        let chunk = &mut buffer[..count];
        is_complete = is_complete && file.read_exact(chunk).is_ok();
        checksum.write(chunk);
        output.write_all(chunk)?;
        remaining -= count as u64;
    }
    Ok(is_complete.then(|| checksum.finish()))
}
