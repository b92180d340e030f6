//! Generates `vectors/auction.json`: scripted auctions with all draws, winners and prices.
//!
//! Run `cargo run -p maxwell-market --example trace > vectors/auction.json`. This crate's tests
//! check that the file is current. The tests of `maxwell.market.reference` check that the Python reference
//! implementation produces the same winners and prices from the same draws.
#![allow(
    clippy::cast_possible_truncation,
    clippy::print_stdout,
    clippy::unwrap_used,
    unreachable_pub,
    reason = "an example"
)]

mod script;

fn main() {
    print!("{}", script::vectors());
}
