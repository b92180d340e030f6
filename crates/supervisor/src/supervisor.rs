//! The supervisor process, which starts, monitors and terminates one command's process tree.
//!
//! The tree never outlives Maxwell. The supervisor kills it when the channel closes, or when
//! Maxwell or the watchdog exits. Even if Maxwell is unresponsive, the tree gets SIGTERM when its
//! CPU time reaches the *notice*, and is frozen at the *ceiling*.
//!
//! A job is *scheduled* if a cell decides when it runs. Its supervisor is *passive* unless it needs
//! samples to enforce limits or to count CPU time. While the job is idle, a passive supervisor has
//! no timer. The job's cell sees it use CPU time again, and the engine then sends `wake`. The
//! engine also sends it when a job that is rarely sampled gets busy.
//!
//! `supervise` has the order of events. `prepare` forks the child, and Maxwell's first `allow` lets
//! `start` execute it. The loop then alternates between `handle_events` and `sample`. When the main
//! process exits, `sample` sends SIGTERM and later SIGKILL to the *orphans*, the processes that
//! remain, and `finish` sends the last report. `is_orphaned` instead means that Maxwell has gone.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use crate::cgroup::Cgroup;
use crate::channel::Channel;
use crate::erasure::Method;
use crate::launch::{Child, Forked, Launch};
use crate::memory::{anonymous_bytes, runnable_count};
use crate::output::Output;
use crate::pacing::{IDLE_INTERVAL_NS, INTERVAL_NS, Pacing, VM_INTERVAL_NS};
use crate::priority::{lower_oom_score, raise_priority};
use crate::process_tree::{descendants, is_alive};
use crate::protocol::Field::{Count, Signed, Text};
use crate::protocol::{Program, Request, Settings};
use crate::runner_link::{RunnerLink, WARNING_SIGNAL};
use crate::sampler::{Conditions, Excess, Sampler};
use crate::signals::{SignalEvents, SignalSet};
use crate::sys::{self, Pid, Usage, readable};
use crate::tree::Tree;
use crate::watchdog::SignalProbe;

/// Delay between the command's exit and SIGTERM to its remaining descendants.
const TERM_DELAY_NS: u64 = 100_000_000;
/// Delay between SIGTERM and SIGKILL for remaining descendants.
const KILL_DELAY_NS: u64 = 5_000_000_000;
/// The sampling interval while descendants remain after the command's exit.
const CLEANUP_INTERVAL_NS: u64 = 5_000_000;
/// The supervisor's CPU time after which it reports on a scheduled command that has not changed.
const UNREPORTED_OWN_NS: u64 = 2_000_000;
/// The backlog at which usage reports stop. Output alone never fills it.
const BACKLOG_PACKETS_MAX: usize = 3;
/// The signal proxy, bubblewrap and the sandbox's init, which are not part of the command.
const SANDBOX_PROCESSES: usize = 3;

/// What a supervisor receives from the watchdog or fork server.
pub(crate) struct Inheritance {
    pub(crate) channel: Channel,
    pub(crate) cgroup: Option<Cgroup>,
    /// Maxwell's pidfd.
    pub(crate) maxwell: Option<OwnedFd>,
    /// The link to the watchdog, which closes if the watchdog exits.
    pub(crate) signal_probe: Option<SignalProbe>,
    /// The signals that the command starts with blocked.
    pub(crate) mask: SignalSet,
    pub(crate) relays_output: bool,
    /// The CPU time that the parent has spent on this command.
    pub(crate) startup_ns: u64,
    /// The file for the command's final CPU time, in case the daemon has crashed.
    pub(crate) usage_path: Option<PathBuf>,
    /// The command's process, if a shared process has forked it.
    pub(crate) forked: Option<Forked>,
}

