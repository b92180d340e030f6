//! Freezes a process tree and reads its CPU time, using a cgroup or signals and `/proc`.

use std::cell::RefCell;
use std::collections::HashSet;
use std::fs::{File, OpenOptions, read_dir, read_to_string};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

/// The mechanism used to freeze a process tree.
#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "by", rename_all = "snake_case")]
pub enum FreezerConfig {
    /// The cgroup freezer, which stops the whole tree at once.
    Group {
        /// Path of the freezer control file.
        freezer: PathBuf,
        /// Value to write to freeze the cgroup.
        frozen: String,
        /// Value to write to thaw the cgroup.
        thawed: String,
        /// Path of the file that reports cumulative CPU time.
        usage: PathBuf,
        /// Key of the microsecond value in `usage`. Empty if the file holds a single number of ns.
        usage_key: String,
        /// Path of the file that lists the cgroup's thread IDs.
        threads: PathBuf,
    },
    /// `SIGSTOP` and `SIGCONT` for each process, when cgroups are unavailable.
    Signals {
        /// PID of the command. Its parent is the supervisor, which adopts orphans.
        main: i32,
        /// Duration of the clock tick in which `/proc` reports CPU time, in ns.
        tick_ns: u64,
    },
}

#[derive(Debug)]
pub(super) enum Freezer {
    Group(CgroupFreezer),
    Signals(SignalFreezer),
}

impl Freezer {
    #[must_use]
    pub(super) fn new(config: FreezerConfig) -> Self {
        match config {
            FreezerConfig::Group { freezer, frozen, thawed, usage, usage_key, threads } => {
                Self::Group(CgroupFreezer {
                    freezer_path: freezer,
                    usage: File::open(usage).ok(),
                    states: [frozen, thawed],
                    usage_key,
                    threads_path: threads,
                })
            }
            FreezerConfig::Signals { main, tick_ns } => Self::Signals(SignalFreezer {
                supervisor_pid: ProcStat::read(main).map_or(0, |stat| stat.parent),
                tick_ns,
                stopped: RefCell::default(),
            }),
        }
    }

    /// Thaws (`true`) or freezes (`false`) the tree. Has no effect on exited processes.
    pub(super) fn set_running(&self, running: bool) {
        match self {
            Self::Group(group) => group.set_running(running),
            Self::Signals(signals) => signals.set_running(running),
        }
    }

    pub(super) fn thread_ids(&self) -> Vec<i32> {
        match self {
            Self::Group(group) => {
                // Reopen the file, because cgroup v1 caches the list for an open descriptor.
                let text = read_to_string(&group.threads_path).unwrap_or_default();
                text.split_whitespace().flat_map(str::parse).collect()
            }
            Self::Signals(signals) => {
                let paths = signals.members().into_iter().flat_map(|(pid, _)| threads(pid));
                paths.filter_map(|path| path.rsplit_once('/')?.1.parse().ok()).collect()
            }
        }
    }

    /// Returns the tree's cumulative CPU time in ns, or `None` if the read failed.
    #[must_use]
    pub(super) fn cpu_ns(&self) -> Option<u64> {
        match self {
            Self::Group(group) => group.cpu_ns(),
            Self::Signals(signals) => signals.cpu_ns(),
        }
    }
}

/// Freezer backend that uses a cgroup. One cell holds all trees, so each keeps only one file open.
#[derive(Debug)]
pub(super) struct CgroupFreezer {
    freezer_path: PathBuf,
    usage: Option<File>,
    /// The control file values that freeze and thaw the cgroup, in that order.
    states: [String; 2],
    usage_key: String,
    threads_path: PathBuf,
}

impl CgroupFreezer {
    fn set_running(&self, running: bool) {
        if let Ok(file) = OpenOptions::new().write(true).open(&self.freezer_path) {
            let _ = file.write_at(self.states[usize::from(running)].as_bytes(), 0);
        }
    }

    fn cpu_ns(&self) -> Option<u64> {
        let mut buffer = [0; 256];
        let length = self.usage.as_ref()?.read_at(&mut buffer, 0).ok()?;
        parse_ns(std::str::from_utf8(&buffer[..length]).ok()?, &self.usage_key)
    }
}

fn parse_ns(text: &str, key: &str) -> Option<u64> {
    if key.is_empty() {
        return text.trim().parse().ok();
    }
    let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))?;
    line.trim().parse::<u64>().ok()?.checked_mul(1_000)
}

/// Freezer backend that signals a supervisor's descendants. Uncooperative processes can evade it.
#[derive(Debug)]
pub(super) struct SignalFreezer {
    supervisor_pid: i32,
    tick_ns: u64,
    /// PIDs that this freezer stopped. Only these are resumed.
    stopped: RefCell<HashSet<i32>>,
}

