//! The cgroups of one command. They count exited processes, and any cgroups that the command nests.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::cgroup_memory::MemoryController;
use crate::kernel_files::{counter, read, words, write};
use crate::process_tree::{Killed, is_alive, kill_each};
use crate::protocol::Field;
use crate::sys::Pid;

/// How long to try removing a cgroup, which is busy until its killed processes exit.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The link count of a directory without subdirectories, which need not be listed.
const LINKS_OF_A_LEAF: u64 = 2;

#[derive(Clone)]
pub(crate) struct Cgroup {
    /// The version of the accounting cgroup. On a hybrid host, the others may be v1.
    pub(crate) version: u8,
    pub(crate) accounting: PathBuf,
    pub(crate) freezer: Option<PathBuf>,
    /// The cgroup that limits the process count.
    pub(crate) limits: Option<PathBuf>,
    pub(crate) memory: Option<MemoryController>,
}

impl Cgroup {
    /// The fields of the `group` report.
    pub(crate) fn address(&self) -> [Field<'_>; 5] {
        [
            Field::Count(self.version.into()),
            Field::Path(Some(&self.accounting)),
            Field::Path(self.freezer.as_deref()),
            Field::Path(self.limits.as_deref()),
            Field::Path(self.memory.as_ref().map(|memory| &*memory.directory)),
        ]
    }

    /// Returns the distinct directories. Accounting comes last, which minimises the billed setup.
    fn directories(&self) -> Vec<&Path> {
        let memory = self.memory.as_ref().map(|memory| &memory.directory);
        let mut directories = vec![&*self.accounting];
        for directory in [self.freezer.as_ref(), memory, self.limits.as_ref()].into_iter().flatten()
        {
            if !directories.contains(&&**directory) {
                directories.insert(0, directory);
            }
        }
        directories
    }

    /// The v2 cgroup, which a child can be created in.
    pub(crate) fn unified(&self) -> Option<&Path> {
        (self.version == 2).then_some(&self.accounting)
    }

    /// Moves this single-threaded process into the cgroups.
    ///
    /// Moving a whole process waits for an RCU grace period, which takes longer than a short command.
    /// Moving the calling thread on v1 does not, and neither does starting in the v2 cgroup.
    pub(crate) fn enter(&self, is_in_unified: bool) -> io::Result<()> {
        self.entry_files(is_in_unified).into_iter().try_for_each(|path| write(path, "0"))
    }

    /// Returns the files to which a process writes 0 in order to `enter`.
    pub(crate) fn entry_files(&self, is_in_unified: bool) -> Vec<PathBuf> {
        let mut files = Vec::new();
        for directory in self.directories() {
            if Some(directory) != self.unified() {
                files.push(directory.join("tasks"));
            } else if !is_in_unified {
                files.push(directory.join("cgroup.procs"));
            }
        }
        files
    }

    /// Limits the number of processes and threads, if the pids controller is available.
    pub(crate) fn limit_processes(&self, count: u64) {
        if let Some(limits) = &self.limits {
            let _ = write(limits.join("pids.max"), &count.to_string());
        }
    }

    pub(crate) fn pids(&self) -> Vec<Pid> {
        let members = |directory: PathBuf| words::<Pid>(directory.join("cgroup.procs"));
        with_nested(&self.accounting).into_iter().flat_map(members).collect()
    }

    pub(crate) fn cpu_ns(&self) -> Option<u64> {
        if self.version == 1 {
            return words(self.accounting.join("cpuacct.usage")).pop();
        }
        Some(counter(&read(self.accounting.join("cpu.stat"))?, "usage_usec")? * 1_000)
    }

    pub(crate) fn freeze(&self, frozen: bool) {
        let Some(freezer) = &self.freezer else { return };
        let _ = match self.version {
            1 => write(freezer.join("freezer.state"), if frozen { "FROZEN" } else { "THAWED" }),
            _ => write(freezer.join("cgroup.freeze"), if frozen { "1" } else { "0" }),
        };
    }

    pub(crate) fn kill(&self) -> Killed {
        // `cgroup.kill` needs cgroup v2 and Linux 5.14.
        if write(self.accounting.join("cgroup.kill"), "1").is_ok() {
            let dying = self.pids().into_iter().map(|pid| u64::from(is_alive(pid))).sum();
            return Killed { dying, denied: 0 };
        }
        self.freeze(true); // Prevents forks during the kill.
        let killed = kill_each(self.pids());
        self.freeze(false);
        killed
    }

    /// Removes the empty cgroups, including nested ones. A later run removes any that remain.
    pub(crate) fn remove(&self) {
        let deadline = Instant::now() + REMOVE_TIMEOUT;
        for top in self.directories().into_iter().filter(|top| !try_remove(top)) {
            for directory in with_nested(top).iter().rev() {
                while !try_remove(directory) && Instant::now() < deadline {
                    sleep(Duration::from_millis(2));
                }
            }
        }
    }
}

/// Returns a cgroup and its nested cgroups, parents first.
fn with_nested(top: &Path) -> Vec<PathBuf> {
    let (mut found, mut next) = (vec![top.to_owned()], 0);
    while let Some(directory) = found.get(next) {
        next += 1;
        if fs::metadata(directory).is_ok_and(|metadata| metadata.nlink() != LINKS_OF_A_LEAF) {
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            let nested = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            found.extend(nested.map(|entry| entry.path()));
        }
    }
    found
}

fn try_remove(directory: &Path) -> bool {
    fs::remove_dir(directory).err().is_none_or(|error| error.kind() == ErrorKind::NotFound)
}
