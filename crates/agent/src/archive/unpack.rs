//! Extracts a tar archive, ignoring owners and set-ID bits.
//!
//! `Archive::unpack` is unsuitable: it deletes the old file first, and accepts an archive that is
//! truncated between two entries.

use std::cell::Cell;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, UtimensatFlags, futimens, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::mkfifo;
use tar::{Archive, Entry, EntryType};

use super::{BUFFER_BYTES, at, if_exists, special_file, staged};

/// Limit on the headers of one entry, which `tar` holds in memory. Go's `archive/tar` has the same.
const HEADER_BYTES_MAX: usize = 1 << 20;

/// The meaning of the requested path.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Destination {
    /// An existing directory.
    Directory,
    /// An existing directory, or else the new name of the only top-level entry.
    NewName,
    /// The new name of the only file. Parents are created, and a mode of 0 selects the old one.
    File,
}

/// Extracts an archive, and stops at the first entry that fails.
pub(super) fn unpack(path: &Path, destination: Destination, input: impl Read) -> io::Result<()> {
    let mut tree = Tree::new(path, destination).map_err(at(path))?;
    let allowance = Cell::new(HEADER_BYTES_MAX);
    let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
    let mut archive = Archive::new(Input { inner: &mut input, allowance: &allowance });
    for entry in archive.entries()? {
        let mut entry = entry.map_err(invalid)?;
        if !entry.header().entry_type().is_pax_global_extensions() {
            let time = modification_time(&mut entry).map_err(invalid)?;
            let path = tree.locate(&entry.path()?)?;
            allowance.set(usize::MAX);
            tree.put(&path, &mut entry, &time).map_err(at(&path))?;
        }
        allowance.set(HEADER_BYTES_MAX);
    }
    if tree.destination != Destination::Directory && tree.top.is_none() {
        return Err(invalid("it is empty"));
    }
    for (path, mode, time) in tree.new_directories.iter().rev() {
        set_time(path, time).map_err(at(path))?;
        fs::set_permissions(path, Permissions::from_mode(*mode)).map_err(at(path))?;
    }
    for byte in input.bytes() {
        if byte? != 0 {
            return Err(invalid("data follows its end"));
        }
    }
    Ok(())
}

/// A reader that fails at the end of its input, and after `allowance` bytes of an entry's headers.
struct Input<'a, R> {
    inner: R,
    allowance: &'a Cell<usize>,
}

impl<R: Read> Read for Input<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            return Err(io::Error::other("the archive is truncated"));
        }
        let rest = self.allowance.get().checked_sub(count);
        self.allowance.set(rest.ok_or_else(|| io::Error::other("a header is too large"))?);
        Ok(count)
    }
}

struct Tree {
    root: PathBuf,
    destination: Destination,
    /// The name in the archive that `root` replaces.
    top: Option<PathBuf>,
    /// These get their mode and time last. Existing directories keep their mode.
    new_directories: Vec<(PathBuf, u32, TimeSpec)>,
}

impl Tree {
    fn new(path: &Path, destination: Destination) -> io::Result<Self> {
        let is_directory = if_exists(path.metadata())?.map(|status| status.is_dir());
        let destination = match (destination, is_directory) {
            (Destination::Directory, None) => return Err(Errno::ENOENT.into()),
            (Destination::Directory, Some(false)) => return Err(Errno::ENOTDIR.into()),
            (Destination::NewName, Some(true)) => Destination::Directory,
            _ => destination,
        };
        let root = staged::follow_links(path);
        Ok(Self { root, destination, top: None, new_directories: Vec::new() })
    }

    fn locate(&mut self, name: &Path) -> io::Result<PathBuf> {
        if name.components().any(|part| part == Component::ParentDir) {
            return Err(invalid(format!("{} contains `..`", name.display())));
        }
        let parts = name.components().filter(|part| matches!(part, Component::Normal(_)));
        let name: PathBuf = parts.collect();
        let mut rest = name.as_path();
        if self.destination != Destination::Directory {
            let top = self.top.get_or_insert_with(|| name.clone());
            rest = name.strip_prefix(top).map_err(|_| invalid("expected one top-level entry"))?;
        }
        Ok(if rest.as_os_str().is_empty() { self.root.clone() } else { self.root.join(rest) })
    }

