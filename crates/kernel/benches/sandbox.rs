//! Benchmarks sandbox overhead: context switch, spawn, kill and the scheduler loop.
//!
//! Guest execution speed is covered by `benches/metering.py`. Guests here are created, resumed and
//! killed with the same functions and pooling allocator as in a cell, and the last benchmark runs a
//! complete cell. Results are the best wall time over many short batches; `cpu_value` is the best
//! thread CPU time. Targets are fractions of two Linux baselines: a thread switch on one core and a
//! no-op process. Output is JSON Lines.
//!
//! Run with `cargo bench -p maxwell-kernel --bench sandbox [-- switch|life|kill|cell]`. With
//! `--smoke`, or without the `--bench` flag that `cargo bench` adds (as in `cargo test`), it runs a
//! minimal smoke test.
#![allow(clippy::print_stdout, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
#![allow(missing_docs, unreachable_pub)]

#[path = "sandbox/baselines.rs"]
mod baselines;
#[path = "sandbox/cell_loop.rs"]
mod cell_loop;
#[path = "sandbox/guests.rs"]
mod guests;
#[path = "sandbox/output.rs"]
mod output;

use std::hint::black_box;

use guests::{Module, Parked};
use output::{Baseline, Cost, Plan, measure, print};

/// Guests in the largest run. At five mappings each, this stays below the default
/// `vm.max_map_count` of 65,530.
const MANY: u32 = 10_000;

/// Selects the benchmarks and their duration.
struct Options {
    smoke: bool,
    only: Vec<String>,
}

impl Options {
    fn wants(&self, part: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == part)
    }

    /// Disables targets in smoke runs, which measure cold code.
    fn bound(&self, bound: Option<f64>) -> Option<f64> {
        bound.filter(|_| !self.smoke)
    }

    fn plan(&self, batches: u32, operations: u32) -> Plan {
        if self.smoke {
            Plan { batches: 2, operations: (operations / 1_000).max(2) }
        } else {
            Plan { batches, operations }
        }
    }
}

/// Measures a context switch (resume, two loop iterations, yield), round-robin over `count` guests.
fn slice_switch(
    options: &Options,
    module: &Module,
    count: u32,
    bound: Option<f64>,
    baseline: Baseline,
) {
    let mut guests: Vec<Parked> = (0..count).map(|_| module.park(guests::SHORT_QUANTUM)).collect();
    shuffle(&mut guests);
    let mut at = 0;
    // Each batch makes at least four rounds, so that caches are as cold as in a cell.
    let operations = (count * 4).max(20_000);
    let mut plan = options.plan(if count > 1_000 { 12 } else { 60 }, operations);
    plan.operations = plan.operations.max(if options.smoke { 1 } else { count });
    let cost = measure(&plan, || {
        guests[at].resume();
        at += 1;
        if at == guests.len() {
            at = 0;
        }
    });
    let what = format!("context switch, guest count {count}");
    print(&format!("slice_switch_n{count}"), &what, cost, Some(baseline), options.bound(bound));
}

/// Shuffles the guests to defeat hardware prefetching, as the auction does.
fn shuffle(guests: &mut [Parked]) {
    let mut state = 1u64;
    for left in (2..=guests.len()).rev() {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        guests.swap(left - 1, (state >> 33) as usize % left);
    }
}

fn slice_switches(options: &Options) {
    let many = if options.smoke { 50 } else { MANY };
    let baseline = baselines::thread_switch(&options.plan(20, 5_000));
    let module = Module::new(guests::SPIN, many);
    for (count, bound) in [(1, Some(0.1)), (100, Some(0.1)), (1_000, None), (MANY, Some(1.0))] {
        if count <= many {
            slice_switch(options, &module, count, bound, baseline);
        }
    }
}

/// Measures a full guest lifecycle: create the store, instantiate, run, count nonzero pages and
/// drop.
fn lifecycles(options: &Options) {
    let plan = options.plan(40, 5_000);
    let baseline = baselines::process(&options.plan(10, 100));
    for (name, memory, wat, bound) in [
        ("spawn_drop_no_memory", "no memory", guests::EMPTY, None),
        ("spawn_drop_one_page", "64 KiB, untouched", guests::ONE_PAGE, Some(0.03)),
        ("spawn_drop_one_page_written", "64 KiB, written to", guests::ONE_PAGE_WRITTEN, None),
        ("spawn_drop_16_pages", "1 MiB, written to", guests::SIXTEEN_PAGES, None),
    ] {
        let module = Module::new(wat, 64);
        let cost = measure(&plan, || {
            black_box(module.run_to_completion());
        });
        let what = format!("spawn and exit, {memory}");
        print(name, &what, cost, Some(baseline), options.bound(bound));
    }
}

/// Measures the time from killing a preempted guest to releasing its memory.
fn kills(options: &Options) {
    for count in [100, 1_000] {
        if options.smoke && count > 100 {
            continue;
        }
        let module = Module::new(guests::SPIN, count + 64);
        // Create the guests outside the timed batch.
        let mut best = Cost::worst();
        let rounds = if options.smoke { 1 } else { 10 };
        for _ in 0..rounds {
            let mut victims: Vec<Parked> =
                (0..count).map(|_| module.park(guests::SHORT_QUANTUM)).collect();
            let plan = Plan { batches: 1, operations: count };
            best = best.min(measure(&plan, || {
                if let Some(victim) = victims.pop() {
                    victim.kill();
                }
            }));
        }
        let what = format!("kill one busy process of {count}");
        print(&format!("kill_preempted_n{count}"), &what, best, None, None);
    }
}

fn main() {
    let (words, only): (Vec<String>, Vec<String>) =
        std::env::args().skip(1).partition(|word| word.starts_with("--"));
    let has = |wanted: &str| words.iter().any(|word| word == wanted);
    let options = Options { smoke: has("--smoke") || !has("--bench"), only };
    if options.wants("switch") {
        slice_switches(&options);
    }
    if options.wants("life") {
        lifecycles(&options);
    }
    if options.wants("kill") {
        kills(&options);
    }
    if options.wants("cell") {
        cell_loop::bench(options.smoke);
    }
}
