//! The integer forward pass on padded tensors, which produces the prover's witness.
//!
//! `commitment_layout.rs` defines the padding, accumulators, quotients, limbs and multiplicities.

mod linear;

use linear::accumulate;

use crate::commitment_layout::{self, RANGE_BITS};
use crate::error::{ProofError, Result};
use crate::model::{Architecture, Op, OpKind, Tensor, Weights};

/// Weights of one operation in the committed layout, `n·2^(K bits) + k`, and biases.
#[derive(Debug, Clone, Default)]
pub struct PackedWeights {
    /// Weights padded along K. Padding channels are omitted.
    pub weights: Vec<i16>,
    /// Biases, excluding padding channels.
    pub bias: Vec<i64>,
    /// log2 of the padded K, the number of inputs that each output channel reads.
    pub k_bits: usize,
    /// Whether all products are at most 2^23, so that a sum of 128 fits in an i32.
    pub small_products: bool,
}

/// Brings the weights of every operation into the committed layout.
#[must_use]
pub fn pack(architecture: &Architecture, weights: &Weights) -> Vec<PackedWeights> {
    let of = |(index, op_weights): (usize, &crate::model::OpWeights)| {
        let Some((k_bits, _, n)) = commitment_layout::weight_shape(architecture, index) else {
            return PackedWeights::default();
        };
        let op = &architecture.ops()[index];
        let input = &architecture.tensors()[op.input].shape;
        let mut packed = vec![0; n << k_bits];
        match &op.kind {
            OpKind::Dense { row_axes, .. } => {
                let dimensions: Vec<usize> = input[*row_axes..].iter().rev().copied().collect();
                commitment_layout::for_each_cell(&dimensions, |k, padded| {
                    for (channel, weight) in
                        op_weights.weights[k * n..(k + 1) * n].iter().enumerate()
                    {
                        packed[(channel << k_bits) + padded] = *weight;
                    }
                });
            }
            OpKind::Conv2d { window, .. } => {
                let dimensions = [window.kernel[1], window.kernel[0], input[0]];
                let per_filter: usize = dimensions.iter().product();
                for (channel, filter) in op_weights.weights.chunks_exact(per_filter).enumerate() {
                    commitment_layout::for_each_cell(&dimensions, |k, padded| {
                        packed[(channel << k_bits) + padded] = filter[k];
                    });
                }
            }
            OpKind::Add { .. } | OpKind::AvgPool { .. } | OpKind::Table => {}
        }
        let largest =
            op_weights.weights.iter().map(|w| u64::from(w.unsigned_abs())).max().unwrap_or(0);
        let product = largest * architecture.tensors()[op.input].magnitude();
        let small_products = product <= 1 << 23;
        PackedWeights { weights: packed, bias: op_weights.bias.clone(), k_bits, small_products }
    };
    weights.iter().enumerate().map(of).collect()
}

/// The witness produced by a forward pass, including padding cells.
#[derive(Debug, Clone)]
pub struct Trace {
    /// Padded tensors: the input, then one per operation.
    pub tensors: Vec<Vec<i16>>,
    /// Accumulators of each operation.
    pub accumulators: Vec<Vec<i64>>,
    /// Quotients of each operation.
    pub quotients: Vec<Vec<i32>>,
    /// Byte limbs of the remainders of each operation, lowest first (wider than a byte so that tests can
    /// break the range).
    pub limbs: Vec<Vec<Vec<u16>>>,
    /// Lookup multiplicities of each table's padded entries.
    pub table_multiplicities: Vec<Vec<u32>>,
    /// Lookup multiplicities of each byte value.
    pub range_multiplicities: Vec<u32>,
    /// Lookup multiplicities of each value in the input range. Empty unless the input is hidden.
    pub input_multiplicities: Vec<u32>,
}

impl Trace {
    /// Computes the range-check multiplicities of a hidden input.
    pub fn count_input(&mut self, input: &Tensor) {
        let mut multiplicities = vec![0; 1 << commitment_layout::input_bits(input)];
        for value in &self.tensors[0] {
            let entry = usize::try_from(i32::from(*value) - i32::from(input.lo));
            if let Some(count) = entry.ok().and_then(|entry| multiplicities.get_mut(entry)) {
                *count += 1;
            }
        }
        self.input_multiplicities = multiplicities;
    }
}

