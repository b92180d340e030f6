//! Messages between the parent and a cell: MessagePack maps in length-prefixed frames.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::bpf_maps::MapsConfig;
use crate::core_table::CoreConfig;
use crate::energy::EnergyModel;
use crate::inference::InferencePolicy;
use crate::outbound_requests::RequestPolicy;
use crate::process_tree::{ProcessTreeConfig, TreeErasure};
use crate::purse::PPM;

/// Cell configuration, sent by the parent as the first frame.
#[derive(Clone, Debug, Deserialize)]
pub struct CellConfig {
    /// Number of this cell.
    pub cell: u32,
    /// Core to pin to, if any.
    pub core: Option<usize>,
    /// Seed for the auction's random draws.
    pub seed: [u8; 16],
    /// Whether to use virtual time and synchronise with the parent at barriers.
    pub deterministic: bool,
    /// Epoch duration, in ns.
    pub epoch_ns: u64,
    /// Sets the auction temperature to `2^-temperature_log2`.
    pub temperature_log2: u8,
    /// Lowest accepted bid, ppm.
    pub reserve_ppm: u64,
    /// Model that converts usage to energy.
    pub model: EnergyModel,
    /// Fuel between two yields.
    pub quantum_fuel: u64,
    /// Maximum number of quanta per slice.
    pub slice_quanta: u32,
    /// Maximum number of concurrent guests.
    pub guests_max: u32,
    /// Path of the shared-memory slot table.
    pub slots_path: PathBuf,
    /// Base rent per process, in credits per second.
    pub rent_per_process: u64,
    /// Rent per resident MiB, in credits per second.
    pub rent_per_mib: u64,
    /// Initial clock value, in ns. Nonzero after a cell restart.
    #[serde(default)]
    pub start_ns: u64,
    /// `CLOCK_MONOTONIC` time that corresponds to `start_ns`. Real-time mode only.
    #[serde(default)]
    pub start_monotonic_ns: Option<u64>,
    /// Whether to report less often while the cell has no processes. Set by the daemon.
    #[serde(default)]
    pub dozes: bool,
    /// Whether guests are preempted by a timer instead of counting fuel.
    #[serde(default)]
    pub timed: bool,
    /// Fixed duration of timed slices, in ns. `None` adapts it to the number of runnable guests.
    #[serde(default)]
    pub slice_ns: Option<u64>,
    /// Set if the node uses the BPF scheduler.
    #[serde(default)]
    pub kernel: Option<KernelSchedulerConfig>,
    /// Set if the node can run commands.
    #[serde(default)]
    pub market: Option<MarketConfig>,
}

impl CellConfig {
    /// Returns whether this is the cell that schedules commands, which follows the per-core cells.
    #[must_use]
    pub fn is_command_cell(&self) -> bool {
        self.market.as_ref().is_some_and(|market| self.cell as usize >= market.cores.len())
    }
}

/// The cores that commands and Wasm guests compete for.
#[derive(Clone, Debug, Deserialize)]
pub struct MarketConfig {
    /// The file that the cells share, which the parent allocates and fills with zeros.
    pub path: PathBuf,
    /// The core of each per-core cell.
    pub cores: Vec<CoreConfig>,
}

/// A cell's access to the BPF scheduler.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct KernelSchedulerConfig {
    /// The maps, whose descriptors the cell inherits.
    pub maps: MapsConfig,
    /// Cell `n` bids for its Wasm guests as the job in this slot plus `n`.
    pub first_worker_slot: usize,
}

/// A host directory mounted into a guest.
#[derive(Clone, Debug, Deserialize)]
pub struct Directory {
    /// Path the guest sees.
    pub guest: String,
    /// Path on this machine.
    pub host: PathBuf,
    /// Whether the guest is denied write access.
    pub read_only: bool,
}

/// A symbol stream that a sponsor pays a process to predict.
#[derive(Clone, Debug, Deserialize)]
pub struct StreamQuestion {
    /// Question ID used by the guest.
    pub question: u32,
    /// Path of the file that contains the stream.
    pub path: PathBuf,
    /// The stream's symbols in outcome order. Empty means all 256 byte values.
    #[serde(with = "serde_bytes")]
    pub alphabet: Vec<u8>,
    /// Number of symbols revealed per `observe` call.
    pub chunk: u32,
    /// Credits per bit.
    pub kappa: u64,
    /// Time on the run's clock from which predictions are rejected, in ns.
    pub deadline_ns: Option<u64>,
    /// Whether the sponsor pays.
    pub open: bool,
}

/// Source of a process's standard input.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandardInput {
    /// A regular file.
    File(PathBuf),
    /// A Unix socket at this path that speaks the relay protocol.
    Socket(PathBuf),
    /// Input relayed by the parent over the cell's own stdin (see [`crate::wasi::Relay`]).
    Relay {
        /// Whether the input comes from a terminal.
        terminal: bool,
    },
}

