//! Bids for a cell's core on behalf of its Wasm guests, against the node's commands.
//!
//! The guests enter the command cell's auction as one bidder, with the sum of their rates. The
//! cell's own auction then divides the time that they win.
//!
//! The first of several exponential clocks is itself exponential, so the shares equal those of one
//! combined auction.

use maxwell_market::{Decision, Quote};

use super::Cell;
use crate::control_messages::CellConfig;
use crate::error::Result;
use crate::purse::PPM;
use crate::shared_cores::{Access, SharedCores};

/// Minimum interval at which the combined bid is recomputed while commands run, in ns.
const REFRESH_NS: u64 = 1_000_000;
/// The interval while no command runs, in ns.
const OPEN_REFRESH_NS: u64 = 20_000_000;
/// A cell that has lost its core handles messages and timers at this interval, in ns.
const WAIT_NS: u32 = 10_000_000;

/// A cell's connection to the command cell.
pub(super) struct GuestBid {
    shared: SharedCores,
    core: usize,
    /// When the bid is next recomputed; `None` while there is no bid.
    refresh_ns: Option<u64>,
    /// Whether commands were running at the last decision.
    pub(super) has_rivals: bool,
}

impl GuestBid {
    /// Connects a per-core cell, if its node can run commands.
    pub(super) fn connect(config: &CellConfig) -> Result<Option<Self>> {
        let Some(market) = config.market.as_ref().filter(|_| !config.is_command_cell()) else {
            return Ok(None);
        };
        let shared = SharedCores::open(&market.path, market.cores.len())?;
        let core = config.cell as usize;
        shared.set_bid(core, None);
        Ok(Some(Self { shared, core, refresh_ns: None, has_rivals: false }))
    }

    /// Withdraws the bid, because no guest is runnable.
    pub(super) fn withdraw(&mut self) {
        if self.refresh_ns.take().is_some() {
            self.shared.set_bid(self.core, None);
        }
    }
}

impl Cell {
    /// Runs the cell's auction. If a command has won the core, waits briefly and returns `None`.
    pub(super) fn decide_beside_commands(&mut self, now: u64) -> Option<Decision> {
        let Some(bid) = &mut self.guest_bid else { return self.auction.decide() };
        let access = bid.shared.access(bid.core);
        bid.has_rivals = access != Access::Open;
        bid.shared.set_used_ns(bid.core, self.totals.slice_ns);
        if bid.refresh_ns.is_none_or(|refresh_ns| now >= refresh_ns) {
            let quote = Quote::combined(self.auction.rate_sum(), self.config.temperature_log2);
            bid.shared.set_bid(bid.core, Some(quote.log_rate));
            // Summing the rates takes a few ns per bidder.
            let interval_ns = if bid.has_rivals { REFRESH_NS } else { OPEN_REFRESH_NS };
            bid.refresh_ns = Some(now + interval_ns.max(self.auction.racing_len() as u64 * 1_000));
        }
        match access {
            Access::Open => self.auction.decide(),
            Access::Shared { price_ppm } => {
                Some(self.auction.decide()?.with_outside_price(price_ppm.into(), PPM))
            }
            Access::Taken => {
                self.wait_as_idle(|cell, _| {
                    if let Some(bid) = &cell.guest_bid {
                        bid.shared.wait_while_taken(bid.core, WAIT_NS);
                    }
                });
                None
            }
        }
    }
}
