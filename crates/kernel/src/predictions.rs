//! Scores a process's predictions of a symbol stream (a "question") inside the cell.
//!
//! Before `observe` reveals a chunk of the stream, the process may call `believe` to submit a
//! probability distribution (a "belief") over its symbols. Each symbol scores the log ratio of the
//! process's probability to that of a public adaptive order-0 model, in units of 2^-32 bit. This is
//! the prequential code length saved. A symbol without a belief scores 0.
//!
//! Submitting a belief locks 16κ credits per symbol, where κ is the price per bit, so a loss can
//! never cause debt. Scores are summed over aligned blocks of [`BLOCK_SYMBOLS`]. A negative sum is
//! deducted from the stake immediately; the parent pays a positive sum from the sponsor's escrow.
//! See `docs/design/information.md`.
//!
//! Estimated cost per symbol with 256 outcomes: 100 ns to read and sum 1 KiB, 120 ns for two
//! logarithms and 5 ns for the counts. That is 0.2 µs, against 10 µs for a model to predict.

pub mod baseline_predictor;
pub mod logarithm;
pub mod predicted_distribution;
pub mod stream;

use std::collections::VecDeque;
use std::sync::Arc;

use baseline_predictor::OrderZeroModel;
use logarithm::{FRACTION_BITS, log2_q32};
use predicted_distribution::{Belief, BeliefError, SYMBOL_BITS_MAX};
use stream::SymbolStream;

use crate::purse::Purse;

/// Symbols per block, the unit of settlement and payment.
pub const BLOCK_SYMBOLS: usize = 256;
/// Maximum symbols revealed per `observe` call, so that a chunk spans at most two blocks.
pub const CHUNK_SYMBOLS_MAX: u32 = 256;
/// Maximum scored blocks queued per process between epochs (2 KiB each).
pub const BLOCKS_QUEUED_MAX: usize = 256;
/// Maximum number of questions per process.
pub const QUESTIONS_MAX: usize = 64;

/// Why a `believe` or `observe` call was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The process has no question with this ID.
    Unknown,
    /// The belief is not four bytes per outcome, or the buffer is smaller than a chunk.
    Length,
    /// The probabilities do not sum to one.
    Sum,
    /// The question's deadline has passed.
    Late,
    /// The stream has no symbols left to predict.
    Ended,
    /// The sponsor has stopped paying.
    Closed,
    /// The purse cannot lock the stake.
    Stake,
    /// The bytes lie outside the guest's memory.
    Memory,
    /// The queue of scored blocks is full.
    Busy,
}

impl Rejection {
    const ALL: [Self; 9] = [
        Self::Unknown,
        Self::Length,
        Self::Sum,
        Self::Late,
        Self::Ended,
        Self::Closed,
        Self::Stake,
        Self::Memory,
        Self::Busy,
    ];

    /// Returns a human-readable reason.
    #[must_use]
    pub fn reason(self) -> &'static str {
        match self {
            Self::Unknown => "no question of this number is fed to this process",
            Self::Length => "not four bytes for each outcome",
            Self::Sum => "the probabilities do not sum to one",
            Self::Late => "after the deadline",
            Self::Ended => "after the end of the stream",
            Self::Closed => "the sponsor's escrow is empty",
            Self::Stake => "the balance does not cover the stake",
            Self::Memory => "outside the guest's memory",
            Self::Busy => "too many blocks wait to be settled",
        }
    }
}

/// The stream and payment settings of a question.
#[derive(Clone, Debug)]
pub struct QuestionConfig {
    /// Question ID used by the guest.
    pub number: u32,
    /// The stream.
    pub text: Arc<SymbolStream>,
    /// Symbols revealed at once, 1 to [`CHUNK_SYMBOLS_MAX`].
    pub chunk: u32,
    /// Credits per bit.
    pub kappa: u64,
    /// Time on the cell's clock from which beliefs are rejected, in ns.
    pub deadline_ns: Option<u64>,
    /// Whether the sponsor pays.
    pub open: bool,
}

/// A scored block of symbols, to be reported to the parent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Block {
    /// Question ID used by the guest.
    pub question: u32,
    /// Stream position of the block's first symbol.
    pub start: u64,
    /// Number of symbols predicted.
    pub believed: u32,
    /// Bits won or lost, in units of 2^-32.
    pub bits_q32: i64,
    /// Stake that was lost, credits.
    pub lost: u64,
    /// Probability that the process gave each symbol, as little-endian u32 in units of 2^-32; 0 if
    /// not predicted.
    pub own: Vec<u8>,
    /// Probability that the public model gave each symbol, encoded like `own`.
    pub public: Vec<u8>,
}

