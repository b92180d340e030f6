//! Splits bulk memory operations into chunks with preemption points between them.
//!
//! Wasmtime runs these operations in host code without invoking the call hook. In a loop of them,
//! the timer signal would almost never land in guest code.

use wasm_encoder::{BlockType, InstructionSink};

/// Bytes filled or copied per chunk, which takes tens of microseconds.
pub(super) const CHUNK_BYTES: i32 = 256 << 10;
/// Bytes processed between preemption points, summed across operations.
const PREEMPT_INTERVAL_BYTES: i32 = 64 << 10;
/// Fixed cost of an operation, expressed in bytes.
const OPERATION_BYTES: i32 = 128;

/// Number of added globals: the byte count since the last preemption point, then three operands.
pub(super) const GLOBALS: u32 = 4;

#[derive(Clone, Copy)]
pub(super) enum BulkOp {
    Fill,
    Copy,
    /// `memory.init`, with the segment's index and length in bytes
    Init(u32, i64),
}

/// Where the operands (destination, value or source, length) are stored.
#[derive(Clone, Copy)]
enum Operands {
    Params,
    Globals(u32),
}

impl Operands {
    fn get(self, code: &mut InstructionSink<'_>, index: u32) {
        match self {
            Self::Params => code.local_get(index),
            Self::Globals(first) => code.global_get(first + index),
        };
    }

    fn set(self, code: &mut InstructionSink<'_>, index: u32) {
        match self {
            Self::Params => code.local_set(index),
            Self::Globals(first) => code.global_set(first + index),
        };
    }
}

/// Emits a preemption point: a no-op host call in which the guest yields if its slice has expired.
fn call_host(code: &mut InstructionSink<'_>) {
    code.i32_const(0).memory_grow(0).drop();
}

/// Emits code that adds the length on the stack to the byte count and calls the host once the count
/// exceeds its threshold.
pub(super) fn count(code: &mut InstructionSink<'_>, counter_global: u32) {
    code.i32_const(OPERATION_BYTES)
        .i32_add()
        .global_get(counter_global)
        .i32_add()
        .global_set(counter_global);
    code.global_get(counter_global)
        .i32_const(PREEMPT_INTERVAL_BYTES)
        .i32_gt_u()
        .if_(BlockType::Empty);
    code.i32_const(0).global_set(counter_global);
    call_host(code);
    code.end();
}

/// Emits a chunked operation inline, taking its operands from the stack.
///
/// A call would force the enclosing loops to spill their registers: one `memory.fill` call slowed a
/// sieve by 5 %.
pub(super) fn emit_inline(code: &mut InstructionSink<'_>, bulk: BulkOp, counter_global: u32) {
    let operands = Operands::Globals(counter_global + 1);
    for index in [2, 1, 0] {
        operands.set(code, index);
    }
    Writer { code, bulk, operands, counter_global }.write();
}

/// Emits a chunked operation as a function body, taking its operands from the parameters.
pub(super) fn emit_function(code: &mut InstructionSink<'_>, bulk: BulkOp, counter_global: u32) {
    Writer { code, bulk, operands: Operands::Params, counter_global }.write();
}

struct Writer<'a, 'b> {
    code: &'a mut InstructionSink<'b>,
    bulk: BulkOp,
    operands: Operands,
    counter_global: u32,
}

impl Writer<'_, '_> {
    /// Emits a read of operand 0 (destination), 1 (value or source) or 2 (length).
    fn get(&mut self, index: u32) {
        self.operands.get(self.code, index);
    }

    /// Emits the whole operation. Up to `CHUNK_BYTES`, it runs unchanged and its length is counted.
    /// A longer one is checked against the bounds, and loops over chunks until at most one is left.
    fn write(&mut self) {
        self.code.block(BlockType::Empty);
        self.get(2);
        self.code.i32_const(CHUNK_BYTES).i32_le_u().if_(BlockType::Empty);
        self.emit_unchunked();
        self.get(2);
        count(self.code, self.counter_global);
        self.code.br(1).end();
        self.emit_bounds_checks();
        if matches!(self.bulk, BulkOp::Copy) {
            // Choose the direction so that no chunk overwrites the source of a later chunk.
            self.get(0);
            self.get(1);
            self.code.i32_le_u().if_(BlockType::Empty);
            self.forwards();
            self.code.else_();
            self.backwards();
            self.code.end();
        } else {
            self.forwards();
        }
        self.emit_unchunked();
        call_host(self.code);
        self.code.end();
    }

    fn emit_unchunked(&mut self) {
        for index in 0..3 {
            self.get(index);
        }
        self.operation();
    }

    fn operation(&mut self) {
        match self.bulk {
            BulkOp::Fill => self.code.memory_fill(0),
            BulkOp::Copy => self.code.memory_copy(0, 0),
            BulkOp::Init(segment, _) => self.code.memory_init(0, segment),
        };
    }

    /// Emits bounds checks. An out-of-bounds operation runs unchunked, so it traps like the
    /// original.
    fn emit_bounds_checks(&mut self) {
        self.emit_bounds_check(0, None);
        match self.bulk {
            BulkOp::Fill => {}
            BulkOp::Copy => self.emit_bounds_check(1, None),
            BulkOp::Init(_, bytes) => self.emit_bounds_check(1, Some(bytes)),
        }
    }

    fn emit_bounds_check(&mut self, address: u32, bytes: Option<i64>) {
        self.get(address);
        self.code.i64_extend_i32_u();
        self.get(2);
        self.code.i64_extend_i32_u().i64_add();
        match bytes {
            Some(bytes) => self.code.i64_const(bytes),
            None => self.code.memory_size(0).i64_extend_i32_u().i64_const(16).i64_shl(),
        };
        self.code.i64_gt_u().if_(BlockType::Empty);
        self.emit_unchunked();
        self.code.end();
    }

    /// Emits an ascending loop over all chunks except the last.
    fn forwards(&mut self) {
        self.code.loop_(BlockType::Empty);
        self.get(0);
        self.get(1);
        self.code.i32_const(CHUNK_BYTES);
        self.operation();
        call_host(self.code);
        let addresses: &[u32] = if matches!(self.bulk, BulkOp::Fill) { &[0] } else { &[0, 1] };
        for &address in addresses {
            self.get(address);
            self.code.i32_const(CHUNK_BYTES).i32_add();
            self.operands.set(self.code, address);
        }
        self.shorten();
        self.end_loop();
    }

    /// Emits a descending loop over all chunks except the first.
    fn backwards(&mut self) {
        self.code.loop_(BlockType::Empty);
        self.shorten();
        for address in [0, 1] {
            self.get(address);
            self.get(2);
            self.code.i32_add();
        }
        self.code.i32_const(CHUNK_BYTES);
        self.operation();
        call_host(self.code);
        self.end_loop();
    }

    fn shorten(&mut self) {
        self.get(2);
        self.code.i32_const(CHUNK_BYTES).i32_sub();
        self.operands.set(self.code, 2);
    }

    fn end_loop(&mut self) {
        self.get(2);
        self.code.i32_const(CHUNK_BYTES).i32_gt_u().br_if(0).end();
    }
}
