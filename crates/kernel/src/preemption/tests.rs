//! Tests that timed guests can be preempted and killed anywhere, and that chunked bulk operations
//! match the originals.

use std::cell::RefCell;
use std::sync::atomic::Ordering::Relaxed;

use proptest::prelude::*;
use wasmtime::{Engine, Instance, Module, Store};

use super::rewrite::rewrite;
use super::trampoline::{CodeRanges, Trampoline};
use crate::preemption_stress::{SliceOutcome, StressOptions, StressRunner, end_at_random};
use crate::wasi::{RandomSource, WasiConfig};
use crate::wasmtime_config::{EngineOptions, Metering, engine};

/// Non-terminating guests, each exercising a different kind of code.
const HOSTILE: [(&str, &str); 11] = [
    ("a loop", "(func $go (loop (br 0)))"),
    (
        "recursion",
        "(func $down (param i32) (result i32) (if (result i32) (local.get 0)
            (then (i32.add (call $down (i32.sub (local.get 0) (i32.const 1))) (local.get 0)))
            (else (i32.const 1))))
         (func $go (loop (drop (call $down (i32.const 4000))) (br 0)))",
    ),
    (
        "exceptions",
        "(tag $e (param i32))
         (func $throw (param i32) (if (local.get 0)
            (then (call $throw (i32.sub (local.get 0) (i32.const 1)))) (else (throw $e (i32.const 7)))))
         (func $go (loop (drop (block $caught (result i32)
            (try_table (catch $e $caught) (call $throw (i32.const 20))) (i32.const 0))) (br 0)))",
    ),
    (
        "bulk operations",
        "(func $go (loop (memory.fill (i32.const 0) (i32.const 1) (i32.const 4000000))
            (memory.copy (i32.const 9) (i32.const 0) (i32.const 4000000)) (br 0)))",
    ),
    (
        "a passive segment",
        "(data $large \"LARGE\")
        (func $go (loop
            (memory.init $large (i32.const 9) (i32.const 0) (i32.const 2097152)) (br 0)))",
    ),
    (
        "tables",
        "(table $one 100000 funcref) (table $two 100000 funcref) (elem $some func $go $go)
        (func $go (loop
            (table.fill $one (i32.const 0) (ref.func $go) (i32.const 100000))
            (table.copy $two $one (i32.const 0) (i32.const 0) (i32.const 100000))
            (table.init $two $some (i32.const 9) (i32.const 0) (i32.const 2)) (br 0)))",
    ),
    (
        "small silent operations",
        "(table 1 funcref) (data $small \"small\") (elem $some func $go)
        (func $go (loop (drop (ref.func $go)) (drop (ref.func $go)) (drop (ref.func $go))
            (table.init $some (i32.const 0) (i32.const 0) (i32.const 0))
            (memory.init $small (i32.const 9) (i32.const 0) (i32.const 1))
            (memory.fill (i32.const 9) (i32.const 0) (i32.const 1)) (br 0)))",
    ),
    (
        "a long start",
        "(table 1 funcref) (elem $many func MANY) (func $go (loop (br 0)))",
    ),
    (
        "host calls",
        "(func $go (loop (drop (call $now (i32.const 1) (i64.const 1) (i32.const 8))) (br 0)))",
    ),
    ("yields", "(func $go (loop (drop (call $yield)) (br 0)))"),
    (
        "growth",
        "(func $go (loop (drop (memory.grow (i32.const 0))) (drop (memory.grow (i32.const 65536)))
            (br 0)))",
    ),
];

fn hostile(code: &str) -> Vec<u8> {
    let text = format!(
        r#"(module
            (import "wasi_snapshot_preview1" "clock_time_get"
                (func $now (param i32 i64 i32) (result i32)))
            (import "wasi_snapshot_preview1" "sched_yield" (func $yield (result i32)))
            (memory (export "memory") 64)
            {code}
            (export "_start" (func $go)))"#
    );
    let text = text.replace("LARGE", &"x".repeat(2 << 20)).replace("MANY", &"$go ".repeat(2_000));
    wat::parse_str(text).unwrap()
}

fn options(kills: u32, whole_every: u32) -> StressOptions {
    let wasi = WasiConfig { random: RandomSource::Seeded([0; 32]), ..WasiConfig::default() };
    StressOptions { wasi, kills, life_ns_max: 60_000, whole_every, seed: 4_242, cache_dir: None }
}

#[test]
fn engine_with_backtraces_is_rejected() {
    let engine = Engine::default();
    let module = Module::new(&engine, wat::parse_str("(module)").unwrap()).unwrap();
    let mut store = Store::new(&engine, ());
    let instance = Instance::new(&mut store, &module, &[]).unwrap();
    let error =
        Trampoline::find(&mut store, &instance, CodeRanges::new(&module).into()).err().unwrap();
    assert!(error.to_string().contains("backtraces are enabled"), "{error}");
}

