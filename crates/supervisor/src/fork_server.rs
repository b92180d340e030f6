//! The fork server, which starts the supervisors of a fleet or node.
//!
//! Supervisors that are forked from one small process start quickly and share its memory. The server
//! receives only descriptors. A job's arguments and environment go directly to the job's supervisor,
//! so later jobs cannot inherit them.
//!
//! The server also cleans up after a supervisor that crashes: as a child subreaper, the server adopts
//! the orphaned processes and kills them. The server exits once Maxwell has disconnected and no
//! supervisor remains.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use crate::cgroup::Cgroup;
use crate::cgroup_parents::Parents;
use crate::channel::Channel;
use crate::launch::Forked;
use crate::process_tree::kill_each;
use crate::protocol::Field;
use crate::shared_process::SharedProcesses;
use crate::signals::{self, SignalEvents, SignalSet};
use crate::sockets;
use crate::supervisor::{self, Inheritance, append_usage};
use crate::sys::{self, Pid, Resource, readable};
use crate::tree::Tree;

/// The request for a shared process. Any other is for a job, and may be a shared process's PID.
const START_SHARED: &[u8] = b"shared";

struct Server<'a> {
    maxwell: Option<OwnedFd>,
    parents: Parents,
    usage_prefix: &'a OsStr,
    /// Each supervisor's channel, cgroup and GPU locks, which close only after the cleanup.
    jobs: BTreeMap<Pid, (OwnedFd, Option<Cgroup>, Vec<OwnedFd>)>,
    shared: SharedProcesses,
}

pub(crate) fn run(control: OwnedFd, meter: &str, usage_prefix: &OsStr) -> io::Result<()> {
    signals::shield();
    // Jobs must not inherit signals that Maxwell's parent ignored.
    (1..=libc::SIGRTMAX())
        .filter(|&number| number != libc::SIGPIPE)
        .for_each(signals::restore_default);
    sys::set_soft_limit(sys::SELF, Resource::Files, |_| u64::MAX);
    sys::become_subreaper();
    let (maxwell, events) = (sys::pidfd(sys::parent_pid()), SignalEvents::of_children()?);
    let mut server = Server {
        maxwell,
        parents: Parents::find(meter),
        usage_prefix,
        jobs: BTreeMap::new(),
        shared: SharedProcesses::default(),
    };
    loop {
        let entries =
            [readable(server.maxwell.as_ref()), readable(Some(&control)), readable(Some(&events))];
        let [maxwell, request, children] = sys::poll(entries, None);
        if maxwell != 0 {
            break;
        }
        if children != 0 {
            events.clear();
            while server.reap(libc::WNOHANG) {}
        }
        if request != 0 {
            let mut request = Vec::new();
            let Some(descriptors) = sockets::receive(&control, &mut request, 16) else { break };
            if request != START_SHARED {
                server.accept(descriptors, String::from_utf8_lossy(&request).parse().ok());
            } else if let Ok([socket, directory]) = <[OwnedFd; 2]>::try_from(descriptors) {
                let _ = server.shared.start(socket, &directory);
            }
        }
    }
    drop(control);
    kill_each(server.shared.pids());
    while server.children().next().is_some() && server.reap(0) {}
    Ok(())
}

impl Server<'_> {
    /// Forks a supervisor. The descriptors are its channel, working directory, stdin and locks.
    ///
    /// If the `shared` process fails to fork it, the job starts the ordinary way.
    fn accept(&mut self, descriptors: Vec<OwnedFd>, shared: Option<Pid>) {
        let mut descriptors = descriptors.into_iter();
        let Some(socket) = descriptors.next() else { return };
        let (Some(directory), Some(stdin)) = (descriptors.next(), descriptors.next()) else {
            // The kernel drops the descriptors that exceed the open-file limit.
            return report_failure(socket, None, libc::EMFILE);
        };
        let cgroup = self.parents.create();
        let passed = [&socket, &directory, &stdin].map(AsRawFd::as_raw_fd);
        let supervisor = shared
            .and_then(|pid| self.shared.fork(pid, passed, cgroup.as_ref(), self.usage_prefix));
        match supervisor.map_or_else(sys::fork, Ok) {
            Ok(0) => self.supervise(socket, cgroup, directory, stdin),
            Ok(pid) => drop(self.jobs.insert(pid, (socket, cgroup, descriptors.collect()))),
            Err(error) => report_failure(socket, cgroup.as_ref(), sys::errno_of(&error)),
        }
    }

    fn supervise(
        &mut self,
        socket: OwnedFd,
        cgroup: Option<Cgroup>,
        directory: OwnedFd,
        stdin: OwnedFd,
    ) -> ! {
        if let Err(error) =
            sys::change_directory(&directory).and_then(|()| sys::redirect(&stdin, 0))
        {
            report_failure(socket, cgroup.as_ref(), sys::errno_of(&error));
            sys::exit(0);
        }
        drop((directory, stdin));
        let maxwell = self.maxwell.take();
        sys::close_all_except(
            &maxwell.iter().chain([&socket]).map(AsRawFd::as_raw_fd).collect::<Vec<_>>(),
        );
        supervise_job(socket, cgroup, maxwell, self.usage_prefix, None)
    }

    /// Returns the children that are not adopted orphans.
    fn children(&self) -> impl Iterator<Item = Pid> {
        self.jobs.keys().copied().chain(self.shared.pids())
    }

    /// Reaps one child or adopted orphan; returns whether there was one.
    fn reap(&mut self, flags: i32) -> bool {
        let Ok(Some((pid, status, _))) = sys::wait(-1, flags) else { return false };
        self.shared.remove(pid);
        if let Some((socket, cgroup, _locks)) = self.jobs.remove(&pid)
            && status != 0
        {
            let mut tree = Tree::new(cgroup);
            tree.kill(&self.children().collect(), || {});
            let mut channel = Channel::new(socket);
            if let Some(cpu_ns) = tree.cgroup.as_ref().and_then(Cgroup::cpu_ns) {
                append_usage(usage_path(self.usage_prefix, pid).as_deref(), cpu_ns);
                channel.report_crash(cpu_ns, 0);
            }
            tree.remove_cgroup();
        }
        true
    }
}

/// Makes this child of the fork server the supervisor of the job whose settings `socket` delivers.
pub(crate) fn supervise_job(
    socket: OwnedFd,
    cgroup: Option<Cgroup>,
    maxwell: Option<OwnedFd>,
    usage_prefix: &OsStr,
    forked: Option<Forked>,
) -> ! {
    // A high descriptor number would give the command a large descriptor table.
    let mut channel = Channel::new(socket.try_clone().unwrap_or(socket));
    let Some(settings) = channel.await_settings() else {
        cgroup.inspect(Cgroup::remove);
        sys::exit(0);
    };
    let inherited = Inheritance {
        channel,
        cgroup,
        maxwell,
        signal_probe: None,
        mask: SignalSet::of(&[]),
        relays_output: true,
        startup_ns: 0,
        usage_path: usage_path(usage_prefix, sys::pid()),
        forked,
    };
    supervisor::run(settings, inherited)
}

fn usage_path(prefix: &OsStr, supervisor: Pid) -> Option<PathBuf> {
    let mut path = prefix.to_owned();
    path.push(supervisor.to_string());
    (!prefix.is_empty()).then(|| path.into())
}

fn report_failure(socket: OwnedFd, cgroup: Option<&Cgroup>, errno: i32) {
    cgroup.inspect(|cgroup| cgroup.remove());
    let mut channel = Channel::new(socket);
    channel.report("failed", &[Field::Signed(errno)]);
    channel.flush();
}