/// Runs a command until it and all of its descendants have exited, and then exits.
pub(crate) fn run(settings: Settings, mut inherited: Inheritance) -> ! {
    sys::become_subreaper();
    let tree = Tree::new(inherited.cgroup.take());
    let mut supervisor = Supervisor::new(settings, inherited, tree);
    if let Err(error) = supervisor.supervise() {
        supervisor.tree.kill(&BTreeSet::new(), || sys::exited_children().for_each(drop));
        supervisor.tree.remove_cgroup();
        supervisor.drain_output();
        supervisor.inherited.channel.report("failed", &[Signed(sys::errno_of(&error))]);
    }
    let Inheritance { channel, maxwell, .. } = &mut supervisor.inherited;
    channel.finish(maxwell.as_ref());
    sys::exit(0)
}

/// Appends a reading to a usage file, if it exists; see `maxwell.runtimes.command.usage_file`.
pub(crate) fn append_usage(path: Option<&Path>, cpu_ns: u64) {
    if let Some(Ok(mut file)) = path.map(|path| File::options().append(true).open(path)) {
        let _ = file.write(format!("{cpu_ns}\n").as_bytes());
    }
}

/// Closes all files except `kept`, so that readers of the command's output see its end.
pub(crate) fn release_files(kept: &[RawFd]) -> io::Result<()> {
    sys::close_all_except(kept);
    let null = File::options().read(true).write(true).open("/dev/null")?;
    (0..3).try_for_each(|number| sys::redirect(&null, number))?;
    std::env::set_current_dir("/")
}

/// The command's main process, and the cleanup after it.
#[derive(Default)]
struct Main {
    pid: Pid,
    /// The exit code or negated signal number.
    status: Option<i32>,
    term_at_ns: Option<u64>,
    kill_at_ns: Option<u64>,
    orphan_count: u64,
}

/// The tree's CPU time and its limits, which each `allow` request from Maxwell replaces.
#[derive(Default)]
struct Allowance {
    used_ns: u64,
    ceiling_ns: u64,
    notice_ns: u64,
    is_frozen: bool,
}

/// The last usage report, with the values of `usage()` and the supervisor's own CPU time. Setting
/// `at_ns` to 0 makes the next report due. Maxwell's reply to a report is an `allow` request.
#[derive(Default)]
struct Reported {
    at_ns: u64,
    usage: [u64; 4],
    own_ns: u64,
    awaits_reply: bool,
}

struct Supervisor {
    settings: Settings,
    inherited: Inheritance,
    tree: Tree,
    output: Option<Output>,
    runner: RunnerLink,
    sampler: Sampler,
    pacing: Pacing,
    main: Main,
    cpu: Allowance,
    reported: Reported,
    sandbox_pids: Vec<Pid>,
    /// `None` while the supervisor sleeps.
    next_sample_ns: Option<u64>,
    sample_cost_ns: u64,
    cores: u64,
    /// Processes that could not be killed because another user owns them. They end the wait.
    survivors: u64,
    has_children: bool,
    has_precedence: bool,
    is_realtime: bool,
    is_terminating: bool,
}

impl Supervisor {
    fn new(settings: Settings, inherited: Inheritance, tree: Tree) -> Self {
        Self {
            settings,
            inherited,
            tree,
            output: None,
            runner: RunnerLink::default(),
            sampler: Sampler::default(),
            pacing: Pacing::new(false, INTERVAL_NS, sys::now_ns()),
            main: Main::default(),
            cpu: Allowance::default(),
            reported: Reported::default(),
            sandbox_pids: Vec::new(),
            next_sample_ns: Some(0),
            sample_cost_ns: 0,
            cores: sys::cpu_count(),
            survivors: 0,
            has_children: true,
            has_precedence: false,
            is_realtime: false,
            is_terminating: false,
        }
    }

