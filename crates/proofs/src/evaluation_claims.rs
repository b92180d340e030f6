//! Evaluation claims, and batching of all claims on a matrix into one opening.
//!
//! A claim is a sum of a block's cells with the weights `eq(point, index)` (see `mle.rs`). For a
//! block that spans whole rows, these factor into a row part and a column part. A smaller block has
//! only a column part. Claims with the same column part, or in the same row, form a *group* that
//! shares one row-sized vector. One sum-check over the columns reduces all groups to a single
//! column point, where one linear combination of rows is opened. That includes the *proximity row*,
//! a random combination of all rows, which shows that they are codewords (`verifier/opening.rs`).

use crate::extension::Extension;
use crate::mle;
use crate::params::MatrixLayout;

/// A claim that a block's multilinear extension equals `value` at `point`.
#[derive(Debug, Clone)]
pub(crate) struct Claim<E, V> {
    /// Index of the block in its matrix.
    pub(crate) block: usize,
    /// The point, lowest coordinate first.
    pub(crate) point: Vec<E>,
    pub(crate) value: V,
}

/// Claims that share a vector of columns.
pub(crate) enum Group<E> {
    /// Claims that share a column part, on blocks spanning at least one row.
    Large {
        columns: Vec<E>,
        /// Indices of the claims.
        claims: Vec<usize>,
    },
    /// Claims on blocks inside this row.
    Row {
        row: usize,
        /// Indices of the claims.
        claims: Vec<usize>,
    },
}

/// Sorts claims into groups, in order of their first claim.
pub(crate) fn groups<E: Extension, V>(
    matrix: &MatrixLayout,
    all_claims: &[Claim<E, V>],
) -> Vec<Group<E>> {
    let mut groups: Vec<Group<E>> = Vec::new();
    for (index, claim) in all_claims.iter().enumerate() {
        let small = matrix.blocks[claim.block].log_size < matrix.log_columns;
        let claim_row = matrix.locations[claim.block].row;
        let found = groups.iter_mut().find_map(|group| match group {
            Group::Row { row, claims } if small && *row == claim_row => Some(claims),
            Group::Large { columns, claims } if !small && claim.point.starts_with(columns) => {
                Some(claims)
            }
            _ => None,
        });
        if let Some(claims) = found {
            claims.push(index);
        } else if small {
            groups.push(Group::Row { row: claim_row, claims: vec![index] });
        } else {
            let columns = claim.point[..matrix.log_columns].to_vec();
            groups.push(Group::Large { columns, claims: vec![index] });
        }
    }
    groups
}

/// Extends the point of a claim on a sub-row block to a point on the whole row.
pub(crate) fn row_point<E: Extension, V>(matrix: &MatrixLayout, claim: &Claim<E, V>) -> Vec<E> {
    let offset = matrix.locations[claim.block].offset;
    let high = matrix.blocks[claim.block].log_size..matrix.log_columns;
    let bit = |bit: usize| if offset >> bit & 1 == 1 { E::ONE } else { E::ZERO };
    claim.point.iter().copied().chain(high.map(bit)).collect()
}

/// Returns a claim's coefficient for each stored row of its block, scaled by `weight`. The block
/// must span at least one row.
pub(crate) fn row_factors<E: Extension, V>(
    matrix: &MatrixLayout,
    claim: &Claim<E, V>,
    weight: E,
) -> Vec<E> {
    let mut factors = mle::scaled_eq_table(&claim.point[matrix.log_columns..], weight);
    factors.truncate(matrix.locations[claim.block].rows);
    factors
}

/// Returns the group weights (powers of `base`) followed by the proximity row's weight.
///
/// The proximity weight is an independent challenge, so the combination is a line in it and the
/// proximity gap for lines applies. When masked, exponents start at 1 rather than 0: weight 1 is
/// reserved for the mask, because an error in the mask could cancel an error in a group of equal
/// weight.
pub(crate) fn group_weights<E: Extension>(
    base: E,
    proximity: E,
    count: usize,
    masked: bool,
) -> Vec<E> {
    let from = usize::from(masked);
    let mut weights = base.powers(count + from).split_off(from);
    weights.push(proximity);
    weights
}

/// Returns each row's coefficient in the opened combination. Groups are weighted by
/// `group_coefficients`, whose last entry weights the proximity row's coefficients, `random`.
/// Claims are weighted by `claim_weights`, and the random mask of a hiding proof by 1.
pub(crate) fn all_factors<E: Extension, V>(
    matrix: &MatrixLayout,
    all_claims: &[Claim<E, V>],
    groups: &[Group<E>],
    claim_weights: &[E],
    group_coefficients: &[E],
    random: &[E],
) -> Vec<E> {
    let mut factors =
        combined_factors(matrix, all_claims, groups, claim_weights, group_coefficients);
    let last = group_coefficients[groups.len()];
    for (factor, random) in factors.iter_mut().zip(random) {
        *factor += last * *random;
    }
    // Mask rows are scaled by 1, X, …; the last one only contributes to the proximity row.
    for (power, factor) in factors[matrix.rows..].iter_mut().enumerate().take(E::DEGREE) {
        *factor += E::basis(power);
    }
    factors
}

/// Returns each data row's coefficient in the weighted sum of groups.
fn combined_factors<E: Extension, V>(
    matrix: &MatrixLayout,
    all_claims: &[Claim<E, V>],
    groups: &[Group<E>],
    claim_weights: &[E],
    group_coefficients: &[E],
) -> Vec<E> {
    let mut factors = vec![E::ZERO; matrix.total_rows()];
    for (group, weight) in groups.iter().zip(group_coefficients) {
        match group {
            Group::Row { row, .. } => factors[*row] += *weight,
            Group::Large { claims, .. } => {
                for index in claims {
                    let claim = &all_claims[*index];
                    let first = matrix.locations[claim.block].row;
                    let claim_factors = row_factors(matrix, claim, *weight * claim_weights[*index]);
                    for (sum, factor) in factors[first..].iter_mut().zip(claim_factors) {
                        *sum += factor;
                    }
                }
            }
        }
    }
    factors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::Cubic as E;

    /// If a group shared the mask's weight, a false mask value could cancel the group's error.
    #[test]
    fn group_weights_differ_from_mask_weight() {
        let [base, proximity] = [E::from_i64(5), E::from_i64(11)];
        let weights = group_weights(base, proximity, 3, true);
        assert_eq!(weights, [base, base * base, base * base * base, proximity]);
        assert_eq!(group_weights(base, proximity, 2, false), [E::ONE, base, proximity]);
    }
}
