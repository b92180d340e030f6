//! Rewrites a module so that it can be preempted without fuel metering.
//!
//! These functions are appended, so that no existing index changes:
//! - chunked `memory.fill` and `memory.copy` with preemption points, because wasmtime runs the
//!   originals in host code without invoking the call hook;
//! - a counter that is called after other operations that bypass the hook;
//! - an exported no-op, used to locate the instance's context;
//! - a chunked `memory.init` for each large passive segment.
//!
//! A start function is turned into an export and called after instantiation, because preemption
//! needs an instance. Everything else is copied byte for byte.

use std::borrow::Cow;

use wasm_encoder::{
    ConstExpr, Encode, ExportKind, GlobalType, InstructionSink, Module, RawSection, ValType,
};
use wasmparser::{
    BinaryReader, BinaryReaderError, DataKind, FunctionBody, Operator, Parser, Payload, TypeRef,
};

use super::bulk_memory::{self, BulkOp, CHUNK_BYTES};

type Result<T> = std::result::Result<T, BinaryReaderError>;

/// Bytes counted for an unchunked `memory.init`, regardless of its actual length.
const SMALL_BYTES: i32 = 8 << 10;
/// Largest constant-length copy that wasmtime inlines, in bytes.
const INLINE_COPY_BYTES_MAX: i32 = 128;
/// Maximum number of inlined operations per module. Each adds over a hundred bytes of code.
const INLINED_OPS_MAX: usize = 1_000;

/// Export name of the no-op function used to locate the instance's context.
pub(crate) const PROBE_EXPORT: &str = "maxwell:here";
pub(crate) const START_EXPORT: &str = "maxwell:start";

const TYPE: u8 = 1;
const FUNCTION: u8 = 3;
const GLOBAL: u8 = 6;
const EXPORT: u8 = 7;
const START: u8 = 8;
const CODE: u8 = 10;
const DATA_COUNT: u8 = 12;

/// Parameter lists of the appended function types, in order.
const TYPES: [&[ValType]; 3] = [&[], &[ValType::I32], &[ValType::I32, ValType::I32, ValType::I32]];

/// Index counts and segment information needed to rewrite a module's code.
#[derive(Default)]
struct ModuleScan {
    types: u32,
    functions: u32,
    globals: u32,
    has_memory: bool,
    start: Option<u32>,
    /// Index and length of each passive segment large enough to need chunking.
    large: Vec<(u32, i64)>,
}

impl ModuleScan {
    fn fill(&self) -> u32 {
        self.functions
    }
    fn copy(&self) -> u32 {
        self.functions + 1
    }
    /// Returns the index of the first added global, the byte counter.
    fn counter_global(&self) -> u32 {
        self.globals
    }
    fn probe(&self) -> u32 {
        self.functions + 2
    }
    fn count(&self) -> u32 {
        self.functions + 3
    }
    fn init(&self, segment: u32) -> Option<(BulkOp, u32)> {
        let position = self.large.binary_search_by_key(&segment, |large| large.0).ok()?;
        let bulk = BulkOp::Init(segment, self.large[position].1);
        Some((bulk, self.count() + 1 + u32::try_from(position).ok()?))
    }
    fn added(&self) -> u32 {
        4 + u32::try_from(self.large.len()).unwrap_or(0)
    }
}

/// Makes a validated module preemptible. Runs after allocator instrumentation.
///
/// # Errors
/// [`crate::KernelError::InvalidModule`] if `wasm` cannot be parsed.
pub(crate) fn rewrite(wasm: &[u8]) -> crate::Result<Cow<'_, [u8]>> {
    assemble(wasm).map_err(crate::error::invalid_module)
}

fn scan_module(wasm: &[u8]) -> Result<ModuleScan> {
    let mut found = ModuleScan::default();
    let mut has_data_count = false;
    for payload in Parser::new(0).parse_all(wasm) {
        match payload? {
            Payload::TypeSection(section) => {
                for group in section {
                    found.types += u32::try_from(group?.types().len()).unwrap_or(u32::MAX);
                }
            }
            Payload::ImportSection(section) => {
                for import in section.into_imports() {
                    match import?.ty {
                        TypeRef::Func(_) => found.functions += 1,
                        TypeRef::Global(_) => found.globals += 1,
                        _ => {}
                    }
                }
            }
            Payload::FunctionSection(section) => found.functions += section.count(),
            Payload::GlobalSection(section) => found.globals += section.count(),
            Payload::MemorySection(section) => found.has_memory |= section.count() > 0,
            Payload::StartSection { func, .. } => found.start = Some(func),
            Payload::DataCountSection { .. } => has_data_count = true,
            // Without a data count section, code cannot refer to segments.
            Payload::DataSection(section) if has_data_count => {
                for (segment, data) in (0..).zip(section) {
                    let data = data?;
                    let bytes = i64::try_from(data.data.len()).unwrap_or(i64::MAX);
                    if matches!(data.kind, DataKind::Passive) && bytes > CHUNK_BYTES.into() {
                        found.large.push((segment, bytes));
                    }
                }
            }
            _ => {}
        }
    }
    Ok(found)
}

