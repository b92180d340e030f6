//! Opens many claims on one matrix with one combination of its rows (see `evaluation_claims.rs`).

use super::channel::Channel;
use super::commit::{Commitment, LigeroCommitment};
use super::sumcheck;
use crate::commitment_layout::log2_ceil;
use crate::evaluation_claims::{self, Claim, Group};
use crate::extension::Extension;
use crate::field::F;
use crate::merkle::Digest;
use crate::mle;
use crate::params::MatrixLayout;

impl Commitment for LigeroCommitment {
    fn root(&self) -> Digest {
        self.tree.root()
    }

    fn open<E: Extension>(
        &self,
        channel: &mut Channel<'_, E>,
        claims: &[Claim<E, E>],
        masks: &[Vec<F>],
    ) {
        open(channel, self, claims, masks);
    }

    fn reveal<E: Extension>(&self, channel: &mut Channel<'_, E>, positions: &[usize]) {
        for column in self.columns(positions) {
            channel.send_unabsorbed("column", column);
        }
        let path = self.tree.open(positions);
        channel.send_unabsorbed("path", path.concat());
    }
}

/// Proves claims on a commitment that does not hide its values.
pub(super) fn open_and_reveal<E: Extension>(
    channel: &mut Channel<'_, E>,
    committed: &LigeroCommitment,
    claims: &[Claim<E, E>],
) {
    committed.open(channel, claims, &[]);
    let matrix = &committed.matrix;
    let positions = channel.transcript.positions(matrix.queries, matrix.log_length);
    committed.reveal(channel, &positions);
}

/// Proves all claims. See `verifier/opening.rs` for the soundness argument.
///
/// `masks` holds the unencoded extra rows if they are committed separately from the data.
fn open<E: Extension>(
    channel: &mut Channel<'_, E>,
    committed: &LigeroCommitment,
    all: &[Claim<E, E>],
    masks: &[Vec<F>],
) {
    let matrix = &committed.matrix;
    let extra = if masks.is_empty() { &committed.extra } else { masks };
    let claim_weights = channel.challenge().powers(all.len());
    let groups = evaluation_claims::groups(matrix, all);
    // Each group is a vector of weights and one of values. Their inner product is the weighted sum
    // of the group's claims.
    let mut pairs: Vec<(Vec<E>, Vec<E>)> = groups
        .iter()
        .map(|group| match group {
            Group::Large { columns, claims } => {
                let job = |index: &usize| {
                    let claim = &all[*index];
                    (
                        claim.block,
                        evaluation_claims::row_factors(matrix, claim, claim_weights[*index]),
                    )
                };
                let jobs: Vec<_> = claims.iter().map(job).collect();
                (mle::eq_table(columns), committed.combine_blocks(&jobs))
            }
            Group::Row { row, claims } => {
                let mut weights = vec![E::ZERO; matrix.columns()];
                for index in claims {
                    let claim = &all[*index];
                    let table = mle::scaled_eq_table(&claim.point, claim_weights[*index]);
                    let offset = matrix.locations[claim.block].offset;
                    for (sum, weight) in weights[offset..].iter_mut().zip(table) {
                        *sum += weight;
                    }
                }
                (weights, committed.row(*row).into_iter().map(E::from).collect())
            }
        })
        .collect();
    let vectors: Vec<Vec<E>> = pairs.iter().map(|(_, vector)| vector.clone()).collect();
    let point = sumcheck::products(channel, "column round", matrix.log_columns, &mut pairs);
    channel.send("column values", pairs.iter().map(|(_, vector)| vector[0]).collect());

    // The proximity row is a random combination of all rows. It shows that they are codewords.
    let random = mle::eq_table(&channel.challenges(log2_ceil(matrix.total_rows())));
    let proximity = committed.combine_all(&random[..matrix.total_rows()], extra);
    channel.send("proximity value", vec![mle::evaluate(&proximity, &point)]);
    let mask = masked(matrix, extra);
    if channel.hides() {
        channel.send("mask value", vec![mle::evaluate(&mask, &point)]);
    }

    let group_coefficients = evaluation_claims::group_weights(
        channel.challenge(),
        channel.challenge(),
        groups.len(),
        channel.hides(),
    );
    let mut combination = mask;
    for (vector, weight) in vectors.iter().chain([&proximity]).zip(&group_coefficients) {
        for (sum, value) in combination.iter_mut().zip(vector) {
            *sum += *weight * *value;
        }
    }
    if channel.hides() {
        let factors = evaluation_claims::all_factors(
            matrix,
            all,
            &groups,
            &claim_weights,
            &group_coefficients,
            &random,
        );
        combination.extend(committed.combine_blinding(&factors, extra));
    }
    channel.send_clear("combination", combination);
}

/// Returns the mask added to the row combination, or zeros when not hiding.
fn masked<E: Extension>(matrix: &MatrixLayout, extra: &[Vec<F>]) -> Vec<E> {
    if extra.len() < E::DEGREE {
        return vec![E::ZERO; matrix.columns()];
    }
    let value = |column: usize| E::from_fn(|row| extra[row][column]);
    (0..matrix.columns()).map(value).collect()
}
