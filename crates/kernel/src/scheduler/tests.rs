//! Tests for cleanup after process exit and for the cost and billing of idle process trees.
//!
//! Regular files stand in for a tree's cgroup freezer, thread list and CPU usage counter.

mod market;

use std::fs::{remove_file, write};
use std::os::unix::net::UnixStream;

use super::*;
use crate::control_messages::{ExitStatus, MarketConfig, Spawn};
use crate::core_table::CoreConfig;
use crate::energy::EnergyModel;
use crate::process_tree::{FreezerConfig, ProcessTreeConfig, TreeErasure};
use crate::shared_counters::state;

const EPOCH_NS: u64 = 100_000_000;
const CORE_PJ_PER_NS: u64 = 5_000;

struct Fixture {
    cell: Cell,
    temp_dir: tempfile::TempDir,
    _parent: UnixStream,
}

impl Fixture {
    fn new(deterministic: bool) -> Self {
        Self::with_cores(deterministic, 1)
    }

    /// Creates a command cell. Its CPUs do not exist, so it changes no thread's affinity.
    fn with_cores(deterministic: bool, count: usize) -> Self {
        let core = |n| CoreConfig { cpu: 100_000 + n, physical: n, cache: 0 };
        let temp_dir = tempfile::tempdir().unwrap();
        let slots_path = temp_dir.path().join("slots");
        Slots::create(&slots_path, 4).unwrap();
        write(temp_dir.path().join("cores"), vec![0; 64 * count]).unwrap();
        let (ours, theirs) = UnixStream::pair().unwrap();
        let model = EnergyModel {
            alpha_pj_per_fuel: 1,
            beta_pj_per_ns: CORE_PJ_PER_NS,
            gamma_pj_per_byte: 0,
            delta_pj_per_call: 0,
            switch_pj: 0,
            femtoseconds_per_fuel: 1_000,
        };
        let config = CellConfig {
            kernel: None,
            market: Some(MarketConfig {
                path: temp_dir.path().join("cores"),
                cores: (0..count).map(core).collect(),
            }),
            cell: u32::try_from(count).unwrap(),
            core: None,
            seed: [7; 16],
            deterministic,
            epoch_ns: EPOCH_NS,
            temperature_log2: 2,
            reserve_ppm: 1_000_000,
            model,
            quantum_fuel: 800_000,
            slice_quanta: 10,
            guests_max: 1,
            slots_path,
            rent_per_process: 2_000,
            rent_per_mib: 400,
            start_ns: 0,
            start_monotonic_ns: None,
            dozes: false,
            timed: false,
            slice_ns: None,
        };
        let cell = Cell::new(config, ControlSocket::new(ours).unwrap()).unwrap();
        Self { cell, temp_dir, _parent: theirs }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    /// Spawns a process tree with no CPU usage.
    fn spawn(&mut self, pid: u32, deadline_ns: Option<u64>) {
        let spawn = Spawn { deadline_ns, ..self.spawn_message(pid, "") };
        self.cell.spawn(Box::new(spawn)).unwrap();
    }

    /// Creates the files of a tree, whose names end in `suffix`, and returns its spawn message.
    fn spawn_message(&self, pid: u32, suffix: &str) -> Spawn {
        let create = |name| {
            let path = self.path(&format!("{name}{suffix}"));
            if !path.exists() {
                write(&path, "0").unwrap();
            }
            path
        };
        let hold = FreezerConfig::Group {
            freezer: create("freezer"),
            frozen: "1".to_owned(),
            thawed: "0".to_owned(),
            usage: create("usage"),
            usage_key: String::new(),
            threads: create("threads"),
        };
        Spawn {
            pid,
            slot: 1,
            account: 1,
            artifact: PathBuf::new(),
            args: Vec::new(),
            env: Vec::new(),
            dirs: Vec::new(),
            stdin: None,
            credits: 100_000_000,
            pause_reserve: 0,
            urgency_millis: 500,
            bid_ppm: None,
            horizon_uj: 25_000_000,
            memory_bytes_max: 0,
            deadline_ns: None,
            random_seed: None,
            rewards_open: false,
            request_terms: None,
            inference_terms: None,
            report_stake: 0,
            quality_ppm: 1_000_000,
            questions: Vec::new(),
            tree: Some(ProcessTreeConfig {
                kernel_slot: None,
                hold,
                core_pj_per_ns: CORE_PJ_PER_NS,
                cores: 1,
                erasure_tax: false,
            }),
        }
    }

    /// Runs the only tree's first turn, during which it is detected as idle.
    fn run_until_idle(&mut self) {
        while !matches!(self.cell.processes[0].state, ProcessState::Blocked { .. }) {
            let now = self.cell.clock.now_ns();
            self.cell.clock.advance(self.cell.market.next_ns.saturating_sub(now));
            self.cell.allocate_cores(self.cell.clock.now_ns()).unwrap();
        }
    }

    fn kill(&mut self, pid: u32, cpu_ns: Option<u64>) {
        let status = ExitStatus::new("killed", "kill_requested", "");
        let kill = ControlMessage::Kill { pid, status, cpu_ns, erasure: None };
        self.cell.handle_message(kill).unwrap();
    }
}

/// A tree that blocks for a long time is polled rarely and still pays rent.
#[test]
fn idle_tree_polling_backs_off() {
    let mut fixture = Fixture::new(true);
    fixture.spawn(1, None);
    fixture.run_until_idle();
    let mut polls = 0;
    while fixture.cell.clock.now_ns() < 10_000_000_000 {
        let now = fixture.cell.clock.now_ns();
        let next = fixture.cell.wheel.next_ns();
        fixture.cell.clock.advance(next.saturating_sub(now));
        fixture.cell.expire(next.max(now)).unwrap();
        polls += 1;
    }
    assert!(polls < 500, "{polls} polls in 10 s");
    let rent = fixture.cell.slots.read(1).unwrap().purse.rent;
    assert!((18_000..=20_000).contains(&rent), "{rent} credits of rent for 10 s");
}

/// Exited processes leak no timers, table entries or files, even with distant deadlines.
#[test]
fn exited_processes_leak_no_resources() {
    let mut fixture = Fixture::new(true);
    for pid in 1..=5_000 {
        fixture.spawn(pid, Some(86_400_000_000_000));
        fixture.kill(pid, None);
        fixture.cell.events.clear();
    }
    assert!(fixture.cell.wheel.len() <= TIMERS_MIN, "{} timers", fixture.cell.wheel.len());
    assert_eq!((fixture.cell.processes.len(), fixture.cell.by_pid.len()), (1, 0));
    assert!(fixture.cell.processes[0].tree.is_none(), "its files are open");
    assert_eq!(fixture.cell.slots.read(1).unwrap().state, state::EXITED);
}

/// A command is billed in full even if its cgroup is removed before the cell learns of its exit.
#[test]
fn final_cpu_time_of_tree_is_billed() {
    let mut fixture = Fixture::new(true);
    fixture.spawn(1, None);
    fixture.run_until_idle();
    remove_file(fixture.path("usage")).unwrap();
    write(fixture.path("usage"), "").unwrap();
    fixture.kill(1, Some(7_000_000));
    let record = fixture.cell.slots.read(1).unwrap();
    assert_eq!((record.cpu_ns, record.energy_uj), (7_000_000, 35_000));
    assert_eq!(record.purse.burned, 35_000);
}

/// Erasure is always recorded, but costs nothing unless the tree is taxed.
#[test]
fn tree_erasure_is_taxed_only_on_request() {
    for (is_taxed, tax) in [(false, 0), (true, 3 * 4_096)] {
        let mut fixture = Fixture::new(true);
        fixture.spawn(1, None);
        fixture.cell.processes[0].tree.as_mut().unwrap().is_taxed = is_taxed;
        let erasure = TreeErasure { freed_bytes: 2 << 20, held_bytes: 1 << 20 };
        fixture.cell.set_tree_memory(1, 0, Some(erasure)).unwrap();
        fixture.kill(1, None);
        let record = fixture.cell.slots.read(1).unwrap();
        assert_eq!((record.freed_bytes, record.erased_bits), (2 << 20, 8 << 20));
        assert_eq!((record.purse.tax, record.tax_unpaid), (tax, 0));
    }
}

/// Tax that exceeds the balance is collected from later funds, and the rest is unpaid at exit.
#[test]
fn tree_tax_shortfall_is_deferred() {
    let mut fixture = Fixture::new(true);
    fixture.spawn(1, None);
    fixture.cell.processes[0].tree.as_mut().unwrap().is_taxed = true;
    let erasure = TreeErasure { freed_bytes: 256 * 150_000_000, held_bytes: 0 };
    fixture.cell.set_tree_memory(1, 0, Some(erasure)).unwrap();
    let before = fixture.cell.slots.read(1).unwrap();
    fixture.cell.fund(1, 20_000_000).unwrap();
    let after = fixture.cell.slots.read(1).unwrap();
    assert_eq!((after.purse.tax - before.purse.tax, after.tax_unpaid), (20_000_000, 0));
    fixture.kill(1, None);
    let last = fixture.cell.slots.read(1).unwrap();
    assert_eq!((last.purse.tax, last.tax_unpaid), (120_000_000, 30_000_000));
}

/// A new power applies to later CPU time only.
#[test]
fn tree_power_change_keeps_past_charges() {
    let mut fixture = Fixture::new(true);
    fixture.spawn(1, None);
    write(fixture.path("usage"), "1000").unwrap();
    fixture.run_until_idle();
    fixture.cell.handle_message(ControlMessage::TreePower { core_pj_per_ns: 2_000 }).unwrap();
    fixture.kill(1, Some(7_001_000));
    assert_eq!(fixture.cell.slots.read(1).unwrap().energy_uj, 5 + 14_000);
}

/// The reported CPU time includes process trees, so cell overhead is the excess over slice time.
#[test]
fn cell_cpu_time_includes_process_trees() {
    let mut fixture = Fixture::new(false);
    fixture.spawn(1, None);
    fixture.kill(1, Some(7_000_000_000));
    let metrics = fixture.cell.metrics();
    assert_eq!(metrics.slice_ns, 7_000_000_000);
    assert!(metrics.cpu_ns > metrics.slice_ns);
}
