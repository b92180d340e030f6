//! The mounts that show shares to the command.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;

use nix::mount::{MsFlags, mount};

use super::layers::Layers;
use crate::disk;

const NONE: Option<&str> = None;
const FLAGS: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);

pub(super) trait Mounts {
    /// Mounts a share, which hides the image's content at that path.
    fn mount_share(&self, _layers: &Layers, _root: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Creates a symlink to a share. It replaces a file or an empty directory of the image.
    fn create_alias(&self, _path: &Path, _target: &OsStr) -> io::Result<()> {
        Ok(())
    }

    /// Creates a file that cannot be removed or renamed, and whose content is only in memory.
    fn mount_file(&self, _path: &Path, _content: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn make_read_only(&self, _mount_point: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// Mounts nothing, for an agent that runs no command.
pub(super) struct NoMounts;

impl Mounts for NoMounts {}

pub(super) struct Overlays;

impl Mounts for Overlays {
    fn mount_share(&self, layers: &Layers, root: &Path) -> io::Result<()> {
        // An overlay's root has the attributes of the upper directory.
        let original = fs::metadata(&layers.base)?;
        fs::create_dir(&layers.upper)?;
        chown(&layers.upper, Some(original.uid()), Some(original.gid()))?;
        fs::set_permissions(&layers.upper, original.permissions())?;
        File::open(&layers.upper)?.set_modified(original.modified()?)?;
        disk::mount_overlay(&layers.base, &layers.upper, root, FLAGS)
    }

    fn create_alias(&self, path: &Path, target: &OsStr) -> io::Result<()> {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        let _ = fs::remove_dir(path).or_else(|_| fs::remove_file(path));
        symlink(target, path)
    }

    fn mount_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let source = format!("file-{}", File::create_new(path)?.metadata()?.ino());
        fs::write(&source, content)?;
        fs::set_permissions(&source, Permissions::from_mode(0o644))?;
        Ok(mount(Some(source.as_str()), path, NONE, MsFlags::MS_BIND, NONE)?)
    }

    fn make_read_only(&self, mount_point: &Path) -> io::Result<()> {
        let flags = FLAGS | MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
        Ok(mount(NONE, mount_point, NONE, flags, NONE)?)
    }
}
