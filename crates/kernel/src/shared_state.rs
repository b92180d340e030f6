//! Per-process and cell-wide state shared between guests' host calls and the scheduler.
//!
//! Both run on the same thread. The atomics and uncontended locks exist only because a wasmtime
//! store must be `Send`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use crate::clock::Clock;
use crate::discarded_pages::DiscardedPages;
use crate::erasure_tax::TaxMeter;
use crate::outbound_requests::Request;
use crate::predictions::Questions;
use crate::preemption::Trampoline;
use crate::purse::{Purse, SliceBill, bond_credits};
use crate::rent::RentMeter;

/// Output buffered per process before its writes block, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 512 << 10;
/// Maximum result lines queued per process between epochs.
pub const REPORTS_MAX: usize = 4_096;
/// Maximum total size of a process's queued result lines, in bytes.
pub const REPORT_BYTES_QUEUED_MAX: usize = 256 << 10;
/// Maximum size of one result line, in bytes.
pub const REPORT_BYTES_MAX: usize = 4_096;
/// Maximum transfers queued per process between epochs.
pub const TRANSFERS_MAX: usize = 1_024;

/// The cell's clock and energy price, visible to all of its guests.
#[derive(Debug)]
pub struct CellShared {
    /// The cell's clock at the start of the current slice, ns.
    now_ns: AtomicU64,
    price_ppm: AtomicU64,
    /// Femtoseconds of virtual time per fuel when time is virtual.
    virtual_fs_per_fuel: Option<u64>,
    wall: Clock,
}

impl CellShared {
    /// Creates the shared state. Guests see virtual time if a rate is given, otherwise real time.
    #[must_use]
    pub fn new(virtual_fs_per_fuel: Option<u64>, reserve_ppm: u64) -> Self {
        Self {
            now_ns: AtomicU64::new(0),
            price_ppm: AtomicU64::new(reserve_ppm),
            virtual_fs_per_fuel,
            wall: Clock::new(false, 0),
        }
    }

    /// Returns the cell's clock as last set by the scheduler, in ns.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        self.now_ns.load(Ordering::Relaxed)
    }

    /// Sets the cell's clock.
    pub fn set_now_ns(&self, ns: u64) {
        self.now_ns.store(ns, Ordering::Relaxed);
    }

    /// Mean price of the last epoch, ppm.
    #[must_use]
    pub fn price_ppm(&self) -> u64 {
        self.price_ppm.load(Ordering::Relaxed)
    }

    /// Sets the mean price.
    pub fn set_price_ppm(&self, ppm: u64) {
        self.price_ppm.store(ppm, Ordering::Relaxed);
    }

    /// Whether guests see virtual time.
    #[must_use]
    pub fn is_virtual(&self) -> bool {
        self.virtual_fs_per_fuel.is_some()
    }

    /// Returns a guest's monotonic time, in ns. Virtual time is derived from the guest's own fuel
    /// and sleeps.
    #[must_use]
    pub fn guest_ns(&self, guest: &GuestShared) -> u64 {
        match self.virtual_fs_per_fuel {
            None => self.wall.now_ns(),
            Some(rate) => {
                let fuel = guest.fuel.load(Ordering::Relaxed);
                let worked = u128::from(fuel) * u128::from(rate) / 1_000_000;
                let slept = guest.slept_ns.load(Ordering::Relaxed);
                u64::try_from(worked).unwrap_or(u64::MAX).saturating_add(slept)
            }
        }
    }
}

