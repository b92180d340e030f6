//! Python bindings for the maps of the BPF scheduler.

use std::os::fd::RawFd;

use maxwell_kernel::bpf_maps::{self, MapsConfig};
use maxwell_market::Quote;
use pyo3::prelude::*;

use crate::errors::to_py;

/// The BPF scheduler's shared memory.
#[pyclass(frozen, module = "maxwell._native")]
pub(crate) struct SchedulerMaps(bpf_maps::SchedulerMaps);

#[pymethods]
impl SchedulerMaps {
    #[new]
    fn new(
        descriptors: [RawFd; 4],
        cpu_count: usize,
        core_bytes: usize,
        trace_capacity: usize,
    ) -> PyResult<Self> {
        let config = MapsConfig { descriptors, cpu_count, core_bytes, trace_capacity };
        bpf_maps::SchedulerMaps::open(config).map(Self).map_err(|error| to_py(&error))
    }

    fn configure(&self, seed: [u8; 16], temperature_log2: u8, slice_ns: u64) {
        self.0.configure(seed, temperature_log2, slice_ns);
    }

    fn register(&self, slot: usize, bidder: u64, account: u64) {
        self.0.register(slot, bidder, account);
    }

    fn release(&self, slot: usize) {
        self.0.release(slot);
    }

    #[pyo3(signature = (slot, bid_ppm, reserve_ppm, quality_ppm=1_000_000))]
    fn set_bid(&self, slot: usize, bid_ppm: u64, reserve_ppm: u64, quality_ppm: u64) -> u64 {
        let temperature_log2 = self.0.temperature_log2();
        let quote = Quote::new(bid_ppm, quality_ppm, reserve_ppm, reserve_ppm, temperature_log2);
        self.0.set_quote(slot, Some(quote));
        quote.bid_ppm
    }

    fn set_allowance(&self, slot: usize, cost: u64) {
        self.0.set_allowance(slot, cost.min(u64::MAX >> 1));
    }

    fn usage(&self, slot: usize) -> (u64, u64, u64) {
        loop {
            if let Some(usage) = self.0.usage(slot) {
                return (usage.used_ns, usage.cost, usage.wins);
            }
        }
    }

    fn counters(&self, cpu: usize) -> (u64, u64) {
        self.0.counters(cpu)
    }

    fn trace(&self) -> Vec<(u64, u64, u64, u64, u64)> {
        self.0.trace().into_iter().map(Into::into).collect()
    }

    #[getter]
    fn exit_reason(&self) -> Option<String> {
        self.0.exit_reason()
    }
}
