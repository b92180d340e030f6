//! Shape inference and validation for operations.

use super::{Architecture, Op, OpKind, Table, Tensor, Window, limits};
use crate::error::{ProofError, Result};

pub(super) fn check_tensor(tensor: &Tensor) -> Result<()> {
    let rank = tensor.shape.len();
    let dimensions = tensor.shape.iter().all(|d| (1..=limits::DIMENSION).contains(d));
    if rank == 0 || rank > limits::RANK || !dimensions {
        return Err(ProofError::model(format!("unsupported tensor shape {:?}", tensor.shape)));
    }
    let cells =
        tensor.shape.iter().map(|d| d.next_power_of_two()).try_fold(1_usize, usize::checked_mul);
    if cells.is_none_or(|cells| cells > limits::CELLS) {
        return Err(ProofError::model(format!(
            "a tensor of shape {:?} has more than {} padded cells",
            tensor.shape,
            limits::CELLS
        )));
    }
    if tensor.lo > tensor.hi {
        return Err(ProofError::model(format!("range [{}, {}] is empty", tensor.lo, tensor.hi)));
    }
    Ok(())
}

/// Returns a window's output length along one axis, or `None` if the window is invalid.
fn output_length(
    length: usize,
    kernel: usize,
    stride: usize,
    before: usize,
    after: usize,
) -> Option<usize> {
    let fits = (1..=limits::KERNEL).contains(&kernel)
        && (1..=limits::KERNEL).contains(&stride)
        && before < kernel
        && after < kernel;
    let padded = length + before + after;
    (fits && padded >= kernel).then(|| (padded - kernel) / stride + 1)
}

fn output_size(shape: &[usize], window: &Window) -> Result<[usize; 2]> {
    let [top, left, bottom, right] = window.pads;
    let &[_, height, width] = shape else {
        return Err(ProofError::model(format!("cannot apply a window to shape {shape:?}")));
    };
    let rows = output_length(height, window.kernel[0], window.strides[0], top, bottom);
    let columns = output_length(width, window.kernel[1], window.strides[1], left, right);
    match (rows, columns) {
        (Some(rows), Some(columns)) => Ok([rows, columns]),
        _ => Err(ProofError::model(format!(
            "{window:?} exceeds shape {shape:?} or the window limits"
        ))),
    }
}

/// Validates the next operation of `architecture` and returns its output tensor.
pub(super) fn output(architecture: &Architecture, op: &Op) -> Result<Tensor> {
    let index = architecture.ops.len();
    let invalid = |reason: String| ProofError::model(format!("operation {index}: {reason}"));
    if op.reads().any(|read| read > index) {
        return Err(invalid("reads a tensor that does not exist yet".into()));
    }
    let table: &Table = architecture
        .tables
        .get(op.table)
        .ok_or_else(|| invalid(format!("table {} not found", op.table)))?;
    if !op.shift.is_multiple_of(8) || !(8..=40).contains(&op.shift) {
        return Err(invalid(format!("invalid shift {}: expected 8, 16, 24, 32 or 40", op.shift)));
    }
    let input = &architecture.tensors[op.input].shape;
    let (shape, channels) = match &op.kind {
        OpKind::Dense { row_axes, n } => {
            if *row_axes >= input.len() || !(1..=limits::DIMENSION).contains(n) {
                return Err(invalid(format!(
                    "invalid row_axes {row_axes} or n {n} for shape {input:?}"
                )));
            }
            ([&input[..*row_axes], &[*n]].concat(), *n)
        }
        OpKind::Conv2d { o, window } => {
            let [rows, columns] = output_size(input, window)?;
            if !(1..=limits::DIMENSION).contains(o) {
                return Err(invalid(format!("unsupported filter count {o}")));
            }
            (vec![*o, rows, columns], *o)
        }
        OpKind::Add { other, scales } => {
            if &architecture.tensors[*other].shape != input || scales.contains(&0) {
                return Err(invalid("add requires equal shapes and non-zero scales".into()));
            }
            (input.clone(), 1)
        }
        OpKind::AvgPool { window } => {
            let [rows, columns] = output_size(input, window)?;
            (vec![input[0], rows, columns], 1)
        }
        OpKind::Table => (input.clone(), 1),
    };
    let count = op.multipliers.len();
    if (count != 1 && count != channels) || op.multipliers.contains(&0) {
        return Err(invalid(format!(
            "expected 1 or {channels} multipliers, all non-zero; found {count}"
        )));
    }
    let lo = table.values.iter().copied().min().unwrap_or(0);
    let hi = table.values.iter().copied().max().unwrap_or(0);
    let tensor = Tensor { shape, lo, hi };
    check_tensor(&tensor)?;
    Ok(tensor)
}
