//! Forged witnesses are rejected. Each forgery passes every check but the one that it tests.
//!
//! The prover stores int16 cells, so it cannot commit to a field fraction such as half an odd root.
//! `every_witness_cell_is_looked_up_once` shows that such a cell would reach a lookup, and
//! `rounding_in_the_wrong_direction_is_rejected` that lookups reject values outside their tables.
//! An oversized 16-bit limb wraps when it is stored, so it violates its equation instead.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::forgery::{Forgery, wire};
use super::models::{self, bert, gpt2, llama};
use crate::ProofError;
use crate::circuit::lookups::Batch;
use crate::field::MODULUS;
use crate::header::Profile;
use crate::transformer::architecture::{NORM_NUMERATOR, Output, TILE};
use crate::transformer::tables::{EXCESS_UNIT, EXP_ROWS};
use crate::transformer::wire::{Operation, Wire};
use crate::transformer::{Architecture, Engine, Prover, Statement, constraints};

const LOOKUP: &str = "lookup";
const ROUNDING: &str = "a value is not the rounded result";
const TOO_LARGE: &str = "a mean, root or reciprocal is too large";
const TOO_SMALL: &str = "a mean, root or reciprocal is too small";
const WRAPS: &str = "a reciprocal wraps around";
const SCORE: &str = "a score is not the rounded product";
const MASKED: &str = "a masked or distant key has weight";
const NO_MAXIMUM: &str = "no visible score is the maximum";
const NOT_GREEDY: &str = "a token is not the greedy choice";
const NOT_LARGEST: &str = "a token does not have the largest logit";
const EMBEDDING: &str = "the embedding is not the model's output";

/// The prompt length of most tests. It is not a power of two, so every axis has unused indices.
const LENGTH: usize = 5;
/// The attention row of the first head at the last position, which sees every key.
const LAST_ROW: usize = 3 * (LENGTH - 1);

fn one_layer(mut architecture: Architecture) -> Architecture {
    architecture.layers.truncate(1);
    architecture
}

fn prover(architecture: Architecture) -> Prover {
    models::prover(one_layer(architecture), Profile::Plain100)
}

fn edited_engine(architecture: Architecture, edit: impl Fn(&str, &mut [i64])) -> Arc<Engine> {
    let file = models::weight_file(&architecture, 1, edit);
    Arc::new(Engine::new(architecture, &file[..]).unwrap())
}

fn edited_prover(architecture: Architecture, edit: impl Fn(&str, &mut [i64])) -> Prover {
    Prover::new(edited_engine(architecture, edit), Profile::Plain100, &[0; 32], 0, None).unwrap()
}

fn attention(name: &'static str) -> Wire {
    wire("attention", name)
}

fn argmax_maximum(tile: usize) -> Wire {
    (Operation::global("argmax").on(tile), "maximum")
}

/// Without this, the other tests could pass because the cheating prover is broken.
#[test]
fn unchanged_witness_is_accepted() {
    for architecture in [gpt2(), llama(), bert()] {
        let prover = prover(architecture);
        let honest = Forgery::new(&prover, LENGTH);
        assert!(honest.violations().is_empty());
        honest.verify().unwrap();
    }
}

#[test]
fn every_witness_cell_is_looked_up_once() {
    let tokens = models::tokens(2 * TILE + 3);
    let (prompt, reply) = tokens.split_at(TILE - 1);
    let embedding = Statement::Embedding { tokens: &tokens, output: &[0; 12] };
    let reply = models::statement(prompt, reply);
    for (architecture, statement) in [(gpt2(), reply), (llama(), reply), (bert(), embedding)] {
        let engine = models::engine(architecture, 1);
        let (circuit, wires) =
            constraints::build(&engine.architecture, &engine.weights.layout, &statement);
        let widths = wires.values().flat_map(|value| value.limbs());
        let widths: HashMap<_, _> = widths.map(|(tensor, _, width)| (tensor, width)).collect();
        let mut seen = HashSet::new();
        for batch in &circuit.batches {
            for tensor in batch.multiplicities {
                assert!(!widths.contains_key(&tensor) && seen.insert((tensor, 0)));
            }
            for (tensors, piece) in batch.parts.iter().filter_map(|part| part.cells.as_ref()) {
                assert_eq!(tensors.len(), 1 + batch.table.values.len());
                assert!(tensors.iter().all(|tensor| seen.insert((*tensor, *piece))));
                if let [tensor] = tensors[..] {
                    assert_eq!(batch.table.log_size, widths[&tensor]);
                    assert_eq!(i32::from(batch.table.first_key), -1 << (widths[&tensor] - 1));
                }
            }
        }
        assert_eq!(seen.len(), circuit.witness.pieces.iter().flatten().count());
    }
}