    /// Fails only if the command cannot start.
    fn supervise(&mut self) -> io::Result<()> {
        let events = SignalEvents::of_children()?;
        let child = self.prepare(&events)?;
        let Some(request @ Request::Allow { .. }) = self.inherited.channel.await_request() else {
            self.kill(); // Maxwell has given up on the command.
            self.finish(self.inherited.channel.is_closed());
            return Ok(());
        };
        self.handle(request);
        self.start(child)?;
        let mut is_orphaned = false;
        while !(is_orphaned || self.is_finished()) {
            is_orphaned = !self.handle_events(&events);
            if is_orphaned {
                self.save_usage(); // A service manager may kill this process at any moment.
                self.kill();
            }
            let is_due = self.next_sample_ns.is_some_and(|due_ns| sys::now_ns() >= due_ns);
            if self.settings.is_scheduled && self.is_finished() {
                break;
            } else if is_due || self.main.kill_at_ns.is_some() {
                self.sample();
            }
        }
        self.finish(is_orphaned);
        Ok(())
    }

    /// Forks the command's process, and reports that it is ready.
    fn prepare(&mut self, events: &SignalEvents) -> io::Result<Child> {
        self.output =
            self.inherited.relays_output.then(|| Output::capture(self.settings.tty)).transpose()?;
        let mut runner_socket = None;
        if self.settings.program == Program::Runner {
            let (link, socket) = RunnerLink::open()?;
            (self.runner, runner_socket) = (link, Some(socket));
            self.sampler.erasure.method = Method::Resident { is_counting: false };
        }
        let (cgroup, mask) = (self.tree.cgroup.as_ref(), self.inherited.mask);
        let launch = Launch { settings: &self.settings, cgroup, mask, runner_socket };
        let adopted = self.inherited.forked.take().and_then(|forked| launch.adopt(forked));
        self.sampler.inherited_bytes =
            adopted.as_ref().map_or(0, |child| anonymous_bytes(child.pid));
        let child = adopted.map_or_else(|| launch.fork(), Ok)?;
        self.main.pid = child.pid;
        self.sampler.erasure.setup_faults = child.setup_faults;
        let Inheritance { channel, maxwell, signal_probe, .. } = &mut self.inherited;
        let mut kept: Vec<_> = channel.descriptors().chain([events.as_raw_fd()]).collect();
        kept.extend(child.descriptors());
        kept.extend(maxwell.iter().chain(self.runner.socket()).map(AsRawFd::as_raw_fd));
        kept.extend(signal_probe.iter().map(AsRawFd::as_raw_fd));
        kept.extend(self.output.iter().flat_map(Output::descriptors));
        release_files(&kept)?;
        if !child.is_in_cgroup {
            self.tree.remove_cgroup();
        }
        if let Some(cgroup) = &self.tree.cgroup {
            cgroup.limit_processes(self.settings.processes_max);
            channel.report("group", &cgroup.address());
        }
        channel.report("ready", &[Signed(child.pid), Text(&self.tree.label())]);
        Ok(child)
    }

    fn start(&mut self, child: Child) -> io::Result<()> {
        self.sampler.set_limits(&self.settings, &self.tree);
        let is_passive = self.is_passive();
        if !is_passive {
            self.take_precedence();
        }
        child.start()?;
        if let Some(sandbox) = &self.settings.sandbox {
            let count = SANDBOX_PROCESSES + usize::from(sandbox.services_argv.count > 0);
            let mut pids = descendants();
            self.sandbox_pids = pids.by_ref().take(count).collect();
            if sandbox.fork_socket.is_some() {
                self.sampler.inherited_bytes = pids.next().map_or(0, anonymous_bytes);
            }
        }
        self.inherited.channel.report("started", &[]);
        let is_vm = self.settings.program == Program::Runner;
        self.pacing = Pacing::new(
            is_passive,
            if is_vm { VM_INTERVAL_NS } else { INTERVAL_NS },
            sys::now_ns(),
        );
        if self.settings.is_scheduled {
            // Short jobs exit before their first sample.
            self.next_sample_ns = Some(sys::now_ns() + IDLE_INTERVAL_NS);
        }
        self.handle_requests();
        Ok(())
    }

