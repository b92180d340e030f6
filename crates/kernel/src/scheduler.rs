//! The cell: a scheduler loop that auctions CPU time and bills it.
//!
//! Each core has a cell that runs Wasm guests. One more, the command cell, runs none: it allocates
//! all cores to native process trees (`core_market`).
//!
//! Each iteration handles, in order: expired timers, control messages, the end of the epoch, the
//! auction, one slice and its settlement. Scheduling reads time only through `Clock`, and in
//! deterministic mode control messages are applied only at barriers, so equal inputs give equal
//! runs.
//!
//! Estimated overhead per iteration: two clock reads 50 ns, auction 30–60 ns, ten polls 1 µs,
//! settlement and bid 100 ns, publication 40 ns. That is 1.3 µs per 100 µs slice.
//!
//! The *parent* is the engine's process, which reads each process's balance from a *slot* in shared
//! memory. *Steal time* is the part of a slice in which the thread did not run; it is not billed.
//!
//! The submodules add methods to `Cell`. In all of them, `index` is a position in `processes`. Each
//! account has one bid, which `refresh_bid` computes for the *head* of its run queue. `lifecycle`
//! queues processes, `slice` runs and bills the winning account's head, and `exit` ends a process.

mod core_market;
mod core_placement;
mod epoch;
mod exit;
mod guest_bid;
mod kernel_jobs;
mod kernel_scheduler;
mod lease;
mod lifecycle;
mod slice;
mod spawn;
mod stdio;
mod suspension;
#[cfg(test)]
mod tests;
mod throttle;
mod timed_slice;
mod tree_billing;
mod tree_erasure;
mod tree_polling;

use std::collections::HashMap;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;

use maxwell_market::{Auction, AuctionConfig};
use wasmtime::{Engine, Linker};

use crate::accounts::Account;
use crate::clock::{Clock, monotonic_ns, thread_cpu_ns};
use crate::control_messages::{
    CellConfig, CellEvent, ControlMessage, EpochReport, ExitStatus, parse,
};
use crate::control_socket::ControlSocket;
use crate::error::{KernelError, Result};
use crate::guest::GuestState;
use crate::host_calls;
use crate::predictions::stream::SymbolStream;
use crate::preemption::Preemptor;
use crate::process::{PreparedModule, Process, ProcessState};
use crate::shared_counters::Slots;
use crate::shared_state::CellShared;
use crate::timer_wheel::{Timer, TimerWheel};
use crate::wasmtime_config::{EngineOptions, Metering, engine};
use core_market::CoreMarket;
use guest_bid::GuestBid;
use kernel_scheduler::KernelScheduler;
use stdio::StdioState;
use throttle::Throttle;
use tree_polling::PollPacing;

/// Interval at which a busy cell polls its control socket, in ns.
const CONTROL_POLL_NS: u64 = 1_000_000;
/// Stale timers (24 bytes each) are not purged until the wheel holds at least this many timers.
const TIMERS_MIN: usize = 4_096;

mod timer_kind {
    pub(super) const WAKE: u8 = 0;
    pub(super) const RENT: u8 = 1;
    pub(super) const DEADLINE: u8 = 2;
}