/// Changes the first and the last cell of every wire, one at a time, and asserts that a check fails.
/// `check` receives one forgery per wire of the last tile.
fn change_every_wire(length: usize, check: impl Fn(&Forgery<'_>)) {
    for architecture in [gpt2(), llama(), bert()] {
        let prover = prover(architecture);
        let honest = Forgery::new(&prover, length);
        let trace = honest.draft();
        for (wire, values) in &trace.values {
            // Embeddings are not rounded, so their remainder has no cells.
            if (wire.0.operation.name, wire.1) == ("embeddings", "remainder") {
                continue;
            }
            for (cell, amount) in [(0, 1), (values.len() - 1, -1)] {
                let forgery = honest.add(*wire, cell, amount);
                if forgery.violations().is_empty() {
                    // The only freedom: a distance with weight 0 can have two decompositions.
                    let weights = (wire.0, "weight");
                    assert_eq!(wire.1, "excess", "{wire:?} is unconstrained");
                    assert_eq!(forgery.values(weights), trace.values[&weights]);
                } else if amount == 1
                    && (wire.0.tile == length / TILE || wire.0.operation.name == "argmax")
                {
                    check(&forgery);
                }
            }
        }
    }
}

#[test]
fn every_wire_is_constrained() {
    change_every_wire(LENGTH, |_| {});
}

#[test]
#[ignore = "slow: one proof per wire"]
fn every_changed_wire_is_rejected() {
    change_every_wire(TILE + 2, |forgery| {
        assert!(matches!(forgery.verify(), Err(ProofError::Rejected(_))));
    });
}

#[test]
fn rounding_in_the_wrong_direction_is_rejected() {
    let prover = prover(llama());
    let honest = Forgery::new(&prover, LENGTH);
    // These remainders have 14, 14, 14, 44 and 21 bits, so the top limb has room for the error.
    for (operation, amount) in
        [("query", -1), ("key_rope", 1), ("hidden", -1), ("attention", 1), ("down", -1)]
    {
        honest.add(wire(operation, "result"), 7, amount).assert_rejected(&[LOOKUP]);
    }
    honest.add(wire("mlp_norm", "result"), 7, 1).assert_rejected(&[ROUNDING]);
}

#[test]
fn wrong_table_values_are_rejected() {
    let prover = prover(gpt2());
    let honest = Forgery::new(&prover, LENGTH);
    honest.add(wire("hidden", "activation"), 3, 1).assert_rejected(&[LOOKUP]);
    honest.add(attention("weight"), 0, -1).assert_rejected(&[LOOKUP]);
    // Errors in two columns must not cancel when the lookup combines the columns.
    let shifted = honest.add(attention("weight"), 0, -1).add(attention("is_maximum"), 0, 1);
    shifted.add(attention("ties"), 0, 1).assert_rejected(&[LOOKUP]);
}

#[test]
fn inexact_means_roots_and_reciprocals_are_rejected() {
    let prover = prover(gpt2());
    let honest = Forgery::new(&prover, LENGTH);
    for (operation, value, slack) in [
        ("attention_norm", "mean", "mean_slack"),
        ("attention_norm", "root", "root_slack"),
        ("mlp_norm", "reciprocal_low", "reciprocal_slack"),
        ("attention", "reciprocal", "reciprocal_slack"),
    ] {
        let (value, slack) = (wire(operation, value), wire(operation, slack));
        honest.add(value, 2, 1).set(slack, 2, 0).assert_rejected(&[TOO_LARGE]);
        honest.add(value, 2, -1).assert_rejected(&[TOO_SMALL]);
    }
}

/// ⌊(numerator + p) / divisor⌋ fits the reciprocal's 47 bits and has a valid slack modulo p.
#[test]
fn norm_reciprocal_that_wraps_is_rejected() {
    let mut architecture = one_layer(gpt2());
    architecture.layers[0].attention_epsilon = 1 << 56;
    // Small inputs keep the forged norm within 16 bits.
    let prover = edited_prover(architecture, |name, values| {
        if matches!(name, "embeddings" | "positions") {
            values.iter_mut().for_each(|value| *value /= 8);
        }
    });
    let (honest, norm) = (Forgery::new(&prover, LENGTH), |name| wire("attention_norm", name));
    let divisor = i128::from(honest.values(norm("root"))[0] + 1);
    let numerator = i128::from(NORM_NUMERATOR) + i128::from(MODULUS);
    let reciprocal = (numerator / divisor) as i64;
    let forgery = honest
        .set(norm("reciprocal_high"), 0, reciprocal >> 16)
        .set(norm("reciprocal_low"), 0, reciprocal & 0xffff)
        .set(norm("reciprocal_slack"), 0, (numerator % divisor) as i64);
    assert_ne!(forgery.values(norm("result")), honest.values(norm("result")));
    forgery.assert_rejected(&[WRAPS]);
}

/// Returns the keys of [`LAST_ROW`] as cells with their distances from the maximum, nearest first.
fn keys_by_distance(honest: &Forgery<'_>) -> Vec<(usize, i64)> {
    let [index, excess] = ["index", "excess"].map(|name| honest.values(attention(name)));
    let cells = LAST_ROW * LENGTH..(LAST_ROW + 1) * LENGTH;
    let mut keys: Vec<_> = cells.map(|at| (at, index[at] + EXCESS_UNIT * excess[at])).collect();
    keys.sort_by_key(|(_, distance)| *distance);
    keys
}

#[test]
fn wrong_softmax_maximum_is_rejected() {
    let prover = prover(gpt2());
    let honest = Forgery::new(&prover, LENGTH);
    let (keys, maximum) = (keys_by_distance(&honest), attention("maximum"));
    let (best, gap) = (keys[0].0, keys[1].1);

    let inflated = honest.add(maximum, LAST_ROW, 100);
    inflated.assert_rejected(&[NO_MAXIMUM]);
    let marked = inflated.set(attention("is_maximum"), best, 1).set(attention("ties"), LAST_ROW, 0);
    marked.assert_rejected(&[LOOKUP]);
    // The best key keeps index 0 by moving its distance to the excess.
    let inflated = honest.add(maximum, LAST_ROW, EXCESS_UNIT);
    inflated.add(attention("excess"), best, 1).assert_rejected(&[MASKED]);
    // The second-best score poses as the maximum, which gives the best one a negative index.
    honest.add(maximum, LAST_ROW, -gap).assert_rejected(&[LOOKUP]);
}

/// Moves a masked key's index from the exponential table's zeros to its start.
fn unmask<'a>(forgery: &Forgery<'a>, cell: usize) -> Forgery<'a> {
    let forgery = forgery.add(attention("excess"), cell, EXP_ROWS / EXCESS_UNIT - 1);
    assert!(forgery.values(attention("weight"))[cell] > 0);
    forgery
}

