//! The soundness error of the largest transformer proofs, computed from the actual parameters.

use super::models::{self, deepest, widest};
use crate::ProofError;
use crate::circuit::lookups::LOG_LEAVES_MAX;
use crate::commitment_layout::{Block, log2_ceil};
use crate::extension::Quadratic;
use crate::header::Profile;
use crate::hiding::{HidingParams, OPENINGS_MAX, PadLayout};
use crate::params::{MatrixLayout, Security};
use crate::tests::profiles::{Terms, opening, queries, size};
use crate::transformer::architecture::TILE;
use crate::transformer::weights::WeightLayout;
use crate::transformer::{Architecture, constraints};
use crate::verifier::circuit::{plan_hiding, plan_link};

// Ceilings for all supported statements, which `assert_within_ceilings` compares with circuits.
const WITNESS_CELLS: usize = 1 << 31;
/// 2^31 weights, plus the upper limbs of those with more than 16 bits.
const WEIGHT_CELLS: usize = (1 << 31) + (1 << 25);
/// Message elements plus two per task. This bounds the equations, and each commitment's claims.
const ELEMENTS: usize = 1 << 22;
/// Message elements of one task.
const TASK_ELEMENTS: usize = 1 << 9;
const PRODUCTS: usize = 1 << 18;

fn block(cells: usize) -> Block {
    Block { log_size: log2_ceil(cells).max(6), active: cells }
}

/// Lists the error terms of a proof with the most tasks, or fails if the profile has no code.
fn terms(profile: Profile, witness: Block, weights: Block) -> crate::Result<Terms> {
    let (security, size) = (profile.security(), size(profile.security()));
    let weight_matrix = profile.packed_matrix(weights)?;
    // A false witness violates a task that is fixed before any challenge, so only one task counts.
    // A sum-check round has degree 2 and two elements. A constraint has fewer than 64 variables.
    let mut terms = vec![
        ("lookup batch", f64::from(2 << LOG_LEAVES_MAX) / size),
        ("sum-checks of one task", (TASK_ELEMENTS + 64) as f64 / size),
        ("claim batching", 2.0 * (ELEMENTS + 2 * 32) as f64 / size),
        ("weight opening", opening(&weight_matrix, 1, size)),
    ];
    let miss = |matrix: &MatrixLayout| queries(matrix.message, matrix.log_length, matrix.queries);
    if !profile.hides() {
        let matrix = profile.packed_matrix(witness)?;
        terms.push(("witness opening", opening(&matrix, 1, size)));
        terms.push(("queries", miss(&matrix) + miss(&weight_matrix)));
        return Ok(terms);
    }
    // The plan depends only on the number of pads, and a product adds at most three.
    let pads = PadLayout { messages: ELEMENTS + 3 * PRODUCTS, pairs: Vec::new() };
    let plan = HidingParams::packed(security, &[witness], &[weight_matrix], pads).unwrap();
    let (columns, external) = (&plan.columns, &plan.external[0]);
    assert!(columns.blinding_len() >= plan.queries && external.queries == plan.queries);
    assert!(external.blinding_len() >= profile.openings().unwrap() as usize * plan.queries);
    let test = queries(plan.test_length(), columns.log_length, plan.queries);
    terms.extend([
        ("witness opening", opening(columns, 1, size)),
        ("pad products", 2.0 * PRODUCTS as f64 / size),
        ("equation batching", ELEMENTS as f64 / size),
        ("joint column check", f64::from(1_u32 << plan.log_query_domain()) / size),
        // The faulty code is fixed before the shared positions are drawn.
        ("queries", test.max(miss(external))),
    ]);
    Ok(terms)
}

fn bits(terms: &Terms) -> f64 {
    -terms.iter().map(|(_, error)| error).sum::<f64>().log2()
}

/// Run with `--nocapture` to see every term.
#[test]
fn soundness_bound_holds_at_limits() {
    for security in Security::ALL {
        for openings in [None, Some(64)] {
            let profile = Profile::new(security, openings);
            let terms = terms(profile, block(WITNESS_CELLS), block(WEIGHT_CELLS)).unwrap();
            println!("{profile:?}: {:.1} bits", bits(&terms));
            for (name, error) in &terms {
                println!("  {name}: {:.1}", error.log2());
            }
            assert!(bits(&terms) > f64::from(security.bits()));
        }
    }
}

