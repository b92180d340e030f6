//! The circuit of a transformer statement. It mirrors the engine, operation by operation.
//!
//! Activations and exponentials are table lookups. Rounding, division, square roots and the argmax
//! are checked through bounded remainders. In the softmax, a visible key must attain the claimed
//! maximum, because an inflated maximum would let the prover zero out keys. A *tile* is up to
//! `TILE` token positions, a *site* an operation on a tile, and a *wire* a value that it commits.
//!
//! `build` adds the embeddings, each block and the last norm, and then ties the result to the
//! statement: `argmax` for a reply, or `pool` for an embedding. `stream` is the residual stream,
//! with one expression per tile. Each call of `require` adds an expression that must be zero.

mod attention;
mod builder;
mod operations;

use std::collections::HashMap;
use std::sync::Arc;

use self::builder::Builder;
pub(super) use self::builder::Ranged;
use super::architecture::{
    ACTIVATION_BITS, Architecture, FINAL_SHIFT, LOGIT_BITS, Output, RESIDUAL_BITS, TILE,
};
use super::statement::Statement;
use super::weights::WeightLayout;
use super::wire::{Operation, Wire};
use crate::circuit::Circuit;
use crate::circuit::expression::{Axis, Expr, Index};
use crate::circuit::public_factor::PublicFactor;
use crate::field::F;

/// Builds the circuit of a checked statement. Also returns how each wire is committed.
pub(super) fn build(
    architecture: &Architecture,
    layout: &WeightLayout,
    statement: &Statement<'_>,
) -> (Circuit, HashMap<Wire, Ranged>) {
    let tokens = statement.input();
    let mut builder = Builder::new(architecture, layout, tokens.len());
    let tiles = tokens.chunks(TILE).enumerate();
    let mut stream: Vec<Expr> =
        tiles.map(|(tile, tokens)| builder.embeddings(tile, tokens)).collect();
    for layer in 0..architecture.layers.len() {
        stream = builder.block(layer, &stream);
    }
    let outputs: Vec<Ranged> =
        stream.iter().enumerate().map(|(tile, x)| builder.last(tile, x)).collect();
    match *statement {
        Statement::Reply { prompt, reply, .. } => {
            for (tile, tokens) in reply.chunks(TILE).enumerate() {
                builder.argmax(tile, &outputs, prompt.len() - 1 + tile * TILE, tokens);
            }
        }
        Statement::Embedding { output, .. } => builder.pool(&outputs, output),
    }
    builder.finish()
}

