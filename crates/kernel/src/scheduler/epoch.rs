//! Epoch reports and cell shutdown.

use super::Cell;
use crate::control_messages::{EpochReport, ExitStatus, REPORT_EVENT_BYTES, encode};
use crate::control_socket::BACKLOG_BYTES_MAX;
use crate::error::Result;

/// Report interval of a daemon's cell while it has no processes, or only sleeping trees, in ns.
const IDLE_REPORT_NS: u64 = 1_000_000_000;

/// The time of the last epoch report, and the CPU time of processes that it included, in ns.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reported {
    at_ns: u64,
    slice_ns: u64,
}

impl Cell {
    /// Returns the first end of an epoch that is not before `ns`.
    pub(super) fn epoch_end_ns(&self, ns: u64) -> u64 {
        let epochs = ns.saturating_sub(self.next_epoch_ns).div_ceil(self.config.epoch_ns);
        self.next_epoch_ns.saturating_add(epochs.saturating_mul(self.config.epoch_ns))
    }

    /// Sends the epoch report. In deterministic mode, also waits for the parent's barrier.
    pub(super) fn end_epoch(&mut self, now: u64) -> Result<()> {
        self.epoch += 1;
        self.next_epoch_ns = match now.saturating_sub(self.next_epoch_ns) {
            // Keep epochs on a fixed schedule and skip any that were missed.
            late if !self.clock.is_virtual() => {
                let missed = late / self.config.epoch_ns;
                self.next_epoch_ns + (missed + 1) * self.config.epoch_ns
            }
            _ => self.next_epoch_ns + self.config.epoch_ns,
        };
        if self.config.dozes && self.alive.is_empty() && self.events.is_empty() {
            // A longer epoch does not delay new processes: spawn messages are handled immediately.
            self.next_epoch_ns = self.next_epoch_ns.max(now.saturating_add(IDLE_REPORT_NS));
        }
        self.collect_from_guests();
        self.poll_stdio()?;
        // A report wakes the parent, which costs more than a quiet epoch itself.
        let is_quiet = self.config.dozes
            && self.config.is_command_cell()
            && self.events.is_empty()
            && self.totals.slice_ns == self.reported.slice_ns;
        if !is_quiet || now >= self.reported.at_ns + IDLE_REPORT_NS {
            self.reported = Reported { at_ns: now, slice_ns: self.totals.slice_ns };
            self.send_report(false);
        }
        if self.clock.is_virtual() {
            self.await_barrier()?;
        } else {
            self.socket.flush();
        }
        Ok(())
    }

    fn collect_from_guests(&mut self) {
        let mut callers = std::mem::take(&mut self.callers);
        // Report in spawn order, regardless of which process ran first.
        callers.sort_unstable_by_key(|&index| self.processes[index].pid);
        callers.dedup();
        // If the parent falls behind, leave guest data in its bounded queues, which then reject
        // results and block writers. Exit and payment events are still sent.
        let (can_send_events, can_send_output) =
            (self.socket.backlog() <= BACKLOG_BYTES_MAX, self.can_send_output());
        callers.retain(|&index| {
            // An exited process was already flushed on exit.
            if self.processes[index].has_exited() {
                return false;
            }
            if can_send_events {
                self.collect_events(index);
            }
            if can_send_output {
                self.take_output(index);
            }
            let still_pending = !(can_send_events && can_send_output);
            self.processes[index].made_host_calls = still_pending;
            still_pending
        });
        self.callers = callers;
    }

    pub(super) fn send_report(&mut self, last: bool) {
        let report = self.report(last);
        if report.price_mean_ppm > 0 {
            self.shared.set_price_ppm(report.price_mean_ppm);
        }
        self.send_chunked(report);
    }

    pub(super) fn send_chunked(&mut self, mut report: EpochReport) {
        let (is_last, is_partial) = (report.last, report.more);
        // Split the events across several reports to bound the frame size.
        let mut rest = std::mem::take(&mut report.events).into_iter().peekable();
        loop {
            let mut bytes = 0;
            while let Some(event) = rest.next_if(|event| {
                bytes += event.size();
                bytes <= REPORT_EVENT_BYTES || report.events.is_empty()
            }) {
                report.events.push(event);
            }
            let is_final_chunk = rest.peek().is_none();
            report.more = is_partial || !is_final_chunk;
            report.last = is_last && is_final_chunk;
            self.socket.send(&encode(&report));
            if is_final_chunk {
                return;
            }
            report.events.clear();
        }
    }

    /// Terminates all processes and sends the final report.
    pub(super) fn stop(&mut self, status: &ExitStatus) -> Result<()> {
        for index in self.alive.clone() {
            self.terminate(index, status.clone())?;
        }
        self.epoch += 1;
        let now = self.clock.now_ns();
        self.record_overhead(now);
        self.send_report(true);
        // No timeout: a suspended parent eventually resumes, and one that exits closes the socket.
        while self.socket.backlog() > 0 && !self.socket.is_closed() {
            self.socket.wait(1_000_000_000, &[]);
            self.socket.flush();
        }
        Ok(())
    }
}