    /// Puts this process ahead of its command. A passive supervisor waits for its first sample,
    /// because it would otherwise preempt the engine for each short job.
    fn take_precedence(&mut self) {
        if !std::mem::replace(&mut self.has_precedence, true) {
            sys::start_session(); // Autogroup scheduling divides CPU time between sessions.
            lower_oom_score();
            self.is_realtime = raise_priority(!self.is_passive());
        }
    }

    fn is_passive(&self) -> bool {
        let needs_samples =
            self.sampler.enforces_limits(&self.tree) || self.tree.may_lose_cpu_time();
        self.settings.is_scheduled && !needs_samples
    }

    /// Waits for events or the next sample; returns false if Maxwell or the watchdog has exited.
    fn handle_events(&mut self, events: &SignalEvents) -> bool {
        let inherited = &mut self.inherited;
        inherited.channel.flush();
        let entries = [
            inherited.channel.poll_entry(),
            readable(self.output.as_ref().filter(|_| inherited.channel.backlog() == 0)),
            readable(inherited.signal_probe.as_ref()),
            readable(self.runner.socket()),
            readable(Some(events)),
            readable(inherited.maxwell.as_ref()),
        ];
        let timeout_ns = self.next_sample_ns.map(|due_ns| due_ns.saturating_sub(sys::now_ns()));
        let [channel, output, probe, runner, children, maxwell] = sys::poll(entries, timeout_ns);
        if let Some(output) = self.output.as_ref().filter(|_| output != 0) {
            output.relay(&mut inherited.channel);
        }
        if probe != 0 {
            match inherited.signal_probe.as_ref().and_then(SignalProbe::read_reply) {
                // The signal did not reach the whole process group, so the command has not had it.
                Some((number, false)) => self.signal_main(number),
                Some(_) => {}
                None => return false,
            }
        }
        if channel & !libc::POLLOUT != 0 {
            self.inherited.channel.receive();
            self.handle_requests();
        }
        if runner != 0 {
            self.relay_runner_reports();
        }
        if children != 0 {
            events.clear();
            self.reap();
        }
        !self.inherited.channel.is_closed() && maxwell == 0
    }

    fn handle_requests(&mut self) {
        while let Some(request) = self.inherited.channel.next_request() {
            self.handle(request);
        }
    }

    fn handle(&mut self, request: Request) {
        match request {
            Request::Allow { ceiling_ns, notice_ns } => {
                (self.cpu.ceiling_ns, self.cpu.notice_ns) = (ceiling_ns, notice_ns);
                self.reported.awaits_reply = false;
                if self.cpu.is_frozen && self.cpu.used_ns < ceiling_ns {
                    self.freeze(false);
                }
                self.sample_by(sys::now_ns() + self.sample_delay_ns());
            }
            Request::Signal { number: libc::SIGTERM, whole_tree: true } => self.terminate_all(),
            Request::Signal { number, whole_tree: true } => signal_each(&self.live_pids(), number),
            Request::Signal { number, whole_tree: false } => match &self.inherited.signal_probe {
                Some(probe) => probe.query(number),
                None => self.signal_main(number),
            },
            Request::Vm(request) => self.runner.send(&request),
            Request::Wake => {
                let due_ns = self.pacing.wake(self.sample_cost_ns);
                self.sample_by(due_ns);
            }
            Request::Kill => self.kill(),
            Request::Prepare(_) => unreachable!("BUG: a command was prepared twice; please report"),
        }
    }

    fn relay_runner_reports(&mut self) {
        if self.runner.relay(&mut self.inherited.channel, &mut self.sampler.erasure) {
            // Starting and suspending a VM change its memory at once.
            (self.sampler.memory_due_ns, self.next_sample_ns, self.reported.at_ns) =
                (0, Some(0), 0);
        }
    }