    fn put(
        &mut self,
        path: &Path,
        entry: &mut Entry<impl Read>,
        time: &TimeSpec,
    ) -> io::Result<()> {
        let (kind, mode) = (entry.header().entry_type(), entry.header().mode()? & 0o1777);
        let is_single_file = self.destination == Destination::File;
        if is_single_file && !kind.is_file() {
            return Err(invalid("expected a regular file"));
        }
        let text = path.as_os_str().as_bytes();
        let old = if_exists(path.symlink_metadata())?;
        if old.is_none() && !kind.is_dir() && (text.ends_with(b"/") || text.ends_with(b"/.")) {
            return Err(Errno::ENOENT.into());
        }
        if old.is_none()
            && (is_single_file || path != self.root)
            && let Some(parent) = path.parent().filter(|parent| !parent.is_dir())
        {
            fs::create_dir_all(parent)?;
        }
        match &old {
            Some(_) if kind.is_dir() => {
                return if path.is_dir() { Ok(()) } else { Err(Errno::ENOTDIR.into()) };
            }
            Some(old) if old.is_dir() => return Err(Errno::EISDIR.into()),
            Some(old) if !(old.is_file() || old.is_symlink() || kind.is_fifo()) => {
                return Err(special_file());
            }
            _ => {}
        }
        let target = entry.link_name()?.unwrap_or_default().into_owned();
        match kind {
            EntryType::Directory => {
                self.new_directories.push((path.to_owned(), mode, *time));
                DirBuilder::new().mode(mode | 0o700).create(path.components())
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let old_mode = old.map(|old| old.permissions().mode() & 0o777);
                let mode = if is_single_file && mode == 0 { old_mode } else { Some(mode) };
                staged::write(path, |file| fill(file, entry, mode, time))
            }
            EntryType::Symlink => {
                staged::replace(path, |new| symlink(target, new).and_then(|()| set_time(new, time)))
            }
            EntryType::Link => {
                staged::replace(path, |new| fs::hard_link(self.locate(&target)?, new))
            }
            EntryType::Fifo => {
                staged::replace(path, |new| Ok(mkfifo(new, Mode::from_bits_truncate(mode))?))
            }
            EntryType::Char | EntryType::Block => Err(special_file()),
            _ => Err(invalid("unsupported entry type")),
        }
    }
}

fn fill(file: &File, data: &mut impl Read, mode: Option<u32>, time: &TimeSpec) -> io::Result<()> {
    if let Some(mode) = mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, file);
    io::copy(data, &mut writer)?;
    writer.flush()?;
    Ok(futimens(file, time, time)?)
}

fn set_time(path: &Path, time: &TimeSpec) -> io::Result<()> {
    Ok(utimensat(AT_FDCWD, path, time, time, UtimensatFlags::NoFollowSymlink)?)
}

/// Also rejects the pax records that `tar` ignores although they change a name or the content.
fn modification_time(entry: &mut Entry<impl Read>) -> io::Result<TimeSpec> {
    let mut time = TimeSpec::new(entry.header().mtime()?.cast_signed(), 0);
    for record in entry.pax_extensions()?.into_iter().flatten() {
        let record = record?;
        if record.key_bytes().starts_with(b"GNU.sparse.") {
            return Err(io::Error::other("sparse files need --format=gnu"));
        }
        if record.key_bytes() == b"mtime" {
            let parsed = record.value().ok().and_then(parse_time);
            time = parsed.ok_or_else(|| io::Error::other("invalid modification time"))?;
        }
    }
    Ok(time)
}

fn parse_time(text: &str) -> Option<TimeSpec> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanoseconds: u32 = format!("{fraction:0<9.9}").parse().ok()?;
    Some(TimeSpec::new(whole.parse().ok()?, nanoseconds.into()))
}

fn invalid(reason: impl std::fmt::Display) -> io::Error {
    let reason = reason.to_string();
    // For a compressed archive, `tar` would quote binary data.
    let reason = if reason.starts_with("numeric field") { "invalid header" } else { &reason };
    io::Error::other(format!("expected an uncompressed tar archive: {reason}"))
}
