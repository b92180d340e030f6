//! A process's credit balance within its cell, and all operations on it.
//!
//! The invariant [`Purse::is_conserved`] is checked after every settlement: credits received equal
//! credits held plus credits paid, exactly.

use serde::Serialize;

/// Erasure tax rate, and the bond locked to cover it, in credits per KiB.
pub const BOND_PER_KIB: u64 = 4;
/// One credit per microjoule, in ppm.
pub const PPM: u64 = 1_000_000;

/// Balances and cumulative totals of one process, in credits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Purse {
    /// Unlocked balance, including the runway (one second of rent that slices may not spend).
    pub free: u64,
    /// Reserved for the current slice.
    pub escrow: u64,
    /// Locked until exit to cover the erasure tax on the process's memory.
    pub bond: u64,
    /// Locked until pending predictions are scored.
    pub stake: u64,
    /// Total received.
    pub funded: u64,
    /// Total paid for metered energy at cost price.
    pub burned: u64,
    /// Total paid above cost price.
    pub premium: u64,
    /// Total rent paid.
    pub rent: u64,
    /// Total erasure tax paid.
    pub tax: u64,
    /// Total sent as transfers, request prepayments and withdrawals.
    pub sent: u64,
    /// Total stakes handed to the parent, whether lost, still held or since refunded as new funds.
    pub staked: u64,
    /// Refunded on exit.
    pub returned: u64,
}

/// Amounts collected when a slice is settled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SliceBill {
    /// Credits paid for joules.
    pub burned: u64,
    /// Credits paid above cost.
    pub premium: u64,
    /// Energy that the purse could not pay for, in µJ.
    pub uncollected_uj: u64,
}

impl Purse {
    /// Whether every credit ever received is held or was paid.
    #[must_use]
    pub fn is_conserved(&self) -> bool {
        let held = [self.free, self.escrow, self.bond, self.stake];
        let paid = [self.burned, self.premium, self.rent, self.tax, self.sent, self.staked];
        let parts = held.iter().chain(&paid).chain([&self.returned]);
        let sum: u128 = parts.map(|&part| u128::from(part)).sum();
        sum == u128::from(self.funded)
    }

    /// Adds `credits`. Returns `false` and changes nothing on overflow.
    #[must_use]
    pub fn fund(&mut self, credits: u64) -> bool {
        let Some(funded) = self.funded.checked_add(credits) else { return false };
        self.funded = funded;
        self.free += credits;
        true
    }

    /// Escrows up to `credits` for a slice and returns the amount escrowed.
    pub fn open_escrow(&mut self, credits: u64) -> u64 {
        debug_assert_eq!(self.escrow, 0, "one slice at a time");
        let amount = credits.min(self.free);
        self.free -= amount;
        self.escrow += amount;
        amount
    }

    /// Pays for `uj` microjoules at `price_ppm` and releases the remaining escrow.
    ///
    /// Payment draws on the escrow, then the free balance. The energy cost is paid before the
    /// premium.
    pub fn close_escrow(&mut self, uj: u64, price_ppm: u64) -> SliceBill {
        let charge = charge_credits(uj, price_ppm);
        let available = self.escrow + self.free;
        let burned = uj.min(available);
        let premium = charge.saturating_sub(uj).min(available - burned);
        self.free = available - burned - premium;
        self.escrow = 0;
        self.burned += burned;
        self.premium += premium;
        SliceBill { burned, premium, uncollected_uj: uj - burned }
    }

    /// Pays rent from the free balance and returns the shortfall.
    pub fn pay_rent(&mut self, credits: u64) -> u64 {
        let paid = credits.min(self.free);
        self.free -= paid;
        self.rent += paid;
        credits - paid
    }

    /// Pays erasure tax on freed or discarded memory and returns the shortfall.
    pub fn pay_tax(&mut self, credits: u64) -> u64 {
        let paid = credits.min(self.free);
        self.free -= paid;
        self.tax += paid;
        credits - paid
    }

    /// Locks `credits` as erasure bond. Returns `false` if less than `runway` would remain free.
    #[must_use]
    pub fn lock_bond(&mut self, credits: u64, runway: u64) -> bool {
        let Some(needed) = credits.checked_add(runway) else { return false };
        if self.free < needed {
            return false;
        }
        self.free -= credits;
        self.bond += credits;
        true
    }

    /// Releases `credits` of bond after a failed memory allocation.
    pub fn unlock_bond(&mut self, credits: u64) {
        let amount = credits.min(self.bond);
        self.bond -= amount;
        self.free += amount;
    }

    /// Pays the final erasure tax from the bond, then the free balance, and releases the remaining
    /// bond. Returns the amount paid.
    pub fn settle_bond(&mut self, credits: u64) -> u64 {
        let available = self.bond + self.free;
        let paid = credits.min(available);
        self.free = available - paid;
        self.bond = 0;
        self.tax += paid;
        paid
    }

    /// Debits an outgoing payment. Returns `false` if less than `runway` would remain free.
    #[must_use]
    pub fn send(&mut self, credits: u64, runway: u64) -> bool {
        let Some(needed) = credits.checked_add(runway) else { return false };
        if self.free < needed {
            return false;
        }
        self.free -= credits;
        self.sent += credits;
        true
    }

    /// Locks `credits` as a stake. Returns `false` if less than `runway` would remain free.
    #[must_use]
    pub fn lock_stake(&mut self, credits: u64, runway: u64) -> bool {
        let Some(needed) = credits.checked_add(runway) else { return false };
        if self.free < needed {
            return false;
        }
        self.free -= credits;
        self.stake += credits;
        true
    }

    /// Unlocks `credits` of a stake that was not lost.
    pub fn unlock_stake(&mut self, credits: u64) {
        let amount = credits.min(self.stake);
        self.stake -= amount;
        self.free += amount;
    }

