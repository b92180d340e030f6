//! Simulates busy trees and Wasm guests in virtual time, and checks how the cores are allocated.

use std::fs::read_to_string;

use maxwell_market::Quote;

use super::*;
use crate::core_table::Holder;
use crate::shared_cores::{Access, SharedCores};

const SECOND_NS: u64 = 1_000_000_000;

/// A job's account, bid in credits per µJ, runnable threads and core limit.
#[derive(Clone, Copy)]
struct Job(u64, f64, usize, usize);

struct Simulation {
    fixture: Fixture,
    jobs: Vec<Job>,
    used_ns: Vec<u64>,
    freezes: Vec<u64>,
    shared: SharedCores,
    /// The bid of core 0's guests, and their CPU time.
    guests: (Option<f64>, u64),
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn ppm(bid: f64) -> u64 {
    (bid * 1e6) as u64
}

impl Simulation {
    /// Starts all jobs on core 0.
    fn new(cores: usize, jobs: &[Job]) -> Self {
        let mut fixture = Fixture::with_cores(true, cores);
        let shared = SharedCores::open(&fixture.path("cores"), cores).unwrap();
        for (slot, &Job(account, bid, _, limit)) in jobs.iter().enumerate() {
            let mut spawn = fixture.spawn_message(u32::try_from(slot).unwrap(), &slot.to_string());
            (spawn.slot, spawn.account, spawn.bid_ppm) = (slot, account, Some(ppm(bid)));
            spawn.credits = 1 << 40;
            spawn.tree.as_mut().unwrap().cores = limit;
            fixture.cell.spawn(Box::new(spawn)).unwrap();
        }
        let zeros = vec![0; jobs.len()];
        let (used_ns, freezes, guests) = (zeros.clone(), zeros, (None, 0));
        let mut simulation =
            Self { fixture, jobs: jobs.to_vec(), used_ns, freezes, shared, guests };
        (0..jobs.len()).for_each(|job| simulation.set_threads(job, jobs[job].2));
        simulation
    }

    /// The test's own thread, which is always runnable, stands in for each of a job's threads.
    fn set_threads(&mut self, job: usize, count: usize) {
        let line = format!("{}\n", rustix::thread::gettid().as_raw_nonzero());
        write(self.fixture.path(&format!("threads{job}")), line.repeat(count)).unwrap();
        self.fixture.cell.processes[job].tree.as_mut().unwrap().claim.threads.clear();
        self.jobs[job].2 = count;
    }

    fn run(&mut self, ns: u64) {
        let end_ns = self.fixture.cell.clock.now_ns() + ns;
        while let now = self.fixture.cell.clock.now_ns()
            && now < end_ns
        {
            let quote = |bid| Quote::new(ppm(bid), 1_000_000, 1_000_000, 1_000_000, 2).log_rate;
            self.shared.set_bid(0, self.guests.0.map(quote));
            self.shared.set_used_ns(0, self.guests.1);
            let cell = &mut self.fixture.cell;
            cell.expire(now).unwrap();
            if now >= cell.next_epoch_ns {
                cell.next_epoch_ns += EPOCH_NS;
                cell.refill_thermal_quota().unwrap();
            }
            if now >= cell.market.next_ns {
                cell.allocate_cores(now).unwrap();
            }
            let next_ns = cell.market.next_ns.min(cell.wheel.next_ns()).min(cell.next_epoch_ns);
            let step_ns = next_ns.min(end_ns).max(now + 1) - now;
            cell.clock.advance(step_ns);
            let mut busy = 0;
            if self.guests.0.is_some() && self.shared.access(0) != Access::Taken {
                self.guests.1 += step_ns;
                busy += 1;
            }
            for job in 0..self.jobs.len() {
                busy += self.run_job(job, step_ns);
            }
            assert!(busy <= self.fixture.cell.market.table.count(), "a core is oversubscribed");
        }
    }

    /// Adds the CPU time of a job, and returns the number of cores that it holds.
    fn run_job(&mut self, job: usize, step_ns: u64) -> usize {
        let Some(tree) = &self.fixture.cell.processes[job].tree else { return 0 };
        if read_to_string(self.fixture.path(&format!("freezer{job}"))).unwrap() == "1" {
            self.freezes[job] += 1;
            return 0;
        }
        assert!(tree.claim.affinity.len() <= self.jobs[job].3, "the core limit is exceeded");
        self.used_ns[job] += step_ns * self.jobs[job].2.min(tree.claim.affinity.len()) as u64;
        // Overwrite the file in place, like the kernel.
        let path = self.fixture.path(&format!("usage{job}"));
        let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(
            &file,
            self.used_ns[job].to_string().as_bytes(),
            0,
        )
        .unwrap();
        tree.claim.held.len()
    }

