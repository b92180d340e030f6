//! The processes that `maxwell exec` starts in a confined job, which die first at its memory limit.
//!
//! They start with the highest OOM score (`executor/confine/oom_score.py`), which identifies them
//! and their descendants.

use crate::kernel_files::{read_bytes, words};
use crate::memory::resident_bytes;
use crate::process_tree::kill_each;
use crate::sys::{self, Pid};

const OOM_SCORE_ADJ: i32 = 1000;
const SERVER_ARGUMENTS: &[u8] = b"maxwell-vm-agent\0exec\0";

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
