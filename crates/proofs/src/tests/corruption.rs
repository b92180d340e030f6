//! Tests that corrupted plain and hiding proofs are rejected without panicking.

use super::models::{self, Rng};
use super::{sample_stride, security, sized};
use crate::extension::Extension;
use crate::prover::Prepared;
use crate::verifier::verify;
use crate::{Header, Profile, Statement};

struct Case {
    header: Header,
    input: Vec<i16>,
    output: Vec<i16>,
    proof: Vec<u8>,
}

impl Case {
    fn new<E: Extension>(openings: Option<u32>) -> Self {
        let model = models::dense(3, 2, false);
        let profile = Profile::new(security::<E>(), openings);
        let architecture = model.architecture.clone();
        let prepared =
            Prepared::registered(architecture, &model.weights, profile, &[1; 32]).unwrap();
        let input = model.input(1, 9);
        let proof = prepared.prove(&input, 1, b"c").unwrap();
        let (header, output) = (prepared.header().clone(), proof.output);
        Self { header, input, output, proof: proof.bytes }
    }

    /// Returns a plain case and a hiding case.
    fn both<E: Extension>() -> [Self; 2] {
        [None, Some(1)].map(Self::new::<E>)
    }

    fn accepted_by(&self, header: &Header, proof: &[u8]) -> bool {
        let (input, output) = (&self.input, &self.output);
        verify(header, &Statement { batch: 1, input, output, context: b"c" }, proof).is_ok()
    }

    fn accepts(&self, proof: &[u8]) -> bool {
        self.accepted_by(&self.header, proof)
    }

    fn flip(&self, offset: usize) {
        let mut corrupted = self.proof.clone();
        corrupted[offset] ^= 1 << (offset % 8);
        assert!(!self.accepts(&corrupted), "byte {offset}");
    }

    /// Random mutations of proof and header.
    fn mutate(&self, rounds: usize, seed: u64) {
        let header = self.header.to_bytes();
        let mut rng = Rng(seed);
        for round in 0..rounds {
            let proof = mutated(&self.proof, &mut rng);
            assert!(proof == self.proof || !self.accepts(&proof), "round {round} of seed {seed}");
            let mut corrupted = header.clone();
            let offset = rng.below(corrupted.len().min(64));
            corrupted[offset] ^= 1 << rng.below(8);
            if let Ok(other) = Header::from_bytes(&corrupted) {
                assert!(!self.accepted_by(&other, &self.proof), "round {round} of seed {seed}");
            }
        }
    }
}

/// Applies one to three mutations, biased towards the protocol messages at the start of the proof.
fn mutated(proof: &[u8], rng: &mut Rng) -> Vec<u8> {
    const FRONT: usize = 2000;
    let mut proof = proof.to_vec();
    for _ in 0..=rng.below(3) {
        if proof.len() <= FRONT {
            break;
        }
        let offset = if rng.below(2) == 0 { rng.below(proof.len()) } else { rng.below(FRONT) };
        match rng.below(6) {
            0 => proof[offset] = rng.next() as u8,
            1 => proof[offset] ^= 1 << rng.below(8),
            2 => proof.truncate(offset.max(1)),
            3 => proof.insert(offset, rng.next() as u8),
            4 => {
                proof.remove(offset);
            }
            _ => {
                let other = rng.below(proof.len());
                proof.swap(offset, other);
            }
        }
    }
    proof
}

/// Rejects flipped, trailing and missing bytes. A slow test covers every byte.
fn corrupted_proofs_are_rejected<E: Extension>() {
    for case in Case::both::<E>() {
        let proof = &case.proof;
        assert!(case.accepts(proof));
        assert!(!case.accepts(&[]) && !case.accepts(&[&proof[..], &[0]].concat()));
        let mut rng = Rng(1);
        for _ in 0..100 {
            assert!(!case.accepts(&proof[..rng.below(proof.len())]));
        }
        let step = sample_stride::<E>(3);
        let front = (0..3000).step_by(step * if case.header.profile().hides() { 5 } else { 1 });
        for offset in front.chain((3000..proof.len()).step_by(61 * step)) {
            case.flip(offset);
        }
    }
}

/// The small size flips every seventh byte, which still reaches each field element and digest.
fn flipped_bytes_are_rejected<E: Extension>() {
    for case in Case::both::<E>() {
        for offset in (0..case.proof.len()).step_by(sized(7, 1)) {
            case.flip(offset);
        }
    }
}

fn random_mutations_are_rejected<E: Extension>() {
    let [plain, hiding] = Case::both::<E>();
    plain.mutate(10_000 / sample_stride::<E>(4), 1);
    hiding.mutate(1_000, 1);
}

fn many_mutations_are_rejected<E: Extension>() {
    let [plain, hiding] = Case::both::<E>();
    plain.mutate(sized(100_000, 1_000_000), 2);
    hiding.mutate(sized(10_000, 100_000), 2);
}

test_both_extensions!(
    corrupted_proofs_are_rejected,
    #[ignore = "slow: up to one verification per byte"]
    flipped_bytes_are_rejected,
    random_mutations_are_rejected,
    #[ignore = "slow: up to a million mutations"]
    many_mutations_are_rejected,
);