#[test]
fn hostile_guests_can_be_killed_at_any_point() {
    for (name, code) in HOSTILE {
        let result = end_at_random(&hostile(code), options(40, 0)).unwrap();
        assert_eq!((result.killed, result.exited_early), (40, 0), "{name}");
    }
}

#[test]
fn killing_guests_does_not_affect_later_guests() {
    let sum = "(global $sum (mut i32) (i32.const 1))
        (func $go (local i32) (local.set 0 (i32.const 300000))
            (loop (global.set $sum (i32.add (i32.mul (global.get $sum) (i32.const 31)) (local.get 0)))
                (br_if 0 (local.tee 0 (i32.sub (local.get 0) (i32.const 1)))))
            (if (i32.ne (global.get $sum) (i32.const SUM)) (then unreachable)))";
    let mut expected: u32 = 1;
    for number in (1..=300_000u32).rev() {
        expected = expected.wrapping_mul(31).wrapping_add(number);
    }
    let wasm = hostile(&sum.replace("SUM", &expected.to_string()));
    let result = end_at_random(&wasm, options(40, 4)).unwrap();
    assert_eq!(result.completed, [("Exited(0)".to_owned(), Vec::new())]);
}

/// Freed bytes are reported for the erasure tax even if the guest makes no host calls.
#[test]
fn frees_are_reported_without_host_calls() {
    let frees = "(func $free (export \"__rust_dealloc\") (param i32 i32 i32))
        (func $go (loop (call $free (i32.const 64) (i32.const 4096) (i32.const 8)) (br 0)))";
    let runner = StressRunner::new(&hostile(frees), options(0, 0)).unwrap();
    let mut guest = runner.guest().unwrap();
    while guest.shared.freed.load(Relaxed) < 3 << 20 {
        assert!(matches!(runner.run(&mut guest, 100_000), SliceOutcome::Interrupted));
    }
}

/// Bulk operations are preemptible. Each outlasts a slice, so there must be at least one preemption
/// per operation.
#[test]
fn large_bulk_operations_are_preemptible() {
    let times = 50;
    for operation in [
        "memory.fill (i32.const 9) (i32.const 1)",
        "memory.copy (i32.const 9) (i32.const 0)",
        "memory.init $large (i32.const 9) (i32.const 0)",
    ] {
        let code = format!(
            "(data $large \"LARGE\")
            (func $go (local i32) (local.set 0 (i32.const {times})) (loop
                ({operation} (i32.const 2097152))
                (br_if 0 (local.tee 0 (i32.sub (local.get 0) (i32.const 1))))))"
        );
        let runner = StressRunner::new(&hostile(&code), options(0, 0)).unwrap();
        let mut guest = runner.guest().unwrap();
        let mut slices = 0;
        while matches!(runner.run(&mut guest, 10_000), SliceOutcome::Interrupted) {
            slices += 1;
        }
        assert!(slices >= times, "{slices} slices: {operation}");
    }
}

/// Small constant-length copies are left for wasmtime to inline.
#[test]
fn small_constant_copies_are_not_rewritten() {
    let is_kept = |length: &str| {
        let text = format!(
            "(module (memory 1) (func (param i32)
                (memory.copy (local.get 0) (i32.const 9) ({length}))))"
        );
        let plain = wat::parse_str(text).unwrap();
        first_body(&plain) == first_body(&rewrite(&plain).unwrap())
    };
    assert!(is_kept("i32.const 0") && is_kept("i32.const 128"));
    assert!(!is_kept("i32.const 129") && !is_kept("i32.const -1") && !is_kept("local.get 0"));
}

