//! Process exit: bills final usage, closes the purse and flushes pending events and output.

use std::sync::atomic::Ordering::Relaxed;

use super::Cell;
use super::tree_erasure::final_tax_credits;
use crate::control_messages::{CellEvent, ExitStatus};
use crate::error::{KernelError, Result};
use crate::guest::{self, GuestExit, GuestResult};
use crate::inference::Inference;
use crate::memory_pages::PAGE_BYTES;
use crate::outbound_requests::{Request, RequestPayload, RequestState};
use crate::process::ProcessState;
use crate::purse::{PPM, bond_credits};

impl Cell {
    pub(super) fn terminate_bankrupt(&mut self, index: usize) -> Result<()> {
        let process = &self.processes[index];
        let billing = process.shared.billing();
        let (unpaid, runway) = (billing.rent_unpaid, billing.rent.runway());
        let kib = billing.rent.resident_bytes() >> 10;
        let tree_due = process.tree.as_ref().map_or(0, |tree| tree.tax_due_credits);
        let (tax_unpaid, tax) = (billing.tax_unpaid + tree_due, billing.tax);
        drop(billing);
        let reason = if tree_due > 0 || (tax_unpaid > 0 && unpaid == 0) {
            format!(
                "ran out of credits for the erasure tax ({} KiB freed and {} KiB discarded at 4 \
                 credits per KiB; {} credits short)",
                format_thousands(tax.freed_bytes() >> 10),
                format_thousands(tax.discarded_bytes() >> 10),
                format_thousands(tax_unpaid),
            )
        } else {
            format!(
                "ran out of credits for memory rent ({} KiB costs {} credits/s; {} {} short)",
                format_thousands(kib),
                format_thousands(runway),
                format_thousands(unpaid),
                if unpaid == 1 { "credit" } else { "credits" },
            )
        };
        self.terminate(index, ExitStatus::new("bankrupt", "budget_exhausted", reason))
    }

    /// Terminates a process. The guest executes no further instructions.
    pub(super) fn terminate(&mut self, index: usize, status: ExitStatus) -> Result<()> {
        if self.processes[index].has_exited() {
            return Ok(());
        }
        self.dequeue_process(index);
        let account = self.processes[index].account;
        self.refresh_bid(account)?;
        let process = &mut self.processes[index];
        process.shared.kill.store(true, Relaxed);
        let end = process.guest.take().and_then(guest::end);
        let (pages, unsupported) = match end {
            Some(end) => (Some(end.pages_erased), end.unsupported),
            None => (None, Vec::new()),
        };
        self.settle_exit(index, pages, status, unsupported)
    }

    /// Handles a guest that exited or trapped on its own.
    pub(super) fn finish(&mut self, index: usize, end: GuestResult) -> Result<()> {
        let status = match end.exit {
            GuestExit::Exited(code) => {
                let reason = format!("it exited with code {code}");
                ExitStatus {
                    exit_code: Some(code),
                    ..ExitStatus::new("finished", "exited", reason)
                }
            }
            GuestExit::Killed => {
                ExitStatus::new("killed", "kill_requested", "terminated by the scheduler")
            }
            GuestExit::Trapped(why) => ExitStatus::new("trapped", "trap", why),
            GuestExit::OutOfMemory(why) => {
                let reason = format!("aborted after reaching its memory limit ({why})");
                ExitStatus::new("out_of_memory", "memory_max", reason)
            }
            GuestExit::CannotPayMemory(why) => {
                let reason = format!(
                    "aborted because it could not afford the deposit for more memory ({why})"
                );
                ExitStatus::new("bankrupt", "budget_exhausted", reason)
            }
        };
        self.processes[index].guest = None;
        self.settle_exit(index, Some(end.pages_erased), status, end.unsupported)
    }

