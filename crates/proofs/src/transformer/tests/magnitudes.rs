//! Bounds every constraint of the largest architectures with interval arithmetic. An expression
//! that lies strictly between −p and p is zero modulo p only if it is zero over the integers.

use std::collections::HashMap;

use super::models::{self, widest};
use crate::circuit::Source;
use crate::circuit::expression::{Expr, Node, Product};
use crate::circuit::public_factor::PublicFactor;
use crate::field::{F, MODULUS};
use crate::transformer::architecture::{MIX_SHIFT, Output, TILE};
use crate::transformer::weights::WeightLayout;
use crate::transformer::{Architecture, Statement, constraints};

/// The smallest and the largest value.
type Interval = [i128; 2];

fn hull(values: impl IntoIterator<Item = i128>) -> Interval {
    let extend = |[low, high]: Interval, value: i128| [low.min(value), high.max(value)];
    values.into_iter().fold([i128::MAX, i128::MIN], extend)
}

fn multiply([a, b]: Interval, [c, d]: Interval) -> Interval {
    hull([a * c, a * d, b * c, b * d])
}

fn signed(value: F) -> i128 {
    let (value, modulus) = (i128::from(value.to_u64()), i128::from(MODULUS));
    if value > modulus / 2 { value - modulus } else { value }
}

struct Bounds {
    /// The range of each witness tensor according to its lookup.
    witness: HashMap<usize, Interval>,
    /// The range of each weight tensor according to registration.
    weights: Vec<Interval>,
    /// The wire of each witness tensor.
    names: HashMap<usize, &'static str>,
}

impl Bounds {
    fn of(&self, expression: &Expr) -> Interval {
        match expression.node() {
            Node::One => [1, 1],
            Node::Cells { source: Source::Witness, tensor, .. } => self.witness[tensor],
            Node::Cells { source: Source::Weights, tensor, .. } => self.weights[*tensor],
            Node::Sum(terms) => terms.iter().fold([0, 0], |sum, (factor, term)| {
                let [low, high] = multiply([signed(*factor); 2], self.of(term));
                [sum[0] + low, sum[1] + high]
            }),
            // Broadcasting repeats values, so it keeps the offset of a wire's limbs exact.
            Node::Outer(PublicFactor::Prefix(axis, bound), inner) if *bound == axis.size => {
                self.of(inner)
            }
            Node::Outer(PublicFactor::Dense(_, values), inner) => {
                multiply(hull(values.iter().copied().map(signed)), self.of(inner))
            }
            Node::Outer(_, inner) => multiply([0, 1], self.of(inner)),
            Node::Total(axis, inner) => multiply([axis.size as i128; 2], self.of(inner)),
            Node::Product(product) => self.of_product(product),
        }
    }

    /// Two kinds of products are bounded by other constraints, and not by their factors' ranges.
    fn of_product(&self, product: &Product) -> Interval {
        let [left, right] = &product.operands;
        if self.reads(left, "reciprocal_low") || self.reads(right, "reciprocal_low") {
            // high · divisor < 2^32 and low · divisor < 2^47. The root makes |c| < divisor.
            return [-(1 << 48) - (1 << 47), (1 << 48) + (1 << 47)];
        }
        if matches!(left.node(), Node::Product(_)) && self.reads(right, "reciprocal") {
            // reciprocal · Σe ≤ 2^44, and |Σe · v| ≤ 2^15 · Σe.
            return [-1 << (MIX_SHIFT + 15), 1 << (MIX_SHIFT + 15)];
        }
        let count = product.contracted.iter().map(|axis| axis.size as i128).product();
        multiply([count; 2], multiply(self.of(left), self.of(right)))
    }

    /// Returns whether a wire is a term of a sum.
    fn reads(&self, expression: &Expr, name: &str) -> bool {
        match expression.node() {
            Node::Cells { source: Source::Witness, tensor, .. } => self.names[tensor] == name,
            Node::Sum(terms) => terms.iter().any(|(_, term)| self.reads(term, name)),
            _ => false,
        }
    }
}

fn weight_bounds(architecture: &Architecture) -> Vec<Interval> {
    let mut bounds = Vec::new();
    for spec in architecture.tensors() {
        let log = spec.log_magnitude.unwrap_or(15);
        let lower_limbs = spec.log_magnitude.map_or(0, |log| (log + 1) / 16);
        bounds.extend(vec![[-1 << 15, 1 << 15]; lower_limbs]);
        let top = 1 << log.saturating_sub(16 * lower_limbs);
        bounds.push([-top, top]);
    }
    bounds
}

fn assert_no_wraparound(architecture: &Architecture, positions: usize) {
    Architecture::from_json(architecture.to_json().as_bytes()).unwrap();
    let (tokens, output) = (vec![1; positions], vec![(positions as i64) << 15; architecture.width]);
    let statement = if architecture.is_decoder() {
        models::statement(&tokens[1..], &[1, 1])
    } else {
        Statement::Embedding { tokens: &tokens, output: &output }
    };
    let (circuit, wires) =
        constraints::build(architecture, &WeightLayout::new(architecture), &statement);
    let mut witness = HashMap::new();
    for batch in &circuit.batches {
        let (table, first) = (&batch.table, i128::from(batch.table.first_key));
        let mut columns = vec![[first, first + (1 << table.log_size) - 1]];
        columns.extend(table.values.iter().map(|values| hull(values.iter().map(|x| (*x).into()))));
        for (tensors, _) in batch.parts.iter().filter_map(|part| part.cells.as_ref()) {
            witness.extend(tensors.iter().copied().zip(columns.iter().copied()));
        }
    }
    let names = wires.iter().flat_map(|(wire, value)| value.limbs().map(|limb| (limb.0, wire.1)));
    let bounds = Bounds { witness, weights: weight_bounds(architecture), names: names.collect() };
    assert_eq!(bounds.weights.len(), circuit.weights.shapes.len());
    for constraint in &circuit.constraints {
        let [low, high] = bounds.of(&constraint.expression);
        let magnitude = high.max(-low);
        assert!(magnitude < MODULUS.into(), "{}: {magnitude:e}", constraint.name);
    }
}

#[test]
fn no_constraint_wraps_at_the_limits() {
    for (post_norm, centered, score_shift) in [(false, true, 32), (true, false, -16)] {
        let mut wide = Architecture { post_norm, centered, ..widest(1) };
        wide.layers[0].score_shift = score_shift;
        assert_no_wraparound(&wide, TILE);
        // The cell limit allows the full context only with few heads.
        let output = if post_norm { Output::Sum } else { Output::Tokens };
        let long = Architecture { output, tied: false, heads: 2, key_heads: 1, hidden: 1, ..wide };
        assert_no_wraparound(&long, 1 << 13);
    }
}

/// The test above covers every architecture only if larger ones are invalid.
#[test]
fn widest_architecture_is_at_the_limits() {
    let json = serde_json::to_value(widest(1)).unwrap();
    let layer = json["layers"][0].as_object().unwrap().keys().map(|key| format!("/layers/0/{key}"));
    let paths = json.as_object().unwrap().keys().map(|key| format!("/{key}")).chain(layer);
    for path in paths.chain(["/rope_frequencies/0".into()]) {
        let mut larger = json.clone();
        let field = larger.pointer_mut(&path).unwrap();
        if let Some(value) = field.as_i64() {
            *field = (value + 1).into();
            assert!(Architecture::from_json(larger.to_string().as_bytes()).is_err(), "{path}");
        }
    }
}