fn assemble(wasm: &[u8]) -> Result<Cow<'_, [u8]>> {
    let found = scan_module(wasm)?;
    let mut module = Module::new();
    let (mut has_code, mut has_globals) = (false, false);
    for payload in Parser::new(0).parse_all(wasm) {
        let payload = payload?;
        let Some((id, range)) = payload.as_section() else { continue };
        let data = &wasm[range];
        if !has_globals && matches!(id, EXPORT..=DATA_COUNT) {
            // The module has no global section, so insert one at its required position.
            module.section(&RawSection { id: GLOBAL, data: &with_globals(&[0])? });
            has_globals = true;
        }
        let new = match id {
            TYPE => with_types(data)?,
            FUNCTION => with_functions(data, &found)?,
            GLOBAL => {
                has_globals = true;
                with_globals(data)?
            }
            EXPORT => with_exports(data, &found)?,
            START => continue,
            CODE => {
                has_code = true;
                with_code(data, &found)?
            }
            _ => data.to_vec(),
        };
        module.section(&RawSection { id, data: &new });
    }
    // A module without code needs no preemption.
    Ok(if has_code { Cow::Owned(module.finish()) } else { Cow::Borrowed(wasm) })
}

/// Appends `more` entries, encoded by `add`, to a vector section.
fn extend_section(data: &[u8], more: u32, add: impl FnOnce(&mut Vec<u8>)) -> Result<Vec<u8>> {
    let mut reader = BinaryReader::new(data, 0);
    let count = reader.read_var_u32()?;
    let mut new = Vec::with_capacity(data.len() + 512);
    count.saturating_add(more).encode(&mut new);
    new.extend_from_slice(&data[reader.original_position()..]);
    add(&mut new);
    Ok(new)
}

fn with_types(data: &[u8]) -> Result<Vec<u8>> {
    extend_section(data, 3, |new| {
        for params in TYPES {
            new.push(0x60);
            params.encode(new);
            0u32.encode(new);
        }
    })
}

/// Declares the added functions by their `TYPES`: fill, copy, probe, count, then each init.
fn with_functions(data: &[u8], found: &ModuleScan) -> Result<Vec<u8>> {
    extend_section(data, found.added(), |new| {
        for ty in [2, 2, 0, 1].into_iter().chain(found.large.iter().map(|_| 2)) {
            (found.types + ty).encode(new);
        }
    })
}

fn with_globals(data: &[u8]) -> Result<Vec<u8>> {
    extend_section(data, bulk_memory::GLOBALS, |new| {
        for _ in 0..bulk_memory::GLOBALS {
            GlobalType { val_type: ValType::I32, mutable: true, shared: false }.encode(new);
            ConstExpr::i32_const(0).encode(new);
        }
    })
}

fn with_exports(data: &[u8], found: &ModuleScan) -> Result<Vec<u8>> {
    let added = [(PROBE_EXPORT, Some(found.probe())), (START_EXPORT, found.start)];
    let added = added.into_iter().filter_map(|(name, function)| Some((name, function?)));
    extend_section(data, 1 + u32::from(found.start.is_some()), |new| {
        for (name, function) in added {
            name.encode(new);
            ExportKind::Func.encode(new);
            function.encode(new);
        }
    })
}

fn with_code(data: &[u8], found: &ModuleScan) -> Result<Vec<u8>> {
    let mut reader = BinaryReader::new(data, 0);
    let count = reader.read_var_u32()?;
    let mut new = Vec::with_capacity(data.len() + data.len() / 64 + 512);
    count.saturating_add(found.added()).encode(&mut new);
    let mut inline_budget = INLINED_OPS_MAX;
    for _ in 0..count {
        let length = reader.read_var_u32()? as usize;
        let start = reader.original_position();
        let original = reader.read_bytes(length)?;
        let body = FunctionBody::new(BinaryReader::new(original, start));
        match rewrite_body(&body, original, start, found, &mut inline_budget)? {
            Some(body) => body.as_slice().encode(&mut new),
            None => original.encode(&mut new),
        }
    }
    let inits = found.large.iter().map(|&(segment, bytes)| BulkOp::Init(segment, bytes));
    let [fill, copy] = [BulkOp::Fill, BulkOp::Copy].map(|bulk| operation(found, bulk));
    for body in [fill, copy, body(&[], |_| {}), counter(found)]
        .into_iter()
        .chain(inits.map(|bulk| operation(found, bulk)))
    {
        body.as_slice().encode(&mut new);
    }
    Ok(new)
}