/// Scheduler state of one cell.
pub struct Cell {
    config: CellConfig,
    clock: Clock,
    shared: Arc<CellShared>,
    engine: Engine,
    linker: Linker<GuestState>,
    modules: HashMap<PathBuf, PreparedModule>,
    /// Preemption timer for timed metering. Created when the first guest runs.
    preemptor: Option<Preemptor>,
    /// Whether incoming control messages raise `SIGIO`.
    sigio_enabled: bool,
    /// Cache of prediction streams shared between processes, keyed by path and alphabet.
    stream_cache: HashMap<(PathBuf, Vec<u8>), Arc<SymbolStream>>,
    auction: Auction,
    /// Set if the node has loaded the BPF scheduler, even while Linux has ejected it.
    kernel: Option<KernelScheduler>,
    accounts: Vec<Account>,
    account_index: HashMap<u64, usize>,
    /// Account of each bidder, by the bidder's index.
    bidder_account: Vec<usize>,
    processes: Vec<Process>,
    /// Indices in `processes` that exited processes left free for reuse.
    free: Vec<usize>,
    by_pid: HashMap<u32, usize>,
    alive: Vec<usize>,
    market: CoreMarket,
    /// Set in a per-core cell whose node can run commands.
    guest_bid: Option<GuestBid>,
    /// Number of runnable processes that may be running a short task.
    short_tasks: usize,
    /// Processes that made host calls since the last epoch and may have queued events or output.
    callers: Vec<usize>,
    stdio: StdioState,
    throttle: Throttle,
    wheel: TimerWheel,
    /// Timer count at which stale timers are next purged.
    timers_max: usize,
    /// Whether the node's cluster lease had expired at the last check.
    lease_expired: bool,
    poll_pacing: PollPacing,
    slots: Slots,
    socket: ControlSocket,
    events: Vec<CellEvent>,
    totals: Totals,
    epoch_price: PriceMean,
    epoch: u64,
    next_epoch_ns: u64,
    reported: epoch::Reported,
    next_control_ns: u64,
    /// End of the last slice or idle wait. Time from here to the next one counts as overhead.
    boundary_ns: u64,
    stopping: Option<ExitStatus>,
    expired: Vec<Timer>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    startup_cpu_ns: u64,
    loop_cpu_start_ns: u64,
    slice_ns: u64,
    /// The part of `slice_ns` used by process trees, which this thread's CPU clock does not
    /// include.
    tree_cpu_ns: u64,
    overhead_ns: u64,
    idle_ns: u64,
    stolen_ns: u64,
    slices: u64,
    digest: u64,
    /// Last paired reading of thread CPU time and wall time, used to compute steal time.
    baseline_cpu_ns: u64,
    baseline_ns: u64,
}

impl Totals {
    /// Records and returns the steal time of a slice that lasted `slice_ns` and ended at `end_ns`.
    /// `cpu_ns` is the current thread CPU time.
    fn take_stolen_ns(&mut self, cpu_ns: u64, end_ns: u64, slice_ns: u64) -> u64 {
        let cpu_elapsed_ns = cpu_ns.saturating_sub(self.baseline_cpu_ns);
        let elapsed_ns = end_ns.saturating_sub(self.baseline_ns);
        let stolen_ns = elapsed_ns.saturating_sub(cpu_elapsed_ns).min(slice_ns);
        self.stolen_ns += stolen_ns;
        stolen_ns
    }

    /// Mixes `word` into the digest of scheduling decisions. The digest detects changes; it is not
    /// cryptographic.
    fn mix(&mut self, word: u64) {
        self.digest = (self.digest ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }
}

/// Mean price of an epoch, weighted by energy.
#[derive(Clone, Copy, Debug, Default)]
struct PriceMean {
    weighted: u128,
    energy_uj: u128,
}

impl PriceMean {
    fn add(&mut self, price_ppm: u64, uj: u64) {
        self.weighted += u128::from(price_ppm) * u128::from(uj);
        self.energy_uj += u128::from(uj);
    }

