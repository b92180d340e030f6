//! The watchdog, which kills a standalone command's process tree if its supervisor dies.
//!
//! Maxwell starts the watchdog, which forks the supervisor, closes the command's files and waits. As
//! a child subreaper, it inherits the supervisor's orphans and can find them without cgroups.
//!
//! The watchdog also joins the command's process group. A signal that reaches both Maxwell and the
//! watchdog was sent to the whole group, so Maxwell need not forward that signal to the command.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use crate::cgroup_parents::Parents;
use crate::channel::Channel;
use crate::priority::lower_oom_score;
use crate::protocol::Field;
use crate::signals;
use crate::supervisor::{self, Inheritance, release_files};
use crate::sys::{self, Pid};
use crate::tree::Tree;

/// Lets the supervisor check whether a signal reached the whole process group.
pub(crate) struct SignalProbe(UnixStream);

impl SignalProbe {
    /// Asks whether the watchdog has received a signal since the previous such query.
    pub(crate) fn query(&self, number: i32) {
        let _ = (&self.0).write(&[number.try_into().unwrap_or(0)]);
    }

    /// Returns a queried signal and whether it was received, or `None` if the watchdog has exited.
    pub(crate) fn read_reply(&self) -> Option<(i32, bool)> {
        let mut reply = [0; 2];
        (&self.0).read_exact(&mut reply).ok()?;
        Some((reply[0].into(), reply[1] != 0))
    }
}

impl AsRawFd for SignalProbe {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Reads the launch settings, forks the supervisor, and waits for it.
pub(crate) fn run(socket: OwnedFd) -> io::Result<()> {
    let mask = signals::shield();
    let maxwell = sys::pidfd(sys::parent_pid());
    let mut channel = Channel::new(socket);
    let Some(settings) = channel.await_settings() else { return Ok(()) };
    sys::become_subreaper();
    let (probe, mut queries) = UnixStream::pair()?;
    let mut tree = Tree::new(Parents::find(&settings.meter).create());
    let startup_ns = sys::own_cpu_ns();
    let supervisor = match sys::fork() {
        Ok(0) => {
            drop(queries);
            let inherited = Inheritance {
                channel,
                cgroup: tree.cgroup,
                maxwell,
                signal_probe: Some(SignalProbe(probe)),
                mask,
                relays_output: false,
                startup_ns,
                usage_path: None,
                forked: None,
            };
            supervisor::run(settings, inherited)
        }
        Ok(pid) => pid,
        Err(error) => {
            tree.remove_cgroup();
            channel.report("failed", &[Field::Signed(sys::errno_of(&error))]);
            channel.flush();
            return Err(error);
        }
    };
    drop((probe, maxwell));
    let _ = release_files(&channel.descriptors().chain([queries.as_raw_fd()]).collect::<Vec<_>>());
    lower_oom_score();
    sys::join_process_group(settings.process_group);
    let mut number = [0];
    while queries.read_exact(&mut number).is_ok() {
        // Terminal signals stay pending, because they are never queried.
        let _ = queries.write(&[number[0], signals::take_sent(number[0].into()).into()]);
    }
    if sys::exits_cleanly(supervisor) {
        let _ = sys::wait(supervisor, 0);
        return Ok(());
    }
    clean_up(supervisor, tree, &mut channel);
    sys::exit(1)
}

/// Kills and meters the tree of a supervisor that has crashed and has not been reaped.
fn clean_up(supervisor: Pid, mut tree: Tree, channel: &mut Channel) {
    let supervisor_ns = sys::cpu_ns_of(supervisor).unwrap_or(0);
    let mut reaped_ns = 0;
    tree.kill(&BTreeSet::new(), || {
        reaped_ns += sys::exited_children().map(|(_, _, usage)| usage.cpu_ns).sum::<u64>();
    });
    tree.add_reaped(reaped_ns.saturating_sub(supervisor_ns));
    channel.report_crash(tree.cpu_ns(), supervisor_ns);
    tree.remove_cgroup();
}
