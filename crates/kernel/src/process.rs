//! A cell's process table entry: scheduling state, usage counters and the guest.

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use crate::accounts::{Bid, BidInputs, bid};
use crate::control_messages::Spawn;
use crate::energy::EnergyAccumulator;
use crate::guest::{GuestFuture, GuestState};
use crate::guest_suspend::{Pause, PauseSlot};
use crate::preemption::CodeRanges;
use crate::process_tree::{KernelJob, ProcessTree};
use crate::shared_counters::{Record, state};
use crate::shared_state::{BillingState, GuestShared};
use crate::slice_budget::SliceBudget;
use crate::wasi::OutputQueue;

/// Initial estimate of slice duration, in ns.
pub const FIRST_SLICE_NS: u64 = 200_000;

/// Scheduling state of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessState {
    /// Created but not yet started.
    Created,
    /// Runnable and waiting for a slice.
    Ready,
    /// Sleeps until a time on the cell's clock.
    Blocked {
        /// Wakeup time, in ns.
        until_ns: u64,
    },
    /// Cannot afford a slice, or bids below the floor.
    Unfunded,
    /// Terminated.
    Exited,
}

/// Monotonic usage counters of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct UsageCounters {
    /// Metered energy, µJ.
    pub energy_uj: u64,
    /// Metered energy that the purse could not pay for, in µJ.
    pub uncollected_uj: u64,
    /// Time in slices, ns.
    pub cpu_ns: u64,
    /// Number of slices run.
    pub slices: u64,
    /// Fuel already billed.
    pub fuel: u64,
    /// Host calls already billed.
    pub calls: u64,
    /// Host bytes already billed.
    pub bytes: u64,
    /// Wall time inside WASI calls already billed, ns.
    pub host_ns: u64,
    /// Bits of memory erased on exit.
    pub erased_bits: u64,
    /// Result lines sent.
    pub reports: u64,
    /// Output bytes sent.
    pub output_bytes: u64,
}

/// A module ready to be instantiated on this cell.
#[derive(Clone)]
pub struct PreparedModule {
    /// The linked module, which needs only a store to be instantiated.
    pub instance: wasmtime::InstancePre<GuestState>,
    /// Address ranges of the compiled code. Set only under timed metering.
    pub code: Option<Arc<CodeRanges>>,
}

/// A Wasm guest or native process tree scheduled by a cell.
pub struct Process {
    /// Process ID, unique within the run.
    pub pid: u32,
    /// Index in the shared-memory slot table.
    pub slot: usize,
    /// Index of the process's account on this cell.
    pub account: usize,
    /// State shared with the guest's host calls.
    pub shared: Arc<GuestShared>,
    /// Channel through which the guest reports why it is blocked.
    pub pause: PauseSlot,
    /// Output not yet forwarded to the parent.
    pub output: OutputQueue,
    /// Stdin relay socket, if input is relayed.
    pub relay: Option<Arc<UnixStream>>,
    /// The stdio condition that the process is blocked on, if any.
    pub blocked_on: Option<Pause>,
    /// When the process last blocked, in ns.
    pub blocked_ns: u64,
    /// Data needed to start the guest. Consumed by the first slice.
    pub pending_start: Option<Box<(Box<Spawn>, PreparedModule, GuestState)>>,
    /// The guest's future, once started.
    pub guest: Option<GuestFuture>,
    /// The process tree, if the workload is a native command.
    pub tree: Option<ProcessTree>,
    /// Number of times this table entry was reused. Identifies stale timers.
    pub generation: u32,
    /// Scheduling state.
    pub state: ProcessState,
    /// Whether it cannot afford a slice but has a *pause reserve*, which pays rent while it waits.
    pub is_paused: bool,
    /// Usage counters.
    pub meters: UsageCounters,
    /// Sub-microjoule energy remainder carried to the next slice.
    pub carry: EnergyAccumulator,
    /// Moving average of slice duration, in ns.
    pub slice_ns: u64,
    /// CPU time won at auction but not yet used.
    pub slice_budget: SliceBudget,
    /// CPU time left before the process is treated as CPU-bound, in ns. Reset on start and wakeup.
    pub short_task_ns: u64,
    /// Whether the guest made host calls since its events were last collected.
    pub made_host_calls: bool,
    /// Fuel charged ahead by a bulk operator that has not run yet.
    pub pending_fuel: u64,
    /// Energy over which automatic bidding spreads the budget, in µJ.
    pub horizon_uj: u64,
    /// Configured urgency, in thousandths.
    pub base_urgency_millis: u32,
    /// Last bid entered, ppm.
    pub bid_ppm: u64,
    /// Last price paid, ppm.
    pub price_ppm: u64,
    /// Spawn time, in ns.
    pub born_ns: u64,
    /// Exit time, in ns.
    pub died_ns: u64,
    /// Expiry time of the armed rent timer, in ns.
    pub rent_timer_ns: u64,
    /// Time limit measured from spawn, in ns.
    pub deadline_ns: Option<u64>,
    /// This process's contribution to its account's total of spendable credits.
    pub queued_credits: u64,
}

impl Process {
    /// Computes the bid of this process's account while the process is next to run.
    pub(crate) fn bid(
        &self,
        billing: &BillingState,
        account_credits: u64,
        head_credits: u64,
        quantum_uj: u64,
        floor_ppm: u64,
    ) -> Bid {
        bid(BidInputs {
            explicit_ppm: billing.bid_ppm,
            urgency_millis: billing.urgency_millis,
            base_urgency_millis: self.base_urgency_millis,
            account_credits,
            head_credits,
            horizon_uj: self.horizon_uj,
            quantum_uj,
            floor_ppm,
        })
    }

