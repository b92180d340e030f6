//! The mounts that back shares.

use std::io;
use std::path::Path;

use nix::mount::{MsFlags, mount};

const NONE: Option<&str> = None;
const FLAGS: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);

pub(super) trait Mounts {
    /// Covers a directory with an empty file system, which hides the image's content.
    fn mount_empty(&self, directory: &Path) -> io::Result<()>;
    /// Makes a file a mount point, so that it cannot be removed or renamed.
    fn bind(&self, file: &Path) -> io::Result<()>;
    fn make_read_only(&self, mount_point: &Path) -> io::Result<()>;
}

pub(super) struct Tmpfs;

impl Mounts for Tmpfs {
    fn mount_empty(&self, directory: &Path) -> io::Result<()> {
        // The command's cgroup limits the size.
        Ok(mount(Some("tmpfs"), directory, Some("tmpfs"), FLAGS, Some("size=100%,nr_inodes=0"))?)
    }

    fn bind(&self, file: &Path) -> io::Result<()> {
        Ok(mount(Some(file), file, NONE, MsFlags::MS_BIND, NONE)?)
    }

    fn make_read_only(&self, mount_point: &Path) -> io::Result<()> {
        let flags = FLAGS | MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
        Ok(mount(NONE, mount_point, NONE, flags, NONE)?)
    }
}

/// Uses plain directories, which needs no privileges.
pub(super) struct NoMounts;

impl Mounts for NoMounts {
    fn mount_empty(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn bind(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn make_read_only(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}
