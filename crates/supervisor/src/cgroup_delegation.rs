//! Enables the cgroup v2 `pids` and `memory` controllers for commands.
//!
//! A cgroup that contains processes cannot enable controllers for its children, so Maxwell first
//! moves its own processes into a leaf cgroup. It never moves another program's processes, and never
//! changes the root cgroup or a systemd service that is not delegated.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use crate::cgroup_parents::PREFIX;
use crate::kernel_files::{words, write};
use crate::process_tree::Stat;
use crate::sys::{self, Pid};

/// The cgroup for Maxwell's own processes, a sibling of the commands' cgroups.
pub(crate) const LEAF: &str = "maxwell-main";
/// A process that is forked during the move stays behind, which requires another attempt.
const ATTEMPTS: usize = 5;

/// Enables the available controllers for child cgroups; returns false if any stays disabled.
pub(crate) fn enable_controllers(directory: &Path) -> bool {
    let enabled = words::<String>(directory.join("cgroup.subtree_control"));
    let missing: Vec<_> = words::<String>(directory.join("cgroup.controllers"))
        .into_iter()
        .filter(|name| matches!(&**name, "memory" | "pids") && !enabled.contains(name))
        .map(|name| format!("+{name}"))
        .collect();
    if missing.is_empty() {
        return true;
    }
    let enable = |pids: &[Pid]| -> io::Result<()> {
        fs::create_dir_all(directory.join(LEAF))?;
        for pid in pids {
            write(directory.join(LEAF).join("cgroup.procs"), &pid.to_string())?;
        }
        write(directory.join("cgroup.subtree_control"), &missing.join(" "))
    };
    may_manage(directory)
        && (0..ATTEMPTS)
            .map(|_| words::<Pid>(directory.join("cgroup.procs")))
            .take_while(|pids| pids.iter().all(|&pid| is_own_process(pid)))
            .any(|pids| enable(&pids).is_ok())
}

/// Returns whether a cgroup is a systemd scope without resource limits, as a terminal session's is.
pub(crate) fn is_unlimited_scope(directory: &Path) -> bool {
    let is_unlimited =
        |name| words::<String>(directory.join(name)).first().is_none_or(|limit| limit == "max");
    directory.extension().is_some_and(|extension| extension == "scope")
        && ["memory.max", "memory.high", "cpu.max"].into_iter().all(is_unlimited)
}

pub(crate) fn is_writable(directory: &Path) -> bool {
    sys::is_writable(&c_path(directory))
}

fn c_path(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).unwrap_or_default()
}

fn may_manage(directory: &Path) -> bool {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    if name.ends_with(".service") || name.ends_with(".scope") {
        // Maxwell's own units are delegated, but older systemd versions do not mark them.
        let is_marked = |mark| sys::has_attribute(&c_path(directory), mark);
        return name.starts_with("maxwell")
            || is_marked(c"user.delegate")
            || is_marked(c"trusted.delegate");
    }
    let is_root = !directory.join("cgroup.type").exists();
    let is_outer_job = name.starts_with(PREFIX);
    !(is_root || is_outer_job)
}

/// Returns whether a process is Maxwell (our parent), descends from Maxwell or has exited.
fn is_own_process(mut pid: Pid) -> bool {
    while pid > 0 {
        match Stat::read(pid) {
            Some(stat) if pid != sys::parent_pid() => pid = stat.parent,
            _ => return true,
        }
    }
    false
}
