//! Binding for the auction, which the engine runs for each limit on model calls.

use maxwell_market::{AuctionConfig, AuctionError, BidderId};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

fn invalid(error: AuctionError) -> PyErr {
    PyValueError::new_err(error.to_string())
}

/// The auction of `maxwell_market`, with bidders identified by index.
#[pyclass(module = "maxwell._native")]
pub(crate) struct Auction(maxwell_market::Auction);

#[pymethods]
impl Auction {
    #[new]
    fn new(temperature_log2: u8, reserve_ppm: u64, seed: [u8; 16]) -> PyResult<Self> {
        let config =
            AuctionConfig { temperature_log2, reserve_ppm, seed, cell: 0, virtual_time_start: 0 };
        maxwell_market::Auction::new(config).map(Self).map_err(invalid)
    }

    fn add(&mut self, account: u64) -> PyResult<u32> {
        self.0.add(account).map(BidderId::index).map_err(invalid)
    }

    fn remove(&mut self, bidder: u32) -> PyResult<()> {
        self.0.remove(BidderId::from_index(bidder)).map(drop).map_err(invalid)
    }

    fn bid(&mut self, bidder: u32, bid_ppm: u64, quality_ppm: u64) -> PyResult<()> {
        let bidder = BidderId::from_index(bidder);
        self.0.set_quality(bidder, quality_ppm).map_err(invalid)?;
        self.0.bid(bidder, bid_ppm).map_err(invalid)?;
        self.0.wake(bidder).map_err(invalid)
    }

    fn sleep(&mut self, bidder: u32) -> PyResult<()> {
        self.0.sleep(BidderId::from_index(bidder)).map_err(invalid)
    }

    fn decide(&mut self) -> Option<(u32, u64)> {
        self.0.decide().map(|decision| (decision.winner.index(), decision.price_ppm))
    }
}