    fn take_ppm(&mut self) -> Option<u64> {
        let mean = self.weighted.checked_div(self.energy_uj);
        *self = Self::default();
        mean.and_then(|mean| u64::try_from(mean).ok())
    }
}

/// Runs a cell on the calling thread until the parent stops it or disconnects.
///
/// # Errors
/// [`KernelError::Protocol`] for an invalid configuration frame or message, [`KernelError::Engine`]
/// or [`KernelError::Io`] if setup fails, and [`KernelError::Bug`] if an invariant is violated.
pub fn run(control: UnixStream) -> Result<()> {
    let mut socket = ControlSocket::new(control)?;
    let Some(config) = first_frame(&mut socket)? else { return Ok(()) };
    let mut cell = Cell::new(config, socket)?;
    if cell.config.is_command_cell() {
        suspension::handle_signals();
    }
    cell.report_ready();
    let result = cell.run_loop();
    // If the parent has died or this cell has failed, nothing bills the remaining trees any more.
    for tree in cell.processes.iter().filter_map(|process| process.tree.as_ref()) {
        tree.set_running(false);
    }
    result
}

fn first_frame(socket: &mut ControlSocket) -> Result<Option<CellConfig>> {
    loop {
        // Leave later frames buffered: after a cell restart, the spawn messages for pending
        // processes follow immediately.
        if let Some(frame) = socket.receive_first()? {
            return rmp_serde::from_slice(&frame)
                .map(Some)
                .map_err(|error| KernelError::Protocol(format!("first frame: {error}")));
        }
        if socket.is_closed() {
            return Ok(None);
        }
        socket.wait(1_000_000_000, &[]);
    }
}

impl Cell {
    fn new(config: CellConfig, socket: ControlSocket) -> Result<Self> {
        pin(config.core);
        if config.is_command_cell() {
            request_prompt_wakeups();
        }
        let guests_max = Some(config.guests_max.max(1));
        let metering = if config.timed { Metering::Timed } else { Metering::Fuel };
        let engine = engine(EngineOptions { metering, guests_max, cache: None })?;
        let linker = host_calls::linker(&engine)?;
        let auction = Auction::new(AuctionConfig {
            temperature_log2: config.temperature_log2,
            reserve_ppm: config.reserve_ppm,
            seed: config.seed,
            cell: config.cell,
            virtual_time_start: 0,
        })
        .map_err(|error| KernelError::Protocol(error.to_string()))?;
        let virtual_rate = config.deterministic.then_some(config.model.femtoseconds_per_fuel);
        let slots = Slots::open(&config.slots_path)?;
        let cpu = thread_cpu_ns();
        let totals = Totals {
            startup_cpu_ns: cpu,
            loop_cpu_start_ns: cpu,
            baseline_cpu_ns: cpu,
            ..Totals::default()
        };
        let elapsed_ns =
            config.start_monotonic_ns.map_or(0, |at| monotonic_ns().saturating_sub(at));
        let start_ns = config.start_ns.saturating_add(elapsed_ns);
        let totals = Totals { baseline_ns: start_ns, ..totals };
        let mut cell = Self {
            clock: Clock::new(config.deterministic, start_ns),
            shared: Arc::new(CellShared::new(virtual_rate, config.reserve_ppm)),
            engine,
            linker,
            modules: HashMap::new(),
            preemptor: None,
            sigio_enabled: false,
            stream_cache: HashMap::new(),
            auction,
            kernel: KernelScheduler::connect(&config)?,
            accounts: Vec::new(),
            account_index: HashMap::new(),
            bidder_account: Vec::new(),
            processes: Vec::new(),
            free: Vec::new(),
            by_pid: HashMap::new(),
            alive: Vec::new(),
            market: CoreMarket::new(&config)?,
            guest_bid: GuestBid::connect(&config)?,
            short_tasks: 0,
            callers: Vec::new(),
            stdio: StdioState::default(),
            throttle: Throttle::default(),
            wheel: TimerWheel::new(start_ns),
            timers_max: TIMERS_MIN,
            lease_expired: false,
            poll_pacing: PollPacing::default(),
            slots,
            socket,
            events: Vec::new(),
            totals,
            epoch_price: PriceMean::default(),
            epoch: 0,
            next_epoch_ns: start_ns.saturating_add(config.epoch_ns),
            reported: epoch::Reported::default(),
            next_control_ns: 0,
            boundary_ns: start_ns,
            stopping: None,
            expired: Vec::new(),
            config,
        };
        cell.register_guest_bidders()?;
        Ok(cell)
    }

    /// Notifies the parent that the cell is ready. In deterministic mode the first barrier follows.
    fn report_ready(&mut self) {
        self.send_report(false);
    }

    fn run_loop(&mut self) -> Result<()> {
        if self.clock.is_virtual() {
            self.await_barrier()?;
        }
        loop {
            self.wait_while_suspended()?;
            let now = self.clock.now_ns();
            self.expire(now)?;
            if (self.take_sigio() || now >= self.next_control_ns) && !self.clock.is_virtual() {
                self.next_control_ns = now + self.control_poll_ns();
                self.receive()?;
                self.poll_stdio()?;
                self.check_lease()?;
            }
            if let Some(status) = self.stopping.take() {
                return self.stop(&status);
            }
            if self.socket.is_closed() {
                return Ok(());
            }
            self.poll_kernel_scheduler(now)?;
            if now >= self.next_epoch_ns {
                self.refill_thermal_quota()?;
                self.end_epoch(now)?;
                // Handle the parent's reply first, so that no slice runs after a stop.
                continue;
            }
            if self.config.is_command_cell() {
                if now >= self.market.next_ns {
                    self.allocate_cores(self.clock.now_ns())?;
                }
                self.idle_wait();
                continue;
            }
            // The loop repeats until the guests have won the core from any commands.
            let decision = if self.auction.racing_len() == 0 {
                None
            } else if self.has_kernel_scheduler() {
                let Some(decision) = self.decide_with_kernel_scheduler(now) else { continue };
                Some(decision)
            } else {
                let Some(decision) = self.decide_beside_commands(now) else { continue };
                Some(decision)
            };
            match decision {
                Some(decision) => match self.expired_winner(&decision) {
                    None => self.run_winner(decision)?,
                    Some(index) => self.pause_for_lease(index)?,
                },
                None => self.idle_wait(),
            }
        }
    }

