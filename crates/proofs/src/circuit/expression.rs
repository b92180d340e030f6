//! Tensor expressions over named axes, in the style of `einsum`.
//!
//! An expression is zero at every index beyond an axis's size, so there is no padding to constrain.
//!
//! An `Expr` is a tree of `Node`s, and computes nothing itself. For example, `x.contract(&w, &[k])`
//! is the matrix product of `x` and `w` over the axis `k`. A `Point` *binds* axes: it gives each
//! one field element per bit of its index, at which the multilinear extension is evaluated.

use std::ops::{Add, Mul, Sub};
use std::sync::{Arc, LazyLock};

use super::Source;
use super::public_factor::PublicFactor;
use crate::commitment_layout::log2_ceil;
use crate::extension::Extension;
use crate::field::F;

/// A named index with its number of values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Axis {
    pub(crate) name: &'static str,
    pub(crate) size: usize,
}

impl Axis {
    /// Returns its number of variables in a multilinear extension.
    pub(crate) fn bits(self) -> usize {
        log2_ceil(self.size)
    }
}

/// How an expression reads one dimension of a committed tensor.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Index {
    /// Along an axis that is at least as long as the dimension.
    Axis(Axis),
    /// At one position.
    Fixed(usize),
}

/// The product of two expressions, summed over the `contracted` axes.
pub(crate) struct Product {
    pub(crate) operands: [Expr; 2],
    pub(crate) contracted: Vec<Axis>,
    /// The other axes that both operands have.
    pub(crate) shared: Vec<Axis>,
}

impl Product {
    /// Returns the axes of its sum-check, in the order of the rounds.
    pub(crate) fn summed_axes(&self) -> Vec<Axis> {
        [&self.contracted[..], &self.shared].concat()
    }
}

pub(crate) enum Node {
    One,
    Cells {
        source: Source,
        tensor: usize,
        indices: Vec<Index>,
    },
    /// A linear combination. Each term is repeated along the axes that only others have.
    Sum(Vec<(F, Expr)>),
    /// The outer product with a public tensor on other axes.
    Outer(PublicFactor, Expr),
    /// The sum over one axis.
    Total(Axis, Expr),
    Product(Product),
}

/// An immutable expression, which is cheap to clone.
#[derive(Clone)]
pub(crate) struct Expr(Arc<(Node, Arc<[Axis]>)>);

fn union(first: &[Axis], second: &[Axis]) -> Vec<Axis> {
    first.iter().chain(second.iter().filter(|axis| !first.contains(axis))).copied().collect()
}

impl Expr {
    fn new(node: Node, axes: impl Into<Arc<[Axis]>>) -> Self {
        Self(Arc::new((node, axes.into())))
    }

    pub(crate) fn one() -> Self {
        static ONE: LazyLock<Expr> = LazyLock::new(|| Expr::new(Node::One, []));
        ONE.clone()
    }

    pub(crate) fn node(&self) -> &Node {
        &self.0.0
    }

    pub(crate) fn axes(&self) -> &[Axis] {
        &self.0.1
    }

    pub(crate) fn constant(value: i64) -> Self {
        Self::one() * value
    }

    pub(crate) fn public(factor: PublicFactor) -> Self {
        Self::one().outer(factor)
    }

    pub(crate) fn cells(source: Source, tensor: usize, indices: &[Index]) -> Self {
        let axis = |index: &Index| match index {
            Index::Axis(axis) => Some(*axis),
            Index::Fixed(_) => None,
        };
        let axes: Vec<Axis> = indices.iter().filter_map(axis).collect();
        Self::new(Node::Cells { source, tensor, indices: indices.to_vec() }, axes)
    }

    pub(crate) fn outer(self, factor: PublicFactor) -> Self {
        let axes = union(self.axes(), factor.axes());
        assert!(axes.len() == self.axes().len() + factor.axes().len(), "BUG: a repeated axis");
        Self::new(Node::Outer(factor, self), axes)
    }

    /// Returns a factor for each axis of this sum that repeats `term`, which lacks it.
    pub(crate) fn repetitions(&self, term: &Self) -> impl Iterator<Item = PublicFactor> {
        let all = if self.axes().len() == term.axes().len() { &[] } else { self.axes() };
        let missing = all.iter().filter(|axis| !term.axes().contains(axis));
        missing.map(|axis| PublicFactor::Prefix(*axis, axis.size))
    }

