//! A zero-knowledge simulator. Given only the architecture, the public statement and programmed
//! challenges, it produces an accepting proof.
//!
//! It has no weights, hidden input or trace, and its claimed outputs are random. Messages and
//! unopened leaves are random. Opened columns are random except for the mask values fixed by the
//! combination check and linear test. Real proofs have the same distribution because pads, masks,
//! blinding coefficients and salts are uniform, so a verifier could have generated its view itself.

use super::models::{self, Model, Rng};
use super::security;
use crate::circuit::Circuit;
use crate::extension::{self, Extension};
use crate::field::F;
use crate::header::{Header, Profile};
use crate::hiding::HidingParams;
use crate::merkle::{self, Digest, Tree};
use crate::ntt::Domain;
use crate::transcript::Transcript;
use crate::verifier::{self, LinearTest, verify, verify_hidden_input, verify_with};
use crate::{ProofError, Statement};

const OPENINGS: u32 = 4;

struct Simulator {
    rng: Rng,
}

/// The public data from which the verifier derives its equations.
#[derive(Clone, Copy)]
enum Subject<'a> {
    /// A version 1 model, its statement, and whether the input is hidden.
    Network(&'a Header, &'a Statement<'a>, bool),
    Circuit(&'a Circuit),
}

/// Returns the transcript whose challenges the simulator knows in advance.
pub(crate) fn programmed() -> Transcript {
    Transcript::programmed("simulator")
}

/// Returns a simulated proof of a circuit and the root of its weight commitment.
pub(crate) fn simulate_circuit<E: Extension>(
    circuit: &Circuit,
    plan: &HidingParams,
) -> (Vec<u8>, Digest) {
    let (proof, roots) = Simulator { rng: Rng(1) }.prove::<E>(plan, Subject::Circuit(circuit));
    (proof, roots[0])
}

fn pad(leaf: &[u8]) -> Vec<u8> {
    let mut leaf = leaf.to_vec();
    leaf.resize(merkle::padded(leaf.len()), 0);
    leaf
}

fn salted(leaf: &[u8]) -> Digest {
    merkle::salted_leaves(&pad(leaf), 1)[0]
}

impl Simulator {
    fn element(&mut self) -> F {
        F::from_u64(self.rng.next())
    }

    fn elements(&mut self, count: usize) -> Vec<F> {
        (0..count).map(|_| self.element()).collect()
    }

    fn extension<E: Extension>(&mut self) -> E {
        E::from_fn(|_| self.element())
    }

    fn digest(&mut self) -> Digest {
        let mut digest = [0; 32];
        for word in digest.as_chunks_mut::<8>().0 {
            word.copy_from_slice(&self.rng.next().to_le_bytes());
        }
        digest
    }

    /// A leaf: a random salt, then values.
    fn leaf(&mut self, values: &[F]) -> Vec<u8> {
        let values = values.iter().flat_map(|value| value.to_u64().to_le_bytes());
        self.digest().into_iter().chain(values).collect()
    }

    /// Builds a tree from the `known` leaves, with random hashes elsewhere.
    fn tree(&mut self, log_length: u32, known: impl Iterator<Item = (usize, Digest)>) -> Tree {
        let mut leaves: Vec<Digest> = (0..1 << log_length).map(|_| self.digest()).collect();
        for (position, hash) in known {
            leaves[position] = hash;
        }
        Tree::new(leaves)
    }

    /// Returns a simulated header, its proof and, for a hidden input, the input commitment.
    fn run<E: Extension>(
        &mut self,
        model: &Model,
        statement: &Statement<'_>,
        hides_input: bool,
    ) -> (Header, Vec<u8>, Option<Digest>) {
        let architecture = model.architecture.clone();
        let profile = Profile::new(security::<E>(), Some(OPENINGS));
        let mut header = Header { architecture, profile, weight_root: [0; 32] };
        let plan = HidingParams::new(
            security::<E>(),
            &header.architecture,
            statement.batch,
            OPENINGS,
            hides_input,
        )
        .unwrap();

        let (proof, roots) =
            self.prove::<E>(&plan, Subject::Network(&header, statement, hides_input));
        header.weight_root = roots[0];
        (header, proof, roots.get(1).copied())
    }

    /// Returns a simulated proof and the roots of its external commitments.
    fn prove<E: Extension>(
        &mut self,
        plan: &HidingParams,
        subject: Subject<'_>,
    ) -> (Vec<u8>, Vec<Digest>) {
        // Supply random messages, then a test polynomial with the expected coefficient.
        let mut proof: Vec<u8> = self.digest().to_vec();
        let combinations: usize = plan.external.iter().map(|matrix| matrix.message).sum();
        for _ in
            0..plan.pads.messages + plan.columns.message + combinations + 2 + plan.test_length()
        {
            self.extension::<E>().write(&mut proof);
        }
        let supply = proof.clone();
        let deferred = match subject {
            Subject::Network(header, statement, hides_input) => verifier::inference_checks::<E>(
                header,
                statement,
                hides_input,
                plan,
                programmed(),
                &supply,
            ),
            Subject::Circuit(circuit) => {
                verifier::circuit::hiding_checks::<E>(circuit, plan, programmed(), &supply)
            }
        };
        let mut deferred = deferred.unwrap();
        proof.truncate(supply.len() - deferred.reader.remaining());
        let mut test: Vec<E> = (0..plan.test_length()).map(|_| self.extension()).collect();
        test[plan.pad_columns() - 1] = deferred.target;
        proof.extend(extension::to_bytes(&test));
        deferred.reader.elements::<E>("linear test", test.len()).unwrap();
        let _: E = deferred.reader.transcript.challenge();

        // The query positions are now known, so construct columns that pass at those positions.
        let positions = deferred.reader.transcript.positions(plan.queries, plan.log_query_domain());
        let mut roots = Vec::new();
        let mut masks = vec![Vec::new(); positions.len()];
        for (matrix, opened) in plan.external.iter().zip(&deferred.external) {
            let columns: Vec<Vec<F>> =
                positions.iter().map(|_| self.elements(matrix.rows)).collect();
            let leaves: Vec<Vec<u8>> = columns.iter().map(|column| self.leaf(column)).collect();
            let hashes = leaves.iter().map(|leaf| salted(leaf));
            let tree = self.tree(matrix.log_length, positions.iter().copied().zip(hashes));
            roots.push(tree.root());
            proof.extend(leaves.concat());
            proof.extend(tree.open(&positions).concat());
            let words = opened.encode_at(matrix.log_length, &positions);
            for ((column, word), mask) in columns.iter().zip(words).zip(&mut masks) {
                let (factors, of_masks) = opened.factors.split_at(matrix.rows);
                mask.extend(self.masks(word - combine(column, factors), of_masks));
            }
        }

        let leaves: Vec<Vec<u8>> = masks.iter().map(|mask| self.leaf(mask)).collect();
        let hashes = leaves.iter().map(|leaf| merkle::mask_leaves(&pad(leaf), 1)[0]);
        let mask_roots = self.tree(plan.log_query_domain(), positions.iter().copied().zip(hashes));
        for (position, leaf) in positions.iter().zip(leaves) {
            proof.extend(leaf);
            proof.extend(mask_roots.auth_path(*position, plan.fold()).concat());
        }

        let mut own: Vec<usize> =
            positions.iter().map(|position| position >> plan.fold()).collect();
        own.dedup();
        let linear_test = LinearTest::new(plan, &deferred.functional);
        let log_length = plan.columns.log_length;
        let words = deferred.columns.encode_at(log_length, &own);
        let tests = verifier::encode_at(&test, log_length, &own);
        let domain = Domain::new(log_length);
        let mut hashes = Vec::new();
        for ((position, word), test) in own.iter().zip(words).zip(tests) {
            let first = plan.columns.rows;
            let mut column = self.elements(plan.columns.total_rows());
            // Solve for the mask values that satisfy each check.
            let masks = plan.mask_rows();
            column[first..first + masks + E::DEGREE].fill(F::ZERO);
            let point = domain.point(*position);
            let residual = test - linear_test.at(point, &column);
            column[first + masks..][..E::DEGREE].copy_from_slice(residual.coordinates().as_ref());
            assert_eq!(linear_test.at(point, &column), test);
            let factors = &deferred.columns.factors;
            let residual = word - combine(&column, factors);
            let mask = self.masks(residual, &factors[first..first + masks]);
            column[first..first + masks].copy_from_slice(&mask);
            let leaf = self.leaf(&column);
            let node = &mask_roots.level(plan.fold())[*position][..];
            hashes.push(salted(&[&leaf, node].concat()));
            proof.extend(leaf);
        }
        let tree = self.tree(log_length, own.iter().copied().zip(hashes));
        proof.extend(tree.open(&own).concat());
        proof[..32].copy_from_slice(&tree.root());
        (proof, roots)
    }

    /// Solves Σ factor · value = `residual` for degree + 1 values, choosing the last at random.
    fn masks<E: Extension>(&mut self, residual: E, factors: &[E]) -> Vec<F> {
        let (last, factors) = factors.split_last().unwrap();
        let free = self.element();
        let rest = residual - last.scale(free);
        // Solve the square system over F by Gaussian elimination on the augmented matrix.
        let row = |index: usize| -> Vec<F> {
            let all = factors.iter().chain([&rest]);
            all.map(|element| element.coordinates()[index]).collect()
        };
        let mut rows: Vec<Vec<F>> = (0..E::DEGREE).map(row).collect();
        for pivot in 0..E::DEGREE {
            let found = (pivot..E::DEGREE).find(|row| rows[*row][pivot] != F::ZERO).unwrap();
            rows.swap(pivot, found);
            let inverse = rows[pivot][pivot].inverse().unwrap();
            let own: Vec<F> = rows[pivot].iter().map(|value| *value * inverse).collect();
            for (index, row) in rows.iter_mut().enumerate() {
                let factor = row[pivot];
                for (value, own) in row.iter_mut().zip(&own) {
                    *value = if index == pivot { *own } else { *value - factor * *own };
                }
            }
        }
        rows.iter().map(|row| row[E::DEGREE]).chain([free]).collect()
    }
}

fn combine<E: Extension>(column: &[F], factors: &[E]) -> E {
    column.iter().zip(factors).map(|(value, factor)| factor.scale(*value)).sum()
}

fn simulated_proofs_are_accepted_under_programmed_challenges<E: Extension>() {
    for (model, batch, hides_input) in [
        (models::mlp([5, 4, 3, 2]), 1, false),
        (models::all_ops(), 2, false),
        (models::all_ops(), 1, true),
    ] {
        let mut simulator = Simulator { rng: Rng(1) };
        let input = if hides_input { Vec::new() } else { model.input(batch, 1) };
        let tensor = model.architecture.output();
        let output: Vec<i16> = (0..tensor.len() * batch)
            .map(|_| simulator.rng.int(i64::from(tensor.lo), i64::from(tensor.hi)) as i16)
            .collect();
        assert!(hides_input || output != model.oracle(&input, batch));
        let statement = Statement { batch, input: &input, output: &output, context: b"c" };
        let (header, proof, commitment) = simulator.run::<E>(&model, &statement, hides_input);
        let root = commitment.as_ref();
        verify_with(&header, &statement, root, programmed(), &proof).unwrap();
        // The simulated proof must fail under real Fiat–Shamir challenges.
        let found = match root {
            Some(root) => verify_hidden_input(&header, &statement, root, &proof),
            None => verify(&header, &statement, &proof),
        };
        assert!(matches!(found, Err(ProofError::Rejected(_))));
        // Corrupted proofs must still fail under programmed challenges.
        for position in (0..proof.len()).step_by(1511) {
            let mut corrupted = proof.clone();
            corrupted[position] ^= 1;
            let found = verify_with(&header, &statement, root, programmed(), &corrupted);
            assert!(found.is_err(), "byte {position}");
        }
    }
}

test_both_extensions!(simulated_proofs_are_accepted_under_programmed_challenges);