    /// Charges the final rent and erasure tax, refunds the remaining bond and balance, and reports
    /// the exit.
    fn settle_exit(
        &mut self,
        index: usize,
        pages: Option<u64>,
        status: ExitStatus,
        unsupported: Vec<String>,
    ) -> Result<()> {
        let now = self.clock.now_ns();
        if let Some(tree) = &self.processes[index].tree {
            if tree.claim.wanted > 0 {
                self.freeze_tree(index);
            }
            self.detach_kernel_job(index);
            self.bill_final_cpu_time(index);
        } else {
            self.record_final_fuel(index);
        }
        let process = &mut self.processes[index];
        let mut billing = process.shared.billing();
        let inner = &mut *billing;
        inner.questions.close(&mut inner.purse);
        billing.pay_rent(now);
        process.shared.pay_tax(&mut billing);
        let pages = pages.unwrap_or_else(|| billing.purse.bond / bond_credits(PAGE_BYTES as u64));
        billing.purse.settle_bond(pages.saturating_mul(bond_credits(PAGE_BYTES as u64)));
        let mut erased_bytes = pages.saturating_mul(PAGE_BYTES as u64);
        if let Some(tree) = &process.tree {
            erased_bytes = tree.held_bytes;
            billing.tax_unpaid += billing.purse.pay_tax(final_tax_credits(tree));
        }
        billing.purse.refund();
        billing.rent.set_resident(0);
        let conserved = billing.purse.is_conserved();
        drop(billing);
        process.meters.erased_bits = erased_bytes.saturating_mul(8);
        process.state = ProcessState::Exited;
        process.died_ns = now;
        process.pending_start = None;
        let pid = process.pid;
        if !conserved {
            return Err(KernelError::Bug(format!("process {pid} lost money at its death")));
        }
        self.collect_events(index);
        self.take_output(index);
        self.release_entry(index);
        self.totals.mix(u64::from(pid) << 32 | 0xdead);
        self.events.push(CellEvent::Died { pid, t_ns: now, status, unsupported });
        Ok(())
    }

    /// Records usage since the last settlement, such as unwinding. No settlement follows, so it is
    /// not charged.
    fn record_final_fuel(&mut self, index: usize) {
        let process = &mut self.processes[index];
        process.meters.fuel = process.shared.fuel.load(Relaxed);
        process.meters.calls = process.shared.calls.load(Relaxed);
        process.meters.bytes = process.shared.bytes.load(Relaxed);
    }

    /// Charges a process tree for CPU time since its last settlement, up to its balance.
    fn bill_final_cpu_time(&mut self, index: usize) {
        let Some(tree) = self.processes[index].tree.as_mut() else { return };
        tree.sample();
        let ns = tree.take_used_ns() + std::mem::take(&mut tree.unpaid_ns);
        self.charge_tree_time(index, ns, PPM);
    }

    /// Publishes an exited process's final record and frees its process table entry.
    pub(super) fn release_entry(&mut self, index: usize) {
        self.set_short_task_ns(index, 0);
        self.publish(index);
        self.alive.retain(|&other| other != index);
        let process = &mut self.processes[index];
        // Close its files and socket now instead of when the entry is reused.
        (process.tree, process.relay, process.blocked_on) = (None, None, None);
        self.by_pid.remove(&process.pid);
        self.free.push(index);
    }

    /// Moves results, beliefs, transfers and requests of a process into the next report.
    pub(super) fn collect_events(&mut self, index: usize) {
        let process = &mut self.processes[index];
        let pid = process.pid;
        let mut billing = process.shared.billing();
        billing.report_bytes = 0;
        for (line, staked) in billing.reports.drain(..) {
            process.meters.reports += 1;
            self.events.push(CellEvent::Report { pid, line, staked });
        }
        let energy_uj = process.meters.energy_uj;
        for block in billing.questions.take_blocks() {
            self.events.push(CellEvent::Beliefs {
                pid,
                question: block.question,
                start: block.start,
                believed: block.believed,
                bits_q32: block.bits_q32,
                lost: block.lost,
                energy_uj,
                own: block.own,
                public: block.public,
            });
        }
        for (question, why, count) in billing.questions.take_rejections() {
            let why = why.to_owned();
            self.events.push(CellEvent::Disbelieved { pid, question, why, count });
        }
        for (to, credits) in billing.transfers.drain(..) {
            self.events.push(CellEvent::Transfer { pid, to, credits });
        }
        if let Some(Request { id, credits, state, .. }) = &mut billing.request
            && matches!(state, RequestState::Queued(_))
            && let RequestState::Queued(payload) = std::mem::replace(state, RequestState::Sent)
        {
            let (id, credits) = (*id, *credits);
            self.events.push(match payload {
                RequestPayload::Outbound(data) => CellEvent::Request { pid, id, credits, data },
                RequestPayload::Inference(Inference {
                    call,
                    number,
                    tier,
                    model,
                    price_ppm,
                    data,
                }) => CellEvent::Inference {
                    pid,
                    id,
                    credits,
                    price_ppm,
                    call,
                    number,
                    tier,
                    model,
                    data,
                },
            });
        }
    }
}

fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::format_thousands;

    #[test]
    fn formats_thousands_separators() {
        assert_eq!(format_thousands(7), "7");
        assert_eq!(format_thousands(999), "999");
        assert_eq!(format_thousands(1_000), "1,000");
        assert_eq!(format_thousands(12_345_678), "12,345,678");
    }
}