/// Per-process state shared between the guest's host calls and the scheduler.
#[derive(Debug)]
pub struct GuestShared {
    /// Fuel used so far, host calls included.
    pub fuel: AtomicU64,
    /// Host calls so far.
    pub calls: AtomicU64,
    /// Bytes moved by host calls so far.
    pub bytes: AtomicU64,
    /// Last reading of the allocator's freed-bytes counter.
    pub freed: AtomicU64,
    /// Total size of the nonzero pages discarded, in bytes.
    pub discarded: AtomicU64,
    /// Wall time spent inside WASI calls so far, ns.
    pub host_ns: AtomicU64,
    /// Quantum sequence number, incremented by the scheduler before each poll.
    pub generation: AtomicU64,
    /// Set by the scheduler to terminate the guest on its next return from the host.
    pub kill: AtomicBool,
    /// Virtual time slept so far, ns.
    pub slept_ns: AtomicU64,
    /// Whether a sponsor accepts the process's result reports.
    pub rewards_open: AtomicBool,
    /// Trampoline used to preempt the guest. Set after instantiation under timed metering.
    pub trampoline: OnceLock<Trampoline>,
    discarded_pages: Mutex<DiscardedPages>,
    billing: Mutex<BillingState>,
}

/// A process's billing state, bid settings and events queued since the last epoch.
#[derive(Debug)]
pub struct BillingState {
    /// Credit balances.
    pub purse: Purse,
    /// Rent accrual state.
    pub rent: RentMeter,
    /// Rent that could not be paid so far, credits.
    pub rent_unpaid: u64,
    /// Credits that slices may not spend, so that the process can pay rent while paused.
    pub pause_reserve: u64,
    /// Energy that a tree may still use without paying, in µJ. While it is set, even to 0, unpaid
    /// rent does not end the tree: the parent does, once the tree has saved its results.
    pub overrun_uj: Option<u64>,
    /// The erasure tax of frees and discards.
    pub tax: TaxMeter,
    /// Tax that could not be paid so far, credits.
    pub tax_unpaid: u64,
    /// Urgency, thousandths.
    pub urgency_millis: u32,
    /// Explicit bid set by the guest or the operator, in ppm.
    pub bid_ppm: Option<u64>,
    /// Queued result lines, each with its stake.
    pub reports: VecDeque<(Vec<u8>, u64)>,
    /// Total size of the queued result lines, in bytes.
    pub report_bytes: usize,
    /// Queued transfers, as `(recipient, credits)`.
    pub transfers: VecDeque<(u32, u64)>,
    /// The pending request, if any.
    pub request: Option<Request>,
    /// Outbound requests so far.
    pub requests: u64,
    /// Prediction questions and their scores.
    pub questions: Questions,
}

impl GuestShared {
    /// Creates the state for a process with an already funded purse.
    #[must_use]
    pub fn new(purse: Purse, rent: RentMeter, urgency_millis: u32, bid_ppm: Option<u64>) -> Self {
        Self {
            fuel: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            freed: AtomicU64::new(0),
            discarded: AtomicU64::new(0),
            host_ns: AtomicU64::new(0),
            generation: AtomicU64::new(0),
            kill: AtomicBool::new(false),
            slept_ns: AtomicU64::new(0),
            rewards_open: AtomicBool::new(false),
            trampoline: OnceLock::new(),
            discarded_pages: Mutex::default(),
            billing: Mutex::new(BillingState {
                purse,
                rent,
                rent_unpaid: 0,
                pause_reserve: 0,
                overrun_uj: None,
                tax: TaxMeter::default(),
                tax_unpaid: 0,
                urgency_millis,
                bid_ppm,
                reports: VecDeque::new(),
                report_bytes: 0,
                transfers: VecDeque::new(),
                request: None,
                requests: 0,
                questions: Questions::default(),
            }),
        }
    }

    /// Accrues and pays the erasure tax on freed and discarded memory. Returns whether it is fully
    /// paid.
    pub fn pay_tax(&self, billing: &mut BillingState) -> bool {
        let freed = self.freed.load(Ordering::Relaxed);
        let discarded = self.discarded.load(Ordering::Relaxed);
        let due = billing.tax.accrue(freed, discarded);
        if due > 0 {
            billing.tax_unpaid += billing.purse.pay_tax(due);
        }
        billing.tax_unpaid == 0
    }