/// The rewritten module is valid whichever sections the original has.
#[test]
fn modules_of_all_shapes_stay_valid() {
    let engine =
        engine(EngineOptions { metering: Metering::Timed, guests_max: None, cache: None }).unwrap();
    for text in [
        "(module (func) (export \"_start\" (func 0)))",
        "(module (func $f) (start $f) (export \"_start\" (func $f)))",
        "(module (memory 1) (tag) (func) (export \"_start\" (func 0)) (data \"a\"))",
        "(module (table 1 funcref) (tag) (global i32 (i32.const 1)) (func) (elem func 0)
            (export \"_start\" (func 0)))",
    ] {
        let module = Module::new(&engine, rewrite(&wat::parse_str(text).unwrap()).unwrap());
        assert!(module.is_ok(), "{text}: {module:?}");
    }
}

/// The rewrite adds no calls to call-free loops, so their values can stay in registers.
#[test]
fn bulk_operations_in_call_free_loops_are_inlined() {
    let calls = |code: &str| {
        let text = format!(
            "(module (memory 1) (func (param i32) {code}) (func $other))",
            code = code.replace("FILL", "(memory.fill (i32.const 0) (i32.const 0) (local.get 0))")
        );
        let rewritten = rewrite(&wat::parse_str(text).unwrap()).unwrap().into_owned();
        let body = first_body(&rewritten);
        let body = wasmparser::FunctionBody::new(wasmparser::BinaryReader::new(&body, 0));
        let operators = body.get_operators_reader().unwrap().into_iter();
        operators.filter(|found| matches!(found, Ok(wasmparser::Operator::Call { .. }))).count()
    };
    assert_eq!(calls("FILL"), 1);
    assert_eq!(calls("(call $other) (loop (block FILL) (loop FILL))"), 1);
    assert_eq!(calls("(loop (loop FILL) (call $other))"), 2);
    assert_eq!(calls("(loop FILL) (loop (call $other)) (loop FILL) FILL"), 2);
    assert!(calls(&"(loop FILL)".repeat(2_000)) > 900, "inlining is bounded");
}

fn first_body(wasm: &[u8]) -> Vec<u8> {
    let payloads = wasmparser::Parser::new(0).parse_all(wasm);
    let mut bodies = payloads.filter_map(|payload| match payload.unwrap() {
        wasmparser::Payload::CodeSectionEntry(body) => Some(wasm[body.range()].to_vec()),
        _ => None,
    });
    bodies.next().unwrap()
}

const BULK: &str = r#"(module (memory (export "memory") 32)
    (data $large "LARGE")
    (func (export "init") (param i32 i32 i32)
        local.get 0 local.get 1 local.get 2 memory.init $large)
    (func (export "drop") (param i32 i32 i32) data.drop $large)
    (func (export "fill") (param i32 i32 i32)
        local.get 0 local.get 1 local.get 2 memory.fill)
    (func (export "copy") (param i32 i32 i32)
        local.get 0 local.get 1 local.get 2 memory.copy)
    (func (export "fill in a loop") (param i32 i32 i32) (loop (loop
        local.get 0 local.get 1 local.get 2 memory.fill
        (br_if 0 (i32.const 0))) (br_if 0 (i32.const 0))))
    (func (export "copy in a loop") (param i32 i32 i32) (block (loop
        (if (i32.const 1) (then local.get 0 local.get 1 local.get 2 memory.copy))
        (br_if 1 (i32.const 1)) (br 0)))))"#;

struct Bulk {
    store: Store<()>,
    instance: Instance,
}

impl Bulk {
    fn new(engine: &Engine, wasm: &[u8]) -> Self {
        let module = Module::new(engine, wasm).unwrap();
        let mut store = Store::new(engine, ());
        let instance = Instance::new(&mut store, &module, &[]).unwrap();
        Self { store, instance }
    }

    /// Calls an export and returns whether it trapped, along with the memory contents.
    fn call(&mut self, name: &str, arguments: (u32, u32, u32)) -> (bool, &[u8]) {
        let function = self.instance.get_typed_func::<(u32, u32, u32), ()>(&mut self.store, name);
        let trapped = function.unwrap().call(&mut self.store, arguments).is_err();
        let memory = self.instance.get_memory(&mut self.store, "memory").unwrap();
        (trapped, memory.data(&self.store))
    }
}

#[test]
fn chunked_operations_match_originals() {
    let engine =
        engine(EngineOptions { metering: Metering::Timed, guests_max: None, cache: None }).unwrap();
    let large: String = (0..100_000).map(|number| format!("{number:08x}")).collect();
    let plain = wat::parse_str(BULK.replace("LARGE", &large)).unwrap();
    let original = RefCell::new(Bulk::new(&engine, &plain));
    let chunked = RefCell::new(Bulk::new(&engine, &rewrite(&plain).unwrap()));
    let address = prop_oneof![0u32..2 << 20, (2u32 << 20) - 9..(2 << 20) + 9, Just(u32::MAX)];
    let length = prop_oneof![0u32..9, (256u32 << 10) - 2..(256 << 10) + 2, 0u32..2 << 20];
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let cases = (0..5usize, address.clone(), address, length);
    runner
        .run(&cases, |(operation, to, from, length)| {
            let name = ["fill", "copy", "init", "fill in a loop", "copy in a loop"][operation];
            let (mut original, mut chunked) = (original.borrow_mut(), chunked.borrow_mut());
            let expected = original.call(name, (to, from, length));
            prop_assert!(chunked.call(name, (to, from, length)) == expected);
            Ok(())
        })
        .unwrap();
    for bulk in [original, chunked] {
        let mut bulk = bulk.into_inner();
        assert!(!bulk.call("init", (9, 0, 800_000)).0);
        bulk.call("drop", (0, 0, 0));
        assert!(bulk.call("init", (9, 0, 800_000)).0);
    }
}