#[test]
fn maximum_at_a_masked_key_is_rejected() {
    let prover = prover(gpt2());
    let honest = Forgery::new(&prover, LENGTH);
    let increase = EXCESS_UNIT - honest.values(attention("index"))[1] % EXCESS_UNIT;
    let forgery = unmask(&honest.add(attention("maximum"), 0, increase), 1);
    assert_eq!(forgery.values(attention("is_maximum"))[..2], [0, 1]);
    forgery.assert_rejected(&[MASKED]);
}

#[test]
fn attention_to_future_or_padding_keys_is_rejected() {
    let (decoder, encoder) = (prover(gpt2()), prover(bert()));
    unmask(&Forgery::new(&decoder, LENGTH), 1).assert_rejected(&[MASKED]);
    unmask(&Forgery::new(&encoder, TILE + 1), TILE + 1).assert_rejected(&[MASKED]);
    // The first query of the second tile attends to the next position.
    let excess = (Operation::in_layer(0, "attention").on(1), "excess");
    let forgery = Forgery::new(&decoder, TILE + 2).add(excess, TILE + 1, 3);
    forgery.assert_rejected(&[MASKED]);
}

#[test]
fn ignoring_a_visible_key_is_rejected() {
    let prover = prover(gpt2());
    let honest = Forgery::new(&prover, LENGTH);
    let (cell, index) = (keys_by_distance(&honest)[1].0, EXP_ROWS - 1);
    honest.set(attention("index"), cell, index).assert_rejected(&[SCORE]);
    // A negative excess would balance the larger index.
    let balanced = honest.add(attention("excess"), cell, -3);
    assert_eq!(balanced.values(attention("weight"))[cell], 0);
    balanced.assert_rejected(&[SCORE]);
}

