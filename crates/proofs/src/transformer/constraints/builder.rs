//! Declares range-checked witness values, named by *wires*, and collects constraints on them.

use std::collections::HashMap;
use std::sync::Arc;

use crate::circuit::expression::{Axis, Expr, Index};
use crate::circuit::lookups::{Lookup, Table};
use crate::circuit::{Circuit, Constraint, Source};
use crate::field::F;
use crate::transformer::architecture::{Architecture, TILE};
use crate::transformer::tables;
use crate::transformer::weights::{Parameter, WeightLayout};
use crate::transformer::wire::Wire;

/// A tensor of integers from `min` to `min + 2^bits − 1`, committed as limbs of up to 16 bits.
///
/// The limbs are the digits of `value − min`, each offset to a signed range. A signed value of at
/// most 16 bits is therefore its own limb.
#[derive(Clone)]
pub(in crate::transformer) struct Ranged {
    /// The witness tensor of the lowest limb. The others follow it.
    pub(in crate::transformer) first_tensor: usize,
    pub(in crate::transformer) min: i64,
    pub(in crate::transformer) bits: usize,
    pub(super) axes: Vec<Axis>,
}

impl Ranged {
    /// Returns the tensor, lowest bit and width of each limb.
    pub(in crate::transformer) fn limbs(&self) -> impl Iterator<Item = (usize, usize, usize)> {
        let limb = |(tensor, low): (usize, usize)| (tensor, low, (self.bits - low).min(16));
        (self.first_tensor..).zip((0..self.bits).step_by(16)).map(limb)
    }

    /// Reads the value through other indices. An axis may be longer than its dimension only if the
    /// value is its own limb.
    pub(super) fn at(&self, indices: &[Index]) -> Expr {
        let offset: i64 = self.limbs().map(|(_, low, width)| 1_i64 << (low + width - 1)).sum();
        let limbs =
            self.limbs().map(|(id, low, _)| (1 << low, Expr::cells(Source::Witness, id, indices)));
        Expr::sum(limbs.chain([(self.min + offset, Expr::one())]))
    }

    pub(super) fn along(&self, axes: &[Axis]) -> Expr {
        self.at(&indices(axes))
    }

    pub(super) fn expr(&self) -> Expr {
        self.along(&self.axes)
    }
}

fn indices(axes: &[Axis]) -> Vec<Index> {
    axes.iter().copied().map(Index::Axis).collect()
}

#[derive(Clone, Copy)]
pub(super) struct Axes {
    pub(super) width: Axis,
    pub(super) hidden: Axis,
    /// A head's channels are `pair + half · pair.size`. RoPE rotates a pair's two halves together.
    pub(super) pair: Axis,
    pub(super) half: Axis,
    /// The query heads that share a key head.
    pub(super) member: Axis,
    pub(super) key_head: Axis,
}

impl Axes {
    pub(super) fn queries(self) -> [Axis; 4] {
        [self.pair, self.half, self.member, self.key_head]
    }

    pub(super) fn keys(self) -> [Axis; 3] {
        [self.pair, self.half, self.key_head]
    }
}

pub(super) struct Builder<'a> {
    pub(super) architecture: &'a Architecture,
    pub(super) axes: Axes,
    pub(super) positions: usize,
    /// Rotation matrices and attention masks by tile, which all layers share.
    pub(super) public_tensors: HashMap<(&'static str, usize), Arc<[F]>>,
    layout: &'a WeightLayout,
    shapes: Vec<Vec<usize>>,
    lookups: Vec<Lookup>,
    constraints: Vec<Constraint>,
    wires: HashMap<Wire, Ranged>,
}

impl<'a> Builder<'a> {
    pub(super) fn new(
        architecture: &'a Architecture,
        layout: &'a WeightLayout,
        positions: usize,
    ) -> Self {
        let axis = |name, size| Axis { name, size };
        let axes = Axes {
            width: axis("width", architecture.width),
            hidden: axis("hidden", architecture.hidden),
            pair: axis("pair", architecture.head_size / 2),
            half: axis("half", 2),
            member: axis("member", architecture.group()),
            key_head: axis("key head", architecture.key_heads),
        };
        let (shapes, lookups, constraints) = (Vec::new(), Vec::new(), Vec::new());
        let (public_tensors, wires) = (HashMap::new(), HashMap::new());
        Self {
            architecture,
            axes,
            positions,
            public_tensors,
            layout,
            shapes,
            lookups,
            constraints,
            wires,
        }
    }

    pub(super) fn finish(self) -> (Circuit, HashMap<Wire, Ranged>) {
        let weights = Arc::clone(&self.layout.packing);
        (Circuit::new(self.shapes, weights, &self.lookups, self.constraints), self.wires)
    }

    pub(super) fn position(&self, tile: usize) -> Axis {
        Axis { name: "position", size: (self.positions - tile * TILE).min(TILE) }
    }

    /// Requires an expression to be zero.
    pub(super) fn require(&mut self, name: &'static str, expression: Expr) {
        self.constraints.push(Constraint { name, expression });
    }

    pub(super) fn parameter_at(&self, parameter: Parameter, indices: &[Index]) -> Expr {
        let limbs = self.layout.limbs[&parameter].clone().zip((0..).step_by(16));
        Expr::sum(limbs.map(|(id, low)| (1 << low, Expr::cells(Source::Weights, id, indices))))
    }

    pub(super) fn parameter(&self, parameter: Parameter, axes: &[Axis]) -> Expr {
        self.parameter_at(parameter, &indices(axes))
    }

    /// Declares a value without range checks.
    fn declare(&mut self, wire: Wire, axes: &[Axis], min: i64, bits: usize) -> Ranged {
        let value = Ranged { first_tensor: self.shapes.len(), min, bits, axes: axes.to_vec() };
        let shape: Vec<usize> = axes.iter().map(|axis| axis.size).collect();
        self.shapes.extend(value.limbs().map(|_| shape.clone()));
        assert!(self.wires.insert(wire, value.clone()).is_none(), "BUG: a wire is declared twice");
        value
    }

    fn ranged(&mut self, wire: Wire, axes: &[Axis], min: i64, bits: usize) -> Ranged {
        let value = self.declare(wire, axes, min, bits);
        let lookup = |(id, _, width)| Lookup { table: tables::range(width), tensors: vec![id] };
        self.lookups.extend(value.limbs().map(lookup));
        value
    }

    /// Declares integers from 0 to `2^bits − 1`.
    pub(super) fn unsigned(&mut self, wire: Wire, axes: &[Axis], bits: usize) -> Ranged {
        self.ranged(wire, axes, 0, bits)
    }

    /// Declares integers from `−2^(bits − 1)` to `2^(bits − 1) − 1`, or zeros if `bits` is 0.
    pub(super) fn signed(&mut self, wire: Wire, axes: &[Axis], bits: usize) -> Ranged {
        self.ranged(wire, axes, -((1 << bits) >> 1), bits)
    }

    /// Declares one value per column of a table, which together must be one of its rows.
    pub(super) fn table_row<const N: usize>(
        &mut self,
        wires: [Wire; N],
        axes: &[Axis],
        table: Arc<Table>,
    ) -> [Expr; N] {
        assert!(N == 1 + table.values.len(), "BUG: one wire per column");
        let values = wires.map(|wire| self.declare(wire, axes, i16::MIN.into(), 16));
        self.lookups
            .push(Lookup { table, tensors: values.iter().map(|x| x.first_tensor).collect() });
        values.map(|value| value.expr())
    }
}
