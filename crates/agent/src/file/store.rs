//! Stores standard input as a file. The old content stays until the new one is complete.

use std::collections::BTreeMap;
use std::ffi::{CString, OsStr};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::{env, process};

use nix::fcntl::AT_FDCWD;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::SignalFd;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{AccessFlags, access};

use super::{create_parents, require_regular, sys};
use crate::archive::{BUFFER_BYTES, if_exists, staged};
use crate::sys::PollSet;

type Attributes = Vec<(CString, Vec<u8>)>;

/// Writes a file, and replaces its attributes that start with a non-empty `prefix`.
pub(super) fn store(path: &Path, new: &BTreeMap<String, String>, prefix: &OsStr) -> io::Result<()> {
    let path = &staged::follow_links(path);
    let old = if_exists(path.metadata())?;
    if let Some(old) = &old {
        require_regular(old)?;
        access(path, AccessFlags::W_OK)?;
    }
    create_parents(path)?;
    let is_kept =
        |name: &CString| prefix.is_empty() || !name.as_bytes().starts_with(prefix.as_bytes());
    let (mut attributes, stale): (Attributes, Attributes) =
        sys::user_attributes(path).into_iter().partition(|(name, _)| is_kept(name));
    for (name, value) in new {
        attributes.push((CString::new(name.as_str())?, value.as_bytes().into()));
    }
    if old.as_ref().is_some_and(|old| old.nlink() > 1) {
        return overwrite(path, &attributes, &stale);
    }
    let mut has_begun = false;
    let result = staged::write(path, |file| {
        set_attributes(file, &attributes)?;
        old.iter().try_for_each(|old| inherit(file, old))?;
        has_begun = true;
        receive(file)
    });
    match result {
        // The user may write to the file, but cannot create another one like it.
        Err(error) if old.is_some() && !has_begun && !is_full(&error) => {
            overwrite(path, &attributes, &stale)
        }
        Ok(()) if old.is_none() => {
            // Watchers see this as the write that follows the creation.
            let (access, change) = (&TimeSpec::UTIME_OMIT, &TimeSpec::UTIME_NOW);
            Ok(utimensat(AT_FDCWD, path, access, change, UtimensatFlags::FollowSymlink)?)
        }
        other => other,
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn inherit(file: &File, old: &Metadata) -> io::Result<()> {
    let new = file.metadata()?;
    if (new.uid(), new.gid()) != (old.uid(), old.gid()) {
        fchown(file, Some(old.uid()), Some(old.gid()))?;
    }
    file.set_permissions(Permissions::from_mode(old.mode() & 0o777))
}

/// Collects the input elsewhere, and then copies it into the existing file.
fn overwrite(path: &Path, attributes: &Attributes, stale: &Attributes) -> io::Result<()> {
    let name = env::temp_dir().join(staged::temporary_name(process::id(), false));
    let mut spool =
        File::options().read(true).write(true).create_new(true).mode(0o600).open(&name)?;
    fs::remove_file(name)?;
    receive(&spool)?;
    spool.rewind()?;
    let mut file = File::options().write(true).open(path)?;
    stale.iter().try_for_each(|(name, _)| sys::remove_attribute(&file, name))?;
    set_attributes(&file, attributes)?;
    file.set_len(0)?;
    io::copy(&mut spool, &mut file).map(drop)
}

fn set_attributes(file: &File, attributes: &Attributes) -> io::Result<()> {
    attributes.iter().try_for_each(|(name, value)| sys::set_attribute(file, name, value))
}

/// Copies standard input. SIGTERM becomes an error, so that the caller removes its partial file.
fn receive(mut file: &File) -> io::Result<()> {
    let mask = SigSet::from(Signal::SIGTERM);
    mask.thread_block()?;
    let (signals, mut buffer) = (SignalFd::new(&mask)?, vec![0; BUFFER_BYTES]);
    loop {
        let mut poll = PollSet::default();
        poll.add(&signals, libc::POLLIN);
        poll.add(io::stdin(), libc::POLLIN);
        poll.wait(-1);
        if poll.is_ready(&signals) {
            return Err(io::Error::other("The upload was interrupted"));
        }
        match nix::unistd::read(io::stdin(), &mut buffer)? {
            0 => return Ok(()),
            count => file.write_all(&buffer[..count])?,
        }
    }
}