    /// Withdraws all but `credits` of a job's spendable balance.
    fn leave(&mut self, job: usize, credits: u64) {
        let cell = &mut self.fixture.cell;
        let spendable = cell.processes[job].shared.billing().spendable();
        cell.withdraw(cell.processes[job].pid, spendable.saturating_sub(credits)).unwrap();
    }

    fn premium(&self, job: usize) -> u64 {
        self.fixture.cell.slots.read(job).unwrap().purse.premium
    }

    /// Checks each job's mean number of cores since the start.
    #[track_caller]
    fn assert_cores(&self, expected: &[f64]) {
        let elapsed = self.fixture.cell.clock.now_ns() as f64;
        let cores: Vec<f64> = self.used_ns.iter().map(|&ns| ns as f64 / elapsed).collect();
        let is_close = |(got, want): (&f64, &f64)| (got - want).abs() <= 0.05 * want.max(0.4);
        assert!(cores.iter().zip(expected).all(is_close), "{cores:?}");
    }
}

fn simulate(cores: usize, jobs: &[Job]) -> Simulation {
    let mut simulation = Simulation::new(cores, jobs);
    simulation.run(10 * SECOND_NS);
    simulation
}

#[test]
fn jobs_that_fit_are_never_frozen_and_pay_no_premium() {
    let simulation = simulate(4, &[Job(1, 9.0, 1, 1), Job(2, 1.0, 8, 2), Job(3, 3.0, 1, 4)]);
    simulation.assert_cores(&[1.0, 2.0, 1.0]);
    assert_eq!(simulation.freezes, [0; 3]);
    assert_eq!([0, 1, 2].map(|job| simulation.premium(job)), [0; 3]);
}

#[test]
fn three_equal_bidders_share_two_cores_and_pay_the_same_price() {
    let simulation = simulate(2, &[Job(1, 2.0, 1, 1), Job(2, 2.0, 1, 1), Job(3, 2.0, 1, 1)]);
    simulation.assert_cores(&[0.667; 3]);
    let premiums = [0, 1, 2].map(|job| simulation.premium(job) as f64);
    assert!(premiums.iter().all(|each| (each / premiums[0] - 1.0).abs() < 0.1), "{premiums:?}");
}

#[test]
fn shares_follow_the_rates_up_to_what_a_job_can_use() {
    // At the default temperature, the last two bids have rates of 3 to 1.
    let jobs = [Job(1, 50.0, 4, 1), Job(2, 2.632, 1, 1), Job(3, 2.0, 1, 1)];
    simulate(2, &jobs).assert_cores(&[1.0, 0.75, 0.25]);
    simulate(2, &[Job(1, 50.0, 2, 2), Job(2, 1.0, 1, 1)]).assert_cores(&[2.0, 0.0]);
}

#[test]
fn more_jobs_do_not_increase_the_share_of_an_account() {
    let jobs = [Job(1, 2.0, 1, 1), Job(2, 2.0, 1, 1), Job(2, 2.0, 1, 1), Job(2, 2.0, 1, 1)];
    simulate(1, &jobs).assert_cores(&[0.5, 0.167, 0.167, 0.167]);
    let alone = simulate(2, &jobs[1..]);
    alone.assert_cores(&[0.667; 3]);
    assert_eq!(alone.premium(0), 0);
}

#[test]
fn a_sleeping_job_leaves_its_core_to_another_and_regains_it() {
    let mut simulation =
        Simulation::new(2, &[Job(1, 50.0, 1, 1), Job(2, 2.0, 1, 1), Job(3, 2.0, 1, 1)]);
    for threads in [1, 0, 1, 0] {
        simulation.set_threads(0, threads);
        simulation.run(3 * SECOND_NS);
    }
    simulation.assert_cores(&[0.5, 0.75, 0.75]);
}

#[test]
fn a_job_stops_when_its_credits_run_out() {
    let mut simulation = Simulation::new(2, &[Job(1, 2.0, 2, 2)]);
    simulation.leave(0, 333_000);
    simulation.run(SECOND_NS / 2);
    let record = simulation.fixture.cell.slots.read(0).unwrap();
    assert_eq!((record.state, record.cpu_ns), (state::UNFUNDED, simulation.used_ns[0]));
    assert!((332_000..=334_000).contains(&record.energy_uj), "{} µJ", record.energy_uj);
}

#[test]
fn guests_displace_a_job_to_a_free_core_and_otherwise_bid_against_it() {
    let mut simulation = Simulation::new(2, &[Job(1, 2.0, 1, 1)]);
    simulation.guests.0 = Some(2.0);
    simulation.run(SECOND_NS);
    assert_eq!(simulation.fixture.cell.processes[0].tree.as_ref().unwrap().claim.held, [1]);
    assert_eq!((simulation.freezes[0], simulation.guests.1), (0, SECOND_NS));

    let mut simulation = Simulation::new(2, &[Job(1, 2.0, 1, 1), Job(2, 2.0, 1, 1)]);
    simulation.guests.0 = Some(2.0);
    simulation.run(10 * SECOND_NS);
    simulation.assert_cores(&[0.667; 2]);
}

#[test]
fn a_job_on_a_small_income_repays_its_overruns_and_survives() {
    let mut simulation = Simulation::new(1, &[Job(1, 2.0, 0, 1)]);
    simulation.leave(0, 0);
    // The job overruns whenever it wakes between two polls. A busy node pays once a second.
    for epoch in 0..60 {
        if epoch % 10 == 0 {
            simulation.fixture.cell.fund(0, 100_000).unwrap();
        }
        simulation.set_threads(0, usize::from(epoch % 20 >= 3));
        simulation.run(EPOCH_NS);
        assert!(!simulation.fixture.cell.processes[0].has_exited(), "in epoch {epoch}");
    }
    let record = simulation.fixture.cell.slots.read(0).unwrap();
    assert_eq!((record.cpu_ns, record.uncollected_uj), (simulation.used_ns[0], 0));
    assert!((580_000..=600_000).contains(&record.energy_uj), "{} µJ", record.energy_uj);
}

#[test]
fn an_overrun_that_is_never_repaid_is_recorded_at_exit() {
    let mut simulation = Simulation::new(1, &[Job(1, 2.0, 0, 1)]);
    simulation.run(SECOND_NS);
    simulation.leave(0, 5_000);
    simulation.set_threads(0, 1);
    simulation.run(2 * SECOND_NS);
    let record = simulation.fixture.cell.slots.read(0).unwrap();
    assert_eq!((record.state, record.cpu_ns), (state::EXITED, simulation.used_ns[0]));
    assert!(record.cpu_ns <= 41_000_000 && record.uncollected_uj > 0, "{record:?}");
}

#[test]
fn an_allowed_overrun_is_bounded_and_spares_the_pause_reserve() {
    for reserve in [0, 100_000] {
        let mut simulation = Simulation::new(1, &[Job(1, 2.0, 1, 1)]);
        simulation.leave(0, reserve);
        simulation.fixture.cell.set_pause_reserve(0, reserve, Some(2_000_000)).unwrap();
        simulation.run(5 * SECOND_NS);
        let record = simulation.fixture.cell.slots.read(0).unwrap();
        assert_ne!(record.state, state::EXITED);
        assert!((1_950_000..=2_050_000).contains(&record.uncollected_uj), "{record:?}");
        assert!(record.purse.free >= reserve / 2, "{record:?}");
    }
}

#[test]
fn reserving_the_whole_balance_freezes_an_idle_tree_at_once_and_allows_withdrawals() {
    let mut simulation = Simulation::new(1, &[Job(1, 2.0, 0, 1)]);
    simulation.run(SECOND_NS);
    let freezer = simulation.fixture.path("freezer0");
    assert_eq!(read_to_string(&freezer).unwrap(), "0");
    let cell = &mut simulation.fixture.cell;
    cell.set_pause_reserve(0, 1 << 62, None).unwrap();
    let before = cell.slots.read(0).unwrap();
    assert_eq!((before.state, read_to_string(&freezer).unwrap().as_str()), (state::PAUSED, "1"));
    cell.withdraw(0, 1_000_000).unwrap();
    assert!(cell.slots.read(0).unwrap().purse.free <= before.purse.free - 1_000_000);
    cell.set_pause_reserve(0, 0, None).unwrap();
    simulation.run(SECOND_NS);
    assert_eq!(read_to_string(&freezer).unwrap(), "0");
}

#[test]
fn a_withdrawal_leaves_the_credits_for_cpu_time_that_is_not_billed_yet() {
    let mut simulation = Simulation::new(1, &[Job(1, 2.0, 1, 1)]);
    simulation.run(SECOND_NS + 5_000_000);
    simulation.leave(0, 0);
    simulation.run(2 * SECOND_NS);
    let record = simulation.fixture.cell.slots.read(0).unwrap();
    assert_eq!((record.cpu_ns, record.uncollected_uj), (simulation.used_ns[0], 0));
}

#[test]
fn explicit_bidders_do_not_increase_the_thermal_quota_of_an_automatic_one() {
    let mut simulation = Simulation::new(3, &[Job(1, 9.0, 1, 1), Job(2, 9.0, 2, 2)]);
    simulation.fixture.cell.change_bid(0, None, None).unwrap();
    simulation.fixture.cell.set_thermal_price(ppm(4.0)).unwrap();
    simulation.run(3 * SECOND_NS);
    simulation.assert_cores(&[0.25, 2.0]);
}

/// After any sequence of events, no core is idle while a job waits, and all CPU time is billed.
#[test]
fn random_events_keep_the_allocation_consistent() {
    for seed in 1..=8_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut draw = |count: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) as usize % count
        };
        let jobs = [Job(1, 2.0, 1, 1), Job(1, 3.0, 2, 2), Job(2, 2.0, 1, 1), Job(3, 9.0, 3, 3)];
        let mut simulation = Simulation::new(3, &jobs);
        for _ in 0..150 {
            let job = draw(jobs.len());
            let (cell, pid) = (&mut simulation.fixture.cell, u32::try_from(job).unwrap());
            let bid = [None, Some(0.5), Some(2.0), Some(50.0)][draw(4)];
            match draw(8) {
                0 => cell.change_bid(pid, bid.map(ppm), None).unwrap(),
                1 => cell.set_thermal_price(ppm([0.0, 0.0, 3.0][draw(3)])).unwrap(),
                2 => cell.set_pause_reserve(pid, [0, 100_000][draw(2)], None).unwrap(),
                3 => cell.fund(pid, 1 << 30).unwrap(),
                4 => simulation.leave(job, [0, 500, 50_000][draw(3)]),
                5 => (simulation.guests.0, cell.market.next_ns) = (bid, 0),
                _ => simulation.set_threads(job, draw(4)),
            }
            (0..4).for_each(|pid| simulation.fixture.cell.fund(pid, 1_000).unwrap());
            simulation.run(1 + draw(20_000_000) as u64);
            let cell = &mut simulation.fixture.cell;
            cell.allocate_cores(cell.clock.now_ns()).unwrap();
            assert_consistent(cell, seed);
        }
        for (job, pid) in (0..jobs.len()).zip(0..) {
            simulation.fixture.kill(pid, None);
            let record = simulation.fixture.cell.slots.read(job).unwrap();
            assert_eq!(record.cpu_ns, simulation.used_ns[job], "seed {seed}");
        }
        assert_eq!(simulation.fixture.cell.metrics().runnable, 0, "seed {seed}");
    }
}

fn assert_consistent(cell: &Cell, seed: u64) {
    let table = &cell.market.table;
    let has_free_core = table.turns.contains(&None);
    for (index, process) in cell.processes.iter().enumerate() {
        let claim = &process.tree.as_ref().unwrap_or_else(|| panic!("seed {seed}: an exit")).claim;
        let cores = (0..table.count()).filter(|&n| table.holder(n) == Some(Holder::Tree(index)));
        let is_waiting = claim.held.len() < claim.wanted;
        let is_idle = matches!(process.state, ProcessState::Blocked { .. });
        let context = format!("seed {seed}, job {index}: {:?} {claim:?}", process.state);
        assert_eq!((cores.count(), claim.promised), (claim.held.len(), 0), "{context}");
        assert!(!(is_waiting && has_free_core), "{context}");
        assert!(is_idle || claim.is_frozen == claim.held.is_empty(), "{context}");
    }
}