    /// Sleeps until the next timer, message or end of epoch. Called when no bid is eligible.
    fn idle_wait(&mut self) {
        if let Some(bid) = &mut self.guest_bid {
            bid.withdraw();
        }
        // Report exits now, so that the parent can finish or start the next job without waiting for
        // the epoch to end.
        let is_awaited = self.alive.is_empty()
            || (self.config.is_command_cell()
                && self.events.iter().any(|event| matches!(event, CellEvent::Died { .. })));
        if is_awaited && !self.events.is_empty() && !self.clock.is_virtual() {
            self.send_partial_report();
        }
        let until = self.prepare_kernel_idle().min(self.wheel.next_ns()).min(self.next_epoch_ns);
        let until = until.min(self.market.next_ns);
        self.wait_as_idle(|cell, now| {
            let wait = until.saturating_sub(now);
            if cell.clock.is_virtual() {
                cell.clock.advance(wait);
            } else {
                let awaited = cell.stdin_sockets();
                cell.socket.wait(wait.max(1_000), &awaited);
                cell.next_control_ns = 0;
            }
        });
    }

    /// Calls `wait` with the current time, and records its duration as idle time.
    fn wait_as_idle(&mut self, wait: impl FnOnce(&mut Self, u64)) {
        let now = self.clock.now_ns();
        self.record_overhead(now);
        wait(self, now);
        let after = self.clock.now_ns();
        self.totals.idle_ns += after - now;
        self.boundary_ns = after;
        self.reset_steal_baseline();
    }

    fn record_overhead(&mut self, now: u64) {
        self.totals.overhead_ns += now.saturating_sub(self.boundary_ns);
        self.boundary_ns = now;
    }

    fn reset_steal_baseline(&mut self) {
        if !self.clock.is_virtual() {
            self.totals.baseline_cpu_ns = thread_cpu_ns();
            // Read the wall clock after the CPU clock; see `slice_cpu_ns`.
            self.totals.baseline_ns = self.clock.now_ns();
        }
    }

    fn receive(&mut self) -> Result<()> {
        self.socket.flush();
        for frame in self.socket.receive()? {
            for message in parse(&frame).map_err(KernelError::Protocol)? {
                self.handle_message(message)?;
            }
        }
        Ok(())
    }

    fn handle_message(&mut self, message: ControlMessage) -> Result<()> {
        match message {
            ControlMessage::Spawn(spawn) => self.spawn(spawn),
            ControlMessage::Fund { pid, credits } => self.fund(pid, credits),
            ControlMessage::Withdraw { pid, credits } => self.withdraw(pid, credits),
            ControlMessage::Rewards { pid, open } => {
                if let Some(&index) = self.by_pid.get(&pid) {
                    let flag = &self.processes[index].shared.rewards_open;
                    flag.store(open, std::sync::atomic::Ordering::Relaxed);
                }
                Ok(())
            }
            ControlMessage::Answer { pid, id, errno, data } => {
                self.deliver_response(pid, id, errno, data)
            }
            ControlMessage::Question { pid, question, open } => {
                if let Some(&index) = self.by_pid.get(&pid) {
                    self.processes[index].shared.billing().questions.set_open(question, open);
                }
                Ok(())
            }
            // An account unknown to this cell receives its quality with its first spawn message.
            ControlMessage::Quality { account, ppm } => match self.account_index.get(&account) {
                Some(&index) => {
                    let account = &mut self.accounts[index];
                    account.quality_ppm = ppm;
                    let effective_ppm = account.effective_quality_ppm();
                    self.auction.set_quality(account.bidder, effective_ppm).map_err(bug)
                }
                None => Ok(()),
            },
            ControlMessage::Kill { pid, status, cpu_ns, erasure } => {
                let Some(&index) = self.by_pid.get(&pid) else { return Ok(()) };
                if let (Some(tree), Some(ns)) = (&mut self.processes[index].tree, cpu_ns) {
                    tree.record_cpu_ns(ns);
                }
                if let Some(erasure) = erasure {
                    self.record_tree_erasure(index, erasure);
                }
                self.terminate(index, status)
            }
            ControlMessage::Bid { pid, bid_ppm, urgency_millis } => {
                self.change_bid(pid, bid_ppm, urgency_millis)
            }
            ControlMessage::Weigh { pid, bytes, erasure } => {
                self.set_tree_memory(pid, bytes, erasure)
            }
            ControlMessage::TreePower { core_pj_per_ns } => {
                self.set_tree_power(core_pj_per_ns);
                Ok(())
            }
            ControlMessage::Revoke { pid } => self.revoke(pid),
            ControlMessage::Hold { on } => {
                self.stdio.output_paused = on;
                Ok(())
            }
            ControlMessage::Unread { stream } => {
                self.close_stream(stream);
                Ok(())
            }
            ControlMessage::Reserve { ppm } => {
                let set = self.auction.set_reserve(ppm);
                set.map_err(|error| KernelError::Protocol(error.to_string()))?;
                self.config.reserve_ppm = ppm;
                self.requeue_all()
            }
            ControlMessage::ThermalPrice { ppm } => self.set_thermal_price(ppm),
            ControlMessage::PauseReserve { pid, credits, overrun_max_uj } => {
                self.set_pause_reserve(pid, credits, overrun_max_uj)
            }
            ControlMessage::Barrier => Ok(()),
            ControlMessage::Stop(status) => {
                self.stopping = Some(status);
                Ok(())
            }
        }
    }

