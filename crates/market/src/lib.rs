//! The exponential-race Vickrey auction of energy slices.
//!
//! Integer arithmetic only, no clock, no global randomness, no allocation on the slice path: the
//! same configuration and calls give the same winners and prices on every machine. The
//! mechanism is explained by `python/maxwell/market/reference.py`; the arithmetic and its error bounds
//! by `docs/design/economy.md`.
//!
//! Each bidder's random *clock* runs at the *rate* lambda = (bid · quality)^(1/T), for a
//! *temperature* T, and the first to expire wins. Its *residual* `e` is what remains of its draw,
//! its *key* is its expiry in virtual time, and `x` is its rate's logarithm. A *level* is a step of
//! the grid in `bid_levels`. *Rho* is an optional clearing price, which raises a bidder's floor to
//! rho / quality. `Qn` means fixed point with n fractional bits.
//!
//! Back of the envelope, per decision: 6 SipHash rounds, one logarithm and one root of about 5
//! multiplications each, one division, and log4(n) cache lines of heap: about 600 instructions,
//! 40 to 70 ns below 10^4 bidders, under one per cent of a 10 µs slice. Memory: 108 bytes a bidder.
#![no_std]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::float_arithmetic))]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod auction;
mod bid_levels;
mod bidder;
mod decision;
mod error;
mod fixed_point;
mod heap;
mod heap_overflow_set;
mod price;
mod quote;
mod random_draws;
mod rate_histogram;
mod statistics;
mod tick_scale;

pub use auction::{
    Auction, AuctionConfig, BIDDERS_MAX, QUALITY_PPM_MAX, QUALITY_PPM_MIN, RESERVE_PPM_MAX,
    TEMPERATURE_LOG2_MAX,
};
pub use bidder::BidderId;
pub use decision::Decision;
pub use error::AuctionError;
pub use fixed_point::arithmetic_tables;
pub use quote::Quote;
pub use random_draws::{RESIDUAL_MAX, Residual, draw_key};
pub use statistics::Statistics;