impl SignalFreezer {
    fn set_running(&self, running: bool) {
        let mut stopped = self.stopped.borrow_mut();
        if running {
            for pid in stopped.drain() {
                send(pid, Signal::CONT);
            }
            return;
        }
        // Repeat until a scan finds no newly forked process.
        let mut known = HashSet::new();
        loop {
            let count = known.len();
            for (pid, stat) in self.members() {
                if known.insert(pid) && !stat.is_stopped {
                    send(pid, Signal::STOP);
                    stopped.insert(pid);
                }
            }
            if known.len() == count {
                return;
            }
        }
    }

    /// Sums the CPU time of live processes, their reaped children and the supervisor's reaped
    /// children.
    fn cpu_ns(&self) -> Option<u64> {
        let reaped = ProcStat::read(self.supervisor_pid)?.children_ticks;
        let live: u64 = self.members().iter().map(|(_, s)| s.ticks + s.children_ticks).sum();
        Some((reaped + live) * self.tick_ns)
    }

    /// Returns the supervisor's descendants, parents before children.
    fn members(&self) -> Vec<(i32, ProcStat)> {
        let mut members = Vec::new();
        let mut parents = vec![self.supervisor_pid];
        let mut seen = HashSet::from([0, self.supervisor_pid]);
        while let Some(parent) = parents.pop() {
            for pid in children(parent) {
                if seen.insert(pid)
                    && let Some(stat) = ProcStat::read(pid)
                {
                    members.push((pid, stat));
                    parents.push(pid);
                }
            }
        }
        members
    }
}

fn send(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid) {
        let _ = kill_process(pid, signal);
    }
}

fn threads(pid: i32) -> Vec<String> {
    let Ok(threads) = read_dir(format!("/proc/{pid}/task")) else { return Vec::new() };
    threads.flatten().map(|thread| format!("{pid}/task/{}", thread.file_name().display())).collect()
}

fn children(pid: i32) -> Vec<i32> {
    let Ok(threads) = read_dir(format!("/proc/{pid}/task")) else { return Vec::new() };
    let lists = threads.flatten().map(|thread| read_to_string(thread.path().join("children")));
    let words: Vec<String> = lists.flatten().collect();
    words.iter().flat_map(|text| text.split_whitespace()).flat_map(str::parse).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ProcStat {
    parent: i32,
    is_stopped: bool,
    ticks: u64,
    /// CPU ticks of reaped children.
    children_ticks: u64,
}

impl ProcStat {
    fn read(pid: i32) -> Option<Self> {
        // The process name may not be valid UTF-8.
        let bytes = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        Self::parse(&String::from_utf8_lossy(&bytes))
    }

    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks = |from: usize| -> Option<u64> {
            Some(
                fields.get(from)?.parse::<u64>().ok()?
                    + fields.get(from + 1)?.parse::<u64>().ok()?,
            )
        };
        Some(Self {
            parent: fields.get(1)?.parse().ok()?,
            is_stopped: fields[0] == "T",
            ticks: ticks(11)?,
            children_ticks: ticks(13)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use super::*;

    #[test]
    fn parses_cgroup_v1_and_v2_usage() {
        assert_eq!(parse_ns("123456789\n", ""), Some(123_456_789));
        assert_eq!(parse_ns("usage_usec 17\nuser_usec 5\n", "usage_usec"), Some(17_000));
        assert_eq!(parse_ns("user_usec 5\n", "usage_usec"), None);
        assert_eq!(parse_ns("", ""), None);
    }

    #[test]
    fn stat_parser_handles_parenthesis_in_name() {
        let text = "17 (a) R 1) T 5 1 1 0 -1 0 1 2 3 4 10 20 300 400 20 0 1 0 99";
        let stat = ProcStat::parse(text).unwrap();
        assert_eq!((stat.parent, stat.is_stopped), (5, true));
        assert_eq!((stat.ticks, stat.children_ticks), (30, 700));
        assert_eq!(ProcStat::parse("17 (a) R 1"), None);
    }

    #[test]
    fn signal_freezer_stops_and_resumes_descendants() {
        // `sh` stands in for the supervisor and runs the loop in a child process.
        let script = "(while :; do :; done) & wait";
        let mut shell =
            Command::new("sh").args(["-c", script]).stdin(Stdio::null()).spawn().unwrap();
        let main = i32::try_from(shell.id()).unwrap();
        let freezer = SignalFreezer {
            supervisor_pid: main,
            tick_ns: 10_000_000,
            stopped: RefCell::default(),
        };
        let until = |condition: &dyn Fn() -> bool| {
            while !condition() {
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        until(&|| freezer.cpu_ns() > Some(0));
        freezer.set_running(false);
        until(&|| freezer.members().iter().all(|(_, stat)| stat.is_stopped));
        let before = freezer.cpu_ns();
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(freezer.cpu_ns(), before);
        freezer.set_running(true);
        until(&|| freezer.cpu_ns() > before);
        for (pid, _) in freezer.members() {
            send(pid, Signal::KILL);
        }
        shell.wait().unwrap();
    }
}
