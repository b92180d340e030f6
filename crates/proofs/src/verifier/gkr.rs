//! Verifies the tree of fractions of the lookup argument.
//!
//! Each node `p/q` is the sum of its children `pl/ql` and `pr/qr`. From the root down, the
//! challenge `lambda` merges the claims on a level's `p` and `q`, a sum-check reduces them to the
//! children, and the challenge `low` merges left and right into claims on the next level.

use super::channel::{Channel, Value};
use super::sumcheck;
use crate::error::Result;
use crate::extension::Extension;

/// Claimed evaluations of the leaf numerators and denominators at a point.
pub(crate) struct Leaves<E, V> {
    pub(crate) p: V,
    pub(crate) q: V,
    pub(crate) point: Vec<E>,
}

/// Checks that the root has a zero numerator and non-zero denominator, and reduces that to a claim
/// on the 2^`depth` leaves.
pub(crate) fn verify<E: Extension, C: Channel<E>>(
    channel: &mut C,
    depth: usize,
) -> Result<Leaves<E, C::Value>> {
    let zero = C::Value::public(E::ZERO);
    let mut leaves = Leaves { p: zero.clone(), q: zero, point: Vec::new() };
    for level in 0..depth {
        let mut next = Vec::new();
        let (mut claim, mut lambda) = (leaves.p.clone(), E::ZERO);
        if level > 0 {
            lambda = channel.challenge();
            claim = claim + leaves.q.times(lambda);
            (claim, next) = sumcheck::weighted(channel, "look-up round", claim, &leaves.point)?;
        }
        let [pl, pr, ql, qr] = channel.receive_array("look-up halves")?;
        let numerator = channel.product(&pl, &qr)? + channel.product(&pr, &ql)?;
        let denominator = channel.product(&ql, &qr)?;
        if level == 0 {
            // The sum is zero, and no denominator vanished: the root's denominator has an inverse.
            let [root, inverse] = channel.receive_array("look-up root")?;
            channel.require_zero(&(denominator.clone() - root.clone()), "invalid look-up root")?;
            let one = channel.product(&root, &inverse)?;
            channel
                .require_zero(&(one - C::Value::public(E::ONE)), "a look-up denominator is zero")?;
        }
        let expected = numerator + denominator.times(lambda);
        channel.require_zero(&(expected - claim), "look-up tree sum mismatch")?;
        let low = channel.challenge();
        leaves.p = pl.clone() + (pr - pl).times(low);
        leaves.q = ql.clone() + (qr - ql).times(low);
        next.insert(0, low);
        leaves.point = next;
    }
    Ok(leaves)
}
