//! Writes a file or directory as a tar archive. Hard links become copies.

use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use tar::{Builder, EntryType, Header};

use super::{BUFFER_BYTES, at, if_exists, special_file};

/// Files up to this size are read before their header is written, because the size is wrong in
/// `/proc` and `/sys`, and for a file that the job is rewriting.
const READ_AHEAD_BYTES: u64 = 1 << 20;

/// The meaning of the requested path.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Source {
    Entry,
    LinkTarget,
    /// Like `LinkTarget`, but it must be a regular file.
    File,
}

/// Archives `path` under its last component, or as `.` if that is not a name.
pub(super) fn pack(path: &Path, source: Source, output: impl Write) -> io::Result<()> {
    let status = if source == Source::Entry { path.symlink_metadata() } else { path.metadata() };
    let status = status.map_err(at(path))?;
    if source == Source::File && status.is_dir() {
        return Err(at(path)(Errno::EISDIR.into()));
    }
    if !(status.is_file() || status.is_dir() || status.is_symlink()) {
        return Err(at(path)(special_file()));
    }
    let mut names = path.as_os_str().as_bytes().rsplit(|&byte| byte == b'/');
    let name = names.find(|name| !name.is_empty()).filter(|name| name != b"..").unwrap_or(b".");
    // Check access first: an HTTP response can explain a failure only before its first byte.
    walk(path, name, &status, &mut |path, _, status| {
        Ok(if status.is_file() { access(path, AccessFlags::R_OK) } else { Ok(()) }?)
    })?;
    // Dropping the builder would add the end marker to an incomplete archive.
    let mut tar = ManuallyDrop::new(Builder::new(BufWriter::with_capacity(BUFFER_BYTES, output)));
    walk(path, name, &status, &mut |path, name, status| append(&mut tar, path, name, status))?;
    tar.finish()?;
    tar.get_mut().flush()
}

/// Visits a tree in sorted order, without entries that vanish. `PATH_MAX` bounds the recursion.
fn walk(
    path: &Path,
    name: &[u8],
    status: &Metadata,
    visit: &mut impl FnMut(&Path, &[u8], &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    visit(path, name, status).map_err(at(path))?;
    if !status.is_dir() {
        return Ok(());
    }
    let entries = fs::read_dir(path).map_err(at(path))?.map(|entry| Ok(entry?.file_name()));
    let mut children = entries.collect::<io::Result<Vec<_>>>().map_err(at(path))?;
    children.sort_unstable();
    for child in children {
        let (path, name) = (path.join(&child), [name, b"/", child.as_bytes()].concat());
        let status = path.symlink_metadata().map_err(at(&path));
        if_exists(status.and_then(|status| walk(&path, &name, &status, visit)))?;
    }
    Ok(())
}

fn append(
    tar: &mut Builder<impl Write>,
    path: &Path,
    name: &[u8],
    status: &Metadata,
) -> io::Result<()> {
    if status.is_file() {
        append_file(tar, path, name)
    } else if status.is_symlink() {
        append_header(tar, name, status, 0, path.read_link()?.as_os_str().as_bytes())
    } else if status.is_dir() {
        append_header(tar, &[name, b"/"].concat(), status, 0, b"")
    } else if status.file_type().is_socket() {
        Ok(()) // The format has no type for it.
    } else {
        append_header(tar, name, status, 0, b"")
    }
}

fn append_file(tar: &mut Builder<impl Write>, path: &Path, name: &[u8]) -> io::Result<()> {
    // A FIFO may have replaced the file since it was listed.
    let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let status = file.metadata()?;
    if !status.is_file() {
        return Err(special_file());
    }
    let mut start = Vec::with_capacity(BUFFER_BYTES);
    let read = (&file).take(READ_AHEAD_BYTES).read_to_end(&mut start)? as u64;
    let size = if read < READ_AHEAD_BYTES { read } else { file.metadata()?.len() };
    let changed = || io::Error::other("Changed while being read");
    let rest = size.checked_sub(read).ok_or_else(changed)?;
    append_header(tar, name, &status, size, b"")?;
    tar.get_mut().write_all(&start)?;
    // With the concrete type, `io::copy` would flush for every file in order to splice it.
    let content: &mut dyn Read = &mut file.take(rest);
    if io::copy(content, tar.get_mut())? < rest {
        return Err(changed());
    }
    tar.get_mut().write_all(&[0; 512][..(size.wrapping_neg() % 512) as usize])
}

fn append_header(
    tar: &mut Builder<impl Write>,
    name: &[u8],
    status: &Metadata,
    size: u64,
    target: &[u8],
) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_metadata(status);
    header.set_mode(status.mode() & 0o7777);
    header.set_size(size);
    header.set_mtime(status.mtime().try_into().unwrap_or(0));
    header.set_device_major(libc::major(status.rdev()))?;
    header.set_device_minor(libc::minor(status.rdev()))?;
    if !status.is_symlink() && (status.mtime_nsec() != 0 || status.mtime() < 0) {
        let nanoseconds = if status.mtime() < 0 { 0 } else { status.mtime_nsec() };
        let time = format!("{}.{nanoseconds:09}", status.mtime());
        tar.append_pax_extensions([("mtime", time.as_bytes())])?;
    }
    set_name(tar, &mut header.as_old_mut().name, name, EntryType::GNULongName)?;
    set_name(tar, &mut header.as_old_mut().linkname, target, EntryType::GNULongLink)?;
    header.set_cksum();
    tar.get_mut().write_all(header.as_bytes())
}

/// Stores a name verbatim. `Builder` normalises link targets, and rejects some long names that are
/// not UTF-8.
pub(crate) fn set_name(
    tar: &mut Builder<impl Write>,
    field: &mut [u8],
    name: &[u8],
    extension: EntryType,
) -> io::Result<()> {
    let length = name.len().min(field.len());
    field[..length].copy_from_slice(&name[..length]);
    if length == name.len() {
        return Ok(());
    }
    let mut header = Header::new_gnu();
    header.set_entry_type(extension);
    header.set_size(name.len() as u64 + 1);
    tar.append_data(&mut header, "@LongLink", name.chain(&b"\0"[..]))
}
