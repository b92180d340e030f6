//! Lets a fork of a confined shared process take the place of a sandbox's command.
//!
//! The sandbox is built as always, but in a user namespace below that of the shared process, whose
//! fork may therefore join its namespaces. After a failure at any step, init executes the command.
//!
//! `maxwell.runtimes.command.preload.interpreter.sandbox_entry` is the other end of the link.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use super::STREAMS;
use crate::launch::{Launch, set_cpus, spec_file};
use crate::shared_process::REPLY_TIMEOUT_NS;
use crate::sys::{self, Pid, readable};
use crate::{kernel_files, sockets};

/// In the order in which the fork expects them.
const NAMESPACES: [&str; 7] = ["user", "mnt", "pid", "net", "ipc", "uts", "cgroup"];

/// A fork that waits for its sandbox.
pub(super) struct Fork {
    pub(super) link: OwnedFd,
    user_namespace: OwnedFd,
}

impl Fork {
    /// Has the shared process fork, and gives the fork this process's limits and its task.
    pub(super) fn request(socket: &Path, launch: &Launch) -> io::Result<Self> {
        let link = sockets::connect_packets(socket)?;
        if sys::poll([readable(Some(&link))], Some(REPLY_TIMEOUT_NS)) == [0] {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let (pid, mut files) = receive_pid(&link).ok_or(io::ErrorKind::ConnectionReset)?;
        let user_namespace = files.pop().ok_or(io::ErrorKind::InvalidData)?;
        launch.set_limits(pid, launch.cgroup);
        set_cpus(pid, launch.settings)?;
        if let Some(score) = kernel_files::read("/proc/self/oom_score_adj") {
            let _ = kernel_files::write(format!("/proc/{pid}/oom_score_adj"), &score);
        }
        let mut files = vec![spec_file(&launch.settings.spec)?];
        for path in launch.cgroup.into_iter().flat_map(|cgroup| cgroup.entry_files(false)) {
            files.push(File::options().write(true).open(path)?);
        }
        let huge_pages = if launch.allows_huge_pages(launch.cgroup) { b"+" } else { b"-" };
        let descriptors: Vec<_> = files.iter().map(AsRawFd::as_raw_fd).collect();
        sockets::send_descriptors(&link, huge_pages, &descriptors)?;
        Ok(Self { link, user_namespace })
    }

    /// Makes the namespaces that this process creates next ones that the fork may join.
    pub(super) fn enter_user_namespace(&self) {
        let _ = sys::enter_namespace(&self.user_namespace);
    }
}

/// Invites the fork into init's sandbox, and returns its PID there once it is init's child.
pub(super) fn admit(link: &OwnedFd) -> Option<Pid> {
    let paths = NAMESPACES.map(|name| format!("/proc/self/ns/{name}"));
    let files = paths.iter().map(File::open).collect::<io::Result<Vec<_>>>().ok()?;
    let directory = std::env::current_dir().ok()?;
    let descriptors: Vec<_> =
        STREAMS.into_iter().chain(files.iter().map(AsRawFd::as_raw_fd)).collect();
    sockets::send_descriptors(link, directory.as_os_str().as_encoded_bytes(), &descriptors).ok()?;
    let (pid, _) = receive_pid(link)?;
    sockets::send(link, b"+").ok().map(|_| pid)
}

fn receive_pid(link: &OwnedFd) -> Option<(Pid, Vec<OwnedFd>)> {
    let mut text = Vec::new();
    let files = sockets::receive(link, &mut text, 16)?;
    Some((str::from_utf8(&text).ok()?.parse().ok().filter(|&pid| pid > 1)?, files))
}
