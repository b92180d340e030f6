//! Rewrites the body of a `free` or `realloc` function to count freed bytes.

use wasm_encoder::{BlockType, Encode, InstructionSink, ValType};
use wasmparser::{BinaryReaderError, FunctionBody, Operator};

use super::allocator_detection::{Role, SizeSource};
use super::block_size::{Layout, Locals, emit_size_check};

type Result<T> = std::result::Result<T, BinaryReaderError>;

/// Locals a function may have (the engine's limit is 50,000); up to seven are added.
const LOCALS_MAX: u32 = 49_000;
const ADDED_I32: u32 = 6;

#[derive(Clone, Copy, Debug)]
pub(super) struct Instrumentation {
    /// Global index of the freed-bytes counter.
    pub(super) counter: u32,
    /// How the allocator stores block sizes.
    pub(super) layout: Option<Layout>,
}

/// Returns the instrumented body without its length prefix, or `None` if it cannot be instrumented.
pub(super) fn rewrite(
    body: &FunctionBody<'_>,
    role: Role,
    instrumentation: Instrumentation,
) -> Result<Option<Vec<u8>>> {
    let mut groups = 0u32;
    let mut declared = 0u32;
    let mut locals = body.get_locals_reader()?;
    let first_group = locals.original_position();
    for _ in 0..locals.get_count() {
        declared = declared.saturating_add(locals.read()?.0);
        groups += 1;
    }
    let (start, first_operator) = (body.range().start, locals.original_position());
    if declared > LOCALS_MAX {
        return Ok(None);
    }
    let bytes = body.as_bytes();
    let mut new = Vec::with_capacity(bytes.len() + 256);
    (groups + 2).encode(&mut new);
    new.extend_from_slice(&bytes[first_group - start..first_operator - start]);
    for (count, ty) in [(ADDED_I32, ValType::I32), (1, ValType::I64)] {
        count.encode(&mut new);
        ty.encode(&mut new);
    }
    let first_local = role.params() + declared;
    let operators = &bytes[first_operator - start..];
    match role {
        Role::Free(source) => {
            count_free(&mut new, source, first_local, instrumentation);
            new.extend_from_slice(operators);
        }
        Role::Realloc { old_size, new_size } => {
            let code = Realloc { old_size, new_size, first_local, instrumentation };
            code.emit_prologue(&mut new);
            if !copy_without_returns(body, &mut new)? {
                return Ok(None);
            }
            code.emit_epilogue(&mut new);
        }
    }
    Ok(Some(new))
}

fn emit_size(
    code: &mut InstructionSink<'_>,
    source: SizeSource,
    layout: Option<Layout>,
    at: Locals,
) {
    match (source, layout) {
        (SizeSource::Block, Some(layout)) => layout.emit(code, at),
        (SizeSource::Parameter(size), _) => {
            code.local_get(size).local_set(at.size);
            emit_size_check(code, at.size);
        }
        // Such functions are not counted.
        (SizeSource::Block, None) => {
            code.i32_const(0).local_set(at.size);
        }
    }
}

/// Emits the prologue `counter += size(pointer)`.
fn count_free(
    new: &mut Vec<u8>,
    source: SizeSource,
    first_local: u32,
    instrumentation: Instrumentation,
) {
    let size = first_local;
    let mut code = InstructionSink::new(new);
    emit_size(
        &mut code,
        source,
        instrumentation.layout,
        Locals { pointer: 0, size, scratch: first_local + 1 },
    );
    if let SizeSource::Parameter(_) = source {
        // Count nothing for null. The dangling pointer of an empty allocation already has size 0.
        code.local_get(size).i32_const(0).local_get(0).select().local_set(size);
    }
    code.global_get(instrumentation.counter).local_get(size).i64_extend_i32_u().i64_add();
    code.global_set(instrumentation.counter);
}

struct Realloc {
    old_size: SizeSource,
    new_size: u32,
    first_local: u32,
    instrumentation: Instrumentation,
}

