//! The integer network format, specified in docs/reference/proof-model.md.
//!
//! [`Architecture`] is the public part (operations, shapes, multipliers and tables) and is
//! validated on construction. Only the prover needs the [`Weights`].

mod binary_encoding;
mod json;
mod range_analysis;
mod shape;
#[cfg(test)]
mod tests;

pub use json::{from_json, weight_bytes};
pub use range_analysis::check_bounds;

use crate::error::{ProofError, Result};

/// Hard limits; the arithmetic is in docs/reference/proof-model.md.
pub mod limits {
    /// Maximum operations per model.
    pub const OPS: usize = 64;
    /// Maximum lookup tables per model.
    pub const TABLES: usize = 64;
    /// Maximum entries per table.
    pub const TABLE_VALUES: usize = 1 << 16;
    /// Maximum entries across all tables.
    pub const TABLE_VALUES_TOTAL: usize = 1 << 18;
    /// Maximum weights per model, including padding.
    pub const WEIGHTS: usize = 1 << 26;
    /// Maximum cells per padded tensor, including the batch axis.
    pub const CELLS: usize = 1 << 24;
    /// Maximum leaves in a lookup argument. Its soundness error is then 2·2^25/|E| = 2^−102.
    pub const LEAVES: usize = 1 << 25;
    /// Maximum inferences per proof.
    pub const BATCH: usize = 4096;
    /// Maximum kernel side length and stride.
    pub const KERNEL: usize = 64;
    /// Maximum tensor rank, excluding the batch axis.
    pub const RANK: usize = 4;
    /// Maximum length of one axis.
    pub const DIMENSION: usize = 1 << 24;
}

/// A tensor: its shape (without the batch) and the closed range of its integers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tensor {
    /// Dimensions, row-major.
    pub shape: Vec<usize>,
    /// Smallest value.
    pub lo: i16,
    /// Largest value.
    pub hi: i16,
}

impl Tensor {
    /// Returns the number of elements per inference.
    #[must_use]
    pub fn len(&self) -> usize {
        self.shape.iter().product()
    }

    /// Always returns false, because valid tensors are non-empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        false
    }

    /// max(|lo|, |hi|).
    #[must_use]
    pub fn magnitude(&self) -> u64 {
        u64::from(self.lo.unsigned_abs().max(self.hi.unsigned_abs()))
    }
}

/// A lookup table: `q ↦ values[q − q_lo]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// The `q` of the first value.
    pub q_lo: i32,
    /// The values.
    pub values: Vec<i16>,
}

/// The sliding window of a convolution or pooling operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// Height and width.
    pub kernel: [usize; 2],
    /// Vertical and horizontal step.
    pub strides: [usize; 2],
    /// Zeros added at the top, left, bottom, right.
    pub pads: [usize; 4],
}

/// The linear part of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpKind {
    /// A matrix product over all axes after the first `row_axes`.
    Dense {
        /// Leading axes that are rows.
        row_axes: usize,
        /// Output channels.
        n: usize,
    },
    /// A convolution with `o` filters.
    Conv2d {
        /// Output channels.
        o: usize,
        /// The convolution window.
        window: Window,
    },
    /// `scales[0]·input + scales[1]·other`.
    Add {
        /// Index of the second input tensor.
        other: usize,
        /// The two factors.
        scales: [i32; 2],
    },
    /// The sum over a window.
    AvgPool {
        /// The pooling window.
        window: Window,
    },
    /// The identity, for operations that only requantise and apply a table.
    Table,
}

/// One operation, whose output is `table[round(linear part · multiplier / 2^shift)]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// The linear part.
    pub kind: OpKind,
    /// Index of the input tensor.
    pub input: usize,
    /// One multiplier, or one per output channel.
    pub multipliers: Vec<u32>,
    /// The requantisation shift in bits: a multiple of 8 from 8 to 40.
    pub shift: u32,
    /// Index of the lookup table.
    pub table: usize,
}

impl Op {
    /// Returns the indices of the one or two input tensors.
    pub fn reads(&self) -> impl Iterator<Item = usize> {
        let other = if let OpKind::Add { other, .. } = self.kind { Some(other) } else { None };
        std::iter::once(self.input).chain(other)
    }

    /// The multiplier of a channel.
    #[must_use]
    pub fn multiplier(&self, channel: usize) -> u32 {
        if self.multipliers.len() == 1 { self.multipliers[0] } else { self.multipliers[channel] }
    }

    /// Returns the number of byte limbs in the requantisation remainder.
    #[must_use]
    pub fn limbs(&self) -> usize {
        (self.shift / 8) as usize
    }
}

