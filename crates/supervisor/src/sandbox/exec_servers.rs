//! Runs a server (`maxwell-vm-agent exec`) in a sandbox for each connection of `maxwell exec`.

use std::collections::BTreeSet;
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use super::CONTROL;
use crate::kernel_files::numbered_entries;
use crate::launch::own_environment;
use crate::process_tree::{Stat, is_alive};
use crate::signals;
use crate::sys::{self, Pid};

const AGENT: &CStr = c"/run/maxwell/maxwell-vm-agent";
const STOP_STEP: Duration = Duration::from_millis(20);
const KILL_COMMANDS_STEP: u32 = 10;
const KILL_SERVERS_STEP: u32 = 50;
const LAST_STEP: u32 = 250;

#[derive(Default)]
pub(super) struct ExecServers(BTreeSet<Pid>);

impl ExecServers {
    /// Starts a server in a new session, with the connection as its standard input.
    pub(super) fn spawn(&mut self, connection: &OwnedFd) -> io::Result<()> {
        let environ = own_environment()?;
        let pid = sys::fork()?;
        if pid != 0 {
            self.0.insert(pid);
            return Ok(());
        }
        sys::start_session();
        signals::reset(&[]);
        // Its stdout is for the request of `exec_commands::mark`. Descriptor 1 is /dev/null.
        if sys::renumber(&[connection.as_raw_fd(), CONTROL, 1]).is_ok() {
            sys::execute(AGENT, &[c"maxwell-vm-agent".into(), c"exec".into()], &environ);
        }
        sys::exit(127)
    }

    /// Forgets a child that has been reaped.
    pub(super) fn forget(&mut self, pid: Pid) {
        self.0.remove(&pid);
    }

    /// Ends the servers and their commands, so that they do not count as the job's orphans.
    ///
    /// A command that has just ended the job gets a moment to exit, and its server to report that.
    pub(super) fn stop(&self) {
        let mut remaining = self.0.clone();
        for step in 0..LAST_STEP {
            remaining = live_trees(remaining);
            if remaining.is_empty() {
                return;
            }
            for &pid in &remaining {
                let is_server = self.0.contains(&pid);
                if is_server && step == KILL_COMMANDS_STEP {
                    let _ = sys::kill(pid, libc::SIGTERM); // It then reports that the job is ending.
                }
                if step >= if is_server { KILL_SERVERS_STEP } else { KILL_COMMANDS_STEP } {
                    let _ = sys::kill(pid, libc::SIGKILL);
                }
            }
            std::thread::sleep(STOP_STEP);
        }
    }
}

/// Returns the processes among `roots` and their descendants that have not exited.
fn live_trees(mut roots: BTreeSet<Pid>) -> BTreeSet<Pid> {
    roots.retain(|&pid| is_alive(pid));
    let mut others = if roots.is_empty() { Vec::new() } else { numbered_entries("/proc") };
    others.retain(|&pid| is_alive(pid));
    let parents: Vec<_> =
        others.into_iter().filter_map(|pid| Some((pid, Stat::read(pid)?.parent))).collect();
    while let Some(&(child, _)) =
        parents.iter().find(|(pid, parent)| roots.contains(parent) && !roots.contains(pid))
    {
        roots.insert(child);
    }
    roots
}
