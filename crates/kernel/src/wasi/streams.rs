//! Blocking and broken-pipe handling for stdio.

use wasmtime::Caller;

use super::context::WasiContext;
use super::descriptors::Descriptor;
use super::process::Exit;
use super::{WasiView, limits};
use crate::guest_suspend::Pause;

/// The exit code that shells report for a process killed by `SIGPIPE`.
const SIGPIPE_EXIT: u32 = 128 + 13;

/// Waits until `fd` is readable. Regular files always are.
pub(super) async fn await_input<T: WasiView>(caller: &mut Caller<'_, T>, fd: u32) {
    let must_wait = |wasi: &mut WasiContext| {
        matches!(wasi.descriptors.get(fd), Ok(Descriptor::Stdin)) && !wasi.stdin.is_ready()
    };
    await_while(caller, Pause::Input { guest_ns: u64::MAX }, must_wait).await;
}

pub(super) fn is_output<T: WasiView>(caller: &mut Caller<'_, T>, fd: u32) -> bool {
    matches!(caller.data_mut().wasi().descriptors.get(fd), Ok(Descriptor::Output(_)))
}

pub(super) async fn await_output_space<T: WasiView>(caller: &mut Caller<'_, T>) {
    await_while(caller, Pause::OutputFull, |wasi| wasi.output.is_full()).await;
}

async fn await_while<T: WasiView>(
    caller: &mut Caller<'_, T>,
    pause: Pause,
    must_wait: impl Fn(&mut WasiContext) -> bool,
) {
    if !must_wait(caller.data_mut().wasi()) {
        return;
    }
    T::before_wait(caller);
    // A killed guest's clock reads `u64::MAX`, which ends the wait.
    while must_wait(caller.data_mut().wasi()) && caller.data_mut().monotonic_ns() < u64::MAX {
        let pause = caller.data_mut().pause(pause);
        pause.await;
    }
}

/// Terminates a guest that keeps writing to a closed stream.
pub(super) fn check_broken_pipe<T: WasiView>(caller: &mut Caller<'_, T>) -> wasmtime::Result<()> {
    if caller.data_mut().wasi().broken_writes < limits::BROKEN_WRITES_MAX {
        return Ok(());
    }
    Err(wasmtime::Error::new(Exit(SIGPIPE_EXIT)))
}
