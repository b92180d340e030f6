//! Tabulates an expression over some axes while the others are bound to a point.
//!
//! `Table::add` walks the expression from the top with a list of *targets*: the table offsets to
//! which each value below is added, with their factors. A free axis maps its indices to different
//! offsets. A bound axis maps them all to one, weighted by `eq(point, index)`. Only the operands of
//! a product get tables of their own.

use super::Assignment;
use crate::circuit::expression::{self, Axis, Expr, Index, Node, Point, Product};
use crate::circuit::public_factor::PublicFactor;
use crate::extension::Extension;
use crate::field::F;
use crate::{int16_dot, mle};

/// Returns the values over `free`, each padded to a power of two, with the first varying fastest.
/// `point` must bind exactly the expression's other axes.
pub(super) fn bind<E: Extension>(
    assignment: &Assignment<'_>,
    expression: &Expr,
    point: &Point<E>,
    free: &[Axis],
) -> Vec<E> {
    let values = vec![E::ZERO; 1 << expression::bits(free)];
    let mut table = Table { assignment, free, values };
    table.add(expression, point, &[(0, E::ONE)]);
    table.values
}

/// Table offsets with the factors by which a value is added to them.
type Targets<E> = Vec<(usize, E)>;

/// Combines targets on different axes. The first list varies fastest.
fn outer<E: Extension>(fast: &[(usize, E)], slow: &[(usize, E)]) -> Targets<E> {
    let mut all = Vec::with_capacity(fast.len() * slow.len());
    for (base, scale) in slow {
        let times = |factor: E| if factor == E::ONE { *scale } else { factor * *scale };
        all.extend(fast.iter().map(|(offset, factor)| (base + offset, times(*factor))));
    }
    all
}

/// Returns the stride of `axis` in a table over `axes`, or 0 if the table does not have it.
fn stride(axes: &[Axis], axis: Axis) -> usize {
    let position = axes.iter().position(|other| *other == axis);
    position.map_or(0, |position| 1 << expression::bits(&axes[..position]))
}

struct Table<'a, E> {
    assignment: &'a Assignment<'a>,
    free: &'a [Axis],
    values: Vec<E>,
}