impl Realloc {
    /// Emits the prologue: saves values that the body may overwrite and opens a block that catches
    /// every return.
    fn emit_prologue(&self, new: &mut Vec<u8>) {
        let [pointer, size, new_size, _, _, scratch] = self.locals();
        let mut code = InstructionSink::new(new);
        code.local_get(0).local_set(pointer).local_get(self.new_size).local_set(new_size);
        let at = Locals { pointer, size, scratch };
        emit_size(&mut code, self.old_size, self.instrumentation.layout, at);
        code.global_get(self.instrumentation.counter).local_set(self.start());
        code.block(BlockType::Result(ValType::I32));
    }

    /// Emits the epilogue: `counter = max(counter, counter at entry + bytes freed)`. Taking the
    /// maximum avoids counting a block twice if the body has called an instrumented `free`.
    fn emit_epilogue(&self, new: &mut Vec<u8>) {
        let [pointer, size, new_size, result, left, scratch] = self.locals();
        let mut code = InstructionSink::new(new);
        code.local_set(result);
        code.local_get(pointer).i32_eqz().local_get(size).i32_eqz().i32_or().i32_eqz();
        code.if_(BlockType::Empty);
        {
            // Compute how much of the old block is still allocated: the new size if resized in
            // place, nothing if moved or freed, and all of it if the call failed.
            code.local_get(result).local_get(pointer).i32_eq().if_(BlockType::Empty);
            match self.old_size {
                SizeSource::Parameter(_) => {
                    code.local_get(new_size).local_set(left);
                }
                SizeSource::Block => {
                    let at = Locals { pointer, size: left, scratch };
                    emit_size(&mut code, self.old_size, self.instrumentation.layout, at);
                }
            }
            code.else_();
            code.local_get(size).i32_const(0);
            code.local_get(result).i32_eqz().local_get(new_size).i32_const(0).i32_ne().i32_and();
            code.select().local_set(left).end();
            code.local_get(left).local_get(size).i32_lt_u().if_(BlockType::Empty);
            let (counter, start) = (self.instrumentation.counter, self.start());
            code.local_get(start).local_get(size).local_get(left).i32_sub();
            code.i64_extend_i32_u().i64_add().local_tee(start);
            code.global_get(counter).i64_gt_s().if_(BlockType::Empty);
            code.local_get(start).global_set(counter).end();
            code.end();
        }
        code.end().local_get(result).end();
    }

    /// Returns the added i32 locals: the old pointer, the old size, the requested size, the call's
    /// result, the bytes of the old block that are left, and a scratch value.
    fn locals(&self) -> [u32; ADDED_I32 as usize] {
        std::array::from_fn(|offset| self.first_local + u32::try_from(offset).unwrap_or(0))
    }

    /// Returns the i64 local that holds the counter's value at function entry.
    fn start(&self) -> u32 {
        self.first_local + ADDED_I32
    }
}

/// Copies a body into the block opened by [`Realloc::emit_prologue`].
///
/// Branches to the function's label now target that block, returns become branches to it, and the
/// function's `end` closes it. Returns `false` if the body uses an unsupported operator.
fn copy_without_returns(body: &FunctionBody<'_>, new: &mut Vec<u8>) -> Result<bool> {
    let (bytes, start) = (body.as_bytes(), body.range().start);
    let mut reader = body.get_operators_reader()?;
    let mut depth = 0u32;
    while !reader.eof() {
        let from = reader.original_position() - start;
        let operator = reader.read()?;
        let to = reader.original_position() - start;
        let mut code = InstructionSink::new(new);
        match operator {
            Operator::Return => {
                code.br(depth);
                continue;
            }
            Operator::ReturnCall { function_index } => {
                code.call(function_index).br(depth);
                continue;
            }
            Operator::ReturnCallIndirect { type_index, table_index } => {
                code.call_indirect(table_index, type_index).br(depth);
                continue;
            }
            Operator::ReturnCallRef { .. }
            | Operator::Try { .. }
            | Operator::Catch { .. }
            | Operator::CatchAll
            | Operator::Delegate { .. } => return Ok(false),
            Operator::Block { .. }
            | Operator::Loop { .. }
            | Operator::If { .. }
            | Operator::TryTable { .. } => depth += 1,
            Operator::End => depth = depth.saturating_sub(1),
            _ => {}
        }
        new.extend_from_slice(&bytes[from..to]);
    }
    Ok(true)
}