    /// Creates the entry for a Wasm guest that has not started.
    #[must_use]
    pub fn new(
        pending_start: (Box<Spawn>, PreparedModule, GuestState),
        account: usize,
        pause: PauseSlot,
        now_ns: u64,
    ) -> Self {
        let (shared, output) =
            (Arc::clone(&pending_start.2.shared), pending_start.2.wasi.output().clone());
        let mut process = Self::with_defaults(&pending_start.0, account, shared, output, now_ns);
        process.pause = pause;
        process.pending_start = Some(Box::new(pending_start));
        process
    }

    /// Creates the entry for a process tree.
    #[must_use]
    pub fn tree(
        spawn: &Spawn,
        account: usize,
        shared: GuestShared,
        tree: ProcessTree,
        now_ns: u64,
    ) -> Self {
        let output = OutputQueue::new(0);
        let mut process = Self::with_defaults(spawn, account, Arc::new(shared), output, now_ns);
        process.tree = Some(tree);
        process.state = ProcessState::Ready;
        process
    }

    fn with_defaults(
        spawn: &Spawn,
        account: usize,
        shared: Arc<GuestShared>,
        output: OutputQueue,
        now_ns: u64,
    ) -> Self {
        Self {
            pid: spawn.pid,
            slot: spawn.slot,
            account,
            shared,
            pause: PauseSlot::default(),
            output,
            relay: None,
            blocked_on: None,
            blocked_ns: 0,
            horizon_uj: spawn.horizon_uj.max(1),
            base_urgency_millis: spawn.urgency_millis,
            deadline_ns: spawn.deadline_ns,
            pending_start: None,
            guest: None,
            tree: None,
            generation: 0,
            state: ProcessState::Created,
            is_paused: false,
            meters: UsageCounters::default(),
            carry: EnergyAccumulator::default(),
            slice_ns: FIRST_SLICE_NS,
            slice_budget: SliceBudget::default(),
            short_task_ns: 0,
            made_host_calls: false,
            pending_fuel: 0,
            bid_ppm: 0,
            price_ppm: 0,
            born_ns: now_ns,
            died_ns: 0,
            rent_timer_ns: u64::MAX,
            queued_credits: 0,
        }
    }

    /// Returns whether the process has terminated.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        self.state == ProcessState::Exited
    }

    /// Returns whether the process is a tree that has won more CPU time than it can use.
    #[must_use]
    pub fn is_saturated(&self) -> bool {
        self.tree.as_ref().is_some_and(|tree| tree.claim.is_saturated)
    }

    /// Returns whether the process is a tree that owes credits for CPU time.
    #[must_use]
    pub fn has_overrun(&self) -> bool {
        self.tree.as_ref().is_some_and(|tree| tree.unpaid_ns > 0)
    }

    /// Returns the process's position in its account's run queue. The lowest runs first.
    #[must_use]
    pub fn queue_key(&self) -> u64 {
        if self.is_saturated() { u64::MAX } else { self.meters.energy_uj }
    }

    /// Returns the process's state in the BPF scheduler, if that schedules it.
    #[must_use]
    pub fn kernel_job(&self) -> Option<&KernelJob> {
        self.tree.as_ref()?.kernel_job.as_deref()
    }

    /// Builds the record to publish in the process's shared-memory slot.
    #[must_use]
    pub fn record(&self) -> Record {
        let billing = self.shared.billing();
        let byte_ns = billing.rent.byte_ns();
        let meters = &self.meters;
        Record {
            purse: billing.purse,
            pid: u64::from(self.pid),
            state: match self.state {
                ProcessState::Created => state::CREATED,
                ProcessState::Ready if self.kernel_job().is_some_and(|job| job.is_idle) => {
                    state::BLOCKED
                }
                ProcessState::Ready => state::READY,
                ProcessState::Unfunded if self.is_paused => state::PAUSED,
                ProcessState::Blocked { .. } if billing.has_only_pause_reserve() => state::PAUSED,
                ProcessState::Blocked { .. } => state::BLOCKED,
                ProcessState::Unfunded => state::UNFUNDED,
                ProcessState::Exited => state::EXITED,
            },
            energy_uj: meters.energy_uj,
            uncollected_uj: meters.uncollected_uj,
            rent_unpaid: billing.rent_unpaid,
            fuel: meters.fuel,
            cpu_ns: meters.cpu_ns,
            bytes: meters.bytes,
            calls: meters.calls,
            slices: meters.slices,
            wins: meters.slices,
            memory_bytes: billing.rent.resident_bytes(),
            memory_bytes_max: billing.rent.resident_bytes_max(),
            memory_byte_ns_low: low(byte_ns),
            memory_byte_ns_high: low(byte_ns >> 64),
            erased_bits: meters.erased_bits,
            freed_bytes: billing.tax.freed_bytes(),
            discarded_bytes: billing.tax.discarded_bytes(),
            tax_unpaid: billing.tax_unpaid,
            bid_ppm: self.bid_ppm,
            price_ppm: self.price_ppm,
            born_ns: self.born_ns,
            died_ns: self.died_ns,
            stdout_bytes: meters.output_bytes,
            lost_bytes: 0,
            reports: meters.reports,
            bankrupt_ns: if self.rent_timer_ns == u64::MAX { 0 } else { self.rent_timer_ns },
        }
    }
}

#[allow(clippy::cast_possible_truncation)]
fn low(wide: u128) -> u64 {
    wide as u64
}
