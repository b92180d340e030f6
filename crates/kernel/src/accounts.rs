//! Per-account run queues and bid calculation. All processes of an account share one bid.

use std::collections::BTreeSet;

use maxwell_market::{BidderId, QUALITY_PPM_MIN};

use crate::purse::PPM;

/// An account's run queue and auction state on this cell.
#[derive(Debug)]
pub struct Account {
    /// The account's bidder ID in the auction.
    pub bidder: BidderId,
    /// The next process to run, as `(energy_uj, index)`: the runnable one that used the least
    /// energy.
    head: Option<(u64, usize)>,
    /// The remaining runnable processes. Separate from `head` so that the common single-process
    /// account needs no tree.
    others: BTreeSet<(u64, usize)>,
    spendable: u64,
    /// The factor by which the auction multiplies this account's bids, in ppm. The engine sets it.
    pub quality_ppm: u64,
    /// Weight of the current bid, in ppm of `quality_ppm`.
    pub weight_ppm: u64,
    /// Total spendable credits of the runnable jobs in the BPF scheduler, at the last poll.
    pub kernel_credits: u64,
}

impl Account {
    /// Creates an account with an empty run queue.
    #[must_use]
    pub fn new(bidder: BidderId, quality_ppm: u64) -> Self {
        let (head, others) = (None, BTreeSet::new());
        Self { bidder, head, others, spendable: 0, quality_ppm, weight_ppm: PPM, kernel_credits: 0 }
    }

    /// Returns the weighted quality that the auction applies to the current bid, in ppm.
    #[must_use]
    pub fn effective_quality_ppm(&self) -> u64 {
        weighted_quality_ppm(self.quality_ppm, self.weight_ppm)
    }

    /// Enqueues a runnable process that has used `energy_uj` and can spend `credits`.
    pub fn enqueue(&mut self, process: usize, energy_uj: u64, credits: u64) {
        let entry = (energy_uj, process);
        let is_new = match self.head {
            None => self.head.replace(entry).is_none(),
            Some(head) if head == entry => false,
            Some(head) if entry < head => {
                self.head = Some(entry);
                self.others.insert(head)
            }
            Some(_) => self.others.insert(entry),
        };
        if is_new {
            self.spendable = self.spendable.saturating_add(credits);
        }
    }

    /// Dequeues a process. `energy_uj` and `credits` must be the values it was enqueued with.
    pub fn dequeue(&mut self, process: usize, energy_uj: u64, credits: u64) {
        let entry = (energy_uj, process);
        let was_queued = if self.head == Some(entry) {
            self.head = self.others.pop_first();
            true
        } else {
            self.others.remove(&entry)
        };
        if was_queued {
            self.spendable = self.spendable.saturating_sub(credits);
        }
    }

    /// Returns the next process to run: the one that has used the least energy.
    #[must_use]
    pub fn head(&self) -> Option<usize> {
        self.head.map(|(_, process)| process)
    }

    /// Returns the total spendable credits of the queued processes.
    #[must_use]
    pub fn spendable(&self) -> u64 {
        self.spendable
    }

    /// Returns the number of queued processes.
    #[must_use]
    pub fn len(&self) -> usize {
        usize::from(self.head.is_some()) + self.others.len()
    }

    /// Returns whether the run queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.head.is_none()
    }
}

/// Applies a bid's weight to an account's quality.
#[must_use]
pub fn weighted_quality_ppm(quality_ppm: u64, weight_ppm: u64) -> u64 {
    let weighted = u128::from(quality_ppm) * u128::from(weight_ppm);
    u64::try_from(weighted / u128::from(PPM)).unwrap_or(u64::MAX).max(QUALITY_PPM_MIN)
}

/// Inputs to the bid calculation. The *head* process is the account's next to run.
#[derive(Clone, Copy, Debug)]
pub struct BidInputs {
    /// Explicit bid, ppm.
    pub explicit_ppm: Option<u64>,
    /// The factor by which the head process scales its automatic bid, in thousandths.
    pub urgency_millis: u32,
    /// Configured urgency of the head process, before any change by the guest, in thousandths.
    pub base_urgency_millis: u32,
    /// Spendable credits of the account.
    pub account_credits: u64,
    /// Spendable credits of the head process.
    pub head_credits: u64,
    /// Energy over which the head process spreads its budget, in µJ.
    pub horizon_uj: u64,
    /// Estimated energy of the head process's next quantum, in µJ.
    pub quantum_uj: u64,
    /// Lowest accepted bid, ppm.
    pub floor_ppm: u64,
}