    pub(crate) fn discarded_pages(&self) -> MutexGuard<'_, DiscardedPages> {
        self.discarded_pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the billing state. Ignores poisoning so that balances stay readable after a panic.
    pub fn billing(&self) -> MutexGuard<'_, BillingState> {
        self.billing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BillingState {
    /// Accrues and pays rent up to `now_ns`. Returns whether it is fully paid.
    pub fn pay_rent(&mut self, now_ns: u64) -> bool {
        let due = self.rent.accrue(now_ns);
        if due > 0 {
            self.rent_unpaid += self.purse.pay_rent(due);
        }
        self.rent_unpaid == 0 || self.overrun_uj.is_some()
    }

    /// Pays for a tree's energy. While an overrun is allowed, the pause reserve is set aside first.
    /// What the rest of the purse cannot pay is then deducted from the overrun instead.
    pub fn pay_tree_energy(&mut self, uj: u64, price_ppm: u64) -> SliceBill {
        let Some(overrun_uj @ 1..) = self.overrun_uj else {
            return self.purse.close_escrow(uj, price_ppm);
        };
        let kept = self.purse.free.min(self.pause_reserve);
        self.purse.free -= kept;
        let bill = self.purse.close_escrow(uj, price_ppm);
        self.purse.free += kept;
        self.overrun_uj = Some(overrun_uj.saturating_sub(bill.uncollected_uj));
        bill
    }

    /// Accounts for `bytes` of memory growth. Returns `false` if the purse cannot cover the bond
    /// and the larger rent runway.
    #[must_use]
    pub fn grow(&mut self, bytes: u64, bonded: bool, now_ns: u64) -> bool {
        self.pay_rent(now_ns);
        let resident = self.rent.resident_bytes().saturating_add(bytes);
        let bond = if bonded { bond_credits(bytes) } else { 0 };
        if !self.purse.lock_bond(bond, self.rent.runway_of(resident)) {
            return false;
        }
        self.rent.set_resident(resident);
        true
    }

    /// Rolls back [`Self::grow`] after the allocation failed.
    pub fn shrink(&mut self, bytes: u64, bonded: bool) {
        let resident = self.rent.resident_bytes().saturating_sub(bytes);
        self.rent.set_resident(resident);
        if bonded {
            self.purse.unlock_bond(bond_credits(bytes));
        }
    }

    /// Adjusts the resident size for discarded or reused pages.
    pub fn resize(&mut self, less_bytes: u64, more_bytes: u64, now_ns: u64) {
        self.pay_rent(now_ns);
        let resident = self.rent.resident_bytes().saturating_sub(less_bytes);
        self.rent.set_resident(resident.saturating_add(more_bytes));
    }

    /// Returns the credits available for slices, including an allowed overrun.
    #[must_use]
    pub fn spendable(&self) -> u64 {
        self.unreserved().saturating_add(self.overrun_uj.unwrap_or(0))
    }

    /// Returns the free balance minus the rent runway or the pause reserve, whichever is larger.
    #[must_use]
    pub fn unreserved(&self) -> u64 {
        self.purse.free.saturating_sub(self.rent.runway().max(self.pause_reserve))
    }

    /// Returns the credits that the parent may take out of the purse.
    #[must_use]
    pub fn withdrawable(&self) -> u64 {
        /// A reserve that only freezes the process, which must still pay for calls in flight.
        const WHOLE_BALANCE: u64 = 1 << 62;
        if self.pause_reserve == WHOLE_BALANCE {
            self.purse.free.saturating_sub(self.rent.runway())
        } else {
            self.unreserved()
        }
    }

    /// Returns whether the process has a pause reserve and no other credits.
    #[must_use]
    pub fn has_only_pause_reserve(&self) -> bool {
        self.pause_reserve > 0 && self.spendable() == 0
    }
}
