//! Tests that an account which cannot see its clock gains nothing from bid timing (P6), cloning
//! processes (P7) or grinding draws.
#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::unwrap_used,
    missing_docs,
    unreachable_pub,
    reason = "tests"
)]

mod common;

use common::race::{Mutation, Race};
use common::random::Random;
use common::{auction, config};
use maxwell_market::{Auction, AuctionError, BidderId};

const VALUE_PPM: u64 = 3_000_000;
const OTHERS: [u64; 5] = [2_000_000, 2_400_000, 2_800_000, 3_200_000, 3_600_000];
const DECISIONS: u64 = 1_500_000;

/// A rule for switching between two bid levels, based on observable events.
#[derive(Clone, Copy, Debug)]
enum Rule {
    /// Uses the second bid level for `low` of every `period` decisions.
    Clock { period: u64, low: u64 },
    /// Uses the second bid level for this many decisions after a win.
    AfterWin(u64),
    /// Uses the second bid level after waiting this many decisions.
    AfterWait(u64),
}

/// The mechanism that a strategy plays against. The player is bidder 0.
trait Game {
    fn bid(&mut self, bid_ppm: u64);
    fn decide(&mut self) -> (usize, f64);
}

struct AuctionAdapter(Auction, BidderId);

impl Game for AuctionAdapter {
    fn bid(&mut self, bid_ppm: u64) {
        self.0.bid(self.1, bid_ppm).unwrap();
    }
    fn decide(&mut self) -> (usize, f64) {
        let decision = self.0.decide().unwrap();
        (decision.winner.index() as usize, decision.price_ppm as f64)
    }
}

impl Game for Race {
    fn bid(&mut self, bid_ppm: u64) {
        self.set_bid(0, bid_ppm as f64);
    }
    fn decide(&mut self) -> (usize, f64) {
        Race::decide(self)
    }
}

fn ours(seed: u64) -> AuctionAdapter {
    let mut bids = vec![VALUE_PPM];
    bids.extend(OTHERS);
    let (auction, ids) = auction(1, seed, &bids);
    AuctionAdapter(auction, ids[0])
}

/// Mean utility of a decision, in values, for a player that bids `levels[1]` while the rule
/// holds and `levels[0]` otherwise.
fn utility(game: &mut impl Game, rule: Rule, levels: [u64; 2], decisions: u64) -> f64 {
    let (mut wait, mut sum) = (0, 0.0);
    for now in 0..decisions {
        let second = match rule {
            Rule::Clock { period, low } => now % period < low,
            Rule::AfterWin(window) => wait < window,
            Rule::AfterWait(limit) => wait >= limit,
        };
        game.bid(levels[usize::from(second)]);
        let (winner, price) = game.decide();
        wait += 1;
        if winner == 0 {
            sum += 1.0 - price / VALUE_PPM as f64;
            wait = 0;
        }
    }
    sum / decisions as f64
}

const RULES: [Rule; 9] = [
    Rule::Clock { period: 2, low: 1 },
    Rule::Clock { period: 7, low: 3 },
    Rule::Clock { period: 40, low: 1 },
    Rule::AfterWin(1),
    Rule::AfterWin(3),
    Rule::AfterWin(10),
    Rule::AfterWait(2),
    Rule::AfterWait(6),
    Rule::AfterWait(15),
];

// P6. The best of 45 timing strategies beats truthful bidding by at most 1 %, roughly the sampling
// noise.
#[test]
fn bid_timing_is_unprofitable() {
    let truth = utility(&mut ours(1), RULES[0], [VALUE_PPM; 2], 2 * DECISIONS);
    let mut best = (0.0, None);
    for rule in RULES {
        for other in [900_000, 1_500_000, 2_400_000, 4_500_000, 12_000_000] {
            let gain = utility(&mut ours(2), rule, [VALUE_PPM, other], DECISIONS / 3) / truth - 1.0;
            if gain > best.0 {
                best = (gain, Some((rule, other)));
            }
        }
    }
    if let Some((rule, other)) = best.1 {
        // The best of many estimates is biased: play it again, longer, with other draws.
        let again = utility(&mut ours(3), rule, [VALUE_PPM, other], 2 * DECISIONS);
        assert!(again / truth - 1.0 <= 0.01, "{best:?}: {}", again / truth - 1.0);
    }
}

