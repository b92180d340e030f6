//! Detects a module's allocator and its deallocation functions.
//!
//! `scan_module` gives a `Role` to each function whose name and signature are those of a known
//! `free` or `realloc`. `ModuleScan::plan` then selects the ones to instrument. A function that is
//! not told its block's size needs a `Layout`, which says how the allocator records that size.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use wasmparser::{
    BinaryReaderError, DataKind, ExternalKind, FuncType, FunctionBody, KnownCustom, Name, Operator,
    Parser, Payload, TypeRef, ValType,
};

use super::block_size::Layout;

type Result<T> = std::result::Result<T, BinaryReaderError>;

/// Exports a module may have; three are added (the parser's own limit is one million).
const EXPORTS_MAX: u32 = 999_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SizeSource {
    /// A parameter of the function.
    Parameter(u32),
    /// The allocator's metadata for the block.
    Block,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Frees the block at its first parameter.
    Free(SizeSource),
    /// Changes the size of the block at its first parameter to its parameter `new_size`.
    Realloc { old_size: SizeSource, new_size: u32 },
}

impl Role {
    fn is_free(self) -> bool {
        matches!(self, Self::Free(_))
    }

    fn needs_block_size(self) -> bool {
        matches!(
            self,
            Self::Free(SizeSource::Block) | Self::Realloc { old_size: SizeSource::Block, .. }
        )
    }

    pub(super) fn params(self) -> u32 {
        match self {
            Self::Free(SizeSource::Block) => 1,
            Self::Realloc { old_size: SizeSource::Block, .. } => 2,
            Self::Free(SizeSource::Parameter(_)) => 3,
            Self::Realloc { old_size: SizeSource::Parameter(_), .. } => 4,
        }
    }

    fn fits(self, ty: &FuncType) -> bool {
        let all = ty.params().iter().chain(ty.results());
        ty.params().len() == self.params() as usize
            && ty.results().len() == usize::from(!self.is_free())
            && all.copied().all(|ty| ty == ValType::I32)
    }
}

const FREE: Role = Role::Free(SizeSource::Block);
const REALLOC: Role = Role::Realloc { old_size: SizeSource::Block, new_size: 1 };
const SIZED_FREE: Role = Role::Free(SizeSource::Parameter(1));
const SIZED_REALLOC: Role = Role::Realloc { old_size: SizeSource::Parameter(1), new_size: 3 };

/// Maps a function name to its role, and to a header layout if the name is unique to one allocator.
fn role_of(name: &str) -> Option<(Role, Option<Layout>)> {
    let known = match name {
        "free" | "dlfree" | "__libc_free" | "emscripten_builtin_free" => (FREE, None),
        "realloc" | "dlrealloc" | "__libc_realloc" | "emscripten_builtin_realloc" => {
            (REALLOC, None)
        }
        // Symbol names in Zig's libc.
        "c.malloc.free" => (FREE, Some(Layout::Zig)),
        "c.malloc.realloc" => (REALLOC, Some(Layout::Zig)),
        "emmalloc_free" => (FREE, Some(Layout::Emmalloc)),
        "emmalloc_realloc" => (REALLOC, Some(Layout::Emmalloc)),
        "__free" | "~lib/rt/tlsf/__free" => (FREE, Some(Layout::AssemblyScript)),
        "__realloc" | "~lib/rt/tlsf/__realloc" => (REALLOC, Some(Layout::AssemblyScript)),
        "cabi_realloc" | "canonical_abi_realloc" => (SIZED_REALLOC, None),
        "__wbindgen_free" => (SIZED_FREE, None),
        _ => match rust_name(name)? {
            "__rust_dealloc" | "__rdl_dealloc" | "__rg_dealloc" => (SIZED_FREE, None),
            "__rust_realloc" | "__rdl_realloc" | "__rg_realloc" => (SIZED_REALLOC, None),
            _ => return None,
        },
    };
    Some(known)
}

