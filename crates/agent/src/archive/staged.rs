//! Replaces directory entries atomically.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::hash::{BuildHasher, Hash, RandomState};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::linkat;

const PREFIX: &str = ".maxwell-";
/// Ends the temporary name of an entry that replaces another, which watchers report as a write.
const REPLACEMENT: &str = "~";
/// The kernel's limit on the symlinks in one path.
const LINKS_MAX: usize = 40;

pub(crate) fn temporary_name(seed: impl Hash, is_replacement: bool) -> String {
    let suffix = if is_replacement { REPLACEMENT } else { "" };
    format!("{PREFIX}{:016x}{suffix}", RandomState::new().hash_one(seed))
}

pub(crate) fn is_temporary(name: &OsStr) -> bool {
    let rest = name.to_str().and_then(|name| name.strip_prefix(PREFIX)).unwrap_or_default();
    let digits = rest.strip_suffix(REPLACEMENT).unwrap_or(rest);
    digits.len() == 16 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(crate) fn is_replacement(temporary: &OsStr) -> bool {
    temporary.as_encoded_bytes().ends_with(REPLACEMENT.as_bytes())
}

/// Follows the symlinks at the end of a path. Unlike `canonicalize`, it needs no existing target.
pub(crate) fn follow_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = path.read_link() else { break };
        path = path.with_file_name(target);
    }
    path
}

/// Creates an entry under a temporary name, and renames it to `path`.
pub(crate) fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let temporary = path.with_file_name(temporary_name(path, path.symlink_metadata().is_ok()));
    let result = create(&temporary).and_then(|()| fs::rename(&temporary, path));
    // The name also remains if both are links to the same file.
    let _ = fs::remove_file(&temporary).or_else(|_| fs::remove_dir_all(&temporary));
    result
}

/// Writes a file. Where `O_TMPFILE` works, killing the process leaves no partial file behind.
pub(crate) fn write(path: &Path, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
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