impl<E: Extension> Table<'_, E> {
    /// Returns the target of each of an axis's first `count` indices.
    fn axis_targets(&self, axis: Axis, count: usize, point: &Point<E>) -> Targets<E> {
        if let Some(coordinates) = point.get(axis) {
            mle::eq_table(coordinates).into_iter().take(count).map(|weight| (0, weight)).collect()
        } else {
            let stride = stride(self.free, axis);
            (0..count).map(|index| (index * stride, E::ONE)).collect()
        }
    }

    /// Returns the target of every index of `axes`, in row-major order.
    fn all_targets(
        &self,
        axes: impl Iterator<Item = (Axis, usize)>,
        point: &Point<E>,
    ) -> Targets<E> {
        axes.fold(vec![(0, E::ONE)], |all, (axis, count)| {
            outer(&all, &self.axis_targets(axis, count, point))
        })
    }

    fn add(&mut self, expression: &Expr, point: &Point<E>, targets: &[(usize, E)]) {
        match expression.node() {
            Node::One => self.spread(0, E::ONE, targets),
            Node::Cells { source, tensor, indices } => {
                let tensors = self.assignment.tensors(*source);
                let (shape, cells) = (&tensors.packing.shapes[*tensor], &tensors.tensors[*tensor]);
                self.add_cells(shape, cells, indices, point, targets);
            }
            Node::Sum(terms) => {
                for (factor, term) in terms {
                    let repeat =
                        |all: Targets<E>, axis| outer(&self.public_targets(&axis, point), &all);
                    let repeated =
                        expression.repetitions(term).fold(vec![(0, E::from(*factor))], repeat);
                    if repeated == [(0, E::ONE)] {
                        self.add(term, point, targets);
                    } else {
                        self.add(term, point, &outer(targets, &repeated));
                    }
                }
            }
            Node::Outer(factor, inner) => {
                self.add(inner, point, &outer(&self.public_targets(factor, point), targets));
            }
            Node::Total(axis, inner) => {
                let (point, factor) = point.summing(*axis);
                self.add(inner, &point, &outer(targets, &[(0, E::from(factor))]));
            }
            Node::Product(product) => self.add_product(product, expression.axes(), point, targets),
        }
    }

    fn spread(&mut self, offset: usize, value: E, targets: &[(usize, E)]) {
        for (base, factor) in targets {
            self.values[base + offset] += if value == E::ONE { *factor } else { value * *factor };
        }
    }

    fn public_targets(&self, factor: &PublicFactor, point: &Point<E>) -> Targets<E> {
        if factor.axes().iter().all(|axis| point.get(*axis).is_some()) {
            return vec![(0, factor.evaluate(point))];
        }
        match factor {
            PublicFactor::Prefix(axis, bound) => self.axis_targets(*axis, *bound, point),
            PublicFactor::OneHot(axis, index) => vec![(index * stride(self.free, *axis), E::ONE)],
            PublicFactor::Dense(axes, values) => {
                let targets = self.all_targets(axes.iter().map(|axis| (*axis, axis.size)), point);
                let entries = targets.into_iter().zip(&**values).filter(|(_, v)| **v != F::ZERO);
                entries.map(|((offset, weight), value)| (offset, weight.scale(*value))).collect()
            }
        }
    }

    fn add_cells(
        &mut self,
        shape: &[usize],
        mut cells: &[i16],
        indices: &[Index],
        point: &Point<E>,
        targets: &[(usize, E)],
    ) {
        let mut axes = Vec::new();
        for (index, size) in indices.iter().zip(shape).rev() {
            match index {
                Index::Fixed(index) => {
                    cells = &cells[index * cells.len() / size..][..cells.len() / size];
                }
                Index::Axis(axis) => axes.insert(0, (*axis, *size)),
            }
        }
        // Bound axes that vary slowest are a linear combination of rows, which has a fast kernel.
        let bound = axes.iter().skip(1).rev().take_while(|(axis, _)| point.get(*axis).is_some());
        let (low, high) = axes.split_at(axes.len() - bound.count());
        if high.is_empty() {
            let term = |weight: E, cell: &i16| weight.scale(F::from_i64((*cell).into()));
            return self.add_values(low, cells, term, point, targets);
        }
        let weights = self.all_targets(high.iter().copied(), point);
        let factors: Vec<E> = weights.into_iter().map(|(_, weight)| weight).collect();
        let mut row = vec![E::ZERO; cells.len() / factors.len()];
        int16_dot::combine_rows(cells, row.len(), &factors, &mut row);
        self.add_values(low, &row, |weight, value| weight * *value, point, targets);
    }

    /// Adds a row-major tensor, whose entries `term` multiplies by a weight.
    fn add_values<T>(
        &mut self,
        axes: &[(Axis, usize)],
        values: &[T],
        term: impl Fn(E, &T) -> E,
        point: &Point<E>,
        targets: &[(usize, E)],
    ) {
        let Some(((axis, size), slower)) = axes.split_first() else {
            return self.spread(0, term(E::ONE, &values[0]), targets);
        };
        let rows = values.chunks(*size).zip(self.all_targets(slower.iter().copied(), point));
        if let Some(coordinates) = point.get(*axis) {
            let weights = mle::eq_table(coordinates);
            for (row, (offset, factor)) in rows {
                let sum: E = weights.iter().zip(row).map(|(weight, v)| term(*weight, v)).sum();
                self.spread(offset, sum * factor, targets);
            }
            return;
        }
        let stride = stride(self.free, *axis);
        for (row, (offset, factor)) in rows {
            for (base, scale) in targets {
                let (sums, weight) = (&mut self.values[base + offset..], factor * *scale);
                for (sum, value) in sums.iter_mut().step_by(stride).zip(row) {
                    *sum += term(weight, value);
                }
            }
        }
    }

    /// Adds a product by tabulating both operands and taking inner products over the contracted
    /// axes, which vary fastest. `kept` has the result's axes that are not bound beforehand. `left`
    /// and `right` each hold an operand's table, and its offset for every index of `kept`.
    fn add_product(
        &mut self,
        product: &Product,
        axes: &[Axis],
        point: &Point<E>,
        targets: &[(usize, E)],
    ) {
        // An axis can be bound before multiplying only if one operand has it.
        let bound = point.without(&product.summed_axes());
        let kept: Vec<Axis> = axes.iter().copied().filter(|a| bound.get(*a).is_none()).collect();
        let [left, right] = product.operands.each_ref().map(|operand| {
            let own = kept.iter().filter(|axis| operand.axes().contains(axis));
            let free: Vec<Axis> = product.contracted.iter().chain(own).copied().collect();
            let offsets = kept.iter().fold(vec![0], |offsets: Vec<usize>, axis| {
                let (stride, offsets) = (stride(&free, *axis), &offsets);
                (0..axis.size).flat_map(|i| offsets.iter().map(move |o| o + i * stride)).collect()
            });
            (bind(self.assignment, operand, &bound, &free), offsets)
        });
        let count = 1 << expression::bits(&product.contracted);
        let own = self.all_targets(kept.iter().map(|axis| (*axis, axis.size)), point);
        for ((offset, weight), (a, b)) in own.into_iter().zip(left.1.iter().zip(&right.1)) {
            let sum = mle::inner_product(&left.0[*a..a + count], &right.0[*b..b + count]);
            self.spread(offset, weight * sum, targets);
        }
    }
}
