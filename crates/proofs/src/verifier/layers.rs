//! Verifies the reduction from a claim on an operation's output to claims on its weights and
//! inputs. See `prover/layers.rs` and docs/design/proofs.md.
//!
//! The lookup argument leaves a claim on each operation's quotients and remainders, which `scaled`
//! turns into one on `accumulator·multiplier`. `verify` removes the multiplier and the bias, and a
//! sum-check over the inner dimension k splits a product into a claim on each factor. A point lists
//! the last axis's coordinates first and the batch's last.

use super::channel::{Channel, Value};
use super::sumcheck;
use crate::commitment_layout::{self, Block, Column, WeightBlock};
use crate::convolution_windows;
use crate::error::{ProofError, Result};
use crate::evaluation_claims::Claim;
use crate::extension::Extension;
use crate::field::F;
use crate::forward::channel_axis;
use crate::header::Header;
use crate::mle;
use crate::model::{Architecture, Op, OpKind, Window};

pub(crate) struct Claims<E, V> {
    /// `(tensor, point, value)`.
    pub(crate) tensors: Vec<(usize, Vec<E>, V)>,
    pub(crate) weights: Vec<Claim<E, V>>,
}

pub(crate) fn output_block(architecture: &Architecture, batch: usize, op: usize) -> Result<usize> {
    block(&commitment_layout::columns(architecture, batch), Column::Output(op))
}

pub(crate) fn block(columns: &[(Column, Block)], name: Column) -> Result<usize> {
    columns.iter().position(|(column, _)| *column == name).ok_or_else(super::layout_error)
}

/// `acc·m` at the lookup point: q·2^s + Σ 2^(8i)·limb_i − 2^(s−1).
pub(crate) fn scaled<E: Extension, V: Value<E>>(
    architecture: &Architecture,
    blocks: &[(Column, Block)],
    values: &[V],
    index: usize,
) -> V {
    let op = &architecture.ops()[index];
    let mut sum = V::public(-E::from(F::from_u64(1 << (op.shift - 1))));
    for ((column, _), value) in blocks.iter().zip(values) {
        let power = match column {
            Column::Quotient(own) if *own == index => op.shift as usize,
            Column::Limb(own, limb) if *own == index => 8 * limb,
            _ => continue,
        };
        sum = sum + value.times(E::from(F::from_u64(1 << power)));
    }
    sum
}

/// Verifies operation `index`: `sum` is Σ eq(point, cell)·m·acc.
pub(crate) fn verify<E: Extension, C: Channel<E>>(
    channel: &mut C,
    header: &Header,
    batch: usize,
    index: usize,
    sum: C::Value,
    point: &[E],
    claims: &mut Claims<E, C::Value>,
) -> Result<()> {
    let architecture = &header.architecture;
    let op = &architecture.ops()[index];
    let mut point = point.to_vec();
    let claim = if let [multiplier] = op.multipliers[..] {
        let inverse =
            F::from_u64(u64::from(multiplier)).inverse().ok_or_else(super::layout_error)?;
        sum.times(E::from(inverse))
    } else {
        bind_channel(channel, architecture, index, sum, &mut point)?
    };
    match &op.kind {
        OpKind::Dense { .. } => dense(channel, architecture, index, claim, &point, claims),
        OpKind::Conv2d { window, .. } => {
            convolution(channel, architecture, batch, index, window, claim, &point, claims)
        }
        OpKind::AvgPool { window } => {
            let bits = commitment_layout::axis_bits(&architecture.tensors()[index + 1], batch);
            let (horizontal, rest) = point.split_at(bits[0]);
            let (vertical, outer) = rest.split_at(bits[1]);
            let [h, w] = axes(architecture, index, window);
            let spread = [
                h.spread(&mle::eq_table(vertical), |_| E::ONE),
                w.spread(&mle::eq_table(horizontal), |_| E::ONE),
            ];
            reduce_window(channel, architecture, batch, op.input, &spread, claim, outer, claims)
        }
        OpKind::Add { other, scales } => {
            let [a, b] = channel.receive_array("addends")?;
            let scale = |value: &C::Value, scale: i32| value.times(E::from_i64(i64::from(scale)));
            let sum = scale(&a, scales[0]) + scale(&b, scales[1]);
            channel.require_zero(&(sum - claim), "tensor addition check failed")?;
            claims.tensors.push((op.input, point.clone(), a));
            claims.tensors.push((*other, point, b));
            Ok(())
        }
        OpKind::Table => {
            claims.tensors.push((op.input, point, claim));
            Ok(())
        }
    }
}

fn axes(
    architecture: &Architecture,
    index: usize,
    window: &Window,
) -> [convolution_windows::WindowAxis; 2] {
    let input = architecture.ops()[index].input;
    convolution_windows::axes(
        window,
        &architecture.tensors()[input].shape,
        &architecture.tensors()[index + 1].shape,
    )
}

/// Removes per-channel multipliers by sum-check. Returns the accumulator claim and updates `point`.
fn bind_channel<E: Extension, C: Channel<E>>(
    channel: &mut C,
    architecture: &Architecture,
    index: usize,
    sum: C::Value,
    point: &mut [E],
) -> Result<C::Value> {
    let op: &Op = &architecture.ops()[index];
    let (below, bits) = channel_axis(architecture, index);
    let (last, bound) = sumcheck::products(channel, "channel round", sum, bits)?;
    let claim = channel.receive_one("channel accumulator")?;
    let own = &mut point[below..below + bits];
    let (eq_old, eq_new) = (mle::eq_table(own), mle::eq_table(&bound));
    let terms = eq_old.iter().zip(&eq_new).zip(&op.multipliers);
    let weight: E = terms.map(|((a, b), m)| (*a * *b).scale(F::from_u64(u64::from(*m)))).sum();
    channel.require_zero(&(claim.times(weight) - last), "requantisation check failed")?;
    own.copy_from_slice(&bound);
    Ok(claim)
}