#[test]
fn later_token_of_a_tie_is_rejected() {
    // Each odd token has the same logit as its predecessor.
    let prover = edited_prover(one_layer(llama()), |name, values| {
        if name == "head" {
            values.as_chunks_mut::<24>().0.iter_mut().for_each(|pair| pair.copy_within(..12, 12));
            values[36 * 12..].fill(0);
        }
    });
    let greedy = models::generate(&prover.engine, &models::tokens(LENGTH), 1)[0];
    assert_eq!(greedy % 2, 0);
    let honest = Forgery::new(&prover, LENGTH).with_reply(&[greedy]);
    honest.verify().unwrap();
    let later = honest.with_reply(&[greedy + 1]);
    later.assert_rejected(&[NOT_GREEDY]);
    later.add(argmax_maximum(0), 0, 1).assert_rejected(&[NOT_LARGEST]);
}

#[test]
fn token_that_is_not_greedy_is_rejected() {
    let (prover, prompt) = (prover(gpt2()), models::tokens(LENGTH));
    let greedy = models::generate(&prover.engine, &prompt, TILE + 2);
    for position in [0, TILE] {
        // The reply continues greedily after the forged token.
        let mut reply = greedy[..=position].to_vec();
        reply[position] = (reply[position] + 1) % 37;
        reply.extend(models::generate(&prover.engine, &[&prompt[..], &reply].concat(), 1));
        let forgery = Forgery::new(&prover, LENGTH).with_reply(&reply);
        forgery.assert_rejected(&[NOT_GREEDY]);
        // A maximum above all logits makes every margin valid.
        let maximum = argmax_maximum(position / TILE);
        forgery.set(maximum, 0, i32::MAX.into()).assert_rejected(&[NOT_LARGEST]);
    }
}

#[test]
fn wrong_embedding_is_rejected() {
    for output in [Output::Sum, Output::First] {
        let prover = prover(Architecture { output, ..bert() });
        Forgery::new(&prover, LENGTH).with_output_error(1).assert_rejected(&[EMBEDDING]);
    }
}

/// The witness satisfies every constraint, but for weights that are not the committed ones.
#[test]
fn witness_of_other_weights_is_rejected() {
    let prover = prover(gpt2());
    for changed in ["embeddings", "layers.0.down.weight"] {
        // A model with a zeroed matrix is cheaper to run.
        let other = edited_engine(one_layer(gpt2()), |name, values| {
            if name == changed {
                values[12..].fill(0);
                values[0] += 1;
            }
        });
        Forgery::new(&prover, LENGTH).with_engine(other).assert_rejected(&[]);
    }
}

#[test]
fn forgeries_are_rejected_in_every_profile() {
    for profile in
        [Profile::Plain128, Profile::Hiding100 { openings: 3 }, Profile::Hiding128 { openings: 3 }]
    {
        let prover = models::prover(one_layer(gpt2()), profile);
        let honest = Forgery::new(&prover, LENGTH);
        honest.add(wire("query", "result"), 0, -1).assert_rejected(&[LOOKUP]);
        unmask(&honest, 1).assert_rejected(&[MASKED]);
    }
}

/// The margins fill several batches of one table, and each column spans several BLAKE3 chunks.
fn check_large_witness(profile: Profile) {
    let prover = models::prover(one_layer(Architecture { vocabulary: 18_001, ..gpt2() }), profile);
    let reply = models::generate(&prover.engine, &models::tokens(LENGTH), TILE);
    let honest = Forgery::new(&prover, LENGTH).with_reply(&reply);
    let circuit = honest.draft().circuit;
    let is_range = |batch: &&Batch| batch.table.values.is_empty();
    let ranges = circuit.batches.iter().filter(is_range);
    assert!(ranges.filter(|batch| batch.table.log_size == 16).count() >= 3);
    let matrix = Profile::Plain100.packed_matrix(circuit.witness.block()).unwrap();
    assert!(8 * matrix.rows > blake3::CHUNK_LEN, "{} rows", matrix.rows);

    honest.verify().unwrap();
    let margin = (Operation::global("argmax").on(0), "margin");
    honest.add(margin, 18_001 * TILE - 1, 1 << 16).assert_rejected(&[NOT_GREEDY]);
}

#[test]
fn large_witness_is_proved_and_checked() {
    check_large_witness(Profile::Plain100);
}

#[test]
#[ignore = "slow: millions of cells"]
fn large_hiding_witness_is_proved_and_checked() {
    check_large_witness(Profile::Hiding100 { openings: 2 });
    check_large_witness(Profile::Hiding128 { openings: 2 });
}