    fn drain_output(&mut self) {
        if let Some(output) = &self.output {
            output.drain(&mut self.inherited.channel);
        }
    }

    // Signals and exits.

    fn signal_main(&self, number: i32) {
        if self.main.status.is_none() {
            signal_each(&[self.main.pid], number);
        }
    }

    /// Returns the command's live PIDs, including those that left its cgroup.
    ///
    /// Parents come first: an exec server must get SIGTERM before its command can exit on it.
    fn live_pids(&self) -> Vec<Pid> {
        let mut seen = BTreeSet::from_iter(self.sandbox_pids.iter().copied());
        let pids = descendants().chain(self.tree.pids());
        pids.filter(|&pid| seen.insert(pid) && is_alive(pid)).collect()
    }

    /// Sends SIGTERM to the tree once; many programs treat a second one as a forced exit.
    fn terminate_all(&mut self) {
        if std::mem::replace(&mut self.is_terminating, true) {
            return;
        }
        match self.settings.program {
            Program::Runner => self.signal_main(WARNING_SIGNAL),
            _ => signal_each(&self.live_pids(), libc::SIGTERM),
        }
    }

    fn terminate_orphans(&mut self) {
        let orphans = self.live_pids();
        if !self.is_terminating {
            self.main.orphan_count = orphans.len() as u64;
        }
        signal_each(&orphans, libc::SIGTERM);
        signal_each(&orphans, libc::SIGCONT);
    }

    fn freeze(&mut self, frozen: bool) {
        self.tree.freeze(frozen);
        self.cpu.is_frozen = frozen;
    }

    fn kill(&mut self) {
        self.is_terminating = true;
        self.drain_output();
        self.inherited.channel.flush(); // Large processes take a while to exit.
        let mut exited = Vec::new();
        self.survivors = self.tree.kill(&BTreeSet::new(), || exited.extend(sys::exited_children()));
        self.cpu.is_frozen = false;
        for child in exited {
            self.on_child_event(child);
        }
        self.reap();
    }

    /// Reaps exited children, including adopted orphans, and reports command stops.
    fn reap(&mut self) {
        loop {
            let child = sys::wait(-1, libc::WNOHANG | libc::WUNTRACED);
            self.has_children = child.is_ok(); // A subreaper without children has no descendants.
            let Ok(Some(child)) = child else { return };
            self.on_child_event(child);
        }
    }

    fn on_child_event(&mut self, (pid, status, usage): (Pid, i32, Usage)) {
        let is_main = pid == self.main.pid && self.main.status.is_none();
        if libc::WIFSTOPPED(status) {
            if is_main && !self.cpu.is_frozen && !self.settings.is_scheduled {
                self.inherited.channel.report("stopped", &[]);
            }
            return;
        }
        self.tree.add_reaped(usage.cpu_ns);
        self.sampler.erasure.add_reaped(usage);
        if is_main && libc::WIFEXITED(status) {
            self.on_command_exit(libc::WEXITSTATUS(status));
        } else if is_main {
            self.on_command_exit(-libc::WTERMSIG(status));
        }
    }

    /// Reports the command's exit and schedules termination of its descendants.
    fn on_command_exit(&mut self, status: i32) {
        self.relay_runner_reports();
        let now_ns = sys::now_ns();
        self.main.status = Some(status);
        self.main.term_at_ns = Some(now_ns + TERM_DELAY_NS);
        self.main.kill_at_ns = Some(now_ns + TERM_DELAY_NS + KILL_DELAY_NS);
        let was_killed = [-libc::SIGKILL, 128 + libc::SIGKILL].contains(&status);
        if let Some(excess) = self.sampler.take_oom_kill(&self.tree, was_killed) {
            self.report_excess(excess);
            self.main.kill_at_ns = Some(now_ns);
        }
        // A command that outlives the victim, such as its child or its VM, may fail with any code.
        if self.sampler.host_kills.take(&self.tree, now_ns, status != 0) {
            self.inherited.channel.report("host_oom", &[]);
        }
        self.inherited.channel.report("ended", &[Signed(status)]);
    }