// P5, P6. If keys were not rescaled, drawing the clock at eight times the value and then bidding
// the value would pay many times over; the same strategy gains nothing here.
#[test]
fn missing_key_rescaling_is_detected() {
    let mut bids = vec![VALUE_PPM as f64];
    bids.extend(OTHERS.map(|bid| bid as f64));
    // Bid high for the one decision after a win, while the clock is drawn; then the value.
    let rule = Rule::AfterWin(1);
    let gain = |game: &mut dyn FnMut([u64; 2]) -> f64| {
        game([VALUE_PPM, 8 * VALUE_PPM]) / game([VALUE_PPM, VALUE_PPM])
    };
    let mutated = gain(&mut |levels| {
        // The mutant draws at the bid of the moment of winning: bid high always, and lower the
        // bid just before each decision, which leaves the key alone.
        let mut race = Race::new(Mutation::UnrescaledKeys, 1, 5, &bids);
        let mut sum = 0.0;
        for _ in 0..200_000 {
            race.set_bid(0, VALUE_PPM as f64);
            race.set_bid(0, levels[1] as f64);
            let (winner, _) = race.decide();
            sum += f64::from(u8::from(winner == 0));
        }
        sum
    });
    assert!(mutated > 3.0, "shares multiply: {mutated}");
    let actual_gain = gain(&mut |levels| utility(&mut ours(6), rule, levels, DECISIONS));
    assert!(actual_gain <= 1.01, "{actual_gain}");
}

// P7. An account has one clock per cell regardless of its process count. A second bidder is
// rejected, and changing the process at the head of its queue does not affect decisions.
#[test]
fn cloning_processes_is_unprofitable() {
    let (mut single, mut many) = (ours(7), ours(7));
    assert_eq!(many.0.add(0), Err(AuctionError::AccountPresent { account: 0 }));
    let mut random = Random(8);
    for now in 0..100_000u64 {
        // Simulate sixteen processes that take turns bidding, sleeping and waking for the account.
        for _ in 0..random.below(4) {
            match random.below(3) {
                0 => many.bid(1_000_000 + random.below(9_000_000)),
                1 => many.0.sleep(many.1).unwrap(),
                _ => many.0.wake(many.1).unwrap(),
            }
        }
        many.0.wake(many.1).unwrap();
        many.bid(VALUE_PPM);
        let (one, other) = (single.decide(), many.decide());
        assert_eq!(one.0, other.0, "decision {now}");
        // Frequently updated clocks may differ by one unit of 2^-57.
        assert!((one.1 - other.1).abs() <= 2.0, "decision {now}: {one:?} {other:?}");
    }
    // Sixteen separate accounts would profit, which is why account creation is restricted.
    let mut bids = vec![VALUE_PPM; 16];
    bids.extend(OTHERS);
    let (mut sybils, _) = auction(1, 7, &bids);
    let count = |auction: &mut Auction, clones: u32| {
        (0..100_000).filter(|_| auction.decide().unwrap().winner.index() < clones).count()
    };
    assert!(count(&mut sybils, 16) > 3 * count(&mut single.0, 1));
}

// Grinding: leaving and coming back never gives another draw.
#[test]
fn leaving_does_not_redraw() {
    let mut auction = Auction::new(config(2, 9)).unwrap();
    let id = auction.add(5).unwrap();
    let first = auction.remove(id).unwrap();
    for _ in 0..100 {
        let id = auction.add_with_residual(first).unwrap();
        auction.bid(id, 2_000_000).unwrap();
        auction.wake(id).unwrap();
        auction.bid(id, 90_000_000).unwrap();
        auction.sleep(id).unwrap();
        assert_eq!(auction.remove(id), Ok(first));
    }
    // Each cell draws an independent clock.
    let other = maxwell_market::AuctionConfig { cell: 1, ..config(2, 9) };
    let mut other = Auction::new(other).unwrap();
    let id = other.add(5).unwrap();
    assert_ne!(other.remove(id).unwrap().e, first.e);
}