    /// Builds a linear combination, broadcasting each term to the axes of all.
    pub(crate) fn sum(terms: impl IntoIterator<Item = (i64, Self)>) -> Self {
        let terms = terms.into_iter().filter(|(factor, _)| *factor != 0);
        let terms: Vec<_> = terms.map(|(factor, term)| (F::from_i64(factor), term)).collect();
        if let [(F::ONE, term)] = &terms[..] {
            return term.clone();
        }
        let mut axes = Arc::clone(&terms.first().map_or_else(Self::one, |(_, x)| x.clone()).0.1);
        for (_, term) in &terms {
            if term.axes().iter().any(|axis| !axes.contains(axis)) {
                axes = union(&axes, term.axes()).into();
            }
        }
        Self::new(Node::Sum(terms), axes)
    }

    /// Places each part at its position on a new axis.
    pub(crate) fn stack(axis: Axis, parts: impl IntoIterator<Item = Self>) -> Self {
        let place = |(index, part): (usize, Self)| part.outer(PublicFactor::OneHot(axis, index));
        Self::sum(parts.into_iter().enumerate().map(|part| (1, place(part))))
    }

    pub(crate) fn total(self, axis: Axis) -> Self {
        assert!(self.axes().contains(&axis), "BUG: a total over a missing axis");
        let axes: Vec<Axis> = self.axes().iter().copied().filter(|other| *other != axis).collect();
        Self::new(Node::Total(axis, self), axes)
    }

    /// Multiplies elementwise and sums over `contracted`, which both operands must have.
    pub(crate) fn contract(&self, other: &Self, contracted: &[Axis]) -> Self {
        let mut shared = self.axes().to_vec();
        shared.retain(|axis| other.axes().contains(axis));
        assert!(contracted.iter().all(|axis| shared.contains(axis)), "BUG: a missing axis");
        let mut axes = union(self.axes(), other.axes());
        for list in [&mut shared, &mut axes] {
            list.retain(|axis| !contracted.contains(axis));
        }
        let operands = [self.clone(), other.clone()];
        Self::new(
            Node::Product(Product { operands, contracted: contracted.to_vec(), shared }),
            axes,
        )
    }

    /// Multiplies elementwise.
    pub(crate) fn times(&self, other: &Self) -> Self {
        self.contract(other, &[])
    }
}

impl Add for Expr {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self::sum([(1, self), (1, other)])
    }
}

impl Sub for Expr {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self::sum([(1, self), (-1, other)])
    }
}

impl Mul<i64> for Expr {
    type Output = Self;
    fn mul(self, factor: i64) -> Self {
        if factor == 1 {
            return self;
        }
        let axes = Arc::clone(&self.0.1);
        Self::new(Node::Sum(vec![(F::from_i64(factor), self)]), axes)
    }
}

/// Coordinates for some axes, lowest bit first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Point<E>(Vec<(Axis, Arc<[E]>)>);

impl<E: Extension> Point<E> {
    pub(crate) fn get(&self, axis: Axis) -> Option<&[E]> {
        self.0.iter().find(|(own, _)| *own == axis).map(|(_, coordinates)| &coordinates[..])
    }

    /// Returns the coordinates of an axis that must be bound.
    pub(crate) fn of(&self, axis: Axis) -> &[E] {
        self.get(axis).unwrap_or_else(|| unreachable!("BUG: axis {} is not bound", axis.name))
    }

    pub(crate) fn concat(&self, axes: &[Axis]) -> Vec<E> {
        axes.iter().flat_map(|axis| self.of(*axis)).copied().collect()
    }

    pub(crate) fn without(&self, axes: &[Axis]) -> Self {
        Self(self.0.iter().filter(|(axis, _)| !axes.contains(axis)).cloned().collect())
    }

    /// Binds `axes` to consecutive parts of `coordinates`, replacing earlier values.
    pub(crate) fn with(&self, axes: &[Axis], mut coordinates: &[E]) -> Self {
        let mut point = self.without(axes);
        for axis in axes {
            let (own, rest) = coordinates.split_at(axis.bits());
            point.0.push((*axis, own.into()));
            coordinates = rest;
        }
        point
    }

    /// Returns the point and factor that turn an evaluation into a sum over `axis`: a multilinear
    /// polynomial's value at (½, …, ½) is its mean.
    pub(crate) fn summing(&self, axis: Axis) -> (Self, F) {
        let half = E::from(F::from_u64(crate::field::MODULUS / 2 + 1));
        (self.with(&[axis], &vec![half; axis.bits()]), F::from_u64(1 << axis.bits()))
    }
}

pub(crate) fn bits(axes: &[Axis]) -> usize {
    axes.iter().map(|axis| axis.bits()).sum()
}
