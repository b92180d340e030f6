//! Obtains a delegated cgroup from systemd.
//!
//! Root owns the cgroup of a console or SSH session. Like rootless container tools, Maxwell asks
//! systemd to move the process into a transient scope in which it can create cgroups.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::cgroup_parents::PREFIX;
use crate::kernel_files::read;
use crate::sys;

/// Timeout for systemd, after which another metering backend is used.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Moves this process into a new delegated scope; returns whether it moved.
pub(crate) fn join_scope() -> bool {
    let runtime = env::var_os("XDG_RUNTIME_DIR");
    let runtime =
        runtime.map_or_else(|| format!("/run/user/{}", sys::user()).into(), PathBuf::from);
    let (bus, has_bus) = if sys::is_effectively_root() {
        ("--system", Path::new("/run/systemd/system").is_dir())
    } else {
        (
            "--user",
            env::var_os("DBUS_SESSION_BUS_ADDRESS").is_some() || runtime.join("bus").exists(),
        )
    };
    if !has_bus {
        return false;
    }
    let name = format!("{PREFIX}{}-{}.scope", sys::pid(), sys::now_ns());
    let status = Command::new("busctl")
        .args([bus, &format!("--timeout={}", TIMEOUT.as_secs()), "call"])
        .args(["org.freedesktop.systemd1", "/org/freedesktop/systemd1"])
        .args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))"])
        .args([&name, "fail", "3", "PIDs", "au", "1", &sys::pid().to_string()])
        .args(["Delegate", "b", "true", "CollectMode", "s", "inactive-or-failed", "0"])
        .env("XDG_RUNTIME_DIR", runtime)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success()) && wait_for_scope(&name)
}

/// Waits for this process to appear in the scope; returns false on timeout.
fn wait_for_scope(name: &str) -> bool {
    let (deadline, line_end) = (Instant::now() + TIMEOUT, format!("/{name}\n"));
    while Instant::now() < deadline {
        if read("/proc/self/cgroup").is_some_and(|cgroups| cgroups.contains(&line_end)) {
            return true;
        }
        sleep(Duration::from_millis(1));
    }
    false
}