/// One process's position and scoring state in a stream.
#[derive(Debug)]
struct Question {
    terms: QuestionConfig,
    position: usize,
    prior: OrderZeroModel,
    belief: Belief,
    /// Whether `belief` has been submitted for the next chunk.
    submitted: bool,
    /// Credits locked in the purse for this question.
    stake: u64,
    block: Block,
    rejections: [u64; Rejection::ALL.len()],
}

/// The questions of one process.
#[derive(Debug, Default)]
pub struct Questions {
    questions: Vec<Question>,
    settled: VecDeque<Block>,
    /// Number of calls rejected for an unknown question ID.
    unknown: u64,
    /// Credits staked on each result report. The parent refunds stakes that are not forfeited.
    pub report_stake: u64,
}

impl Questions {
    /// Registers a question.
    pub fn add(&mut self, terms: QuestionConfig) {
        let prior = OrderZeroModel::new(terms.text.outcomes());
        let block = Block { question: terms.number, ..Block::default() };
        self.questions.push(Question {
            terms,
            position: 0,
            prior,
            belief: Belief::default(),
            submitted: false,
            stake: 0,
            block,
            rejections: [0; Rejection::ALL.len()],
        });
    }

    /// Opens or closes a question. A belief that was already submitted is still scored.
    pub fn set_open(&mut self, number: u32, open: bool) {
        for question in &mut self.questions {
            if question.terms.number == number {
                question.terms.open = open;
            }
        }
    }

    /// Submits a belief for the next chunk, replacing any earlier one.
    ///
    /// # Errors
    /// [`Rejection`]. The rejection is counted and has no other effect.
    pub fn believe(
        &mut self,
        number: u32,
        bytes: Option<&[u8]>,
        purse: &mut Purse,
        runway: u64,
        now_ns: u64,
    ) -> Result<(), Rejection> {
        let Some(question) = self.find(number) else { return self.reject_unknown() };
        let submitted = question.submit(bytes, purse, runway, now_ns);
        submitted.inspect_err(|&rejection| question.count(rejection))
    }

    /// Copies the next chunk into `buffer` and scores the submitted belief against it.
    ///
    /// # Errors
    /// [`Rejection`]. The rejection is counted and nothing is revealed.
    pub fn observe(
        &mut self,
        number: u32,
        buffer: Option<&mut [u8]>,
        purse: &mut Purse,
    ) -> Result<usize, Rejection> {
        let waiting = self.settled.len();
        let Some(question) = self.questions.iter_mut().find(|q| q.terms.number == number) else {
            return self.reject_unknown();
        };
        let chunk = question.next_chunk();
        let rejection = match buffer {
            None => Rejection::Memory,
            // A chunk can complete at most two blocks.
            Some(_) if waiting + 2 > BLOCKS_QUEUED_MAX => Rejection::Busy,
            Some(buffer) if buffer.len() < chunk => Rejection::Length,
            Some(buffer) => {
                buffer[..chunk].copy_from_slice(question.upcoming(chunk));
                question.reveal(chunk, purse, &mut self.settled);
                return Ok(chunk);
            }
        };
        question.count(rejection);
        Err(rejection)
    }

    /// Finalises all questions on process exit: drops unscored beliefs, settles partial blocks and
    /// unlocks the remaining stakes.
    pub fn close(&mut self, purse: &mut Purse) {
        for question in &mut self.questions {
            question.submitted = false;
            question.end_block(purse, &mut self.settled);
            purse.unlock_stake(std::mem::take(&mut question.stake));
        }
        debug_assert_eq!(purse.stake, 0, "every stake belongs to a question");
    }

    /// Drains the blocks settled since the last call.
    pub fn take_blocks(&mut self) -> impl Iterator<Item = Block> + '_ {
        self.settled.drain(..)
    }

    /// Drains the rejections since the last call, as `(question, reason, count)`.
    pub fn take_rejections(&mut self) -> Vec<(Option<u32>, &'static str, u64)> {
        let mut taken = Vec::new();
        if self.unknown > 0 {
            let count = std::mem::take(&mut self.unknown);
            taken.push((None, Rejection::Unknown.reason(), count));
        }
        for question in &mut self.questions {
            for (rejection, count) in Rejection::ALL.iter().zip(&mut question.rejections) {
                if *count > 0 {
                    let count = std::mem::take(count);
                    taken.push((Some(question.terms.number), rejection.reason(), count));
                }
            }
        }
        taken
    }

    fn find(&mut self, number: u32) -> Option<&mut Question> {
        self.questions.iter_mut().find(|question| question.terms.number == number)
    }

    fn reject_unknown<T>(&mut self) -> Result<T, Rejection> {
        self.unknown += 1;
        Err(Rejection::Unknown)
    }
}

