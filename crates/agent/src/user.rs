//! The identity of the command, and the access that users other than root need.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, fchmod};

use crate::boot::RUNTIME;
use crate::frame::Frame;

/// The default is root.
#[derive(Clone, Default)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) groups: Vec<u32>,
    /// The shared directories, which the user must be able to reach.
    shares: Vec<PathBuf>,
}

impl User {
    /// Decodes a USER frame.
    pub(crate) fn decode(mut frame: Frame) -> io::Result<Self> {
        let group_count = frame.argument;
        let mut take_id = || frame.take().map(u32::from_le_bytes);
        let (uid, gid) = (take_id()?, take_id()?);
        let groups = (0..group_count).map(|_| take_id()).collect::<io::Result<_>>()?;
        let paths = frame.payload.split(|&byte| byte == 0);
        let shares = paths.map(|path| OsStr::from_bytes(path).into()).collect();
        Ok(Self { uid, gid, groups, shares })
    }

    /// Creates the working directory if the image lacks it, and makes it and the shares reachable.
    pub(crate) fn prepare_directories(&self, working_directory: &Path) -> io::Result<()> {
        let missing: Vec<_> = working_directory.ancestors().take_while(|x| !x.exists()).collect();
        for path in missing.into_iter().rev() {
            fs::create_dir(path)?;
            fs::set_permissions(path, Permissions::from_mode(0o755))?;
        }
        if self.uid == 0 {
            return Ok(());
        }
        // A share keeps its host path, which may be below a private directory such as /root.
        let real_paths: Vec<_> = self.shares.iter().flat_map(fs::canonicalize).collect();
        for parent in self.shares.iter().chain(&real_paths).flat_map(|x| x.ancestors().skip(1)) {
            let metadata = fs::metadata(parent)?;
            if metadata.uid() != self.uid && metadata.mode() & 0o011 != 0o011 {
                fs::set_permissions(parent, Permissions::from_mode(metadata.mode() | 0o011))?;
            }
        }
        Ok(())
    }
}

/// Lets every user open `/dev/stdout`, call the guest API and, as in Docker, listen on any port.
/// A command that starts as root may switch users later.
pub(crate) fn grant_common_access(stdio: [&OwnedFd; 3]) -> io::Result<()> {
    for stream in stdio {
        fchmod(stream, Mode::from_bits_truncate(0o666))?;
    }
    for socket in ["api.sock", "results.sock"] {
        fs::set_permissions(Path::new(RUNTIME).join(socket), Permissions::from_mode(0o666))?;
    }
    fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
}

#[cfg(test)]
mod tests {
    use super::{Frame, User};

    #[test]
    fn frame_is_rejected_unless_it_has_every_id() {
        for argument in [0, 1, 5, u32::MAX] {
            for length in 0..40 {
                let frame = Frame { kind: 0, argument, payload: &[7; 40][..length] };
                assert_eq!(User::decode(frame).is_ok(), length / 4 >= argument as usize + 2);
            }
        }
    }
}