/// Adds preemption points to operations that bypass the call hook. Returns `None` if the body has
/// no such operation. One that has a `callee` is replaced by a call of that chunked version, or by
/// an inline copy in a loop without calls. Any other stays, and is followed by a call of the
/// counter. `copied` is the offset in `original` up to which `new` is complete.
fn rewrite_body(
    body: &FunctionBody<'_>,
    original: &[u8],
    start: usize,
    found: &ModuleScan,
    inline_budget: &mut usize,
) -> Result<Option<Vec<u8>>> {
    let mut reader = body.get_operators_reader()?;
    let mut in_loops = None;
    let mut new: Option<Vec<u8>> = None;
    let mut copied = 0;
    let mut is_short = false;
    while !reader.eof() {
        let from = reader.original_position() - start;
        let operator = reader.read()?;
        let to = reader.original_position() - start;
        // The previous operator pushed the length operand.
        let was_short = is_short;
        is_short = matches!(operator, Operator::I32Const { value: 0..=INLINE_COPY_BYTES_MAX });
        let callee = match operator {
            Operator::MemoryFill { .. } => Some((BulkOp::Fill, found.fill())),
            Operator::MemoryCopy { .. } if !was_short => Some((BulkOp::Copy, found.copy())),
            Operator::MemoryInit { data_index, .. } => found.init(data_index),
            ref other if found.has_memory && bypasses_call_hook(other) => None,
            _ => continue,
        };
        let new = new.get_or_insert_with(|| Vec::with_capacity(original.len() + 64));
        new.extend_from_slice(&original[copied..if callee.is_some() { from } else { to }]);
        let mut code = InstructionSink::new(new);
        if let Some((bulk, callee)) = callee {
            if in_loops.is_none() && *inline_budget > 0 {
                in_loops = Some(in_loops_without_calls(body)?);
            }
            let offsets = in_loops.as_deref().unwrap_or_default();
            if *inline_budget > 0 && offsets.binary_search(&(from + start)).is_ok() {
                *inline_budget -= 1;
                bulk_memory::emit_inline(&mut code, bulk, found.counter_global());
            } else {
                code.call(callee);
            }
        } else {
            let bytes =
                if matches!(operator, Operator::MemoryInit { .. }) { SMALL_BYTES } else { 0 };
            code.i32_const(bytes).call(found.count());
        }
        copied = to;
    }
    Ok(new.map(|mut new| {
        new.extend_from_slice(&original[copied..]);
        new
    }))
}

/// Returns whether wasmtime runs `operator` in host code without invoking the call hook.
fn bypasses_call_hook(operator: &Operator<'_>) -> bool {
    matches!(
        operator,
        Operator::DataDrop { .. }
            | Operator::ElemDrop { .. }
            | Operator::RefFunc { .. }
            | Operator::TableInit { .. }
            | Operator::TableCopy { .. }
            | Operator::TableFill { .. }
    )
}

/// Returns the sorted offsets of bulk operations inside loops that contain no calls.
fn in_loops_without_calls(body: &FunctionBody<'_>) -> Result<Vec<usize>> {
    let mut reader = body.get_operators_reader()?;
    let (mut found, mut candidates) = (Vec::new(), Vec::new());
    // Current nesting depth, and the depth of the outermost enclosing loop.
    let (mut open, mut outermost) = (0_u32, None);
    let mut has_call = false;
    while !reader.eof() {
        let position = reader.original_position();
        match reader.read()? {
            Operator::Loop { .. } => {
                open += 1;
                if outermost.is_none() {
                    (outermost, has_call) = (Some(open), false);
                }
            }
            Operator::Block { .. } | Operator::If { .. } | Operator::TryTable { .. } => open += 1,
            Operator::End => {
                if outermost == Some(open) {
                    if !has_call {
                        found.append(&mut candidates);
                    }
                    candidates.clear();
                    outermost = None;
                }
                open = open.saturating_sub(1);
            }
            Operator::MemoryFill { .. } | Operator::MemoryCopy { .. } if outermost.is_some() => {
                candidates.push(position);
            }
            Operator::Call { .. }
            | Operator::CallIndirect { .. }
            | Operator::CallRef { .. }
            | Operator::MemoryInit { .. } => has_call = true,
            other => has_call |= bypasses_call_hook(&other),
        }
    }
    Ok(found)
}

fn body(locals: &[(u32, ValType)], write: impl FnOnce(&mut InstructionSink<'_>)) -> Vec<u8> {
    let mut new = Vec::new();
    u32::try_from(locals.len()).unwrap_or(0).encode(&mut new);
    for (count, ty) in locals {
        count.encode(&mut new);
        ty.encode(&mut new);
    }
    let mut code = InstructionSink::new(&mut new);
    write(&mut code);
    code.end();
    new
}

fn unreachable() -> Vec<u8> {
    body(&[], |code| {
        code.unreachable();
    })
}

/// Builds the function that adds its argument to the byte counter.
fn counter(found: &ModuleScan) -> Vec<u8> {
    if !found.has_memory {
        return unreachable();
    }
    body(&[], |code| {
        code.local_get(0);
        bulk_memory::count(code, found.counter_global());
    })
}

/// Builds the function for a chunked operation. It takes destination, value or source, and length.
fn operation(found: &ModuleScan, bulk: BulkOp) -> Vec<u8> {
    if !found.has_memory {
        return unreachable();
    }
    body(&[], |code| bulk_memory::emit_function(code, bulk, found.counter_global()))
}