/// A process to start.
#[derive(Clone, Debug, Deserialize)]
pub struct Spawn {
    /// Process number, unique in the run.
    pub pid: u32,
    /// Index in the shared-memory slot table.
    pub slot: usize,
    /// Account that bids.
    pub account: u64,
    /// Compiled module.
    pub artifact: PathBuf,
    /// Arguments, the program's name first.
    pub args: Vec<String>,
    /// Environment variables.
    pub env: Vec<(String, String)>,
    /// Directories to mount.
    pub dirs: Vec<Directory>,
    /// Standard input. `None` means empty input.
    #[serde(default)]
    pub stdin: Option<StandardInput>,
    /// Initial purse balance.
    pub credits: u64,
    /// Part of `credits` that is reserved for rent while paused; 0 disables pausing.
    #[serde(default)]
    pub pause_reserve: u64,
    /// Urgency, thousandths.
    pub urgency_millis: u32,
    /// Explicit bid in ppm. `None` selects automatic (proxy) bidding.
    pub bid_ppm: Option<u64>,
    /// Energy over which automatic bidding spreads the budget, in µJ.
    pub horizon_uj: u64,
    /// Limit of linear memory, bytes.
    pub memory_bytes_max: u64,
    /// Time limit measured from spawn, in ns.
    pub deadline_ns: Option<u64>,
    /// Seed for the guest's random numbers. `None` seeds from the operating system.
    pub random_seed: Option<[u8; 32]>,
    /// Whether a sponsor accepts the process's result reports.
    pub rewards_open: bool,
    /// Limits and prices for outbound requests. `None` denies all requests.
    #[serde(default)]
    pub request_terms: Option<RequestPolicy>,
    /// Models and inference orders available to the process.
    #[serde(default)]
    pub inference_terms: Option<InferencePolicy>,
    /// Credits staked on each result report.
    #[serde(default)]
    pub report_stake: u64,
    /// Bid quality multiplier of the process's account, in ppm.
    #[serde(default = "default_quality_ppm")]
    pub quality_ppm: u64,
    /// Streams that the process is paid to predict.
    #[serde(default)]
    pub questions: Vec<StreamQuestion>,
    /// Set if the workload is a native process tree instead of a Wasm module.
    #[serde(default)]
    pub tree: Option<ProcessTreeConfig>,
}

fn default_quality_ppm() -> u64 {
    PPM
}

/// A control message from the parent to a cell.
#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum ControlMessage {
    /// Start a process.
    Spawn(Box<Spawn>),
    /// Add credits to a purse.
    Fund {
        /// Target process.
        pid: u32,
        /// Credits to add.
        credits: u64,
    },
    /// Take credits out of a purse for a model call. A running process replies with `Withdrawn`.
    Withdraw {
        /// The paying process.
        pid: u32,
        /// Maximum amount to withdraw. The rent runway stays in the purse.
        credits: u64,
    },
    /// Start or stop accepting a process's result reports.
    Rewards {
        /// Target process.
        pid: u32,
        /// Whether a sponsor still pays.
        open: bool,
    },
    /// Deliver the response to a process's pending request.
    Answer {
        /// Target process.
        pid: u32,
        /// Request ID, unique within the process.
        id: u64,
        /// WASI errno, or 0 on success.
        errno: i32,
        /// Response body if `errno` is 0.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// Open or close one of a process's questions.
    Question {
        /// Target process.
        pid: u32,
        /// Question ID used by the guest.
        question: u32,
        /// Whether a sponsor still pays.
        open: bool,
    },
    /// Change the quality of an account's bids.
    Quality {
        /// Target account.
        account: u64,
        /// Quality multiplier between 1/8 and 8, in ppm.
        ppm: u64,
    },
    /// Terminate a process.
    Kill {
        /// Target process.
        pid: u32,
        /// Status to record.
        #[serde(flatten)]
        status: ExitStatus,
        /// Final CPU time of a process tree, whose cgroup may already have been removed.
        #[serde(default)]
        cpu_ns: Option<u64>,
        /// Final memory erasure of a process tree.
        #[serde(default)]
        erasure: Option<TreeErasure>,
    },
    /// Change how a process bids.
    Bid {
        /// Target process.
        pid: u32,
        /// Explicit bid in ppm. `None` selects automatic (proxy) bidding.
        bid_ppm: Option<u64>,
        /// Urgency for automatic bidding, in thousandths. `None` keeps the current value.
        urgency_millis: Option<u32>,
    },
    /// Update the resident memory size of a process tree.
    Weigh {
        /// Target process.
        pid: u32,
        /// Resident memory, in bytes.
        bytes: u64,
        /// Memory erasure so far.
        #[serde(default)]
        erasure: Option<TreeErasure>,
    },
    /// Change the power at which the cell's process trees are billed from now on.
    TreePower {
        /// Energy of a busy core, pJ per ns.
        core_pj_per_ns: u64,
    },
    /// Return a process that has not started to the parent.
    Revoke {
        /// Target process.
        pid: u32,
    },
    /// Pause or resume output forwarding, to apply backpressure from a slow reader.
    Hold {
        /// `true` pauses forwarding.
        on: bool,
    },
    /// Close an output stream of all processes on the cell because its reader is gone.
    Unread {
        /// 1 for stdout, 2 for stderr.
        stream: u8,
    },
    /// Change the auction's reserve price.
    Reserve {
        /// Lowest accepted bid, ppm.
        ppm: u64,
    },
    /// Set the minimum price for explicit bids, and throttle automatic bids in proportion.
    ThermalPrice {
        /// Thermal price, in ppm.
        ppm: u64,
    },
    /// Change the balance at which a process is paused.
    PauseReserve {
        /// Target process.
        pid: u32,
        /// Credits reserved for rent; 0 disables pausing.
        credits: u64,
        /// The total energy that a tree may leave unpaid, in µJ. With any value, the parent and not
        /// the cell ends a tree that cannot pay its rent.
        #[serde(default)]
        overrun_max_uj: Option<u64>,
    },
    /// Proceed to the next epoch (deterministic mode).
    Barrier,
    /// Terminate all processes, send a final report and exit.
    Stop(ExitStatus),
}