    /// Hands a stake to the parent immediately. Returns `false` if less than `runway` would remain
    /// free.
    #[must_use]
    pub fn pay_stake(&mut self, credits: u64, runway: u64) -> bool {
        credits == 0 || self.lock_stake(credits, runway) && self.forfeit_stake(credits) == credits
    }

    /// Forfeits up to `credits` of the locked stake and returns the amount forfeited.
    pub fn forfeit_stake(&mut self, credits: u64) -> u64 {
        let amount = credits.min(self.stake);
        self.stake -= amount;
        self.staked += amount;
        amount
    }

    /// Refunds the free balance to the funder and returns the amount.
    pub fn refund(&mut self) -> u64 {
        debug_assert_eq!((self.escrow, self.bond, self.stake), (0, 0, 0), "settle first");
        let rest = self.free;
        self.free = 0;
        self.returned += rest;
        rest
    }
}

/// `ceil(price × µJ)` in credits.
#[must_use]
pub fn charge_credits(uj: u64, price_ppm: u64) -> u64 {
    if let Some(product) = uj.checked_mul(price_ppm) {
        return product.div_ceil(PPM);
    }
    let charge = (u128::from(uj) * u128::from(price_ppm)).div_ceil(u128::from(PPM));
    u64::try_from(charge).unwrap_or(u64::MAX)
}

/// Returns the bond for `bytes` of memory, equal to the full erasure tax on it, in credits.
#[must_use]
pub fn bond_credits(bytes: u64) -> u64 {
    bytes.div_ceil(1024).saturating_mul(BOND_PER_KIB)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Debug)]
    enum Operation {
        Fund(u64),
        Slice { escrow: u64, uj: u64, price_ppm: u64 },
        Rent(u64),
        Tax(u64),
        Lock { credits: u64, runway: u64 },
        Unlock(u64),
        Send { credits: u64, runway: u64 },
        Stake { credits: u64, runway: u64 },
        Unstake(u64),
        Lose(u64),
    }

    fn operations() -> impl Strategy<Value = Vec<Operation>> {
        let amount = 0u64..1 << 40;
        let one = prop_oneof![
            amount.clone().prop_map(Operation::Fund),
            (amount.clone(), amount.clone(), 1_000_000u64..256_000_000)
                .prop_map(|(escrow, uj, price_ppm)| Operation::Slice { escrow, uj, price_ppm }),
            amount.clone().prop_map(Operation::Rent),
            amount.clone().prop_map(Operation::Tax),
            (amount.clone(), amount.clone())
                .prop_map(|(credits, runway)| Operation::Lock { credits, runway }),
            amount.clone().prop_map(Operation::Unlock),
            (amount.clone(), amount.clone())
                .prop_map(|(credits, runway)| Operation::Send { credits, runway }),
            (amount.clone(), amount.clone())
                .prop_map(|(credits, runway)| Operation::Stake { credits, runway }),
            amount.clone().prop_map(Operation::Unstake),
            amount.prop_map(Operation::Lose),
        ];
        prop::collection::vec(one, 0..64)
    }

    proptest! {
        /// Random operations conserve credits at every step, and the final settlement empties the
        /// purse.
        #[test]
        fn purse_conserves_credits(operations in operations(), tax in 0u64..1 << 40) {
            let mut purse = Purse::default();
            for step in operations {
                match step {
                    Operation::Fund(credits) => prop_assert!(purse.fund(credits)),
                    Operation::Slice { escrow, uj, price_ppm } => {
                        purse.open_escrow(escrow);
                        prop_assert!(purse.is_conserved());
                        let bill = purse.close_escrow(uj, price_ppm);
                        prop_assert_eq!(bill.burned + bill.uncollected_uj, uj);
                    }
                    Operation::Rent(credits) => {
                        let free = purse.free;
                        let unpaid = purse.pay_rent(credits);
                        prop_assert!(unpaid == 0 || purse.free == 0);
                        prop_assert_eq!(free - purse.free + unpaid, credits);
                    }
                    Operation::Tax(credits) => {
                        let before = purse;
                        let unpaid = purse.pay_tax(credits);
                        prop_assert!(unpaid == 0 || purse.free == 0);
                        prop_assert_eq!(purse.tax - before.tax + unpaid, credits);
                    }
                    Operation::Lock { credits, runway } => {
                        let before = purse;
                        if !purse.lock_bond(credits, runway) { prop_assert_eq!(before, purse); }
                    }
                    Operation::Unlock(credits) => purse.unlock_bond(credits),
                    Operation::Send { credits, runway } => { let _ = purse.send(credits, runway); }
                    Operation::Stake { credits, runway } => {
                        let before = purse;
                        if !purse.lock_stake(credits, runway) { prop_assert_eq!(before, purse); }
                    }
                    Operation::Unstake(credits) => purse.unlock_stake(credits),
                    Operation::Lose(credits) => prop_assert!(purse.forfeit_stake(credits) <= credits),
                }
                prop_assert!(purse.is_conserved());
            }
            purse.unlock_stake(u64::MAX);
            purse.settle_bond(tax);
            purse.refund();
            prop_assert!(purse.is_conserved());
            prop_assert_eq!((purse.free, purse.bond, purse.escrow), (0, 0, 0));
        }
    }

    #[test]
    fn partial_collection_pays_joules_before_premium() {
        let mut purse = Purse::default();
        assert!(purse.fund(150));
        purse.open_escrow(50);
        let bill = purse.close_escrow(100, 2 * PPM);
        assert_eq!(bill, SliceBill { burned: 100, premium: 50, uncollected_uj: 0 });
        assert!(purse.is_conserved());
    }
}
