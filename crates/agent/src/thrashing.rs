//! Ends the livelock of a command that sits at the memory limit.
//!
//! Without swap, Linux evicts the command's code and reads it again, for minutes. It counts that as
//! progress, and so never calls the OOM killer.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use crate::command::CGROUP;
use crate::sys::{PollSet, kernel_field};

const INTERVAL: Duration = Duration::from_millis(500);
const INTERVALS_MAX: u32 = 4;
/// Each interval must have this many pages read again, although the cache is almost empty.
const REFAULTS_MIN: u64 = 128;
const CACHE_BYTES_MAX: u64 = 4 << 20;

/// Starts a thread that sleeps until the job reaches its limit.
pub(crate) fn guard() -> io::Result<()> {
    let events = File::open(format!("{CGROUP}/memory.events"))?;
    thread::Builder::new().spawn(move || {
        while events.read_at(&mut [0; 256], 0).is_ok() {
            let mut poll = PollSet::default();
            poll.add(&events, libc::POLLPRI);
            poll.wait(-1);
            if (0..INTERVALS_MAX).all(|_| thrashes_for_an_interval()) {
                let _ = fs::write("/proc/sysrq-trigger", "f"); // Calls the OOM killer once.
            }
        }
    })?;
    Ok(())
}

fn thrashes_for_an_interval() -> bool {
    let field = |file, name| kernel_field(&format!("{CGROUP}/{file}"), name, 10).unwrap_or(0);
    let stat = |name| field("memory.stat", name);
    let (refaults, kills) = (stat("workingset_refault_file "), field("memory.events", "oom_kill "));
    thread::sleep(INTERVAL);
    let room_bytes = field("memory.max", "").saturating_sub(field("memory.current", ""));
    stat("workingset_refault_file ") >= refaults + REFAULTS_MIN
        && room_bytes + stat("active_file ") + stat("inactive_file ") <= CACHE_BYTES_MAX
        && field("memory.events", "oom_kill ") == kills
}
