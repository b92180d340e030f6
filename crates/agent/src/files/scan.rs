//! Finds the entries of a *share*, a directory from the host, that differ from the host's versions.
//!
//! The host's version of a path is in `Share::sent`, or else in the base. A file of the same size
//! is compared by checksum, unless its *stamp*, the inode number and change time, is unchanged. A
//! path in `sent` that the walk does not find has been deleted.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::time::{ClockId, clock_gettime};

use super::layers::{Directory, Entry};
use super::stream::{self, BUFFER_BYTES, DEPTH_MAX, Kind, NANOSECONDS, PATH_BYTES_MAX};
use super::{FileVersion, Share, Version};

pub(super) struct Change {
    pub(super) kind: Kind,
    pub(super) path: OsString,
    /// The entry's location, unless it is in the upper layer.
    pub(super) source: Option<PathBuf>,
    /// The checksum of a `Kind::File` is known only after it has been sent.
    pub(super) version: Version,
}

#[derive(Default)]
pub(super) struct Findings {
    /// Parents precede their content.
    pub(super) changed: Vec<Change>,
    pub(super) deleted: Vec<OsString>,
    pub(super) excluded: Vec<OsString>,
    pub(super) failed: Vec<(OsString, io::Error)>,
}

pub(super) fn scan(share: &Share, is_overlay: bool) -> io::Result<Findings> {
    // File times come from this clock, so a later write cannot get an earlier time.
    let now = clock_gettime(ClockId::CLOCK_REALTIME_COARSE)?;
    let mut scan = Scan {
        share,
        settled_ns: if is_overlay { now.tv_sec() * NANOSECONDS + now.tv_nsec() } else { i64::MIN },
        buffer: vec![0; BUFFER_BYTES],
        pending: vec![share.layers.root(is_overlay)?],
        unseen: share.sent.keys().map(OsString::as_os_str).collect(),
        findings: Findings::default(),
    };
    while let Some(parent) = scan.pending.pop() {
        let is_too_deep = parent.path.components().count() >= DEPTH_MAX;
        let result = share.layers.list(&parent, |name, entry| {
            let path = parent.path.join(&name);
            if is_too_deep || path.as_os_str().len() > PATH_BYTES_MAX {
                let error = io::Error::from_raw_os_error(libc::ENAMETOOLONG);
                scan.findings.failed.push((parent.path.clone().into(), error));
            } else if share.mount_points.contains(path.as_os_str()) {
                // The host has its own entry here.
            } else if entry.as_ref().is_ok_and(|entry| is_excluded(share, &path, entry)) {
                scan.findings.excluded.push(path.into());
            } else if let Err(error) = entry.and_then(|entry| scan.visit(&parent, &path, entry)) {
                scan.findings.failed.push((path.into(), error));
            }
        });
        if let Err(error) = result {
            scan.findings.failed.push((parent.path.into(), error));
        }
    }
    let unseen = scan.unseen.into_iter().filter(|path| share.sent[*path] != Version::Absent);
    scan.findings.deleted.extend(unseen.map(OsString::from));
    Ok(scan.findings)
}

fn is_excluded(share: &Share, path: &Path, entry: &Entry) -> bool {
    share.excluded.contains(path.as_os_str())
        || entry.current.as_ref().is_some_and(Metadata::is_dir)
            && (share.ignored.contains(path.file_name().unwrap_or_default())
                || share.ignored.contains(Path::new("/").join(path).as_os_str()))
            // A pattern such as `logs` must not take a repository apart.
            && !path.iter().any(|name| name.eq_ignore_ascii_case(".git"))
}

struct Scan<'a> {
    share: &'a Share,
    /// A file with this change time or a later one could change again unnoticed.
    settled_ns: i64,
    buffer: Vec<u8>,
    pending: Vec<Directory>,
    /// The paths of earlier change sets that have not been found yet.
    unseen: HashSet<&'a OsStr>,
    findings: Findings,
}

impl Scan<'_> {
    fn visit(&mut self, parent: &Directory, path: &Path, entry: Entry) -> io::Result<()> {
        let layers = &self.share.layers;
        self.pending.extend(layers.enter(parent, path, &entry)?);
        let sent = self.share.sent.get(path.as_os_str());
        let Some(current) = &entry.current else {
            if sent.is_none() && entry.original.is_some() {
                self.findings.deleted.push(path.into());
            }
            return Ok(());
        };
        let known = match (sent, &entry.original) {
            (Some(version), _) => {
                self.unseen.remove(path.as_os_str());
                *version
            }
            (None, Some(original)) if original.is_dir() || original.len() == current.len() => {
                self.read_version(&layers.base.join(path), original)?
            }
            _ => Version::Unknown,
        };
        let location = || entry.source.clone().unwrap_or_else(|| layers.upper.join(path));
        let change = if current.is_file() {
            self.compare_file(location, current, known)?
        } else {
            let kind = if current.is_dir() { Kind::Directory } else { Kind::Symlink };
            let version = self.read_version(&location(), current)?;
            (version != known).then_some((kind, version))
        };
        if let Some((kind, version)) = change {
            let change = Change { kind, path: path.into(), source: entry.source, version };
            self.findings.changed.push(change);
        }
        Ok(())
    }

    /// Decides whether to send a file, only its metadata, or nothing.
    fn compare_file(
        &mut self,
        location: impl Fn() -> PathBuf,
        metadata: &Metadata,
        known: Version,
    ) -> io::Result<Option<(Kind, Version)>> {
        // The disk is synced before a file is sent. That write-protects its mapped pages, so the
        // next write through a mapping also updates the change time.
        let ctime_ns = stream::ctime_ns(metadata);
        let stamp = (ctime_ns < self.settled_ns).then(|| (metadata.ino(), ctime_ns));
        let mut new = FileVersion { stamp, ..file_version(metadata, 0) };
        if let Version::File(old) = known
            && old.size == new.size
        {
            let is_untouched = stamp.is_some() && stamp == old.stamp;
            if is_untouched || self.checksum(&location(), new.size)? == old.checksum {
                new.checksum = old.checksum;
                let has_changed = (old.mode, old.mtime_ns) != (new.mode, new.mtime_ns);
                return Ok(has_changed.then_some((Kind::Metadata, Version::File(new))));
            }
        }
        Ok(Some((Kind::File, Version::File(new))))
    }

    fn read_version(&mut self, location: &Path, metadata: &Metadata) -> io::Result<Version> {
        Ok(if metadata.is_dir() {
            Version::Directory { mode: stream::mode(metadata) }
        } else if metadata.is_symlink() {
            let target = fs::read_link(location)?;
            Version::Symlink { checksum: stream::checksum(target.as_os_str().as_bytes()) }
        } else {
            Version::File(file_version(metadata, self.checksum(location, metadata.len())?))
        })
    }

    fn checksum(&mut self, location: &Path, size: u64) -> io::Result<u64> {
        stream::copy_content(&File::open(location)?, size, &mut self.buffer, &mut io::sink())?
    }
}

fn file_version(metadata: &Metadata, checksum: u64) -> FileVersion {
    let (mode, mtime_ns) = (stream::mode(metadata), stream::mtime_ns(metadata));
    FileVersion { mode, size: metadata.len(), mtime_ns, checksum, stamp: None }
}
