//! The tensors of a weight file, and their place in the weight commitment.

use std::collections::HashMap;
use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use super::architecture::Architecture;
use super::wire::Operation;
use crate::circuit::packing::{PackedTensors, Packing};
use crate::error::{ProofError, Result};
use crate::merkle::Digest;

/// An operation and a parameter's name, which is empty if the operation has only one.
pub(super) type Parameter = (Operation, &'static str);

/// One tensor of a weight file.
pub struct TensorSpec {
    parameter: Parameter,
    /// The shape in the file: rows, then columns.
    pub shape: Vec<usize>,
    /// The committed shape, which splits heads and lists the fastest-varying axis first.
    dimensions: Vec<usize>,
    /// log2 of the largest magnitude of an int64 tensor, or `None` for int16.
    pub log_magnitude: Option<usize>,
}

impl TensorSpec {
    /// Returns a name such as `layers.0.query.bias`.
    #[must_use]
    pub fn name(&self) -> String {
        let (operation, name) = self.parameter;
        if name.is_empty() { operation.to_string() } else { format!("{operation}.{name}") }
    }

    pub(super) fn len(&self) -> usize {
        self.shape.iter().product()
    }

    /// Returns the number of signed base-2^16 digits, or *limbs*, in which a value is committed.
    fn limbs(&self) -> usize {
        self.log_magnitude.map_or(1, |log| (log + 2).div_ceil(16))
    }
}

impl Architecture {
    /// Lists the tensors of the weight file, in order.
    #[must_use]
    pub fn tensors(&self) -> Vec<TensorSpec> {
        let mut all = Vec::new();
        let mut add = |operation, name, axes: &[&[usize]], log_magnitude| {
            all.push(TensorSpec {
                parameter: (operation, name),
                shape: axes.iter().rev().map(|axis| axis.iter().product()).collect(),
                dimensions: axes.concat(),
                log_magnitude,
            });
        };
        let (width, hidden) = (&[self.width][..], &[self.hidden][..]);
        let queries = &[self.head_size / 2, 2, self.group(), self.key_heads][..];
        let keys = &[self.head_size / 2, 2, self.key_heads][..];
        add(Operation::global("embeddings"), "", &[width, &[self.vocabulary]], None);
        if self.learned_positions {
            add(Operation::global("positions"), "", &[width, &[self.context_length]], Some(24));
        }
        let dense = [
            ("query", width, queries),
            ("key", width, keys),
            ("value", width, keys),
            ("output", queries, width),
            ("hidden", width, hidden),
            ("up", width, hidden),
            ("down", hidden, width),
        ];
        for layer in 0..self.layers.len() {
            for (name, inputs, outputs) in dense.into_iter().filter(|x| self.gated || x.0 != "up") {
                let operation = Operation::in_layer(layer, name);
                add(operation, "weight", &[inputs, outputs], None);
                add(operation, "bias", &[outputs], Some(46));
                if matches!(name, "output" | "down") {
                    add(operation, "skip", &[width], Some(if self.post_norm { 44 } else { 35 }));
                }
            }
        }
        add(Operation::global("final"), "gain", &[width], Some(30));
        add(Operation::global("final"), "bias", &[width], Some(46));
        if self.is_decoder() && !self.tied {
            add(Operation::global("head"), "", &[width, &[self.vocabulary]], None);
        }
        all
    }
}

/// Maps parameters to the tensors of the weight commitment.
pub(super) struct WeightLayout {
    pub(super) packing: Arc<Packing>,
    /// Each parameter's limbs, lowest first.
    pub(super) limbs: HashMap<Parameter, Range<usize>>,
}

impl WeightLayout {
    pub(super) fn new(architecture: &Architecture) -> Self {
        let (mut shapes, mut limbs) = (Vec::new(), HashMap::new());
        for spec in architecture.tensors() {
            limbs.insert(spec.parameter, shapes.len()..shapes.len() + spec.limbs());
            shapes.extend(std::iter::repeat_n(spec.dimensions.clone(), spec.limbs()));
        }
        Self { packing: Arc::new(Packing::new(shapes, usize::MAX)), limbs }
    }
}

pub(super) struct Weights {
    pub(super) layout: WeightLayout,
    pub(super) packed: Arc<PackedTensors>,
    wide: HashMap<Parameter, Vec<i64>>,
    /// The hash of the file.
    pub(super) digest: Digest,
}

impl Weights {
    pub(super) fn read(architecture: &Architecture, file: impl Read) -> Result<Self> {
        let mut reader = WeightReader { file, hasher: blake3::Hasher::new() };
        let (mut tensors, mut wide) = (Vec::new(), HashMap::new());
        for spec in architecture.tensors() {
            let Some(log) = spec.log_magnitude else {
                tensors.push(reader.values(&spec, i16::from_le_bytes)?);
                continue;
            };
            let values = reader.values(&spec, i64::from_le_bytes)?;
            if values.iter().any(|value| value.unsigned_abs() > 1 << log) {
                return Err(ProofError::model(format!(
                    "{} has a value beyond 2^{log}",
                    spec.name()
                )));
            }
            let mut rest = values.clone();
            for _ in 0..spec.limbs() {
                tensors.push(rest.iter().map(|value| *value as i16).collect());
                rest.iter_mut().for_each(|value| *value = (*value + (1 << 15)) >> 16);
            }
            wide.insert(spec.parameter, values);
        }
        if reader.file.read(&mut [0]).ok() != Some(0) {
            return Err(ProofError::model("the weight file is longer than its architecture says"));
        }
        let layout = WeightLayout::new(architecture);
        let packed = Arc::new(PackedTensors { packing: Arc::clone(&layout.packing), tensors });
        Ok(Self { layout, packed, wide, digest: reader.hasher.finalize().into() })
    }

    /// Returns an int16 tensor.
    pub(super) fn matrix(&self, operation: Operation, name: &'static str) -> &[i16] {
        &self.packed.tensors[self.layout.limbs[&(operation, name)].start]
    }

    /// Returns an int64 tensor.
    pub(super) fn vector(&self, operation: Operation, name: &'static str) -> &[i64] {
        &self.wide[&(operation, name)]
    }
}

struct WeightReader<R> {
    file: R,
    hasher: blake3::Hasher,
}

impl<R: Read> WeightReader<R> {
    fn values<T, const N: usize>(
        &mut self,
        spec: &TensorSpec,
        decode: impl Fn([u8; N]) -> T,
    ) -> Result<Vec<T>> {
        let (mut values, mut buffer) = (Vec::with_capacity(spec.len()), [0; 1 << 16]);
        while values.len() < spec.len() {
            let bytes = &mut buffer[..(N * (spec.len() - values.len())).min(1 << 16)];
            self.file.read_exact(bytes).map_err(|error| {
                ProofError::model(format!(
                    "failed to read {} from the weight file: {error}",
                    spec.name()
                ))
            })?;
            self.hasher.update(bytes);
            values.extend(bytes.as_chunks().0.iter().map(|bytes| decode(*bytes)));
        }
        Ok(values)
    }
}
