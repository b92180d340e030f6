//! Tests that hiding proofs are sound against malicious provers and never reuse randomness.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use super::models::{self, Model};
use super::{sample_stride, security};
use crate::extension::Extension;
use crate::field::F;
use crate::forward::Trace;
use crate::hiding::HidingParams;
use crate::prover::{Prepared, Tamper};
use crate::random::Seed;
use crate::verifier::verify;
use crate::{Header, Profile, ProofError, Result, Statement};

mod inputs;
mod leakage;
mod masks;
mod pads;
mod rows;

const OPENINGS: u32 = 2;

type Hook<'a, T> = Option<Box<dyn Fn(&mut T) + Sync + 'a>>;
type OnWords<'a> = dyn Fn(&mut [F], usize) + Sync + 'a;
type OnMessage<'a, E> = dyn Fn(&'static str, usize, &mut Vec<E>) + Sync + 'a;

/// A malicious hiding prover. All hooks are disabled by default.
struct MaliciousProver<'a, E> {
    trace: Hook<'a, Trace>,
    pads: Hook<'a, Vec<E>>,
    witness_masks: Hook<'a, [Vec<F>]>,
    external_masks: Hook<'a, [Vec<F>]>,
    mask_words: Hook<'a, [Vec<F>]>,
    words: Option<Box<OnWords<'a>>>,
    message: Option<Box<OnMessage<'a, E>>>,
    /// Whether to overwrite the tested coefficient with the value that the verifier expects.
    forge_coefficient: bool,
    seed: Option<Seed>,
    /// Labels and lengths of the messages that were sent.
    seen: Vec<(&'static str, usize)>,
}

impl<E> Default for MaliciousProver<'_, E> {
    fn default() -> Self {
        Self {
            trace: None,
            pads: None,
            witness_masks: None,
            external_masks: None,
            mask_words: None,
            words: None,
            message: None,
            forge_coefficient: false,
            seed: None,
            seen: Vec::new(),
        }
    }
}

fn call<T: ?Sized>(hook: &Hook<'_, T>, on: &mut T) {
    if let Some(hook) = hook {
        hook(on);
    }
}

impl<E: Extension> Tamper<E> for MaliciousProver<'_, E> {
    fn trace(&mut self, trace: &mut Trace) {
        call(&self.trace, trace);
    }
    fn pads(&mut self, pads: &mut Vec<E>) {
        call(&self.pads, pads);
    }
    fn masks(&mut self, columns: &mut [Vec<F>], weights: &mut [Vec<F>]) {
        call(&self.witness_masks, columns);
        call(&self.external_masks, weights);
    }
    fn mask_words(&mut self, words: &mut [Vec<F>]) {
        call(&self.mask_words, words);
    }
    fn code_words(&mut self, words: &mut [F], length: usize) {
        if let Some(tamper) = &self.words {
            tamper(words, length);
        }
    }
    fn message(&mut self, label: &'static str, nth: usize, elements: &mut Vec<E>) {
        self.seen.push((label, elements.len()));
        if let Some(tamper) = &self.message {
            tamper(label, nth, elements);
        }
    }
    fn linear_test_polynomial(&mut self, polynomial: &mut [E], tested: usize, target: E) {
        if self.forge_coefficient {
            polynomial[tested] = target;
        }
    }
    fn seed(&mut self, seed: &mut Seed) {
        if let Some(own) = self.seed {
            *seed = own;
        }
    }
}

fn registered<E: Extension>(model: &Model, seed: u8, openings: Option<u32>) -> Prepared {
    let profile = Profile::new(security::<E>(), openings);
    let architecture = model.architecture.clone();
    Prepared::registered(architecture, &model.weights, profile, &[seed; 32]).unwrap()
}

fn hiding<E: Extension>(model: &Model, seed: u8) -> Prepared {
    registered::<E>(model, seed, Some(OPENINGS))
}

fn plan<E: Extension>(model: &Model, batch: usize) -> HidingParams {
    HidingParams::new(security::<E>(), &model.architecture, batch, OPENINGS, false).unwrap()
}

fn small<E: Extension>() -> (Model, Prepared) {
    let model = models::mlp([5, 4, 3, 2]);
    let prepared = hiding::<E>(&model, 1);
    (model, prepared)
}

/// Generates a tampered proof and verifies it against the output it claims.
fn verify_tampered<E: Extension>(
    prepared: &Prepared,
    input: &[i16],
    tamper: &mut MaliciousProver<'_, E>,
) -> Result<()> {
    prepared.opened.store(0, Ordering::SeqCst);
    let proof = prepared.prove_tampered(input, 1, b"c", tamper).unwrap();
    let statement = Statement { batch: 1, input, output: &proof.output, context: b"c" };
    verify(prepared.header(), &statement, &proof.bytes)
}

const EQUATION_FAILURE: Result<()> = Err(ProofError::Rejected("masked equation check failed"));
/// The error for a witness column that contradicts the row combination or linear test.
const WITNESS_MISMATCH: Result<()> =
    Err(ProofError::Rejected("column does not match the claimed values"));