/// How a process ended. `python/maxwell/records/exit_causes.py` lists the causes.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ExitStatus {
    /// Outcome name, such as `finished` or `bankrupt`.
    pub outcome: String,
    /// Cause name, such as `exited` or `budget_exhausted`.
    pub cause: String,
    /// Human-readable reason.
    pub reason: String,
    /// Exit code, if the process exited on its own.
    pub exit_code: Option<u32>,
}

impl ExitStatus {
    /// Creates a status without an exit code.
    pub fn new(outcome: &str, cause: &str, reason: impl Into<String>) -> Self {
        Self {
            outcome: outcome.into(),
            cause: cause.into(),
            reason: reason.into(),
            exit_code: None,
        }
    }
}

/// Metrics and events that a cell sends to the parent every epoch. In real time, partial reports
/// may also be sent mid-epoch.
#[derive(Clone, Debug, Default, Serialize)]
pub struct EpochReport {
    /// Cell number.
    pub cell: u32,
    /// Epoch number.
    pub epoch: u64,
    /// Current time on the cell's clock, in ns.
    pub now_ns: u64,
    /// CPU time of the cell and its process trees since the scheduler loop started, in ns.
    pub cpu_ns: u64,
    /// CPU time of the cell before the scheduler loop started, in ns.
    pub startup_cpu_ns: u64,
    /// Time inside slices, ns.
    pub slice_ns: u64,
    /// Time outside slices that was not idle, ns.
    pub overhead_ns: u64,
    /// Time asleep (virtual time skipped), ns.
    pub idle_ns: u64,
    /// Steal time during slices, in ns.
    pub stolen_ns: u64,
    /// Slices run.
    pub slices: u64,
    /// Mean price of this epoch weighted by energy, ppm; 0 without a slice.
    pub price_mean_ppm: u64,
    /// Load indicator: the saturating sum of the active bidders' rates, rounded down.
    pub rate_sum: u64,
    /// Number of runnable processes.
    pub runnable: u64,
    /// Number of live processes.
    pub alive: u64,
    /// Hash of every decision, bill and fuel count so far.
    pub digest: u64,
    /// Whether this is the last report.
    pub last: bool,
    /// Whether further events of the same epoch follow in another report.
    pub more: bool,
    /// Events in chronological order.
    pub events: Vec<CellEvent>,
}

