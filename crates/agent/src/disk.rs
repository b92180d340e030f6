//! The guest's writable disk.
//!
//! The agent's working directory is outside the command's root, and contains these directories:
//!
//! | Path | Content |
//! |---|---|
//! | `disk/root` | the writable layer of the image |
//! | `disk/N` | the writable layer of share N |
//! | `base/N` | share N as the host copied it, read-only |

use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use crate::boot::{context, wait_for};

pub(crate) const DISK: &str = "disk";
pub(crate) const BASE: &str = "base";
/// If the host cannot store a block, the journal stops before any file refers to that block.
/// Inode tables and bitmaps stay untouched, so that the host's file stays sparse.
const DISK_OPTIONS: &str = "nodioread_nolock,data_err=abort,errors=remount-ro,\
    discard,noinit_itable,no_prefetch_block_bitmaps";
/// The scan for changes follows redirects, but expects every file in the upper layer to be whole.
const OVERLAY_OPTIONS: &str = "redirect_dir=on,metacopy=off,index=off,xino=on";
const SETTINGS: [(&str, &str); 5] = [
    // Unwritten data is lost with the VM, and cannot be reclaimed.
    ("/proc/sys/vm/dirty_bytes", "67108864"),
    ("/proc/sys/vm/dirty_background_bytes", "16777216"),
    ("/proc/sys/vm/dirty_expire_centisecs", "500"),
    // Each watcher of files has an instance.
    ("/proc/sys/fs/inotify/max_user_instances", "1024"),
    // Renaming a directory with a longer path fails with EXDEV.
    ("/sys/module/overlay/parameters/redirect_max", "3900"),
];
const INACTIVE_CACHE_KIB_MAX: u64 = 64 << 10;

/// Mounts the disk, which replays its journal after a crash.
pub(crate) fn mount_disk() -> io::Result<()> {
    mount_drive("/dev/vdb", DISK, "ext4", MsFlags::MS_NOATIME, DISK_OPTIONS)
}

/// Shows the image's writable layer as that of share 0, to recover the files of a sandbox.
pub(crate) fn mount_root_as_share() -> io::Result<()> {
    mount_drive("/dev/vdb", "sandbox", "ext4", MsFlags::MS_NOATIME, DISK_OPTIONS)?;
    let share = Path::new(DISK).join("0");
    fs::create_dir_all(&share)?;
    Ok(mount(Some("sandbox/root"), &share, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Mounts the host's directories. In a template, their drive is only a placeholder.
pub(crate) fn mount_base() -> io::Result<()> {
    mount_drive("/dev/vdc", BASE, "erofs", MsFlags::MS_RDONLY, "")
}

pub(crate) fn mount_drive(
    device: &str,
    target: &str,
    kind: &str,
    flags: MsFlags,
    options: &str,
) -> io::Result<()> {
    wait_for(device, || fs::metadata(device))?;
    fs::create_dir_all(target)?;
    mount(Some(device), target, Some(kind), flags, Some(options))
        .map_err(|error| context(&format!("failed to mount the {target}"), error.into()))
}

/// Shows `lower` at `target`, and stores all changes in the existing directory `upper`.
pub(crate) fn mount_overlay(
    lower: &Path,
    upper: &Path,
    target: &Path,
    flags: MsFlags,
) -> io::Result<()> {
    let work = upper.with_extension("work");
    fs::create_dir_all(&work)?;
    fs::create_dir_all(target)?;
    let [lower, upper, work] = [lower, upper, &work].map(Path::display);
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work},{OVERLAY_OPTIONS}");
    Ok(mount(Some("overlay"), target, Some("overlay"), flags, Some(options.as_str()))?)
}

pub(crate) fn configure_kernel() -> io::Result<()> {
    SETTINGS.into_iter().try_for_each(|(path, value)| fs::write(path, value))
}

/// Frees cached file content that is not in use, because the job pays rent for it.
pub(crate) fn trim_cache() {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let field = text.split_once("Inactive(file):").and_then(|(_, x)| x.split_whitespace().next());
    let kib: u64 = field.and_then(|number| number.parse().ok()).unwrap_or(0);
    if kib > INACTIVE_CACHE_KIB_MAX {
        let excess_kib = kib - INACTIVE_CACHE_KIB_MAX / 2;
        let _ = fs::write("/sys/fs/cgroup/memory.reclaim", format!("{excess_kib}K"));
    }
}

pub(crate) struct Disk {
    root: File,
    /// The kernel reports each write error only once.
    has_failed: bool,
}

impl Disk {
    pub(crate) fn open() -> io::Result<Self> {
        Ok(Self { root: File::open(DISK)?, has_failed: false })
    }

    /// Writes all data to the host. Fails if any write has ever failed.
    pub(crate) fn sync(&mut self) -> Result<(), Errno> {
        // `syncfs` succeeds on a file system that an error has stopped, but `fsync` does not.
        self.has_failed |=
            nix::unistd::syncfs(&self.root).is_err() || self.root.sync_all().is_err();
        if self.has_failed { Err(Errno::EIO) } else { Ok(()) }
    }
}
