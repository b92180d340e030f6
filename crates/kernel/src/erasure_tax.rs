//! Accrues the erasure tax on memory that a running guest frees or discards, in exact integers.
//!
//! The tax on pages that are still nonzero at exit is paid separately, by `Purse::settle_bond`.

use crate::purse::BOND_PER_KIB;

/// Bytes that cost one credit.
const BYTES_PER_CREDIT: u64 = 1024 / BOND_PER_KIB;

/// Accrues one process's erasure tax, carrying fractional credits forward.
#[derive(Clone, Copy, Debug, Default)]
pub struct TaxMeter {
    freed_bytes: u64,
    discarded_bytes: u64,
    carry_bytes: u64,
}

impl TaxMeter {
    /// Takes the cumulative byte counters and returns the whole credits accrued since the last
    /// call. A counter should never decrease; if it does, it is treated as unchanged.
    pub fn accrue(&mut self, freed_bytes: u64, discarded_bytes: u64) -> u64 {
        let freed = freed_bytes.saturating_sub(self.freed_bytes);
        let discarded = discarded_bytes.saturating_sub(self.discarded_bytes);
        if freed == 0 && discarded == 0 {
            return 0;
        }
        self.freed_bytes += freed;
        self.discarded_bytes += discarded;
        let bytes = self.carry_bytes.saturating_add(freed).saturating_add(discarded);
        self.carry_bytes = bytes % BYTES_PER_CREDIT;
        bytes / BYTES_PER_CREDIT
    }

    /// Bytes that the allocator freed.
    #[must_use]
    pub fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    /// Returns the total size of the nonzero pages discarded, in bytes.
    #[must_use]
    pub fn discarded_bytes(&self) -> u64 {
        self.discarded_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Many small accruals add up to the tax on the total.
        #[test]
        fn tax_is_additive(steps in prop::collection::vec((0u64..1 << 40, 0u64..1 << 40), 0..64)) {
            let mut meter = TaxMeter::default();
            let (mut freed, mut discarded, mut due) = (0, 0, 0);
            for (more_freed, more_discarded) in steps {
                freed += more_freed;
                discarded += more_discarded;
                due += meter.accrue(freed, discarded);
                prop_assert_eq!(meter.accrue(freed, discarded), 0);
            }
            prop_assert_eq!(due, (freed + discarded) / 256);
            prop_assert_eq!((meter.freed_bytes(), meter.discarded_bytes()), (freed, discarded));
        }
    }

    #[test]
    fn tax_for_one_mib_matches_documented_rate() {
        assert_eq!(TaxMeter::default().accrue(1 << 20, 0), 4_096);
    }
}
