//! The shared processes of `--preload`: Python interpreters that fork a batch's commands.
//!
//! For each job, a shared process clones itself into another child of the fork server. That clone
//! forks the command's process, and then executes this program to become its supervisor. Jobs thus
//! have the same ancestors as ordinary ones, and do not depend on the shared process once they run.
//!
//! `maxwell.runtimes.command.preload.interpreter.forking` is the other end of each link.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use crate::cgroup::Cgroup;
use crate::cgroup_memory::MemoryController;
use crate::channel::Channel;
use crate::fork_server::supervise_job;
use crate::launch::{Forked, execute_shared_process};
use crate::signals;
use crate::sockets;
use crate::sys::{self, Pid, readable};

/// How long all starts may wait for a shared process, which needs milliseconds, before it is killed.
pub(crate) const REPLY_TIMEOUT_NS: u64 = 10_000_000_000;

/// The fork server's link to each of its shared processes.
#[derive(Default)]
pub(crate) struct SharedProcesses(BTreeMap<Pid, OwnedFd>);

impl SharedProcesses {
    pub(crate) fn pids(&self) -> impl Iterator<Item = Pid> {
        self.0.keys().copied()
    }

    /// Forgets a child that has been reaped.
    pub(crate) fn remove(&mut self, pid: Pid) {
        self.0.remove(&pid);
    }

    /// Starts a shared process, which reads its command from `socket`. A failure closes that.
    pub(crate) fn start(&mut self, socket: OwnedFd, directory: &OwnedFd) -> io::Result<()> {
        let (link, remote) = sockets::packet_pair()?;
        let pid = sys::fork()?;
        if pid != 0 {
            self.0.insert(pid, link);
            return Ok(());
        }
        sys::die_with_parent();
        let descriptors = [socket.as_raw_fd(), remote.as_raw_fd()];
        let has_directory = sys::change_directory(directory).is_ok();
        sys::close_all_except(&descriptors);
        let mut channel = Channel::new(socket);
        if has_directory && let Some(settings) = channel.await_settings() {
            let _ = execute_shared_process(&settings, descriptors);
        }
        sys::exit(127)
    }

    /// Has a shared process fork a job and its supervisor, and returns the supervisor.
    ///
    /// `descriptors` are the job's channel, directory and stdin. After `None`, they are unused.
    pub(crate) fn fork(
        &self,
        shared: Pid,
        descriptors: [RawFd; 3],
        cgroup: Option<&Cgroup>,
        usage_prefix: &OsStr,
    ) -> Option<Pid> {
        let link = self.0.get(&shared)?;
        let program = std::env::args_os().next()?;
        let mut arguments =
            vec![program, sys::parent_pid().to_string().into(), usage_prefix.into()];
        arguments.extend(cgroup.into_iter().flat_map(cgroup_arguments));
        let request = arguments.join(OsStr::new("\0"));
        sockets::send_descriptors(link, request.as_bytes(), &descriptors).ok()?;
        if sys::poll([readable(Some(link))], Some(REPLY_TIMEOUT_NS)) == [0] {
            let _ = sockets::shut_down(link, libc::SHUT_RD); // A clone that cannot reply exits.
            let _ = sys::kill(shared, libc::SIGKILL);
        }
        let mut reply = Vec::new();
        sockets::receive(link, &mut reply, 16)?;
        str::from_utf8(&reply).ok()?.parse().ok().filter(|&pid| pid > 0)
    }
}

/// Supervises the child that a shared process's clone has forked. Returns only if misused.
pub(crate) fn supervise_fork(socket: OwnedFd, arguments: &[OsString]) -> Option<()> {
    signals::shield();
    let [pid, link, maxwell, usage_prefix, cgroup @ ..] = arguments else { return None };
    let number = |text: &OsString| text.to_str()?.parse::<i32>().ok();
    let forked = Forked { pid: number(pid)?, link: sys::inherit(number(link)?).ok()? };
    let maxwell = sys::pidfd(number(maxwell)?);
    let forked = (forked.pid > 0).then_some(forked);
    supervise_job(socket, cgroup_from(cgroup), maxwell, usage_prefix, forked)
}

fn cgroup_arguments(cgroup: &Cgroup) -> [OsString; 6] {
    let optional = |path: Option<&PathBuf>| path.map(OsString::from).unwrap_or_default();
    let memory = cgroup.memory.as_ref();
    [
        cgroup.version.to_string().into(),
        cgroup.accounting.clone().into(),
        optional(cgroup.freezer.as_ref()),
        optional(cgroup.limits.as_ref()),
        optional(memory.map(|memory| &memory.directory)),
        if memory.is_some_and(|memory| memory.is_v2) { "2" } else { "1" }.into(),
    ]
}

fn cgroup_from(arguments: &[OsString]) -> Option<Cgroup> {
    let [version, accounting, freezer, limits, memory, memory_version] = arguments else {
        return None;
    };
    let optional = |path: &OsString| (!path.is_empty()).then(|| PathBuf::from(path));
    let is_v2 = memory_version == "2";
    Some(Cgroup {
        version: version.to_str()?.parse().ok()?,
        accounting: accounting.into(),
        freezer: optional(freezer),
        limits: optional(limits),
        memory: optional(memory).map(|directory| MemoryController { directory, is_v2 }),
    })
}
