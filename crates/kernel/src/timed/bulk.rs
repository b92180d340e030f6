//! Splits bulk memory operations into chunks with preemption points between them.
//!
//! Wasmtime runs these operations in host code without invoking the call hook. In a loop of them,
//! the timer signal would almost never land in guest code.

use wasm_encoder::{BlockType, InstructionSink};

/// Bytes filled or copied per chunk, which takes tens of microseconds.
pub(super) const PIECE_BYTES: i32 = 256 << 10;
/// Bytes processed between preemption points, summed across operations.
const SILENT_BYTES: i32 = 64 << 10;
/// Fixed cost of an operation, expressed in bytes.
const OPERATION_BYTES: i32 = 128;

/// Number of added globals: the byte count since the last preemption point, then three operands.
pub(super) const GLOBALS: u32 = 4;

/// A bulk memory operation.
#[derive(Clone, Copy)]
pub(super) enum Bulk {
    /// `memory.fill`
    Fill,
    /// `memory.copy`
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
    fn get(self, code: &mut InstructionSink<'_>, which: u32) {
        match self {
            Self::Params => code.local_get(which),
            Self::Globals(first) => code.global_get(first + which),
        };
    }

    fn set(self, code: &mut InstructionSink<'_>, which: u32) {
        match self {
            Self::Params => code.local_set(which),
            Self::Globals(first) => code.global_set(first + which),
        };
    }
}

/// Emits a preemption point: a no-op host call in which the guest yields if its slice has expired.
fn call_host(code: &mut InstructionSink<'_>) {
    code.i32_const(0).memory_grow(0).drop();
}

/// Emits code that adds the length on the stack to the byte count and calls the host once the count
/// exceeds its threshold.
pub(super) fn count(code: &mut InstructionSink<'_>, silent: u32) {
    code.i32_const(OPERATION_BYTES).i32_add().global_get(silent).i32_add().global_set(silent);
    code.global_get(silent).i32_const(SILENT_BYTES).i32_gt_u().if_(BlockType::Empty);
    code.i32_const(0).global_set(silent);
    call_host(code);
    code.end();
}

/// Emits a chunked operation inline, taking its operands from the stack.
///
/// A call would force the enclosing loops to spill their registers: one `memory.fill` call slowed a
/// sieve by 5 %.
pub(super) fn in_place(code: &mut InstructionSink<'_>, bulk: Bulk, silent: u32) {
    let operands = Operands::Globals(silent + 1);
    for which in [2, 1, 0] {
        operands.set(code, which);
    }
    Writer { code, bulk, operands, silent }.write();
}

/// Emits a chunked operation as a function body, taking its operands from the parameters.
pub(super) fn as_function(code: &mut InstructionSink<'_>, bulk: Bulk, silent: u32) {
    Writer { code, bulk, operands: Operands::Params, silent }.write();
}

struct Writer<'a, 'b> {
    code: &'a mut InstructionSink<'b>,
    bulk: Bulk,
    operands: Operands,
    silent: u32,
}

impl Writer<'_, '_> {
    fn get(&mut self, which: u32) {
        self.operands.get(self.code, which);
    }

    fn write(&mut self) {
        self.code.block(BlockType::Empty);
        self.get(2);
        self.code.i32_const(PIECE_BYTES).i32_le_u().if_(BlockType::Empty);
        self.whole();
        self.get(2);
        count(self.code, self.silent);
        self.code.br(1).end();
        self.trap_beyond();
        if matches!(self.bulk, Bulk::Copy) {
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
        self.whole();
        call_host(self.code);
        self.code.end();
    }

    /// Emits the unchunked operation on the current operands.
    fn whole(&mut self) {
        for which in 0..3 {
            self.get(which);
        }
        self.operation();
    }

    fn operation(&mut self) {
        match self.bulk {
            Bulk::Fill => self.code.memory_fill(0),
            Bulk::Copy => self.code.memory_copy(0, 0),
            Bulk::Init(segment, _) => self.code.memory_init(0, segment),
        };
    }

    /// Emits bounds checks. An out-of-bounds operation runs unchunked, so it traps like the
    /// original.
    fn trap_beyond(&mut self) {
        self.trap_unless(0, None);
        match self.bulk {
            Bulk::Fill => {}
            Bulk::Copy => self.trap_unless(1, None),
            Bulk::Init(_, bytes) => self.trap_unless(1, Some(bytes)),
        }
    }

    fn trap_unless(&mut self, address: u32, bytes: Option<i64>) {
        self.get(address);
        self.code.i64_extend_i32_u();
        self.get(2);
        self.code.i64_extend_i32_u().i64_add();
        match bytes {
            Some(bytes) => self.code.i64_const(bytes),
            None => self.code.memory_size(0).i64_extend_i32_u().i64_const(16).i64_shl(),
        };
        self.code.i64_gt_u().if_(BlockType::Empty);
        self.whole();
        self.code.end();
    }

    /// Emits an ascending loop over all chunks except the last.
    fn forwards(&mut self) {
        self.code.loop_(BlockType::Empty);
        self.get(0);
        self.get(1);
        self.code.i32_const(PIECE_BYTES);
        self.operation();
        call_host(self.code);
        let addresses: &[u32] = if matches!(self.bulk, Bulk::Fill) { &[0] } else { &[0, 1] };
        for &address in addresses {
            self.get(address);
            self.code.i32_const(PIECE_BYTES).i32_add();
            self.operands.set(self.code, address);
        }
        self.shorten();
        self.again();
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
        self.code.i32_const(PIECE_BYTES);
        self.operation();
        call_host(self.code);
        self.again();
    }

    fn shorten(&mut self) {
        self.get(2);
        self.code.i32_const(PIECE_BYTES).i32_sub();
        self.operands.set(self.code, 2);
    }

    fn again(&mut self) {
        self.get(2);
        self.code.i32_const(PIECE_BYTES).i32_gt_u().br_if(0).end();
    }
}
