//! Sum-check verifiers. A round replaces the claim `g(0) + g(1)`, for a quadratic g from the
//! prover, with `g(x)` at a random x. The caller must check the last claim, which no round does.

use super::channel::{Channel, Value};
use crate::error::{ProofError, Result};
use crate::extension::{Extension, batch_inverse};

/// Evaluates the quadratic g at `x`, given g(0), its leading coefficient and g(1).
fn quadratic<E: Extension, V: Value<E>>(at_0: &V, leading: &V, at_1: &V, x: E) -> V {
    let slope = at_1.clone() - at_0.clone() - leading.clone() + leading.times(x);
    at_0.clone() + slope.times(x)
}

/// Reduces a claimed sum over `rounds` variables to a claimed evaluation and its point.
pub(crate) fn products<E: Extension, C: Channel<E>>(
    channel: &mut C,
    label: &'static str,
    mut claim: C::Value,
    rounds: usize,
) -> Result<(C::Value, Vec<E>)> {
    let mut point = Vec::with_capacity(rounds);
    for _ in 0..rounds {
        let [at_0, leading] = channel.receive_array(label)?;
        let x = channel.challenge();
        let at_1 = claim - at_0.clone();
        claim = quadratic(&at_0, &leading, &at_1, x);
        point.push(x);
    }
    Ok((claim, point))
}

/// Verifies a sum-check of Σ eq(outer, ·)·h(·) with eq factored out of the rounds, so g(1) follows
/// from claim = (1 − r)·g(0) + r·g(1). Returns the claimed evaluation of h and its point.
pub(crate) fn weighted<E: Extension, C: Channel<E>>(
    channel: &mut C,
    label: &'static str,
    mut claim: C::Value,
    outer: &[E],
) -> Result<(C::Value, Vec<E>)> {
    let inverse = batch_inverse(outer).ok_or(ProofError::Rejected("challenge is zero"))?;
    let mut point = Vec::with_capacity(outer.len());
    for (r, inverse) in outer.iter().zip(inverse) {
        let [at_0, leading] = channel.receive_array(label)?;
        let x = channel.challenge();
        let at_1 = (claim - at_0.times(E::ONE - *r)).times(inverse);
        claim = quadratic(&at_0, &leading, &at_1, x);
        point.push(x);
    }
    Ok((claim, point))
}
