//! Creates, moves and removes directory trees.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, lchown, symlink};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{AccessFlags, access, mkfifo};

use super::{children, create_parents, sys};
use crate::archive::{at, special_file, staged};

pub(super) fn make_directory(path: &Path) -> io::Result<()> {
    create_parents(path)?;
    match fs::create_dir(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && !path.is_dir() => {
            Err(Errno::ENOTDIR.into())
        }
        other => other,
    }
}

/// Removes a tree or a single entry, if it exists.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if path.parent().is_none() {
        return Err(Errno::EPERM.into());
    }
    let result = path.symlink_metadata().and_then(|status| {
        if status.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
    });
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(())
        }
        other => other,
    }
}

/// Renames an entry. Across file systems, the source is removed once its copy is complete.
pub(super) fn relocate(source: &Path, destination: &Path) -> io::Result<()> {
    source.symlink_metadata().map_err(at(source))?;
    access(source.parent().unwrap_or(source), AccessFlags::W_OK)
        .map_err(|e| at(source)(e.into()))?;
    if destination != source && destination.starts_with(source) {
        let reason = "Is inside the source";
        return Err(at(destination)(io::Error::new(ErrorKind::InvalidInput, reason)));
    }
    create_parents(destination).map_err(at(destination))?;
    match fs::rename(source, destination) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {}
        other => return other.map_err(at(destination)),
    }
    staged::replace(destination, |temporary| copy(source, temporary)).map_err(at(destination))?;
    remove(source).map_err(at(source))
}

/// Copies a tree with its modes and times, and with its owners and attributes where possible.
fn copy(source: &Path, target: &Path) -> io::Result<()> {
    let status = source.symlink_metadata()?;
    if status.is_symlink() {
        symlink(source.read_link()?, target)?;
    } else if status.is_dir() {
        fs::create_dir(target)?;
        for child in children(source)? {
            copy(&child, &target.join(child.file_name().unwrap_or_default()))?;
        }
    } else if status.is_file() {
        io::copy(&mut File::open(source)?, &mut File::create_new(target)?)?;
    } else if status.file_type().is_fifo() {
        mkfifo(target, Mode::empty())?;
    } else {
        return Err(special_file());
    }
    for (name, value) in sys::user_attributes(source) {
        let _ = sys::set_attribute(&File::open(target)?, &name, &value);
    }
    let _ = lchown(target, Some(status.uid()), Some(status.gid()));
    if !status.is_symlink() {
        fs::set_permissions(target, status.permissions())?;
    }
    let time = TimeSpec::new(status.mtime(), status.mtime_nsec());
    Ok(utimensat(AT_FDCWD, target, &time, &time, UtimensatFlags::NoFollowSymlink)?)
}
