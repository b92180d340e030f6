//! Python bindings for the shared-memory table of purses and usage counters.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use maxwell_kernel::shared_counters;
use maxwell_kernel::slot_watch::{Activity, SlotWatch};
use pyo3::prelude::*;

use crate::errors::{call_without_gil, to_py};

macro_rules! slot {
    ($($field:ident),* $(,)?) => {
        /// A process's purse and usage counters, as last published by its cell.
        #[pyclass(frozen, get_all, module = "maxwell._native")]
        pub(crate) struct Slot {
            purse: u64,
            escrow: u64,
            bond: u64,
            funded: u64,
            burned: u64,
            premium: u64,
            rent: u64,
            tax: u64,
            sent: u64,
            returned: u64,
            stake: u64,
            staked: u64,
            memory_byte_ns: u128,
            $($field: u64,)*
        }

        impl From<shared_counters::Record> for Slot {
            fn from(record: shared_counters::Record) -> Self {
                let purse = record.purse;
                let high = u128::from(record.memory_byte_ns_high) << 64;
                Self {
                    purse: purse.free,
                    escrow: purse.escrow,
                    bond: purse.bond,
                    funded: purse.funded,
                    burned: purse.burned,
                    premium: purse.premium,
                    rent: purse.rent,
                    tax: purse.tax,
                    sent: purse.sent,
                    returned: purse.returned,
                    stake: purse.stake,
                    staked: purse.staked,
                    memory_byte_ns: high | u128::from(record.memory_byte_ns_low),
                    $($field: record.$field,)*
                }
            }
        }
    };
}

slot!(
    pid,
    state,
    energy_uj,
    uncollected_uj,
    rent_unpaid,
    fuel,
    cpu_ns,
    bytes,
    calls,
    slices,
    wins,
    memory_bytes,
    memory_bytes_max,
    erased_bits,
    freed_bytes,
    discarded_bytes,
    tax_unpaid,
    bid_ppm,
    price_ppm,
    born_ns,
    died_ns,
    stdout_bytes,
    lost_bytes,
    reports,
    bankrupt_ns,
);

/// The shared-memory table that holds all slots of a run.
#[pyclass(frozen, module = "maxwell._native")]
pub(crate) struct Slots(shared_counters::Slots, Mutex<SlotWatch>);

impl Slots {
    fn new(slots: shared_counters::Slots) -> Self {
        Self(slots, Mutex::default())
    }

    fn watched(&self) -> MutexGuard<'_, SlotWatch> {
        self.1.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl Slots {
    #[staticmethod]
    fn create(py: Python<'_>, path: PathBuf, capacity: usize) -> PyResult<Self> {
        call_without_gil(py, move || shared_counters::Slots::create(&path, capacity)).map(Self::new)
    }

    #[staticmethod]
    fn open(py: Python<'_>, path: PathBuf) -> PyResult<Self> {
        call_without_gil(py, move || shared_counters::Slots::open(&path)).map(Self::new)
    }

    #[getter]
    fn capacity(&self) -> usize {
        self.0.capacity()
    }

    fn set_lease(&self, epoch: u64, until_ms: u64) {
        self.0.set_lease(epoch, until_ms);
    }

    fn set_epoch(&self, slot: usize, epoch: u64) {
        self.0.set_epoch(slot, epoch);
    }

    fn read(&self, slot: usize) -> PyResult<Slot> {
        self.0.read(slot).map(Slot::from).ok_or_else(|| {
            to_py(&maxwell_kernel::KernelError::Protocol(format!("slot {slot} cannot be read")))
        })
    }

    fn read_many(&self, slots: Vec<usize>) -> PyResult<Vec<Slot>> {
        slots.into_iter().map(|slot| self.read(slot)).collect()
    }

    fn watch(&self, slot: usize, seen: &Slot, rent: u64) {
        let &Slot { pid, state, energy_uj, tax, sent, staked, .. } = seen;
        let activity = Activity { pid, state, energy_uj, tax, sent, staked };
        if slot < self.0.capacity() {
            self.watched().add(slot, activity, seen.rent.saturating_add(rent));
        }
    }

    fn take_changed(&self) -> Vec<usize> {
        self.watched().take_changed(&self.0)
    }
}
