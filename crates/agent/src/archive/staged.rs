//! Replaces directory entries atomically.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::linkat;

/// Creates an entry under a temporary name, and renames it to `path`.
pub(super) fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let name = format!(".maxwell-{:016x}", RandomState::new().hash_one(path));
    let temporary = path.with_file_name(name);
    let result = create(&temporary).and_then(|()| fs::rename(&temporary, path));
    // The name also remains if both are links to the same file.
    let _ = fs::remove_file(&temporary);
    result
}

/// Writes a file. Where `O_TMPFILE` works, killing the process leaves no partial file behind.
pub(super) fn write(path: &Path, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let directory = path.with_file_name(".");
    let Ok(file) = File::options().write(true).custom_flags(libc::O_TMPFILE).open(directory) else {
        return replace(path, |temporary| {
            let file = File::create_new(temporary)?;
            fill(&file)?;
            file.sync_data() // Network file systems report a full disk only now.
        });
    };
    fill(&file)?;
    let source = format!("/proc/self/fd/{}", file.as_raw_fd());
    let link = |name: &Path| -> io::Result<()> {
        Ok(linkat(AT_FDCWD, Path::new(&source), AT_FDCWD, name, AtFlags::AT_SYMLINK_FOLLOW)?)
    };
    match link(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => replace(path, link),
        other => other,
    }
}
