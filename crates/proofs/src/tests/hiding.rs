//! Tests that hiding proofs are sound against malicious provers and never reuse randomness.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use super::models::{self, Model};
use super::{one_in, security};
use crate::extension::Extension;
use crate::field::F;
use crate::forward::Trace;
use crate::hiding::Plan;
use crate::prover::{Prepared, Tamper};
use crate::random::Seed;
use crate::verifier::verify;
use crate::{Header, Profile, ProofError, Result, Statement};

mod inputs;
mod masks;
mod pads;
mod reveals;
mod rows;

const OPENINGS: u32 = 2;

type On<'a, T> = Option<Box<dyn Fn(&mut T) + Sync + 'a>>;
type OnWords<'a> = dyn Fn(&mut [F], usize) + Sync + 'a;
type OnMessage<'a, E> = dyn Fn(&'static str, usize, &mut Vec<E>) + Sync + 'a;

/// A malicious hiding prover. All hooks are disabled by default.
struct Cheat<'a, E> {
    trace: On<'a, Trace>,
    pads: On<'a, Vec<E>>,
    own_masks: On<'a, [Vec<F>]>,
    outer_masks: On<'a, [Vec<F>]>,
    mask_words: On<'a, [Vec<F>]>,
    words: Option<Box<OnWords<'a>>>,
    message: Option<Box<OnMessage<'a, E>>>,
    /// Whether to overwrite the tested coefficient with the value that the verifier expects.
    adapts: bool,
    seed: Option<Seed>,
    /// Labels and lengths of the messages that were sent.
    seen: Vec<(&'static str, usize)>,
}

impl<E> Default for Cheat<'_, E> {
    fn default() -> Self {
        Self {
            trace: None,
            pads: None,
            own_masks: None,
            outer_masks: None,
            mask_words: None,
            words: None,
            message: None,
            adapts: false,
            seed: None,
            seen: Vec::new(),
        }
    }
}

fn call<T: ?Sized>(hand: &On<'_, T>, on: &mut T) {
    if let Some(hand) = hand {
        hand(on);
    }
}

impl<E: Extension> Tamper<E> for Cheat<'_, E> {
    fn trace(&mut self, trace: &mut Trace) {
        call(&self.trace, trace);
    }
    fn pads(&mut self, pads: &mut Vec<E>) {
        call(&self.pads, pads);
    }
    fn masks(&mut self, columns: &mut [Vec<F>], weights: &mut [Vec<F>]) {
        call(&self.own_masks, columns);
        call(&self.outer_masks, weights);
    }
    fn mask_words(&mut self, words: &mut [Vec<F>]) {
        call(&self.mask_words, words);
    }
    fn code_words(&mut self, words: &mut [F], length: usize) {
        if let Some(cheat) = &self.words {
            cheat(words, length);
        }
    }
    fn message(&mut self, label: &'static str, nth: usize, elements: &mut Vec<E>) {
        self.seen.push((label, elements.len()));
        if let Some(cheat) = &self.message {
            cheat(label, nth, elements);
        }
    }
    fn test(&mut self, polynomial: &mut [E], tested: usize, target: E) {
        if self.adapts {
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

fn plan<E: Extension>(model: &Model, batch: usize) -> Plan {
    Plan::new(security::<E>(), &model.architecture, batch, OPENINGS, false).unwrap()
}

fn small<E: Extension>() -> (Model, Prepared) {
    let model = models::mlp([5, 4, 3, 2]);
    let prepared = hiding::<E>(&model, 1);
    (model, prepared)
}

/// Generates a tampered proof and verifies it against the output it claims.
fn verdict<E: Extension>(
    prepared: &Prepared,
    input: &[i16],
    cheat: &mut Cheat<'_, E>,
) -> Result<()> {
    prepared.opened.store(0, Ordering::SeqCst);
    let proof = prepared.prove_tampered(input, 1, b"c", cheat).unwrap();
    let statement = Statement { batch: 1, input, output: &proof.output, context: b"c" };
    verify(prepared.header(), &statement, &proof.bytes)
}

const EQUATION: Result<()> = Err(ProofError::Rejected("an equation behind pads is false"));
/// The error for a witness column that contradicts the row combination or linear test.
const OWN: Result<()> = Err(ProofError::Rejected("a column does not fit what was sent of it"));
/// The error for a masked weight column that contradicts the row combination.
const OUTER: Result<()> = Err(ProofError::Rejected("a column does not fit the combination"));

/// Control: inactive hooks do not invalidate a proof.
fn an_idle_cheat_is_accepted<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 1);
    verdict(&prepared, &input, &mut Cheat::<E>::default()).unwrap();
    verdict(&prepared, &input, &mut Cheat::<E> { adapts: true, ..Cheat::default() }).unwrap();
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
        |t| t.range_uses.fill(0),
    ];
    for cheat in cheats {
        for (adapts, expected) in [(false, EQUATION), (true, OWN)] {
            let mut cheat = Cheat::<E> { trace: Some(Box::new(cheat)), adapts, ..Cheat::default() };
            assert_eq!(verdict(&prepared, &input, &mut cheat), expected);
        }
    }
}

fn other_weights_are_rejected<E: Extension>() {
    let (model, mut prepared) = small::<E>();
    let input = model.input(1, 4);
    prepared.packed[1].weights[0] += 1;
    assert_eq!(verdict(&prepared, &input, &mut Cheat::<E>::default()), EQUATION);
    prepared.packed[1].weights[0] -= 1;
    prepared.packed[2].bias[0] += 1;
    assert_eq!(verdict(&prepared, &input, &mut Cheat::<E>::default()), EQUATION);
    prepared.packed[2].bias[0] -= 1;
    verdict(&prepared, &input, &mut Cheat::<E>::default()).unwrap();
}

/// Modifying any message causes rejection, even though equation checks are deferred.
fn every_message_is_bound<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 2);
    let mut honest = Cheat::<E>::default();
    verdict(&prepared, &input, &mut honest).unwrap();
    assert!(honest.seen.len() > 60);
    for (nth, (label, len)) in honest.seen.iter().enumerate().step_by(one_in::<E>(3)) {
        let change = move |_: &'static str, now: usize, elements: &mut Vec<E>| {
            if now == nth {
                elements[len - 1] += E::ONE;
            }
        };
        // Also forge the linear test to match the modified message.
        let mut cheat =
            Cheat::<E> { message: Some(Box::new(change)), adapts: true, ..Cheat::default() };
        let found = verdict(&prepared, &input, &mut cheat);
        assert!(matches!(found, Err(ProofError::Rejected(_))), "{label}: {found:?}");
    }
}

/// §4.19: proving fails once the header's opening budget is exhausted.
fn one_opening_too_many_is_refused<E: Extension>() {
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

/// §4.17: a proof is rejected under a different profile or opening budget.
fn profiles_do_not_mix<E: Extension>() {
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

over_both!(
    an_idle_cheat_is_accepted,
    false_witnesses_are_rejected,
    other_weights_are_rejected,
    every_message_is_bound,
    one_opening_too_many_is_refused,
    profiles_do_not_mix,
);