/// The bid and weight with which an account enters the auction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bid {
    /// Bid price, in ppm.
    pub ppm: u64,
    /// Weight in ppm of the account's quality. Below one only if the process lowered its urgency.
    pub weight_ppm: u64,
}

/// Computes an account's bid.
///
/// The automatic (proxy) bid is `max(floor, min(urgency * account_credits / horizon, head_credits /
/// quantum))`. An explicit bid is capped by the head process's purse and may be below the floor.
///
/// If a process lowered its urgency and its proxy bid had to be raised to the floor, its weight is
/// reduced in proportion. It then wins mostly uncontested slices and saves its credits for urgent
/// work (see "Lowered urgency" in `docs/design/economy.md`).
#[must_use]
pub fn bid(terms: BidInputs) -> Bid {
    // Credits per µJ in ppm; a purse of 2^64 credits over one µJ saturates.
    let ratio = |credits: u64, uj: u64, scale: u64| {
        let wide = u128::from(credits) * u128::from(scale) / u128::from(uj.max(1));
        u64::try_from(wide).unwrap_or(u64::MAX)
    };
    let cap = ratio(terms.head_credits, terms.quantum_uj, PPM);
    if let Some(ppm) = terms.explicit_ppm {
        return Bid { ppm: ppm.min(cap), weight_ppm: PPM };
    }
    let scale = u64::from(terms.urgency_millis) * 1_000;
    let wanted = ratio(terms.account_credits, terms.horizon_uj, scale);
    let urgency_lowered =
        terms.urgency_millis < terms.base_urgency_millis && wanted < terms.floor_ppm;
    let weight_ppm = if urgency_lowered { ratio(wanted, terms.floor_ppm, PPM) } else { PPM };
    Bid { ppm: wanted.min(cap).max(terms.floor_ppm), weight_ppm }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMS: BidInputs = BidInputs {
        explicit_ppm: None,
        urgency_millis: 500,
        base_urgency_millis: 500,
        account_credits: 20_000_000,
        head_credits: 20_000_000,
        horizon_uj: 5_000_000,
        quantum_uj: 100,
        floor_ppm: 1_000_000,
    };

    #[test]
    fn proxy_is_urgency_times_balance_over_horizon() {
        assert_eq!(bid(TERMS), Bid { ppm: 2_000_000, weight_ppm: PPM });
        let shorter = bid(BidInputs { head_credits: 150, ..TERMS });
        assert_eq!(shorter, Bid { ppm: 1_500_000, weight_ppm: PPM });
        let explicit = bid(BidInputs { explicit_ppm: Some(3), ..TERMS });
        assert_eq!(explicit, Bid { ppm: 3, weight_ppm: PPM });
    }

    #[test]
    fn only_lowered_urgency_reduces_weight() {
        let poor = BidInputs { account_credits: 1_000_000, ..TERMS };
        assert_eq!(bid(poor), Bid { ppm: 1_000_000, weight_ppm: PPM });
        let lowered = BidInputs { urgency_millis: 100, ..TERMS };
        assert_eq!(bid(lowered), Bid { ppm: 1_000_000, weight_ppm: 400_000 });
        let low_by_default = BidInputs { base_urgency_millis: 100, ..lowered };
        assert_eq!(bid(low_by_default), Bid { ppm: 1_000_000, weight_ppm: PPM });
        assert_eq!(bid(BidInputs { urgency_millis: 0, ..TERMS }).weight_ppm, 0);
    }

    #[test]
    fn weight_scales_quality_down_to_minimum() {
        let mut account = Account::new(BidderId::from_index(0), 2 * PPM);
        assert_eq!(account.effective_quality_ppm(), 2 * PPM);
        account.weight_ppm = PPM / 2;
        assert_eq!(account.effective_quality_ppm(), PPM);
        account.weight_ppm = 0;
        assert_eq!(account.effective_quality_ppm(), QUALITY_PPM_MIN);
    }

    #[test]
    fn process_with_least_energy_runs_first() {
        let mut account = Account::new(BidderId::from_index(0), PPM);
        account.enqueue(1, 50, 10);
        account.enqueue(2, 20, 10);
        assert_eq!((account.head(), account.spendable(), account.len()), (Some(2), 20, 2));
        account.dequeue(2, 20, 10);
        assert_eq!((account.head(), account.spendable()), (Some(1), 10));
    }
}