/// The validated public part of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Architecture {
    pub(crate) tables: Vec<Table>,
    pub(crate) ops: Vec<Op>,
    /// Tensor 0 is the input; operation i makes tensor i + 1.
    pub(crate) tensors: Vec<Tensor>,
}

/// Weights and bias of one operation; empty where it has none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OpWeights {
    /// `[K, N]` or `[O, C, KH, KW]`, row-major.
    pub weights: Vec<i16>,
    /// One bias per output channel.
    pub bias: Vec<i64>,
}

/// A model's weights, one entry per operation. The verifier does not need them.
pub type Weights = Vec<OpWeights>;

impl Architecture {
    /// Checks shapes, references and limits.
    ///
    /// # Errors
    /// [`ProofError::InvalidModel`] with the rule that is broken.
    pub fn new(input: Tensor, tables: Vec<Table>, ops: Vec<Op>) -> Result<Self> {
        let architecture = Self::new_allow_unused(input, tables, ops)?;
        architecture.check_all_used()?;
        Ok(architecture)
    }

    /// Like [`Architecture::new`], but allows unused tensors and tables.
    pub(crate) fn new_allow_unused(
        input: Tensor,
        tables: Vec<Table>,
        ops: Vec<Op>,
    ) -> Result<Self> {
        shape::check_tensor(&input)?;
        if ops.is_empty() || ops.len() > limits::OPS {
            return Err(ProofError::model(format!(
                "expected 1 to {} operations, found {}",
                limits::OPS,
                ops.len()
            )));
        }
        if tables.is_empty() || tables.len() > limits::TABLES {
            return Err(ProofError::model(format!("expected 1 to {} tables", limits::TABLES)));
        }
        for (id, table) in tables.iter().enumerate() {
            let span = i64::from(table.q_lo) + table.values.len() as i64;
            let fits = !table.values.is_empty() && table.values.len() <= limits::TABLE_VALUES;
            if !fits || table.q_lo > 0 || span < 1 || span > i64::from(i32::MAX) {
                return Err(ProofError::model(format!(
                    "table {id} needs 1 to {} values and must contain q = 0",
                    limits::TABLE_VALUES
                )));
            }
        }
        if tables.iter().map(|table| table.values.len()).sum::<usize>() > limits::TABLE_VALUES_TOTAL
        {
            return Err(ProofError::model(format!(
                "more than {} table values",
                limits::TABLE_VALUES_TOTAL
            )));
        }
        let mut architecture = Self { tables, ops: Vec::new(), tensors: vec![input] };
        for op in ops {
            let output = shape::output(&architecture, &op)?;
            architecture.ops.push(op);
            architecture.tensors.push(output);
        }
        if crate::commitment_layout::weight_cells(&architecture) > limits::WEIGHTS {
            return Err(ProofError::model(format!("more than {} padded weights", limits::WEIGHTS)));
        }
        Ok(architecture)
    }

    fn check_all_used(&self) -> Result<()> {
        for tensor in 0..self.ops.len() {
            if !self.ops.iter().any(|op| op.reads().any(|read| read == tensor)) {
                return Err(ProofError::model(format!("tensor {tensor} is unused")));
            }
        }
        for table in 0..self.tables.len() {
            if !self.ops.iter().any(|op| op.table == table) {
                return Err(ProofError::model(format!("table {table} is unused")));
            }
        }
        Ok(())
    }

    /// The input tensor.
    #[must_use]
    pub fn input(&self) -> &Tensor {
        &self.tensors[0]
    }

    /// The output tensor.
    #[must_use]
    pub fn output(&self) -> &Tensor {
        &self.tensors[self.ops.len()]
    }

    /// The operations.
    #[must_use]
    pub fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// All tensors: the input, then one per operation.
    #[must_use]
    pub fn tensors(&self) -> &[Tensor] {
        &self.tensors
    }

    /// How many weights and biases operation `op` has.
    #[must_use]
    pub fn weight_counts(&self, op: usize) -> (usize, usize) {
        let input = &self.tensors[self.ops[op].input].shape;
        match &self.ops[op].kind {
            OpKind::Dense { row_axes, n } => (input[*row_axes..].iter().product::<usize>() * n, *n),
            OpKind::Conv2d { o, window } => {
                (o * input[0] * window.kernel[0] * window.kernel[1], *o)
            }
            OpKind::Add { .. } | OpKind::AvgPool { .. } | OpKind::Table => (0, 0),
        }
    }

    /// Returns the multiply-accumulate count of one inference, which sponsors use for pricing.
    #[must_use]
    pub fn macs(&self) -> u64 {
        let of = |index: usize| {
            let (weights, channels) = self.weight_counts(index);
            let positions = self.tensors[index + 1].len().checked_div(channels).unwrap_or(0);
            (weights * positions) as u64
        };
        (0..self.ops.len()).map(of).sum()
    }
}