fn assert_sound_or_refused(budgets: &[u32]) {
    let sizes = (6..31).flat_map(|log| [1 << log, 3 << (log - 1)]).chain([WEIGHT_CELLS]);
    let budgets = || budgets.iter().copied().map(Some).chain([None]);
    let profiles = Security::ALL.map(|level| budgets().map(move |n| Profile::new(level, n)));
    for profile in profiles.into_iter().flatten() {
        for weights in sizes.clone().map(block) {
            for witness in [1 << 18, WITNESS_CELLS].map(block) {
                match terms(profile, witness, weights) {
                    Ok(terms) => {
                        let least = f64::from(profile.security().bits());
                        assert!(bits(&terms) > least, "{profile:?} {weights:?}: {terms:?}");
                        assert!(!profile.hides() || plan_link(profile, weights).is_ok());
                    }
                    // Only large models at 128 bits cannot have the largest budgets.
                    Err(error) => {
                        let openings = profile.openings().unwrap();
                        let message =
                            format!("a model of this size cannot have {openings} openings");
                        assert_eq!(error, ProofError::InvalidModel(message));
                        assert!(profile.security() == Security::Bits128 && openings > 128);
                        assert!(weights.active > 1 << 24, "{profile:?} {weights:?}");
                    }
                }
            }
        }
    }
}

#[test]
fn every_model_size_has_a_sound_plan_or_a_clear_error() {
    assert_sound_or_refused(&[1, 16, 64, 128, OPENINGS_MAX]);
}

#[test]
#[ignore = "slow: every opening budget"]
fn every_opening_budget_has_a_sound_plan_or_a_clear_error() {
    assert_sound_or_refused(&(1..=OPENINGS_MAX).collect::<Vec<_>>());
}

/// Builds the circuit of the longest supported prompt and compares it with the ceilings.
fn assert_within_ceilings(architecture: &Architecture) {
    Architecture::from_json(architecture.to_json().as_bytes()).unwrap();
    let is_supported = |positions: &usize| architecture.witness_cells(*positions, 1).is_ok();
    let tiles = (1..=architecture.context_length / TILE).map(|tiles| tiles * TILE - 1);
    let prompt = vec![1; tiles.take_while(is_supported).last().unwrap()];
    let layout = WeightLayout::new(architecture);
    let (circuit, _) = constraints::build(architecture, &layout, &models::statement(&prompt, &[1]));
    let profile = Profile::Hiding100 { openings: 64 };
    let matrix = profile.packed_matrix(circuit.weights.block()).unwrap();
    let (plan, counts) = plan_hiding::<Quadratic>(&circuit, matrix, profile).unwrap();
    let measured = [
        (circuit.witness.len, WITNESS_CELLS),
        (circuit.weights.len, WEIGHT_CELLS),
        (plan.pads.messages + 2 * counts.len(), ELEMENTS),
        (counts.iter().copied().max().unwrap(), TASK_ELEMENTS),
        (1 << plan.pads.log_half(), PRODUCTS),
        (circuit.batches.iter().map(|batch| batch.len).max().unwrap(), 1 << LOG_LEAVES_MAX),
    ];
    assert!(measured.iter().all(|(found, ceiling)| found <= ceiling), "{measured:?}");
}

#[test]
fn circuit_with_the_most_weights_is_within_the_ceilings() {
    assert_within_ceilings(&widest(6));
}

#[test]
#[ignore = "slow: tens of thousands of constraints"]
fn circuits_with_the_most_tasks_are_within_the_ceilings() {
    assert_within_ceilings(&deepest());
    // Both the cell limit and the tile limit are nearly reached, and all remainders have two limbs.
    let layers = widest(128).layers;
    assert_within_ceilings(&Architecture { width: 255, hidden: 2047, layers, ..deepest() });
}
