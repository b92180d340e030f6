//! The `idle` role: the main command of a job that exists only to be entered.

use std::{fs, io};

use nix::sys::signal::Signal;

/// At -1,000, the OOM killer could not end a job whose memory is full of files.
const OOM_SCORE_ADJ: &str = "-999";

/// Sleeps until the job is told to end.
pub(crate) fn run() -> io::Result<()> {
    let signals = Signal::SIGTERM | Signal::SIGINT;
    signals.thread_block()?;
    // Only root may do this. Commands that enter the job raise their own score in any case.
    let _ = fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ);
    signals.wait()?;
    Ok(())
}
