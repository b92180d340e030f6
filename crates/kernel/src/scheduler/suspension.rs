//! Freezes the commands of a fleet while it is suspended with Ctrl-Z.
//!
//! The parent sends the command cell `SIGTSTP`, and later `SIGCONT`. If the cell simply stopped,
//! the running commands would continue beyond their balances.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::Cell;
use crate::error::Result;
use crate::process_tree::ProcessTree;

/// Interval at which a suspended cell checks whether to resume.
const RECHECK: Duration = Duration::from_millis(20);

static IS_SUSPENDED: AtomicBool = AtomicBool::new(false);

extern "C" fn on_signal(signal: libc::c_int) {
    IS_SUSPENDED.store(signal == libc::SIGTSTP, Relaxed);
}

/// Makes `SIGTSTP` and `SIGCONT` control [`Cell::wait_while_suspended`].
#[allow(unsafe_code)]
pub(super) fn handle_signals() {
    let signals = [libc::SIGTSTP, libc::SIGCONT];
    for signal in signals {
        // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
        // JUSTIFICATION: rustix has no stable way to install a signal handler.
        unsafe { libc::signal(signal, on_signal as *const () as libc::sighandler_t) };
    }
    crate::signal_mask::unblock(&signals);
}

impl Cell {
    /// Keeps all trees frozen until the fleet resumes or the parent exits.
    pub(super) fn wait_while_suspended(&mut self) -> Result<()> {
        if !IS_SUSPENDED.load(Relaxed) {
            return Ok(());
        }
        self.receive()?; // A command already runs while its `spawn` message is unread.
        self.thawed_trees().for_each(|tree| tree.set_running(false));
        self.wait_as_idle(|cell, _| {
            while IS_SUSPENDED.load(Relaxed) {
                if cell.socket.has_hung_up() {
                    return;
                }
                std::thread::sleep(RECHECK);
            }
            cell.thawed_trees().for_each(|tree| tree.set_running(true));
        });
        Ok(())
    }

    /// Returns the trees that the freezer schedules and has not frozen.
    fn thawed_trees(&self) -> impl Iterator<Item = &ProcessTree> {
        let trees = self.processes.iter().filter_map(|process| process.tree.as_ref());
        trees.filter(|tree| !tree.claim.is_frozen && tree.kernel_job.is_none())
    }
}