/// An event that a cell reports to the parent.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum CellEvent {
    /// A process began its first slice.
    Started {
        /// Process ID.
        pid: u32,
        /// Start time on the cell's clock, in ns.
        t_ns: u64,
    },
    /// Output of a guest.
    Output {
        /// Process ID.
        pid: u32,
        /// 1 for stdout, 2 for stderr.
        stream: u8,
        /// The bytes written.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// A result line for the sponsor.
    Report {
        /// Process ID.
        pid: u32,
        /// The reported result.
        #[serde(with = "serde_bytes")]
        line: Vec<u8>,
        /// Credits debited as the stake on this result.
        staked: u64,
    },
    /// Scores for a stream block in which the process made at least one prediction.
    Beliefs {
        /// Process ID.
        pid: u32,
        /// Question ID used by the guest.
        question: u32,
        /// Position of the block's first symbol.
        start: u64,
        /// Number of symbols predicted.
        believed: u32,
        /// Bits won or lost, in units of 2^-32.
        bits_q32: i64,
        /// Stake that was lost.
        lost: u64,
        /// The process's energy so far, µJ.
        energy_uj: u64,
        /// Probability that the process gave each symbol, as little-endian u32; 0 if not predicted.
        #[serde(with = "serde_bytes")]
        own: Vec<u8>,
        /// Probability that the public baseline model gave each symbol.
        #[serde(with = "serde_bytes")]
        public: Vec<u8>,
    },
    /// `believe` or `observe` calls rejected since the last epoch.
    Disbelieved {
        /// Process ID.
        pid: u32,
        /// Question ID, or `None` if the guest named an unknown question.
        question: Option<u32>,
        /// Reason for the rejection.
        why: String,
        /// Number of rejected calls.
        count: u64,
    },
    /// A credit transfer to another process.
    Transfer {
        /// Sending process.
        pid: u32,
        /// Receiving process.
        to: u32,
        /// Amount transferred.
        credits: u64,
    },
    /// The reply to `Withdraw`.
    Withdrawn {
        /// The paying process.
        pid: u32,
        /// Credits requested.
        requested: u64,
        /// Credits that left the purse.
        credits: u64,
    },
    /// An outbound request whose maximum cost has been prepaid.
    Request {
        /// Process ID.
        pid: u32,
        /// Request ID, unique within the process.
        id: u64,
        /// Credits prepaid.
        credits: u64,
        /// Request body.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// An `order`, `infer` or `deliver` call whose maximum cost has been prepaid.
    Inference {
        /// Process ID.
        pid: u32,
        /// Request ID, unique within the process.
        id: u64,
        /// Credits prepaid.
        credits: u64,
        /// Energy price at the time of the call, in ppm.
        price_ppm: u64,
        /// `order`, `infer` or `deliver`.
        call: &'static str,
        /// Reward index for `order`; otherwise the order number, or -1 for none.
        number: i32,
        /// Verification tier for `infer`.
        tier: i32,
        /// Digest of the model to be run, or empty.
        model: String,
        /// Model input for `infer`, or the payload for `deliver`.
        #[serde(with = "serde_bytes")]
        data: Vec<u8>,
    },
    /// A process terminated. Its slot holds the final metrics.
    Died {
        /// Process ID.
        pid: u32,
        /// Exit time on the cell's clock, in ns.
        t_ns: u64,
        /// How it ended.
        #[serde(flatten)]
        status: ExitStatus,
        /// Unsupported host calls that the guest attempted.
        unsupported: Vec<String>,
    },
    /// Linux ejected the BPF scheduler, and the freezer now schedules this process.
    SchedulerFallback {
        /// Process ID.
        pid: u32,
        /// Time on the cell's clock, in ns.
        t_ns: u64,
        /// CPU time that the scheduler did not meter and that was billed from the cgroup, in ns.
        gap_cpu_ns: u64,
    },
    /// A process that had not started was returned to the parent.
    Revoked {
        /// Process ID.
        pid: u32,
    },
    /// A `Fund` message failed because the process is unknown or its purse would overflow.
    Unknown {
        /// Process ID from the message.
        pid: u32,
        /// Credits that were not delivered.
        credits: u64,
    },
}

/// Maximum size of the events in one report, in bytes. Further events go into continuation reports.
pub const REPORT_EVENT_BYTES: usize = 2 << 20;

impl CellEvent {
    /// Returns the approximate encoded size of the event, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        FIXED
            + match self {
                Self::Output { data, .. } => data.len(),
                Self::Report { line, .. } => line.len(),
                Self::Request { data, .. } => data.len(),
                Self::Inference { data, model, .. } => data.len() + model.len(),
                Self::Beliefs { own, public, .. } => own.len() + public.len(),
                Self::Died { status, unsupported, .. } => {
                    status.reason.len()
                        + unsupported.iter().map(|name| name.len() + 5).sum::<usize>()
                }
                _ => 0,
            }
    }
}

/// Decodes a frame into a list of messages.
///
/// # Errors
/// The decoder's error message if the frame is malformed.
pub fn parse(frame: &[u8]) -> Result<Vec<ControlMessage>, String> {
    rmp_serde::from_slice(frame).map_err(|error| error.to_string())
}

/// Encodes `report` as a length-prefixed frame.
#[must_use]
pub fn encode(report: &EpochReport) -> Vec<u8> {
    let mut frame = vec![0; 4];
    // Numbers, texts and bytes always encode, and `REPORT_EVENT_BYTES` keeps the length far below 4
    // GiB.
    let encoded = rmp_serde::encode::write_named(&mut frame, report);
    debug_assert!(encoded.is_ok(), "a report encodes");
    let length = u32::try_from(frame.len() - 4).unwrap_or(0);
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame
}
