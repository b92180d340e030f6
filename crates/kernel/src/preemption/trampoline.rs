//! Locates a module's machine code and the trampoline used to inject a host call into it.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ops::Range;
use std::sync::Arc;

use wasmtime::{AsContextMut, Func, Instance, Module};

use super::rewrite::PROBE_EXPORT;
use crate::error::{KernelError, Result};

/// Magic numbers at the start of wasmtime's instance context and host function context.
const INSTANCE_MAGIC: u32 = u32::from_le_bytes(*b"core");
const HOST_FUNCTION_MAGIC: u32 = u32::from_le_bytes(*b"ACHF");

/// Address ranges of one module's machine code.
#[derive(Debug)]
pub struct CodeRanges {
    text: Range<usize>,
    /// Sorted ranges of the Wasm functions. The gaps contain entry and exit trampolines.
    functions: Vec<Range<usize>>,
}

impl CodeRanges {
    /// Collects the code ranges of a module produced by [`super::rewrite`].
    #[must_use]
    pub fn new(module: &Module) -> Self {
        let text = module.text();
        let start = text.as_ptr() as usize;
        let mut functions: Vec<_> = module
            .functions()
            .map(|function| start + function.offset..start + function.offset + function.len)
            .collect();
        functions.sort_unstable_by_key(|function| function.start);
        Self { text: start..start + text.len(), functions }
    }

    /// Returns whether `address` is in the module's text section, including trampolines.
    #[must_use]
    pub fn is_text(&self, address: usize) -> bool {
        self.text.contains(&address)
    }

    /// Returns whether `address` is in a Wasm function, where a host call can be injected.
    #[must_use]
    pub fn contains(&self, address: usize) -> bool {
        let next = self.functions.partition_point(|function| function.start <= address);
        let function = next.checked_sub(1).and_then(|last| self.functions.get(last));
        function.is_some_and(|function| function.contains(&address))
    }
}

/// Calls a no-op host function exactly as the guest's compiled code would.
#[derive(Debug)]
pub struct Trampoline {
    code: Arc<CodeRanges>,
    /// Address of the Wasm-to-host trampoline compiled with the module.
    call: usize,
    callee: usize,
    caller: usize,
}

/// Mirrors the layout of wasmtime's `VMFuncRef`.
#[repr(C)]
struct VmFuncRef {
    array_call: usize,
    wasm_call: usize,
    ty: u32,
    context: usize,
}

impl Trampoline {
    /// Locates the trampoline for an instance of a module produced by [`super::rewrite`].
    ///
    /// # Errors
    /// [`KernelError::Engine`] if wasmtime's internal layout is not as expected or backtraces are
    /// enabled.
    pub fn find(
        mut store: impl AsContextMut<Data: 'static>,
        instance: &Instance,
        code: Arc<CodeRanges>,
    ) -> Result<Self> {
        // The trampoline records its caller as the last Wasm frame. During an interruption that is
        // the signal handler, which may have no frame pointer, so nothing may walk the stack.
        if store.as_context().engine().get_wasm_backtrace_max_frames() != 0 {
            return Err(unsupported_engine("backtraces are enabled"));
        }
        let probe = instance.get_func(&mut store, PROBE_EXPORT);
        let probe = probe
            .ok_or_else(|| unsupported_engine("no function that was added"))?
            .to_raw(&mut store);
        let host = Func::wrap(&mut store, || {}).to_raw(&mut store);
        // SAFETY: both pointers refer to `VMFuncRef`s that this store owns for its whole lifetime.
        // The wasmtime version is pinned, and the values read are validated below.
        let (probe, host) = unsafe { (func_ref(probe), func_ref(host)) };
        if !code.contains(probe.wasm_call) {
            return Err(unsupported_engine("a function that is not where its record says"));
        }
        if !code.is_text(host.wasm_call) || code.contains(host.wasm_call) {
            return Err(unsupported_engine("no way from compiled code to the host"));
        }
        // SAFETY: the last word of a `VMFuncRef` points to the function's context.
        let magics = unsafe { [*(probe.context as *const u32), *(host.context as *const u32)] };
        if magics != [INSTANCE_MAGIC, HOST_FUNCTION_MAGIC] {
            return Err(unsupported_engine("functions that belong to something else"));
        }
        let (callee, caller) = (host.context, probe.context);
        Ok(Self { code, call: host.wasm_call, callee, caller })
    }

    /// Returns the address ranges of the guest's code.
    #[must_use]
    pub fn code(&self) -> &CodeRanges {
        &self.code
    }

    /// Calls the host on behalf of the interrupted guest.
    ///
    /// # Safety
    /// The guest must be running on this thread, must have been interrupted in one of its Wasm
    /// functions, and must not resume until this returns. No calling frame may need dropping,
    /// because this call does not return if the guest is killed.
    pub(super) unsafe fn call(&self) {
        // SAFETY: compiled functions take two context pointers in the first two argument registers
        // of the C calling convention and preserve its callee-saved registers.
        unsafe {
            let call: extern "C" fn(usize, usize) = std::mem::transmute(self.call);
            call(self.callee, self.caller);
        }
    }
}

unsafe fn func_ref<'a>(function: *mut c_void) -> &'a VmFuncRef {
    // SAFETY: the caller guarantees that `function` points to a live `VMFuncRef`.
    unsafe { &*function.cast::<VmFuncRef>() }
}

fn unsupported_engine(what: &str) -> KernelError {
    KernelError::Engine(format!(
        "timed metering does not know this engine's code ({what}); set metering = \"counted\""
    ))
}
