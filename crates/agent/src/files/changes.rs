//! Sends what changed in the directories shared with the host: names, then content, then deletions.
//!
//! One call sends one *change set*. `scan` compares each share with `Share::sent`, the versions
//! that the host has. `sent` is updated only for the entries that were sent, so the next change set
//! tries the others again. After any failure, no deletions are sent.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::scan::{self, Change, Findings};
use super::stream::{self, BUFFER_BYTES, COMPLETE, Kind, Record};
use super::{FileVersion, Share, Shares, Version};

pub(super) fn send(shares: &mut Shares, output: &mut impl Write) -> io::Result<()> {
    let Shares { writable, limit_bytes, disk } = shares;
    let buffer = vec![0; BUFFER_BYTES];
    let mut sender = Sender { output, buffer, remaining_bytes: *limit_bytes, is_complete: true };
    // The disk must never be older than the host's directory, or a recovery would undo changes.
    let synced = match disk {
        // A sandbox has no shares, and restarts from its disk.
        Some(disk) if writable.is_empty() || !writable.iter().all(is_untouched) => disk.sync(),
        _ => Ok(()),
    };
    let mut findings = Vec::new();
    for share in writable.iter() {
        let found = scan::scan(share, disk.is_some())?;
        sender.announce(share, &found)?;
        findings.push(found);
    }
    sender.write(Kind::Listed, OsStr::new(""))?;
    sender.output.flush()?;
    if let Err(error) = synced {
        // Files may now read as zeros, which must not replace the host's versions.
        return sender.report_failure(OsStr::new(""), &error.into());
    }
    for (share, found) in writable.iter_mut().zip(&mut findings) {
        sender.select(share)?;
        share.sent.reserve(found.changed.len());
        for change in found.changed.drain(..) {
            match sender.send_change(share, &change)? {
                Ok(version) => _ = share.sent.insert(change.path, version),
                Err(error) => sender.report_failure(&change.path, &error)?,
            }
        }
    }
    // A deleted file may have been renamed to one that could not be sent.
    if sender.is_complete {
        for (share, found) in writable.iter_mut().zip(findings) {
            sender.select(share)?;
            for path in found.deleted {
                sender.write(Kind::Deleted, &path)?;
                share.sent.insert(path, Version::Absent);
            }
        }
    }
    Ok(())
}

fn is_untouched(share: &Share) -> bool {
    share.sent.is_empty() && fs::read_dir(&share.layers.upper).is_ok_and(|mut x| x.next().is_none())
}

/// The inner error concerns one entry. The outer one means that the output has failed.
type Outcome = io::Result<io::Result<Version>>;

struct Sender<'a, W> {
    output: &'a mut W,
    buffer: Vec<u8>,
    remaining_bytes: u64,
    /// Whether every change has been found and sent.
    is_complete: bool,
}

impl<W: Write> Sender<'_, W> {
    fn write(&mut self, kind: Kind, path: &OsStr) -> io::Result<()> {
        Record::new(kind, path.as_bytes()).write(self.output)
    }

    fn select(&mut self, share: &Share) -> io::Result<()> {
        Record { size: share.index, ..Record::new(Kind::Share, b"") }.write(self.output)
    }

    fn announce(&mut self, share: &Share, found: &Findings) -> io::Result<()> {
        self.select(share)?;
        for change in found.changed.iter().filter(|change| change.kind != Kind::Directory) {
            self.write(Kind::Pending, &change.path)?;
        }
        found.excluded.iter().try_for_each(|path| self.write(Kind::Excluded, path))?;
        found.failed.iter().try_for_each(|(path, error)| self.report_failure(path, error))
    }

    fn report_failure(&mut self, path: &OsStr, error: &io::Error) -> io::Result<()> {
        self.is_complete = false;
        let size = error.raw_os_error().unwrap_or(libc::EIO).unsigned_abs().into();
        Record { size, ..Record::new(Kind::Failed, path.as_bytes()) }.write(self.output)
    }

    /// Returns the version that the host then has.
    fn send_change(&mut self, share: &Share, change: &Change) -> Outcome {
        let record = Record::new(change.kind, change.path.as_bytes());
        let upper = || share.layers.upper.join(&change.path);
        let location = change.source.clone().unwrap_or_else(upper);
        match change.version {
            Version::Directory { mode } => Record { mode, ..record }.write(self.output)?,
            Version::File(file) => {
                let record = Record { mode: file.mode, mtime_ns: file.mtime_ns, ..record };
                if change.kind == Kind::File {
                    return self.send_file(&Record { size: file.size, ..record }, &location, file);
                }
                record.write(self.output)?;
            }
            _ => match fs::read_link(location) {
                Ok(target) => {
                    let target = target.as_os_str().as_bytes();
                    Record { size: target.len() as u64, ..record }.write(self.output)?;
                    self.output.write_all(target)?;
                }
                Err(error) => return Ok(Err(error)),
            },
        }
        Ok(Ok(change.version))
    }

    fn send_file(&mut self, record: &Record, location: &Path, version: FileVersion) -> Outcome {
        let Some(remaining_bytes) = self.remaining_bytes.checked_sub(record.size) else {
            return Ok(Err(io::Error::from_raw_os_error(libc::EFBIG)));
        };
        let file = match File::open(location) {
            Ok(file) => file,
            Err(error) => return Ok(Err(error)),
        };
        self.remaining_bytes = remaining_bytes;
        record.write(self.output)?;
        let checksum = stream::copy_content(&file, record.size, &mut self.buffer, self.output)?;
        // A long write can outlast the wait for the freezer. A file that grew is taken to be a
        // log, whose beginning is still valid.
        let result = checksum.and_then(|checksum| {
            let after = file.metadata()?;
            if after.len() > record.size || stream::mtime_ns(&after) == record.mtime_ns {
                Ok(Version::File(FileVersion { checksum, ..version }))
            } else {
                Err(io::Error::from_raw_os_error(libc::EBUSY))
            }
        });
        self.output.write_all(&[if result.is_ok() { COMPLETE } else { 0 }])?;
        Ok(result)
    }
}