/// Reads the bias evaluation, records it as a weight claim and subtracts it from `claim`.
fn without_bias<E: Extension, C: Channel<E>>(
    channel: &mut C,
    architecture: &Architecture,
    index: usize,
    claim: C::Value,
    point: &[E],
    claims: &mut Claims<E, C::Value>,
) -> Result<C::Value> {
    let value = channel.receive_one("bias")?;
    let block = weight_block(architecture, WeightBlock::Bias(index))?;
    claims.weights.push(Claim { block, point: point.to_vec(), value: value.clone() });
    Ok(claim - value)
}

fn weight_block(architecture: &Architecture, name: WeightBlock) -> Result<usize> {
    let blocks = commitment_layout::weight_blocks(architecture);
    blocks.iter().position(|(found, _)| *found == name).ok_or_else(super::layout_error)
}

/// Verifies the sum-check over k and returns its point and the claim on the left factor.
fn reduce_inner_product<E: Extension, C: Channel<E>>(
    channel: &mut C,
    architecture: &Architecture,
    index: usize,
    claim: C::Value,
    channels: &[E],
    claims: &mut Claims<E, C::Value>,
) -> Result<(Vec<E>, C::Value)> {
    let (k_bits, ..) =
        commitment_layout::weight_shape(architecture, index).ok_or_else(super::layout_error)?;
    let (last, k) = sumcheck::products(channel, "inner round", claim, k_bits)?;
    let [left, weight]: [C::Value; 2] = channel.receive_array("factors")?;
    let product = channel.product(&left, &weight)?;
    channel.require_zero(&(product - last), "matrix product check failed")?;
    let block = weight_block(architecture, WeightBlock::Weights(index))?;
    claims.weights.push(Claim { block, point: [&k, channels].concat(), value: weight });
    Ok((k, left))
}

fn dense<E: Extension, C: Channel<E>>(
    channel: &mut C,
    architecture: &Architecture,
    index: usize,
    claim: C::Value,
    point: &[E],
    claims: &mut Claims<E, C::Value>,
) -> Result<()> {
    let (_, n_bits) = channel_axis(architecture, index);
    let (channels, rows) = point.split_at(n_bits);
    let claim = without_bias(channel, architecture, index, claim, channels, claims)?;
    let (k, left) = reduce_inner_product(channel, architecture, index, claim, channels, claims)?;
    claims.tensors.push((architecture.ops()[index].input, [&k, rows].concat(), left));
    Ok(())
}

#[allow(clippy::too_many_arguments, reason = "the same as the other operations, plus its window")]
fn convolution<E: Extension, C: Channel<E>>(
    channel: &mut C,
    architecture: &Architecture,
    batch: usize,
    index: usize,
    window: &Window,
    claim: C::Value,
    point: &[E],
    claims: &mut Claims<E, C::Value>,
) -> Result<()> {
    let bits = commitment_layout::axis_bits(&architecture.tensors()[index + 1], batch);
    let (horizontal, rest) = point.split_at(bits[0]);
    let (vertical, rest) = rest.split_at(bits[1]);
    let (channels, images) = rest.split_at(bits[2]);
    let claim = without_bias(channel, architecture, index, claim, channels, claims)?;
    let (k, left) = reduce_inner_product(channel, architecture, index, claim, channels, claims)?;
    let [kh_bits, kw_bits] = window.kernel.map(commitment_layout::log2_ceil);
    let (kw, rest) = k.split_at(kw_bits);
    let (kh, c) = rest.split_at(kh_bits);
    let (kw, kh) = (mle::eq_table(kw), mle::eq_table(kh));
    let [h, w] = axes(architecture, index, window);
    let spread = [
        h.spread(&mle::eq_table(vertical), |i| kh[i]),
        w.spread(&mle::eq_table(horizontal), |j| kw[j]),
    ];
    let input = architecture.ops()[index].input;
    reduce_window(channel, architecture, batch, input, &spread, left, &[c, images].concat(), claims)
}

/// Verifies Σ_{h,w} A(h)·B(w)·x(h, w) = claim, with the channel and batch axes fixed at `outer`.
#[allow(clippy::too_many_arguments, reason = "one equation over an image")]
fn reduce_window<E: Extension, C: Channel<E>>(
    channel: &mut C,
    architecture: &Architecture,
    batch: usize,
    input: usize,
    [vertical, horizontal]: &[Vec<E>; 2],
    claim: C::Value,
    outer: &[E],
    claims: &mut Claims<E, C::Value>,
) -> Result<()> {
    let bits = commitment_layout::axis_bits(&architecture.tensors()[input], batch);
    let (w_bits, h_bits) = (bits[0], bits[1]);
    let (last, pixel_point) = sumcheck::products(channel, "image round", claim, w_bits + h_bits)?;
    let pixel = channel.receive_one("pixel")?;
    let weight = mle::evaluate(horizontal, &pixel_point[..w_bits])
        * mle::evaluate(vertical, &pixel_point[w_bits..]);
    channel.require_zero(&(pixel.times(weight) - last), "convolution or pooling check failed")?;
    let point = [&pixel_point, outer].concat();
    if point.len() != bits.iter().sum::<usize>() {
        return Err(ProofError::Rejected("BUG: a point of another length"));
    }
    claims.tensors.push((input, point, pixel));
    Ok(())
}
