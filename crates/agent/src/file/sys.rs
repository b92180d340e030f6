//! The system calls of the `file` role that have no safe wrapper.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::errno::Errno;

/// Makes this process create files for another user, and keeps its own permissions.
pub(super) fn create_files_as(uid: u32, gid: u32) -> io::Result<()> {
    const SECBIT_NO_SETUID_FIXUP: libc::c_ulong = 1 << 2;
    // SAFETY: these calls take only integers.
    unsafe {
        Errno::result(libc::prctl(libc::PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP))?;
        libc::setfsgid(gid);
        libc::setfsuid(uid);
    }
    Ok(())
}

/// Returns the readable `user.*` attributes of a path, without following a symlink.
pub(super) fn user_attributes(path: &Path) -> Vec<(CString, Vec<u8>)> {
    let Ok(path) = CString::new(path.as_os_str().as_bytes()) else { return Vec::new() };
    // SAFETY: the path is terminated, and `fetch` passes a buffer with its length.
    let names = fetch(|data, size| unsafe { libc::llistxattr(path.as_ptr(), data.cast(), size) });
    let value = |name: &CStr| {
        // SAFETY: as above, and the name is terminated.
        fetch(|data, size| unsafe { libc::lgetxattr(path.as_ptr(), name.as_ptr(), data, size) })
    };
    let names = names.unwrap_or_default();
    let names = names.split(|&byte| byte == 0).filter(|name| name.starts_with(b"user."));
    names.flat_map(CString::new).filter_map(|name| value(&name).map(|x| (name, x))).collect()
}

/// Calls a function first for the size of its result, and then for the result.
fn fetch(call: impl Fn(*mut libc::c_void, usize) -> isize) -> Option<Vec<u8>> {
    let mut buffer = vec![0_u8; usize::try_from(call(std::ptr::null_mut(), 0)).ok()?];
    if !buffer.is_empty() {
        let length = usize::try_from(call(buffer.as_mut_ptr().cast(), buffer.len())).ok()?;
        buffer.truncate(length);
    }
    Some(buffer)
}

pub(super) fn set_attribute(file: &File, name: &CStr, value: &[u8]) -> io::Result<()> {
    let (fd, data) = (file.as_raw_fd(), value.as_ptr().cast());
    // SAFETY: the name is terminated, and the pointer and length describe the value.
    Errno::result(unsafe { libc::fsetxattr(fd, name.as_ptr(), data, value.len(), 0) })?;
    Ok(())
}

pub(super) fn remove_attribute(file: &File, name: &CStr) -> io::Result<()> {
    // SAFETY: the name is terminated.
    Errno::result(unsafe { libc::fremovexattr(file.as_raw_fd(), name.as_ptr()) })?;
    Ok(())
}
