//! Where a module's compiled code lies, and how a guest is made to call the host from there.

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ops::Range;
use std::sync::Arc;

use wasmtime::{AsContextMut, Func, Instance, Module};

use super::rewrite::HERE_EXPORT;
use crate::error::{KernelError, Result};

/// What the engine's record of an instance begins with, and that of a host function.
const INSTANCE: u32 = u32::from_le_bytes(*b"core");
const HOST_FUNCTION: u32 = u32::from_le_bytes(*b"ACHF");

/// The addresses of one module's code.
#[derive(Debug)]
pub struct Code {
    text: Range<usize>,
    /// Of the module's own functions, in order. What lies between them enters and leaves them.
    functions: Vec<Range<usize>>,
}

impl Code {
    /// Finds the code of a module that [`super::rewrite`] made.
    #[must_use]
    pub fn of(module: &Module) -> Self {
        let text = module.text();
        let start = text.as_ptr() as usize;
        let mut functions: Vec<_> = module
            .functions()
            .map(|function| start + function.offset..start + function.offset + function.len)
            .collect();
        functions.sort_unstable_by_key(|function| function.start);
        Self { text: start..start + text.len(), functions }
    }

    /// Whether `address` is in the module's compiled code, its own functions or what is between them.
    #[must_use]
    pub fn is_text(&self, address: usize) -> bool {
        self.text.contains(&address)
    }

    /// Whether `address` is in one of its own functions: from there the host can be called.
    #[must_use]
    pub fn contains(&self, address: usize) -> bool {
        let next = self.functions.partition_point(|function| function.start <= address);
        let function = next.checked_sub(1).and_then(|last| self.functions.get(last));
        function.is_some_and(|function| function.contains(&address))
    }
}

/// A call of a host function that does nothing, as one guest's code would make it.
#[derive(Debug)]
pub struct WayOut {
    code: Arc<Code>,
    /// Compiled with the module: leaves its code, and calls the host.
    call: usize,
    callee: usize,
    caller: usize,
}

/// The engine's record of a function, `VMFuncRef`.
#[repr(C)]
struct Record {
    from_host: usize,
    from_guest: usize,
    ty: u32,
    context: usize,
}

impl WayOut {
    /// Finds the way out of a guest that was instantiated from what [`super::rewrite`] made.
    ///
    /// # Errors
    /// [`KernelError::Engine`] when the engine does not keep functions as it is known to, or
    /// captures backtraces.
    pub fn find(
        mut store: impl AsContextMut<Data: 'static>,
        instance: &Instance,
        code: Arc<Code>,
    ) -> Result<Self> {
        // The trampoline records its caller as the last Wasm frame. During an interruption that is
        // the signal handler, which may have no frame pointer, so nothing may walk the stack.
        if store.as_context().engine().get_wasm_backtrace_max_frames() != 0 {
            return Err(broken("backtraces are enabled"));
        }
        let here = instance.get_func(&mut store, HERE_EXPORT);
        let here = here.ok_or_else(|| broken("no function that was added"))?.to_raw(&mut store);
        let host = Func::wrap(&mut store, || {}).to_raw(&mut store);
        // SAFETY: both point to the engine's records of functions of this store, which has them as
        // long as it lives; the engine's version is pinned, and what is read is checked.
        let (here, host) = unsafe { (record(here), record(host)) };
        if !code.contains(here.from_guest) {
            return Err(broken("a function that is not where its record says"));
        }
        if !code.is_text(host.from_guest) || code.contains(host.from_guest) {
            return Err(broken("no way from compiled code to the host"));
        }
        // SAFETY: the last word of a record is the address of what its function belongs to.
        let kinds = unsafe { [*(here.context as *const u32), *(host.context as *const u32)] };
        if kinds != [INSTANCE, HOST_FUNCTION] {
            return Err(broken("functions that belong to something else"));
        }
        let (callee, caller) = (host.context, here.context);
        Ok(Self { code, call: host.from_guest, callee, caller })
    }

    /// The guest's code.
    #[must_use]
    pub fn code(&self) -> &Code {
        &self.code
    }

    /// Calls the host.
    ///
    /// # Safety
    /// The guest runs on this thread, was interrupted in a function of its own, and goes on only when
    /// this has returned. Nothing on the stack above needs to be dropped: a guest that is ended here
    /// does not come back.
    pub(super) unsafe fn call(&self) {
        // SAFETY: compiled functions take two addresses in the first two registers of the system's
        // convention, and keep those registers that it wants kept.
        unsafe {
            let call: extern "C" fn(usize, usize) = std::mem::transmute(self.call);
            call(self.callee, self.caller);
        }
    }
}

unsafe fn record<'a>(function: *mut c_void) -> &'a Record {
    // SAFETY: the caller's.
    unsafe { &*function.cast::<Record>() }
}

fn broken(what: &str) -> KernelError {
    KernelError::Engine(format!(
        "timed metering does not know this engine's code ({what}); set metering = \"counted\""
    ))
}