/// The error for a masked weight column that contradicts the row combination.
const EXTERNAL_MISMATCH: Result<()> =
    Err(ProofError::Rejected("column does not match the linear combination"));

/// Control: inactive hooks do not invalidate a proof.
fn inactive_hooks_produce_valid_proof<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 1);
    verify_tampered(&prepared, &input, &mut MaliciousProver::<E>::default()).unwrap();
    verify_tampered(
        &prepared,
        &input,
        &mut MaliciousProver::<E> { forge_coefficient: true, ..MaliciousProver::default() },
    )
    .unwrap();
}

/// Invalid witnesses are rejected whether or not the prover forges the tested coefficient.
fn false_witnesses_are_rejected<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 3);
    let cheats: [fn(&mut Trace); 5] = [
        |t| t.tensors[3][0] ^= 1,
        |t| t.tensors[1][0] ^= 1,
        |t| t.quotients[1][0] += 1,
        |t| t.limbs[0][0][0] ^= 1,
        |t| t.range_multiplicities.fill(0),
    ];
    for tamper in cheats {
        for (forge_coefficient, expected) in [(false, EQUATION_FAILURE), (true, WITNESS_MISMATCH)] {
            let mut tamper = MaliciousProver::<E> {
                trace: Some(Box::new(tamper)),
                forge_coefficient,
                ..MaliciousProver::default()
            };
            assert_eq!(verify_tampered(&prepared, &input, &mut tamper), expected);
        }
    }
}

fn substituted_weights_are_rejected<E: Extension>() {
    let (model, mut prepared) = small::<E>();
    let input = model.input(1, 4);
    prepared.packed[1].weights[0] += 1;
    assert_eq!(
        verify_tampered(&prepared, &input, &mut MaliciousProver::<E>::default()),
        EQUATION_FAILURE
    );
    prepared.packed[1].weights[0] -= 1;
    prepared.packed[2].bias[0] += 1;
    assert_eq!(
        verify_tampered(&prepared, &input, &mut MaliciousProver::<E>::default()),
        EQUATION_FAILURE
    );
    prepared.packed[2].bias[0] -= 1;
    verify_tampered(&prepared, &input, &mut MaliciousProver::<E>::default()).unwrap();
}

/// Modifying any message causes rejection, even though equation checks are deferred.
fn every_message_is_bound<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let mut honest = MaliciousProver::<E>::default();
    verify_tampered(&prepared, &input, &mut honest).unwrap();
    assert!(honest.seen.len() > 60);
    for (nth, (label, len)) in honest.seen.iter().enumerate().step_by(sample_stride::<E>(3)) {
        let change = move |_: &'static str, message_index: usize, elements: &mut Vec<E>| {
            if message_index == nth {
                elements[len - 1] += E::ONE;
            }
        };
        // Also forge the linear test to match the modified message.
        let mut tamper = MaliciousProver::<E> {
            message: Some(Box::new(change)),
            forge_coefficient: true,
            ..MaliciousProver::default()
        };
        let result = verify_tampered(&prepared, &input, &mut tamper);
        assert!(matches!(result, Err(ProofError::Rejected(_))), "{label}: {result:?}");
    }
}

/// Proving fails once the header's opening budget is exhausted.
fn opening_budget_is_enforced<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 1);
    for _ in 0..OPENINGS {
        prepared.prove(&input, 1, b"").unwrap();
    }
    assert!(matches!(prepared.prove(&input, 1, b""), Err(ProofError::BudgetSpent(_))));
    let again = hiding::<E>(&model, 2);
    assert!(matches!(prepared.link(&again), Err(ProofError::BudgetSpent(_))));
    let architecture = &model.architecture;
    for openings in [0, crate::hiding::OPENINGS_MAX + 1] {
        let refused = Prepared::hiding(architecture.clone(), &model.weights, &[1; 32], openings);
        assert!(matches!(refused.map(|_| ()), Err(ProofError::InvalidModel(_))));
    }
}

/// A proof is rejected under a different profile or opening budget.
fn proof_is_bound_to_opening_budget<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 1);
    let plain = registered::<E>(&model, 0, None);
    let more = registered::<E>(&model, 1, Some(OPENINGS + 1));
    let all = [&plain, &prepared, &more];
    let digests: HashSet<_> = all.iter().map(|prepared| prepared.header().digest()).collect();
    assert_eq!(digests.len(), 3);
    for one in all {
        let proof = one.prove(&input, 1, b"").unwrap();
        let output = &proof.output;
        let statement = Statement { batch: 1, input: &input, output, context: b"" };
        for other in all {
            let same = other.header() == one.header();
            // The headers must be distinguished even when their roots are equal.
            for root in [one.header().weight_root, other.header().weight_root] {
                let header = Header { weight_root: root, ..other.header().clone() };
                assert_eq!(verify(&header, &statement, &proof.bytes).is_ok(), same);
            }
        }
    }
}

test_both_extensions!(
    inactive_hooks_produce_valid_proof,
    false_witnesses_are_rejected,
    substituted_weights_are_rejected,
    every_message_is_bound,
    opening_budget_is_enforced,
    proof_is_bound_to_opening_budget,
);