/// The last part of a Rust symbol: plain, demangled, or mangled (`_R…14___rust_dealloc`).
fn rust_name(name: &str) -> Option<&str> {
    let last = name.rsplit("::").next().unwrap_or(name);
    if last.starts_with("__r") {
        return Some(last);
    }
    let at = if name.starts_with("_R") { name.rfind("__r")? } else { return None };
    name.get(at..)
}

#[derive(Debug, Default)]
pub(super) struct ModuleScan<'a> {
    types: Vec<FuncType>,
    /// The number of imported functions, whose indices precede those of the defined ones.
    imported: u32,
    /// Types of the functions defined.
    functions: Vec<u32>,
    /// Globals defined; none can be imported.
    pub(super) globals: u32,
    has_memory: bool,
    exports: u32,
    /// Address range spanned by the active data segments. `None` if an offset is not a constant.
    image: Option<Range<u64>>,
    roles: BTreeMap<u32, (Role, String)>,
    named_layouts: BTreeMap<u32, Layout>,
    usable_size: Option<u32>,
    bodies: BTreeMap<u32, FunctionBody<'a>>,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// Roles of the functions to instrument, by function index.
    pub(super) counted: BTreeMap<u32, Role>,
    /// How to find a block's size when it is not passed as an argument.
    pub(super) layout: Option<Layout>,
    /// Address range of the initial memory data.
    pub(super) image: Range<u64>,
}

pub(super) fn scan_module(wasm: &[u8]) -> Result<ModuleScan<'_>> {
    let mut scan = ModuleScan { image: Some(0..0), ..ModuleScan::default() };
    let mut next_body = 0;
    for payload in Parser::new(0).parse_all(wasm) {
        match payload? {
            Payload::CodeSectionEntry(body) => {
                // Keep all bodies for now, because the name section comes last.
                scan.bodies.insert(scan.imported + next_body, body);
                next_body += 1;
            }
            other => scan.record_payload(other)?,
        }
    }
    let roles = &scan.roles;
    scan.bodies.retain(|index, _| roles.contains_key(index));
    Ok(scan)
}