/// Copies a tensor with its batch into padded form.
///
/// # Errors
/// [`ProofError::InvalidData`] when the length or a value does not fit the tensor.
pub fn padded(tensor: &Tensor, batch: usize, values: &[i16]) -> Result<Vec<i16>> {
    if values.len() != tensor.len() * batch {
        return Err(ProofError::InvalidData(format!(
            "{} values do not match a batch of {batch} tensors of shape {:?}",
            values.len(),
            tensor.shape
        )));
    }
    let inside = |value: &i16| tensor.lo <= *value && *value <= tensor.hi;
    // Check all values branchlessly, and search for the invalid one only on failure.
    let wrong = if values.iter().fold(true, |all, value| all & inside(value)) {
        None
    } else {
        values.iter().find(|value| !inside(value))
    };
    if let Some(wrong) = wrong {
        return Err(ProofError::InvalidData(format!(
            "{wrong} is not in [{}, {}]",
            tensor.lo, tensor.hi
        )));
    }
    let mut cells = vec![0; 1 << commitment_layout::tensor_log_size(tensor, batch)];
    let dimensions = commitment_layout::axis_dimensions(tensor, batch);
    commitment_layout::for_each_run(&dimensions, |dense, padded| {
        cells[padded..padded + dimensions[0]]
            .copy_from_slice(&values[dense..dense + dimensions[0]]);
    });
    Ok(cells)
}

/// Strips the padding from a tensor.
#[must_use]
pub fn unpadded(tensor: &Tensor, batch: usize, cells: &[i16]) -> Vec<i16> {
    let mut values = vec![0; tensor.len() * batch];
    let dimensions = commitment_layout::axis_dimensions(tensor, batch);
    commitment_layout::for_each_run(&dimensions, |dense, padded| {
        values[dense..dense + dimensions[0]]
            .copy_from_slice(&cells[padded..padded + dimensions[0]]);
    });
    values
}

/// Runs the model on a batch of inputs.
///
/// # Errors
/// [`ProofError::InvalidData`] when the input does not fit the model.
pub fn run(
    architecture: &Architecture,
    packed: &[PackedWeights],
    input: &[i16],
    batch: usize,
) -> Result<Trace> {
    let mut trace = Trace {
        tensors: vec![padded(architecture.input(), batch, input)?],
        accumulators: Vec::new(),
        quotients: Vec::new(),
        limbs: Vec::new(),
        table_multiplicities: Vec::new(),
        range_multiplicities: vec![0; 1 << RANGE_BITS],
        input_multiplicities: Vec::new(),
    };
    for table in &architecture.tables {
        trace.table_multiplicities.push(vec![0; table.values.len().next_power_of_two()]);
    }
    for (index, op) in architecture.ops().iter().enumerate() {
        let accumulators = accumulate(architecture, op, &packed[index], &trace, index, batch);
        requantise(architecture, op, index, &accumulators, batch, &mut trace);
        trace.accumulators.push(accumulators);
    }
    Ok(trace)
}

/// Returns the bit offset and bit width of the channel axis in an operation's output index.
#[must_use]
pub fn channel_axis(architecture: &Architecture, index: usize) -> (usize, usize) {
    let bits = commitment_layout::axis_bits(&architecture.tensors()[index + 1], 1);
    match architecture.ops()[index].kind {
        OpKind::Dense { .. } => (0, bits[0]),
        OpKind::Conv2d { .. } => (bits[0] + bits[1], bits[2]),
        OpKind::Add { .. } | OpKind::AvgPool { .. } | OpKind::Table => (0, 0),
    }
}

/// Rounds each `accumulator·multiplier / 2^shift`, and records its remainder and table value.
fn requantise(
    architecture: &Architecture,
    op: &Op,
    index: usize,
    accumulators: &[i64],
    batch: usize,
    trace: &mut Trace,
) {
    let size = accumulators.len();
    debug_assert_eq!(
        size,
        1 << commitment_layout::tensor_log_size(&architecture.tensors()[index + 1], batch)
    );
    let table = &architecture.tables[op.table];
    let (below, bits) = channel_axis(architecture, index);
    let real = op.multipliers.len();
    let mut quotients = Vec::with_capacity(size);
    let mut limbs: Vec<Vec<u16>> = (0..op.limbs()).map(|_| Vec::with_capacity(size)).collect();
    let mut values = Vec::with_capacity(size);
    let half = 1_i64 << (op.shift - 1);
    for (cell, accumulator) in accumulators.iter().enumerate() {
        let multiplier = if real == 1 {
            i64::from(op.multipliers[0])
        } else {
            // Channels in the padding have an accumulator of zero.
            op.multipliers.get(cell >> below & ((1 << bits) - 1)).map_or(0, |m| i64::from(*m))
        };
        let scaled = accumulator * multiplier + half;
        let quotient = scaled >> op.shift;
        let remainder = (scaled - (quotient << op.shift)).to_le_bytes();
        for (limb, byte) in limbs.iter_mut().zip(remainder) {
            limb.push(u16::from(byte));
            trace.range_multiplicities[usize::from(byte)] += 1;
        }
        let entry = usize::try_from(quotient - i64::from(table.q_lo)).unwrap_or(usize::MAX);
        // The static bound keeps every quotient inside its table.
        values.push(table.values[entry]);
        trace.table_multiplicities[op.table][entry] += 1;
        quotients.push(i32::try_from(quotient).unwrap_or(i32::MAX));
    }
    trace.quotients.push(quotients);
    trace.limbs.push(limbs);
    trace.tensors.push(values);
}