    /// Applies control messages up to and including the next barrier (deterministic mode only).
    fn await_barrier(&mut self) -> Result<()> {
        loop {
            let mut passed = false;
            for frame in self.socket.receive()? {
                for message in parse(&frame).map_err(KernelError::Protocol)? {
                    passed |=
                        matches!(message, ControlMessage::Barrier | ControlMessage::Stop { .. });
                    self.handle_message(message)?;
                }
            }
            self.socket.flush();
            if passed || self.socket.is_closed() {
                return Ok(());
            }
            self.socket.wait(1_000_000_000, &[]);
        }
    }

    fn arm(&mut self, index: usize, kind: u8, at_ns: u64) {
        if at_ns == u64::MAX {
            return;
        }
        if self.wheel.len() >= self.timers_max {
            // Processes that exited or woke early leave stale timers, which may not expire for
            // days.
            let processes = &self.processes;
            self.wheel.retain(|timer| is_timer_current(&processes[timer.owner as usize], timer));
            self.timers_max = TIMERS_MIN.max(2 * self.wheel.len());
        }
        let owner = u32::try_from(index).unwrap_or(u32::MAX);
        let generation = self.processes[index].generation;
        self.wheel.arm(Timer { at_ns, owner, kind, generation });
    }

    fn expire(&mut self, now: u64) -> Result<()> {
        if now < self.wheel.next_ns() {
            return Ok(());
        }
        let mut expired = std::mem::take(&mut self.expired);
        self.wheel.expire(now, &mut expired);
        for timer in expired.drain(..) {
            self.on_timer(timer, now)?;
        }
        self.expired = expired;
        Ok(())
    }

    fn on_timer(&mut self, timer: Timer, now: u64) -> Result<()> {
        let index = timer.owner as usize;
        let process = &self.processes[index];
        if !is_timer_current(process, &timer) {
            return Ok(());
        }
        match timer.kind {
            timer_kind::WAKE if process.tree.is_some() => self.poll_idle_tree(index),
            timer_kind::WAKE => self.wake(index),
            timer_kind::RENT => self.collect_rent(index, now),
            _ => self
                .terminate(index, ExitStatus::new("deadline", "timeout", "reached its deadline")),
        }
    }

    /// Submits an account's current bid, or withdraws it if the account has no runnable process.
    fn refresh_bid(&mut self, account: usize) -> Result<()> {
        let bidder = self.accounts[account].bidder;
        let head = self.accounts[account].head();
        let Some(head) = head.filter(|&head| !self.processes[head].is_saturated()) else {
            return self.auction.sleep(bidder).map_err(bug);
        };
        let floor_ppm = self.auction.floor_ppm(bidder).map_err(bug)?;
        let quantum_uj = self.quantum_uj(head);
        let process = &self.processes[head];
        let (account_credits, head_credits) =
            (self.accounts[account].spendable(), process.queued_credits);
        let bid = process.bid(
            &process.shared.billing(),
            account_credits,
            head_credits,
            quantum_uj,
            floor_ppm,
        );
        if bid.weight_ppm != self.accounts[account].weight_ppm {
            self.accounts[account].weight_ppm = bid.weight_ppm;
            let quality_ppm = self.accounts[account].effective_quality_ppm();
            self.auction.set_quality(bidder, quality_ppm).map_err(bug)?;
        }
        let entered = self.auction.bid(bidder, bid.ppm).map_err(bug)?;
        self.processes[head].bid_ppm = entered;
        self.auction.wake(bidder).map_err(bug)
    }

