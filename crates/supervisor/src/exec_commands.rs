//! The processes that `maxwell exec` starts in a confined job, which die first at its memory limit.
//!
//! They start with the highest OOM score, which identifies them and their
//! descendants.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;

use crate::kernel_files::{read_bytes, words};
use crate::memory::resident_bytes;
use crate::process_tree::{Stat, kill_each};
use crate::sockets;
use crate::sys::{self, Pid};

const OOM_SCORE_ADJ: i32 = 1000;
const SERVER_ARGUMENTS: &[u8] = b"maxwell-vm-agent\0exec\0";

/// Gives a socket's peer the highest score, if it is a descendant of the calling signal proxy.
///
/// `/proc` is read-only in the sandbox. So a new exec command creates a socket pair, sends one end
/// over the control socket, and waits for that end to close. A job that imitates this only chooses
/// which of its own processes are killed.
pub(crate) fn mark(socket: &OwnedFd) {
    let Ok(pid) = sockets::peer_pid(socket) else { return };
    // Opening first ties the file to one process, even if its ID is reused.
    let score = File::options().write(true).open(format!("/proc/{pid}/oom_score_adj"));
    let ancestors = std::iter::successors(Some(pid), |&pid| Some(Stat::read(pid)?.parent));
    if let Ok(mut score) = score
        && ancestors.skip(1).any(|ancestor| ancestor == sys::pid())
    {
        let _ = score.write(OOM_SCORE_ADJ.to_string().as_bytes());
    }
}

/// Returns the exec commands among a tree's processes.
pub(crate) fn find(pids: &[Pid]) -> Vec<Pid> {
    let is_marked =
        |pid: &Pid| words::<i32>(format!("/proc/{pid}/oom_score_adj")) == [OOM_SCORE_ADJ];
    let found: Vec<_> = pids.iter().copied().filter(is_marked).collect();
    // In some containers, every process inherits this score.
    if found.len() == pids.len() { Vec::new() } else { found }
}

/// Tells the exec servers that the memory limit was reached, and returns whether there are any.
pub(crate) fn notify_servers(pids: &[Pid]) -> bool {
    servers(pids).filter(|&pid| sys::kill(pid, libc::SIGURG).is_ok()).count() > 0
}

fn servers(pids: &[Pid]) -> impl Iterator<Item = Pid> {
    let arguments = |pid: Pid| read_bytes(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    pids.iter().copied().filter(move |&pid| arguments(pid) == SERVER_ARGUMENTS)
}

/// Kills the largest exec commands if that frees `excess_bytes`, and returns whether it does.
pub(crate) fn free_memory(pids: &[Pid], excess_bytes: u64) -> bool {
    let mut sized: Vec<_> = find(pids).into_iter().map(|pid| (resident_bytes(pid), pid)).collect();
    sized.sort_unstable();
    let (mut freed_bytes, mut victims) = (0, Vec::new());
    while freed_bytes < excess_bytes {
        let Some((bytes, pid)) = sized.pop() else { return false };
        freed_bytes += bytes;
        victims.push(pid);
    }
    notify_servers(pids);
    kill_each(victims).denied == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_descriptor_that_names_no_descendant_changes_no_score() {
        let score = || words::<i32>("/proc/self/oom_score_adj");
        let before = score();
        mark(&sockets::packet_pair().expect("a socket pair").0);
        mark(&std::io::pipe().expect("a pipe").0.into());
        assert_eq!(score(), before);
    }
}
