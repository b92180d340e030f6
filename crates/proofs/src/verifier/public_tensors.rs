//! Public tensors: the verifier evaluates them itself.

use super::channel::{Channel, Value};
use super::sumcheck;
use crate::commitment_layout;
use crate::error::Result;
use crate::extension::Extension;
use crate::int16_dot;
use crate::mle;
use crate::model::Architecture;

/// Checks that the committed output equals the public output outside the padding. Returns the
/// remaining claim on the committed output.
pub(crate) fn bind_output<E: Extension, C: Channel<E>>(
    channel: &mut C,
    architecture: &Architecture,
    batch: usize,
    output: &[i16],
) -> Result<(usize, Vec<E>, C::Value)> {
    let tensor = architecture.output();
    let log = commitment_layout::tensor_log_size(tensor, batch);
    let random = channel.challenges(log);
    // Cells in the padding are zero in `output`, so this sums over real cells alone.
    let claim = C::Value::public(int16_dot::evaluate(output, &random));
    let (last, point) = sumcheck::products(channel, "output round", claim, log)?;
    let value = channel.receive_one("output value")?;
    // The extension of eq(random, ·), restricted to non-padding cells, factors over the axes.
    let (mut weight, mut from) = (E::ONE, 0);
    let bits = commitment_layout::axis_bits(tensor, batch);
    for (bits, dimension) in bits.iter().zip(commitment_layout::axis_dimensions(tensor, batch)) {
        let axis = from..from + bits;
        let (a, b) = (mle::eq_table(&random[axis.clone()]), mle::eq_table(&point[axis]));
        weight *= a.iter().zip(&b).take(dimension).map(|(a, b)| *a * *b).sum::<E>();
        from += bits;
    }
    channel.require_zero(&(value.times(weight) - last), "output does not match the proof")?;
    Ok((architecture.ops().len(), point, value))
}