    fn is_finished(&self) -> bool {
        self.survivors > 0
            || self.main.status.is_some()
                && (!self.has_children || descendants().next().is_none())
                && self.tree.cgroup.as_ref().is_none_or(|cgroup| cgroup.pids().is_empty())
    }

    fn finish(&mut self, is_orphaned: bool) {
        self.save_usage();
        let memory = self.tree.memory();
        self.sampler.erasure.finish(|| memory.map(|memory| memory.sample()).unwrap_or_default());
        self.tree.remove_cgroup();
        self.drain_output();
        if self.survivors > 0 {
            self.inherited.channel.report("survivors", &[Count(self.survivors)]);
        }
        if is_orphaned {
            return self.report_usage();
        }
        self.report_erasure();
        let status = Signed(self.main.status.unwrap_or(-libc::SIGKILL));
        let fields =
            [status, Count(self.cpu.used_ns), Count(self.main.orphan_count), Count(self.own_ns())];
        self.inherited.channel.report("gone", &fields);
    }

    // Sampling.

    fn sample_by(&mut self, due_ns: u64) {
        self.next_sample_ns = Some(self.next_sample_ns.map_or(due_ns, |ns| ns.min(due_ns)));
    }

    fn sample(&mut self) {
        self.take_precedence();
        let (now_ns, spent_ns, before_ns) = (sys::now_ns(), sys::own_cpu_ns(), self.cpu.used_ns);
        if self.main.kill_at_ns.is_some_and(|at_ns| now_ns >= at_ns) {
            self.kill();
        } else if self.main.term_at_ns.take_if(|at_ns| now_ns >= *at_ns).is_some() {
            self.terminate_orphans();
        }
        // Check the ceiling first. Under heavy load, extra work delays our next time slice.
        self.cpu.used_ns = before_ns.max(self.tree.cpu_ns());
        if self.cpu.used_ns >= self.cpu.ceiling_ns && !self.cpu.is_frozen {
            self.freeze(true);
        }
        self.pacing.record(now_ns, self.cpu.used_ns - before_ns);
        self.pacing.is_passive = self.is_passive();
        self.sampler.follow(&self.pacing);
        let sleeps = self.pacing.may_sleep() && self.main.status.is_none();
        self.check_limits(now_ns, sleeps);
        let limits = [self.cpu.notice_ns, self.cpu.ceiling_ns];
        let has_crossed = limits.iter().any(|&ns| before_ns < ns && ns <= self.cpu.used_ns);
        let is_due = has_crossed || now_ns - self.reported.at_ns >= INTERVAL_NS;
        if sleeps || (is_due && self.may_report()) {
            (self.reported.at_ns, self.reported.awaits_reply) = (now_ns, true);
            self.report_usage();
        }
        // Page table walks have their own pace.
        self.sample_cost_ns =
            sys::own_cpu_ns() - spent_ns - std::mem::take(&mut self.sampler.walk_ns);
        self.next_sample_ns = (!sleeps).then(|| sys::now_ns() + self.sample_delay_ns());
        if sleeps {
            self.inherited.channel.report("asleep", &[]);
        }
    }

