//! Tests for cleanup after process exit and for the cost and billing of idle process trees.
//!
//! Two regular files stand in for a tree's cgroup freezer and CPU usage counter.

use std::fs::{remove_file, write};
use std::os::unix::net::UnixStream;

use super::*;
use crate::control::Spawn;
use crate::energy::EnergyModel;
use crate::foreign::{ForeignTerms, HoldTerms};
use crate::slots::state;

const EPOCH_NS: u64 = 100_000_000;
const CORE_PJ_PER_NS: u64 = 5_000;

struct Trees {
    cell: Cell,
    folder: tempfile::TempDir,
    _parent: UnixStream,
}

impl Trees {
    fn new(deterministic: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let slots_path = folder.path().join("slots");
        Slots::create(&slots_path, 4).unwrap();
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
            cell: 0,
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
        let cell = Cell::new(config, Pipe::new(ours).unwrap()).unwrap();
        write(folder.path().join("usage"), "0").unwrap();
        write(folder.path().join("freezer"), "0").unwrap();
        Self { cell, folder, _parent: theirs }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Spawns a process tree with no CPU usage.
    fn spawn(&mut self, pid: u32, deadline_ns: Option<u64>) {
        let hold = HoldTerms::Group {
            freezer: self.path("freezer"),
            frozen: "1".to_owned(),
            thawed: "0".to_owned(),
            usage: self.path("usage"),
            usage_key: String::new(),
            threads: self.path("threads"),
        };
        let spawn = Spawn {
            pid,
            slot: 1,
            account: 1,
            artifact: PathBuf::new(),
            args: Vec::new(),
            env: Vec::new(),
            dirs: Vec::new(),
            stdin: None,
            credits: 100_000_000,
            urgency_millis: 500,
            bid_ppm: None,
            horizon_uj: 25_000_000,
            memory_bytes_max: 0,
            deadline_ns,
            random_seed: None,
            rewards_open: false,
            request_terms: None,
            inference_terms: None,
            report_stake: 0,
            quality_ppm: 1_000_000,
            questions: Vec::new(),
            tree: Some(ForeignTerms { hold, core_pj_per_ns: CORE_PJ_PER_NS }),
        };
        self.cell.spawn(Box::new(spawn)).unwrap();
    }

    /// Runs the only tree's first burst, during which it is detected as idle.
    fn fall_asleep(&mut self) {
        while !matches!(self.cell.processes[0].life, Life::Blocked { .. }) {
            let decision = self.cell.auction.decide().unwrap();
            self.cell.run_slice(decision).unwrap();
        }
    }

    fn kill(&mut self, pid: u32, cpu_ns: Option<u64>) {
        let (outcome, reason) = ("killed".to_owned(), String::new());
        let kill = ToCell::Kill { pid, outcome, reason, exit_code: None, cpu_ns };
        self.cell.obey(kill).unwrap();
    }
}

/// A tree that blocks for a long time is polled rarely and still pays rent.
#[test]
fn a_tree_that_sleeps_is_looked_at_less_and_less() {
    let mut trees = Trees::new(true);
    trees.spawn(1, None);
    trees.fall_asleep();
    let mut looks = 0;
    while trees.cell.clock.now_ns() < 10_000_000_000 {
        let now = trees.cell.clock.now_ns();
        let next = trees.cell.wheel.next_ns();
        trees.cell.clock.advance(next.saturating_sub(now));
        trees.cell.expire(next.max(now)).unwrap();
        looks += 1;
    }
    assert!(looks < 500, "{looks} looks in 10 s");
    let rent = trees.cell.slots.read(1).unwrap().purse.rent;
    assert!((18_000..=20_000).contains(&rent), "{rent} credits of rent for 10 s");
}

/// Exited processes leak no timers, table entries or files, even with distant deadlines.
#[test]
fn nothing_is_kept_of_the_dead() {
    let mut trees = Trees::new(true);
    for pid in 1..=5_000 {
        trees.spawn(pid, Some(86_400_000_000_000));
        trees.kill(pid, None);
        trees.cell.events.clear();
    }
    assert!(trees.cell.wheel.len() <= TIMERS_MIN, "{} timers", trees.cell.wheel.len());
    assert_eq!((trees.cell.processes.len(), trees.cell.by_pid.len()), (1, 0));
    assert!(trees.cell.processes[0].foreign.is_none(), "its files are open");
    assert_eq!(trees.cell.slots.read(1).unwrap().state, state::DEAD);
}

/// A command is billed in full even if its cgroup is removed before the cell learns of its exit.
#[test]
fn the_last_block_of_a_tree_is_paid() {
    let mut trees = Trees::new(true);
    trees.spawn(1, None);
    trees.fall_asleep();
    remove_file(trees.path("usage")).unwrap();
    write(trees.path("usage"), "").unwrap();
    trees.kill(1, Some(7_000_000));
    let record = trees.cell.slots.read(1).unwrap();
    assert_eq!((record.cpu_ns, record.energy_uj), (7_000_000, 35_000));
    assert_eq!(record.purse.burned, 35_000);
}

/// The reported CPU time includes process trees, so cell overhead is the excess over slice time.
#[test]
fn a_cells_cpu_time_has_that_of_its_trees() {
    let mut trees = Trees::new(false);
    trees.spawn(1, None);
    trees.kill(1, Some(7_000_000_000));
    let figures = trees.cell.figures();
    assert_eq!(figures.slice_ns, 7_000_000_000);
    assert!(figures.cpu_ns > figures.slice_ns);
}