impl Question {
    fn count(&mut self, rejection: Rejection) {
        // Predicting past the end is how a guest discovers the end of the stream, so it is not
        // counted.
        if rejection == Rejection::Ended {
            return;
        }
        if let Some(index) = Rejection::ALL.iter().position(|&known| known == rejection) {
            self.rejections[index] += 1;
        }
    }

    fn next_chunk(&self) -> usize {
        let left = self.terms.text.bytes().len() - self.position;
        left.min(self.terms.chunk as usize)
    }

    fn upcoming(&self, chunk: usize) -> &[u8] {
        &self.terms.text.bytes()[self.position..self.position + chunk]
    }

    fn submit(
        &mut self,
        bytes: Option<&[u8]>,
        purse: &mut Purse,
        runway: u64,
        now_ns: u64,
    ) -> Result<(), Rejection> {
        let chunk = self.next_chunk();
        if chunk == 0 {
            return Err(Rejection::Ended);
        }
        if self.terms.deadline_ns.is_some_and(|deadline_ns| now_ns >= deadline_ns) {
            return Err(Rejection::Late);
        }
        if !self.terms.open {
            return Err(Rejection::Closed);
        }
        let bytes = bytes.ok_or(Rejection::Memory)?;
        let mut belief = std::mem::take(&mut self.belief);
        let read = belief.read(bytes, self.terms.text.outcomes());
        self.belief = belief;
        read.map_err(|malformed| match malformed {
            BeliefError::Length => Rejection::Length,
            BeliefError::Sum => Rejection::Sum,
        })?;
        if self.submitted {
            return Ok(());
        }
        let stake = self.symbol_stake().saturating_mul(chunk as u64);
        if !purse.lock_stake(stake, runway) {
            return Err(Rejection::Stake);
        }
        self.stake += stake;
        self.submitted = true;
        Ok(())
    }

    fn symbol_stake(&self) -> u64 {
        self.terms.kappa.saturating_mul(SYMBOL_BITS_MAX)
    }

    /// Scores the next `chunk` symbols.
    fn reveal(&mut self, chunk: usize, purse: &mut Purse, settled: &mut VecDeque<Block>) {
        for _ in 0..chunk {
            let outcome = self.terms.text.outcome(self.position);
            let public = self.prior.probability(outcome);
            let own = if self.submitted { self.belief.probability(outcome) } else { 0 };
            let block = &mut self.block;
            if self.submitted {
                block.believed += 1;
                block.bits_q32 += difference(log2_q32(own), log2_q32(public));
            }
            block.own.extend_from_slice(&own.to_le_bytes());
            block.public.extend_from_slice(&public.to_le_bytes());
            self.prior.update(outcome);
            self.position += 1;
            if self.position.is_multiple_of(BLOCK_SYMBOLS) {
                self.end_block(purse, settled);
            }
        }
        self.submitted = false;
        // Keep only the block's loss so far locked. Later beliefs lock their own stakes.
        let needed = loss_credits(self.terms.kappa, self.block.bits_q32);
        debug_assert!(needed <= self.stake || self.terms.kappa == 0, "a stake covers its losses");
        let free = self.stake.saturating_sub(needed);
        self.stake -= free;
        purse.unlock_stake(free);
    }

    /// Settles the current block, deducting a negative score from the stake.
    fn end_block(&mut self, purse: &mut Purse, settled: &mut VecDeque<Block>) {
        let next =
            Block { question: self.terms.number, start: self.position as u64, ..Block::default() };
        let mut block = std::mem::replace(&mut self.block, next);
        if block.believed == 0 {
            return;
        }
        let loss = loss_credits(self.terms.kappa, block.bits_q32).min(self.stake);
        block.lost = purse.forfeit_stake(loss);
        self.stake -= block.lost;
        settled.push_back(block);
    }
}

/// Returns the cost of a negative score at `kappa` credits per bit, rounded up.
///
/// The rounded cost stays within the stake: ceil(a + b) ≤ ceil(a) + b for integer b, and a symbol
/// loses less than 16 bits.
#[must_use]
pub fn loss_credits(kappa: u64, bits_q32: i64) -> u64 {
    if bits_q32 >= 0 {
        return 0;
    }
    let loss = u128::from(kappa) * u128::from(bits_q32.unsigned_abs());
    u64::try_from(loss.div_ceil(1 << FRACTION_BITS)).unwrap_or(u64::MAX)
}

fn difference(a: u64, b: u64) -> i64 {
    // Logarithms of 32-bit numbers are below 2^37.
    a.cast_signed() - b.cast_signed()
}

#[cfg(test)]
mod tests;