    fn check_limits(&mut self, now_ns: u64, sleeps: bool) {
        if sleeps {
            self.sampler.memory_due_ns = 0; // This sample stands until the job runs again.
        }
        if self.sampler.host_kills.take_if_due(&self.tree, now_ns, sleeps) {
            self.inherited.channel.report("host_oom", &[]);
        }
        // On cgroup v1, the kernel kills only one process.
        let mut excess = self.sampler.take_oom_kill(&self.tree, false);
        let is_overloaded = runnable_count() > self.settings.runnable_per_core_max * self.cores;
        if is_overloaded && !(self.is_realtime || sleeps || self.sampler.has_memory_limit()) {
            self.sampler.estimate(&self.tree, now_ns);
        } else if excess.is_none() {
            let may_freeze = !self.cpu.is_frozen && !self.settings.is_scheduled;
            let conditions = Conditions { now_ns, is_overloaded, may_freeze };
            excess = self.sampler.check(&mut self.tree, &self.pacing, conditions);
            let Allowance { used_ns, ceiling_ns, notice_ns, .. } = self.cpu;
            if (1..=used_ns).contains(&notice_ns) && notice_ns < ceiling_ns && !self.is_terminating
            {
                // Signal now; waiting for Maxwell would use up the shutdown budget.
                (self.reported.at_ns, self.reported.awaits_reply) = (0, false);
                self.terminate_all();
            }
        }
        self.relay_runner_reports(); // The sample may show a suspension that was just reported.
        self.sampler.record_erasure(self.main.pid);
        if let Some(excess) = excess {
            self.report_excess(excess);
            self.kill();
        }
    }

    fn sample_delay_ns(&self) -> u64 {
        if self.main.kill_at_ns.is_some() {
            return CLEANUP_INTERVAL_NS;
        }
        let Allowance { used_ns, ceiling_ns, notice_ns, is_frozen } = self.cpu;
        let next_ns = [notice_ns, ceiling_ns].into_iter().filter(|&ns| ns > used_ns).min();
        let headroom_ns = next_ns.map_or(0, |ns| ns - used_ns) / self.cores;
        self.pacing.sample_delay_ns(self.sample_cost_ns, (!is_frozen).then_some(headroom_ns))
    }

    /// Reads the tree's CPU time, and appends it to the usage file if there is one.
    fn save_usage(&mut self) {
        self.cpu.used_ns = self.cpu.used_ns.max(self.tree.cpu_ns());
        append_usage(self.inherited.usage_path.as_deref(), self.cpu.used_ns);
    }

    // Reports.

    /// Limits the outstanding usage reports, so that a stopped Maxwell is not flooded.
    ///
    /// A scheduled command's reports get no reply, and only changes are worth reporting.
    fn may_report(&self) -> bool {
        if !self.settings.is_scheduled {
            return !self.reported.awaits_reply;
        }
        self.inherited.channel.backlog() < BACKLOG_PACKETS_MAX
            && (self.usage() != self.reported.usage
                || self.own_ns() - self.reported.own_ns >= UNREPORTED_OWN_NS)
    }

    fn usage(&self) -> [u64; 4] {
        let Sampler { memory_bytes, erasure, .. } = &self.sampler;
        [self.cpu.used_ns, *memory_bytes, erasure.freed_bytes, erasure.held_bytes]
    }

    fn own_ns(&self) -> u64 {
        self.inherited.startup_ns + sys::own_cpu_ns()
    }

    fn report_usage(&mut self) {
        self.report_erasure();
        (self.reported.usage, self.reported.own_ns) = (self.usage(), self.own_ns());
        let Sampler { memory_bytes, processes, .. } = self.sampler;
        let fields = [self.cpu.used_ns, memory_bytes, processes, self.reported.own_ns];
        self.inherited.channel.report("used", &fields.map(Count));
    }

    fn report_erasure(&mut self) {
        let [_, _, erasure @ ..] = self.usage();
        if erasure != self.reported.usage[2..] {
            self.inherited.channel.report("erased", &erasure.map(Count));
        }
    }

    fn report_excess(&mut self, (limit, usage): Excess) {
        self.drain_output(); // The engine ends the job at this report.
        self.inherited.channel.report("limit", &[Text(limit), Count(usage)]);
    }
}

fn signal_each(pids: &[Pid], number: i32) {
    for &pid in pids {
        let _ = sys::kill(pid, number);
    }
}