impl Builder<'_> {
    /// Commits to the sum of the weight rows that the public tokens select. Hiding the prompt
    /// would need a committed selector.
    fn embeddings(&mut self, tile: usize, tokens: &[u32]) -> Expr {
        let (operation, width) = (Operation::global("embeddings"), Index::Axis(self.axes.width));
        let row = |(position, token): (usize, &u32)| {
            let word = self.parameter_at((operation, ""), &[width, Index::Fixed(*token as usize)]);
            if !self.architecture.learned_positions {
                return word;
            }
            let positions = (Operation::global("positions"), "");
            word + self.parameter_at(positions, &[width, Index::Fixed(position)])
        };
        let rows = Expr::stack(self.position(tile), (tile * TILE..).zip(tokens).map(row));
        self.rescale(operation.on(tile), rows, &[self.axes.width], 0, RESIDUAL_BITS).expr()
    }

    fn block(&mut self, index: usize, stream: &[Expr]) -> Vec<Expr> {
        let (architecture, axes) = (self.architecture, self.axes);
        let layer = &architecture.layers[index];
        let site = |name, tile| Operation::in_layer(index, name).on(tile);
        let (mut queries, mut keys, mut values) = (Vec::new(), Vec::new(), Vec::new());
        for (tile, x) in stream.iter().enumerate() {
            let normed = self.norm(site("attention_norm", tile), x, layer.attention_epsilon);
            let query =
                self.dense(site("query", tile), &normed, &axes.queries(), layer.query_shift);
            let key = self.dense(site("key", tile), &normed, &axes.keys(), layer.key_shift);
            values.push(self.dense(site("value", tile), &normed, &axes.keys(), layer.value_shift));
            keys.push(self.rope(site("key_rope", tile), key));
            queries.push((self.rope(site("query_rope", tile), query).expr(), normed));
        }
        let finish = |(tile, (x, (query, normed))): (usize, (&Expr, (Expr, Expr)))| {
            let mixed =
                self.attend(site("attention", tile), &query, &keys, &values, layer.score_shift);
            let skip = if architecture.post_norm { &normed } else { x };
            let x = self.residual(
                site("output", tile),
                &mixed,
                &axes.queries(),
                skip,
                layer.output_shift,
            );
            let normed = self.norm(site("mlp_norm", tile), &x, layer.mlp_epsilon);
            let mut hidden = self.activate(site("hidden", tile), &normed, layer);
            if architecture.gated {
                let up = self.dense(site("up", tile), &normed, &[axes.hidden], layer.up_shift);
                // The product is not committed. It is an operand of the next dense layer.
                hidden = hidden.times(&up.expr());
            }
            let skip = if architecture.post_norm { &normed } else { &x };
            self.residual(site("down", tile), &hidden, &[axes.hidden], skip, layer.down_shift)
        };
        stream.iter().zip(queries).enumerate().map(finish).collect()
    }

    fn last(&mut self, tile: usize, stream: &Expr) -> Ranged {
        let site = Operation::global("final_norm").on(tile);
        let normed = self.norm(site, stream, self.architecture.final_epsilon);
        let (operation, width) = (Operation::global("final"), [self.axes.width]);
        let [gain, bias] = ["gain", "bias"].map(|name| self.parameter((operation, name), &width));
        self.rescale(
            operation.on(tile),
            normed.times(&gain) + bias,
            &width,
            FINAL_SHIFT,
            ACTIVATION_BITS,
        )
    }

    fn output_row(&self, outputs: &[Ranged], position: usize) -> Expr {
        outputs[position / TILE].at(&[Index::Axis(self.axes.width), Index::Fixed(position % TILE)])
    }

    /// Requires `tokens` to be the greedy choices after the positions from `first` on.
    fn argmax(&mut self, tile: usize, outputs: &[Ranged], first: usize, tokens: &[u32]) {
        let site = Operation::global("argmax").on(tile);
        let row = Axis { name: "reply position", size: tokens.len() };
        let token = Axis { name: "token", size: self.architecture.vocabulary };
        let rows =
            Expr::stack(row, (first..first + row.size).map(|at| self.output_row(outputs, at)));
        let head = (Operation::global(self.architecture.head()), "");
        let logits =
            rows.contract(&self.parameter(head, &[self.axes.width, token]), &[self.axes.width]);
        let maximum = self.signed((site, "maximum"), &[row], LOGIT_BITS).expr();
        let margin = self.unsigned((site, "margin"), &[token, row], LOGIT_BITS);
        // An unsigned margin puts each logit at or below the maximum, which the chosen token must
        // attain. It must beat lower indices by at least 1, so ties go to the lowest index.
        let earlier = |chosen: &u32| Expr::public(PublicFactor::Prefix(token, *chosen as usize));
        let earlier = Expr::stack(row, tokens.iter().map(earlier));
        self.require(
            "a token is not the greedy choice",
            maximum - logits - earlier - margin.expr(),
        );
        let own = |(row, token): (usize, &u32)| {
            margin.at(&[Index::Fixed(*token as usize), Index::Fixed(row)])
        };
        self.require(
            "a token does not have the largest logit",
            Expr::stack(row, tokens.iter().enumerate().map(own)),
        );
    }

    fn pool(&mut self, outputs: &[Ranged], expected: &[i64]) {
        let pooled = if self.architecture.output == Output::First {
            self.output_row(outputs, 0)
        } else {
            let total = |(tile, y): (usize, &Ranged)| (1, y.expr().total(self.position(tile)));
            Expr::sum(outputs.iter().enumerate().map(total))
        };
        let values: Arc<[F]> = expected.iter().map(|value| F::from_i64(*value)).collect();
        let expected = Expr::public(PublicFactor::Dense(vec![self.axes.width], values));
        self.require("the embedding is not the model's output", pooled - expected);
    }
}