    /// Estimated energy of a process's next quantum, µJ.
    fn quantum_uj(&self, index: usize) -> u64 {
        if self.config.timed && self.processes[index].tree.is_none() {
            return self.min_timed_slice_uj();
        }
        let process = &self.processes[index];
        let quanta = u64::from(self.config.slice_quanta.max(1));
        let pending_ns = self.config.model.fuel_ns(process.pending_fuel);
        let fuel = self.config.quantum_fuel.saturating_add(process.pending_fuel);
        let ns = (process.slice_ns / quanta).saturating_add(pending_ns);
        self.config.model.estimate_uj(fuel, ns)
    }

    fn publish(&self, index: usize) {
        let process = &self.processes[index];
        self.slots.publish(process.slot, &process.record());
    }

    fn cpu_ns(&self) -> u64 {
        let own_ns = thread_cpu_ns().saturating_sub(self.totals.loop_cpu_start_ns);
        own_ns + self.totals.tree_cpu_ns
    }

    fn report(&mut self, last: bool) -> EpochReport {
        EpochReport {
            price_mean_ppm: self.epoch_price.take_ppm().unwrap_or(0),
            last,
            events: std::mem::take(&mut self.events),
            ..self.metrics()
        }
    }

    /// Builds a report of the cumulative metrics, without the epoch's events and mean price.
    fn metrics(&self) -> EpochReport {
        let totals = self.totals;
        let (kernel_jobs, kernel_rate) = self.kernel_load();
        let queued: u64 = self.accounts.iter().map(|account| account.len() as u64).sum();
        EpochReport {
            cell: self.config.cell,
            epoch: self.epoch,
            now_ns: self.clock.now_ns(),
            cpu_ns: if self.clock.is_virtual() { totals.slice_ns } else { self.cpu_ns() },
            startup_cpu_ns: if self.clock.is_virtual() { 0 } else { totals.startup_cpu_ns },
            slice_ns: totals.slice_ns,
            overhead_ns: totals.overhead_ns,
            idle_ns: totals.idle_ns,
            stolen_ns: totals.stolen_ns,
            slices: totals.slices,
            price_mean_ppm: 0,
            rate_sum: u64::try_from((self.auction.rate_sum() + kernel_rate) >> 24)
                .unwrap_or(u64::MAX),
            runnable: queued + kernel_jobs,
            alive: self.alive.len() as u64,
            digest: totals.digest,
            last: false,
            more: false,
            events: Vec::new(),
        }
    }
}

/// Returns whether `timer` still applies to the process now stored at its owner index.
fn is_timer_current(process: &Process, timer: &Timer) -> bool {
    let same_process = !process.has_exited() && process.generation == timer.generation;
    same_process
        && match timer.kind {
            timer_kind::WAKE => process.state == (ProcessState::Blocked { until_ns: timer.at_ns }),
            timer_kind::RENT => process.rent_timer_ns == timer.at_ns,
            _ => true,
        }
}

/// Converts an auction error to a bug: the auction only rejects calls that the cell must never
/// make.
#[allow(clippy::needless_pass_by_value)]
fn bug(error: maxwell_market::AuctionError) -> KernelError {
    KernelError::Bug(format!("the auction refused: {error}"))
}

/// Pins the calling thread to `core`. Runs unpinned if that fails, e.g. because of a container's
/// CPU mask.
fn pin(core: Option<usize>) {
    if let Some(core) = core.filter(|&core| core < rustix::thread::CpuSet::MAX_CPU) {
        let mut set = rustix::thread::CpuSet::new();
        set.set(core);
        let _ = rustix::thread::sched_setaffinity(None, &set);
    }
}

/// Asks Linux for a short time slice, with which the calling thread preempts busy commands when it
/// wakes. Kernels before 6.12 ignore the request.
#[allow(unsafe_code)]
fn request_prompt_wakeups() {
    const KEEP_POLICY: u64 = 0x08;
    let attributes = libc::sched_attr {
        size: u32::try_from(size_of::<libc::sched_attr>()).unwrap_or(0),
        sched_policy: 0,
        sched_flags: KEEP_POLICY,
        sched_nice: rustix::process::getpriority_process(None).unwrap_or(0),
        sched_priority: 0,
        sched_runtime: 100_000,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: Linux only reads `attributes`, which outlives the call and states its own size.
    // JUSTIFICATION: neither rustix nor libc wraps `sched_setattr`.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}
