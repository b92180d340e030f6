//! Loads the kernel modules and switches to the image, with a writable layer on the disk.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{PermissionsExt, chroot, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, thread};

use nix::errno::Errno;
use nix::kmod::{ModuleInitFlags, finit_module};
use nix::mount::{MsFlags, mount};

use crate::{disk, sys};

pub(crate) const RUNTIME: &str = "/run/maxwell";
const HOSTNAME: &str = "maxwell";
const DEVICE_POLL_INTERVAL: Duration = Duration::from_millis(5);
const DEVICE_POLLS_MAX: u32 = 12_000;
const FILES_MAX: u64 = 1 << 20;

/// Prepares everything that does not depend on the command, so that a template includes it.
pub(crate) fn prepare_guest() -> io::Result<()> {
    sys::enter_pid_namespace()?;
    mount_at("/dev", "devtmpfs", "")?;
    load_modules()?;
    let runtime = [
        ("bin/maxwell", fs::read("/init")?),
        ("lib/maxwell_guest.py", fs::read("/lib/maxwell_guest.py")?),
    ];
    fs::remove_file("/init")?;
    mount_at("/storage", "tmpfs", "mode=700")?;
    env::set_current_dir("/storage")?;
    // Neither a recovery nor the host's KVM probe has an image.
    if env::var_os("maxwell_recovery").is_some_and(|layer| layer == "root") {
        disk::mount_root_as_share()?;
    } else if is_recovery() {
        disk::mount_disk()?;
    } else if env::var_os("maxwell_probe").is_none() {
        switch_to_image()?;
    }
    mount_system_directories()?;
    disk::configure_kernel()?;
    for (name, content) in runtime {
        let path = Path::new(RUNTIME).join(name);
        fs::create_dir_all(path.parent().unwrap_or(&path))?;
        fs::write(&path, content)?;
        fs::set_permissions(&path, Permissions::from_mode(0o755))?;
    }
    nix::unistd::sethostname(HOSTNAME)?;
    let _ = fs::remove_file("/etc/hosts");
    fs::create_dir_all("/etc")?;
    fs::write("/etc/hosts", format!("127.0.0.1 localhost {HOSTNAME}\n::1 localhost\n"))?;
    nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE, 4096, FILES_MAX)?;
    sys::enable_loopback()
}

/// Returns whether this VM only copies back the files on another VM's disk.
pub(crate) fn is_recovery() -> bool {
    env::var_os("maxwell_recovery").is_some()
}

/// Changes the root directory. The working directory stays outside the new root.
fn switch_to_image() -> io::Result<()> {
    disk::mount_drive("/dev/vda", "image", "erofs", MsFlags::MS_RDONLY, "")?;
    disk::mount_disk()?;
    let upper = Path::new(disk::DISK).join("root");
    fs::create_dir_all(&upper)?;
    disk::mount_overlay(Path::new("image"), &upper, Path::new("/new"), MsFlags::empty())
        .map_err(|error| context("failed to mount the root", error))?;
    let storage = File::open(".")?;
    env::set_current_dir("/new")?;
    mount(Some("."), "/", None::<&str>, MsFlags::MS_MOVE, None::<&str>)?;
    chroot(".")?;
    nix::unistd::fchdir(storage)?;
    mount_at("/dev", "devtmpfs", "")
}

fn load_modules() -> io::Result<()> {
    let entries = fs::read_dir("/modules")?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<PathBuf>>>()?;
    paths.sort();
    for path in paths {
        match finit_module(File::open(&path)?, c"", ModuleInitFlags::empty()) {
            // An optimised implementation reports ENODEV if the processor lacks its instructions.
            Ok(()) | Err(Errno::EEXIST | Errno::ENODEV) => fs::remove_file(&path)?,
            Err(error) => return Err(context(&path.display().to_string(), error.into())),
        }
    }
    Ok(())
}

fn mount_system_directories() -> io::Result<()> {
    mount_at("/dev/pts", "devpts", "ptmxmode=666")?;
    mount_at("/dev/shm", "tmpfs", "size=100%,mode=1777")?;
    mount_at(RUNTIME, "tmpfs", "mode=755")?;
    mount_at("/proc", "proc", "")?;
    mount_at("/sys", "sysfs", "")?;
    mount_at("/sys/fs/cgroup", "cgroup2", "")?;
    symlink("/proc/self/fd", "/dev/fd")?;
    for (number, name) in ["stdin", "stdout", "stderr"].iter().enumerate() {
        symlink(format!("/proc/self/fd/{number}"), format!("/dev/{name}"))?;
    }
    fs::create_dir_all("/root")?;
    fs::create_dir_all("/tmp")?;
    fs::set_permissions("/tmp", Permissions::from_mode(0o1777))?;
    fs::write("/sys/fs/cgroup/cgroup.subtree_control", "+memory +pids")
}

fn mount_at(target: &str, kind: &str, options: &str) -> io::Result<()> {
    fs::create_dir_all(target)?;
    mount(Some(kind), target, Some(kind), MsFlags::empty(), Some(options))
        .map_err(|error| context(&format!("failed to mount {target}"), error.into()))
}

/// Retries `attempt` while it reports that a device does not exist yet.
pub(crate) fn wait_for<T>(device: &str, attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..DEVICE_POLLS_MAX {
        match attempt() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                thread::sleep(DEVICE_POLL_INTERVAL);
            }
            result => return result,
        }
    }
    Err(io::Error::other(format!("{device} did not appear")))
}

#[allow(clippy::needless_pass_by_value, reason = "used with `map_err`")]
pub(crate) fn context(subject: &str, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{subject}: {error}"))
}