impl<'a> ModuleScan<'a> {
    fn record_payload(&mut self, payload: Payload<'a>) -> Result<()> {
        match payload {
            Payload::TypeSection(section) => {
                for ty in section.into_iter_err_on_gc_types() {
                    self.types.push(ty?);
                }
            }
            Payload::ImportSection(section) => {
                for import in section.into_imports() {
                    let import = import?;
                    self.imported += u32::from(matches!(import.ty, TypeRef::Func(_)));
                }
            }
            Payload::FunctionSection(section) => {
                self.functions = section.into_iter().collect::<Result<_>>()?;
            }
            Payload::MemorySection(section) => self.has_memory = section.count() > 0,
            Payload::GlobalSection(section) => self.globals = section.count(),
            Payload::ExportSection(section) => {
                self.exports = section.count();
                for export in section {
                    let export = export?;
                    if export.kind == ExternalKind::Func {
                        self.name(export.index, export.name);
                    }
                }
            }
            Payload::DataSection(section) => {
                for data in section {
                    self.record_data(&data?);
                }
            }
            Payload::CustomSection(section) => {
                if let KnownCustom::Name(names) = section.as_known() {
                    self.read_names(names);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn record_data(&mut self, data: &wasmparser::Data<'_>) {
        let DataKind::Active { offset_expr, .. } = &data.kind else { return };
        let mut operators = offset_expr.get_operators_reader();
        let offset = match (operators.read(), operators.read()) {
            (Ok(Operator::I32Const { value }), Ok(Operator::End)) => Some(value.cast_unsigned()),
            _ => None,
        };
        if data.data.is_empty() {
            return;
        }
        self.image = self.image.take().zip(offset).map(|(image, offset)| {
            let start = u64::from(offset);
            let end = start + data.data.len() as u64;
            if image.is_empty() { start..end } else { image.start.min(start)..image.end.max(end) }
        });
    }

    /// Reads function names, stopping at the first error. A corrupt name section does not
    /// invalidate a module.
    fn read_names(&mut self, names: wasmparser::NameSectionReader<'_>) {
        for subsection in names {
            let Ok(subsection) = subsection else { return };
            let Name::Function(functions) = subsection else { continue };
            for naming in functions {
                let Ok(naming) = naming else { return };
                self.name(naming.index, naming.name);
            }
        }
    }

    fn name(&mut self, index: u32, name: &str) {
        let defined = index.checked_sub(self.imported).map(|defined| defined as usize);
        let ty = defined.and_then(|defined| self.functions.get(defined));
        let Some(ty) = ty.and_then(|&ty| self.types.get(ty as usize)) else { return };
        let is_size = ty.params() == [ValType::I32] && ty.results() == [ValType::I32];
        if matches!(name, "malloc_usable_size" | "c.malloc.malloc_usable_size") && is_size {
            self.usable_size.get_or_insert(index);
        }
        let Some((role, layout)) = role_of(name) else { return };
        if role.fits(ty) {
            self.roles.entry(index).or_insert_with(|| (role, name.to_owned()));
            if let Some(layout) = layout {
                self.named_layouts.entry(index).or_insert(layout);
            }
        }
    }

    /// Returns the instrumentation plan, or `None` to leave the module unchanged.
    pub(super) fn plan(&self) -> Option<Plan> {
        if !self.has_memory || self.exports > EXPORTS_MAX {
            return None;
        }
        let layout = self.layout();
        let mut counted = BTreeMap::new();
        for (&index, (role, _)) in &self.roles {
            let sized = !role.needs_block_size() || layout.is_some();
            if sized && !self.is_wrapper(index, *role) {
                counted.insert(index, *role);
            }
        }
        // With non-constant segment offsets, any page may contain initial data.
        let image = self.image.clone().unwrap_or(0..u64::MAX);
        Some(Plan { counted, layout, image })
    }

    fn layout(&self) -> Option<Layout> {
        let needs_size =
            |index: &u32| self.roles.get(index).is_some_and(|(role, _)| role.needs_block_size());
        let named = self.named_layouts.iter().find(|(index, _)| needs_size(index));
        let named = named.map(|(_, &layout)| layout);
        let detected = || {
            let bodies = self.bodies.iter().filter(|(index, _)| needs_size(index));
            bodies.filter_map(|(_, body)| Layout::detect(body)).next()
        };
        named.or_else(detected).or(self.usable_size.map(Layout::UsableSize))
    }

    /// Returns whether a function delegates to another with the same role, which is instrumented
    /// instead.
    fn is_wrapper(&self, index: u32, role: Role) -> bool {
        let Some(body) = self.bodies.get(&index) else { return true };
        callees(body).is_ok_and(|callees| {
            callees.iter().any(|callee| {
                let other = self.roles.get(callee);
                *callee != index && other.is_some_and(|(kind, _)| kind.is_free() == role.is_free())
            })
        })
    }

    pub(super) fn name_of(&self, index: u32) -> String {
        self.roles.get(&index).map(|(_, name)| name.clone()).unwrap_or_default()
    }

    pub(super) fn body(&self, index: u32) -> Option<&FunctionBody<'a>> {
        self.bodies.get(&index)
    }

    pub(super) fn imported(&self) -> u32 {
        self.imported
    }
}

fn callees(body: &FunctionBody<'_>) -> Result<BTreeSet<u32>> {
    let mut callees = BTreeSet::new();
    for operator in body.get_operators_reader()? {
        if let Operator::Call { function_index } | Operator::ReturnCall { function_index } =
            operator?
        {
            callees.insert(function_index);
        }
    }
    Ok(callees)
}
