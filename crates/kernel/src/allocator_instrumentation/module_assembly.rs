//! Reassembles a module with the added globals, exports and instrumented function bodies.

use std::collections::BTreeMap;

use wasm_encoder::{ConstExpr, Encode, Module, RawSection};
use wasmparser::{BinaryReader, BinaryReaderError, Parser, Payload};

use super::allocator_detection::{ModuleScan, Plan};
use super::function_rewrite::{self, Instrumentation};
use super::{FREED_EXPORT, IMAGE_END_EXPORT, IMAGE_START_EXPORT, InstrumentedModule};

type Result<T> = std::result::Result<T, BinaryReaderError>;

const CUSTOM: u8 = 0;
const GLOBAL: u8 = 6;
const EXPORT: u8 = 7;
const CODE: u8 = 10;
/// Section IDs in the order that the Wasm specification requires.
const ORDER: [u8; 13] = [1, 2, 3, 4, 5, 13, GLOBAL, EXPORT, 8, 9, 12, CODE, 11];
/// Custom section that is dropped because instrumentation invalidates its code offsets.
const BRANCH_HINTS: &str = "metadata.code.branch_hint";
const I64: u8 = 0x7e;
const KIND_GLOBAL: u8 = 3;

pub(super) fn assemble(
    wasm: &[u8],
    scan: &ModuleScan<'_>,
    plan: &Plan,
) -> Result<InstrumentedModule> {
    let mut module = Module::new();
    let mut added = [(GLOBAL, false), (EXPORT, false)]; // Whether each has been written yet.
    let mut counted = Vec::new();
    let empty: &[u8] = &[0]; // Stands in for a missing section, inserted where `ORDER` requires.
    for payload in Parser::new(0).parse_all(wasm) {
        let payload = payload?;
        let Some((id, range)) = payload.as_section() else { continue };
        if matches!(&payload, Payload::CustomSection(section) if section.name() == BRANCH_HINTS) {
            continue;
        }
        let data = &wasm[range];
        for (added_id, done) in &mut added {
            if !*done && id != CUSTOM && rank(id) > rank(*added_id) {
                push(&mut module, *added_id, &extend_section(*added_id, empty, scan, plan)?);
                *done = true;
            }
            *done |= *added_id == id;
        }
        match id {
            GLOBAL | EXPORT => push(&mut module, id, &extend_section(id, data, scan, plan)?),
            CODE => {
                let bodies = rewrite_bodies(scan, plan)?;
                counted = bodies.keys().map(|&index| scan.name_of(index)).collect();
                push(&mut module, id, &code(data, scan.imported(), &bodies)?);
            }
            _ => push(&mut module, id, data),
        }
    }
    for (id, _) in added.into_iter().filter(|(_, done)| !done) {
        push(&mut module, id, &extend_section(id, empty, scan, plan)?);
    }
    Ok(InstrumentedModule { wasm: module.finish(), counted })
}

fn rank(id: u8) -> usize {
    ORDER.iter().position(|&known| known == id).unwrap_or(ORDER.len())
}

fn push(module: &mut Module, id: u8, data: &[u8]) {
    module.section(&RawSection { id, data });
}

/// Appends the three added entries to a global or export section.
fn extend_section(id: u8, data: &[u8], scan: &ModuleScan<'_>, plan: &Plan) -> Result<Vec<u8>> {
    let mut reader = BinaryReader::new(data, 0);
    let count = reader.read_var_u32()?;
    let mut new = Vec::with_capacity(data.len() + 64);
    count.saturating_add(3).encode(&mut new);
    new.extend_from_slice(&data[reader.original_position()..]);
    if id == GLOBAL {
        for (mutable, value) in [(1, 0), (0, plan.image.start), (0, plan.image.end)] {
            new.extend_from_slice(&[I64, mutable]);
            ConstExpr::i64_const(value.cast_signed()).encode(&mut new);
        }
    } else {
        let names = [FREED_EXPORT, IMAGE_START_EXPORT, IMAGE_END_EXPORT];
        for (name, index) in names.into_iter().zip(scan.globals..) {
            name.encode(&mut new);
            new.push(KIND_GLOBAL);
            index.encode(&mut new);
        }
    }
    Ok(new)
}

/// Returns the instrumented bodies, by function index.
fn rewrite_bodies(scan: &ModuleScan<'_>, plan: &Plan) -> Result<BTreeMap<u32, Vec<u8>>> {
    let instrumentation = Instrumentation { counter: scan.globals, layout: plan.layout };
    let mut bodies = BTreeMap::new();
    for (&index, &role) in &plan.counted {
        let Some(old) = scan.body(index) else { continue };
        if let Some(new) = function_rewrite::rewrite(old, role, instrumentation)? {
            bodies.insert(index, new);
        }
    }
    Ok(bodies)
}

/// Rebuilds the code section, substituting the bodies in `new`.
fn code(data: &[u8], imported: u32, new: &BTreeMap<u32, Vec<u8>>) -> Result<Vec<u8>> {
    let mut reader = BinaryReader::new(data, 0);
    let count = reader.read_var_u32()?;
    let mut section = Vec::with_capacity(data.len() + new.len() * 512);
    count.encode(&mut section);
    for defined in 0..count {
        let start = reader.original_position();
        let length = reader.read_var_u32()? as usize;
        reader.read_bytes(length)?;
        match new.get(&(imported + defined)) {
            Some(body) => body.as_slice().encode(&mut section),
            None => section.extend_from_slice(&data[start..reader.original_position()]),
        }
    }
    Ok(section)
}
