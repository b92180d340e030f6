//! Parses and clips the probability distribution that a process predicts for the next symbol.

/// Probability 1 in fixed-point units of 2^-32.
pub const ONE: u64 = 1 << 32;
/// Minimum probability, 2^-16. Limits the loss per symbol to 16 bits.
pub const FLOOR: u32 = 1 << 16;
/// Maximum bits gained or lost per symbol.
pub const SYMBOL_BITS_MAX: u64 = 16;

/// A probability distribution over the outcomes of a question.
#[derive(Clone, Debug, Default)]
pub struct Belief {
    probabilities: Vec<u32>,
    /// Total probability mass above the floor, summed over all outcomes.
    above: u64,
}

/// Why a belief could not be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BeliefError {
    /// The input is not four bytes per outcome.
    Length,
    /// The sum is not 2^32 ± the number of outcomes.
    Sum,
}

impl Belief {
    /// Parses one little-endian u32 probability per outcome.
    ///
    /// # Errors
    /// [`BeliefError`], leaving the belief unchanged.
    pub fn read(&mut self, bytes: &[u8], outcomes: usize) -> Result<(), BeliefError> {
        if bytes.len() != outcomes * 4 {
            return Err(BeliefError::Length);
        }
        let words = || bytes.as_chunks::<4>().0.iter().map(|word| u32::from_le_bytes(*word));
        let sum: u64 = words().map(u64::from).sum();
        if sum.abs_diff(ONE) > outcomes as u64 {
            return Err(BeliefError::Sum);
        }
        self.above = words().map(|word| u64::from(word.saturating_sub(FLOOR))).sum();
        self.probabilities.clear();
        self.probabilities.extend(words());
        Ok(())
    }

    /// Returns the probability of `outcome` after clipping and renormalising, at least [`FLOOR`].
    ///
    /// Each probability `q` is raised to the floor `F`. If the sum then exceeds one, the excess
    /// over the floor is scaled down uniformly: `F + floor((q − F) · (2^32 − n·F) / Σ(q − F))`. A
    /// belief that respects the floor and sums to at most one is unchanged. With at least two
    /// outcomes and a sum of at least one, no probability exceeds 1 − 2^-16.
    #[must_use]
    pub fn probability(&self, outcome: usize) -> u32 {
        let raised = self.probabilities.get(outcome).copied().unwrap_or(0).max(FLOOR);
        let headroom = ONE - u64::from(FLOOR) * self.probabilities.len() as u64;
        if self.above <= headroom {
            // Not rescaled, so that a copy of the baseline gains nothing from rounding.
            return raised;
        }
        // Both factors are below 2^32.
        let scaled = u64::from(raised - FLOOR) * headroom / self.above;
        FLOOR + u32::try_from(scaled).unwrap_or(u32::MAX - FLOOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(words: &[u32]) -> Result<Belief, BeliefError> {
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let mut belief = Belief::default();
        belief.read(&bytes, words.len()).map(|()| belief)
    }

    #[test]
    fn malformed_beliefs_are_rejected() {
        let mut belief = Belief::default();
        assert_eq!(belief.read(&[0; 7], 2), Err(BeliefError::Length));
        assert_eq!(belief.read(&[0; 12], 2), Err(BeliefError::Length));
        assert_eq!(belief.read(&[0; 8], 2), Err(BeliefError::Sum));
        assert_eq!(read(&[u32::MAX, u32::MAX]).err(), Some(BeliefError::Sum));
        assert_eq!(read(&[u32::MAX - 2, 0]).err(), Some(BeliefError::Sum));
        assert!(read(&[u32::MAX - 1, 0]).is_ok());
        assert!(read(&[u32::MAX, 3]).is_ok());
    }

    #[test]
    fn uniform_belief_is_not_clipped() {
        let belief = read(&[1 << 31, 1 << 31]).unwrap();
        assert_eq!((belief.probability(0), belief.probability(1)), (1 << 31, 1 << 31));
    }

    #[test]
    fn certainty_is_clipped() {
        let belief = read(&[u32::MAX, 0]).unwrap();
        assert_eq!(belief.probability(1), FLOOR);
        assert_eq!(u64::from(belief.probability(0)), ONE - u64::from(FLOOR));
    }

    proptest! {
        /// Clipped probabilities sum to at most one, respect the floor and keep their order. Uses
        /// random weights over 2 to 256 outcomes, many of them tiny.
        #[test]
        fn clipping_bounds_and_orders(weights in prop::collection::vec(0u32..40, 2..257)) {
            let weights: Vec<u64> = weights.iter().map(|&w| 1u64 << (w / 2)).collect();
            let total: u64 = weights.iter().sum();
            let words: Vec<u32> = weights
                .iter()
                .map(|&w| u32::try_from(u128::from(w) * u128::from(ONE) / u128::from(total)))
                .map(|word| word.unwrap_or(u32::MAX))
                .collect();
            let belief = read(&words).unwrap();
            let clipped: Vec<u32> = (0..words.len()).map(|i| belief.probability(i)).collect();
            let sum: u64 = clipped.iter().map(|&p| u64::from(p)).sum();
            prop_assert!(sum <= ONE);
            prop_assert!(clipped.iter().all(|&p| p >= FLOOR));
            for (a, b) in words.iter().zip(&clipped).zip(words.iter().zip(&clipped).skip(1)) {
                prop_assert!((a.0 <= b.0) == (a.1 <= b.1) || a.1 == b.1);
            }
        }
    }
}
