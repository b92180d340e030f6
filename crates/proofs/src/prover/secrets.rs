//! Per-proof randomness for hiding, derived from one fresh OS seed, which is then discarded.
//!
//! A *pad* is added to one element of a prover message. A *mask* is a set of random rows that is
//! added to a row combination or to the linear test. *External* commitments, to the weights and to
//! a hidden input, are separate from the witness's. The witness commitment binds all pads and masks
//! before the first challenge. `crate::hiding` has the other terms and the layout, and
//! `run_protocol` in `prover/hiding.rs` has the order of the steps.

use rayon::prelude::*;

use super::channel::Tamper;
use super::commit::{Blinding, BlockData, LigeroCommitment};
use crate::error::Result;
use crate::extension::{self, Extension};
use crate::field::F;
use crate::hiding::{HidingParams, PadLayout};
use crate::merkle::{self, SALT, Tree};
use crate::ntt::Domain;
use crate::random::{self, FieldRng, Salts, Seed};

/// Masks for the external commitments. They are fresh for every proof, so they are committed in
/// subtrees under the witness tree's leaves.
pub(super) struct ExternalMasks {
    /// Unencoded mask rows, [`HidingParams::mask_rows`] per commitment.
    pub(super) messages: Vec<Vec<F>>,
    /// Encoded mask rows.
    words: Vec<Vec<F>>,
    salts: Salts,
    tree: Tree,
}

const CHUNK_SIZE: usize = 256;

impl ExternalMasks {
    fn new<E>(
        messages: Vec<Vec<F>>,
        log_length: u32,
        seed: &Seed,
        tamper: &mut dyn Tamper<E>,
    ) -> Self {
        let domain = Domain::new(log_length);
        let mut words: Vec<Vec<F>> = messages
            .par_iter()
            .map(|message| {
                let mut word = message.clone();
                word.resize(domain.size(), F::ZERO);
                domain.evaluate(&mut word, message.len());
                word
            })
            .collect();
        tamper.mask_words(&mut words);
        let salts = Salts::new(seed, "mask salts");
        let width = merkle::padded(SALT + 8 * messages.len());
        let pieces = (0..domain.size()).step_by(CHUNK_SIZE).collect::<Vec<_>>().into_par_iter();
        let hashes = pieces.flat_map_iter(|first| {
            let count = CHUNK_SIZE.min(domain.size() - first);
            let mut leaves = vec![0; count * width];
            salts.fill(first, &mut leaves, width);
            for (row, word) in words.iter().enumerate() {
                // A leaf is a salt followed by every mask row's value at one position.
                let values = word[first..].iter().map(|value| value.to_u64().to_le_bytes());
                for (leaf, value) in leaves.chunks_exact_mut(width).zip(values) {
                    leaf[SALT + 8 * row..][..8].copy_from_slice(&value);
                }
            }
            merkle::mask_leaves(&leaves, count)
        });
        let tree = Tree::new(hashes.collect());
        Self { messages, words, salts, tree }
    }

    /// Serialises one mask column with its salt and its authentication path to the witness tree.
    pub(super) fn reveal(&self, position: usize, depth: u32) -> Vec<u8> {
        let values = self.words.iter().flat_map(|word| word[position].to_u64().to_le_bytes());
        let branch = self.tree.auth_path(position, depth);
        self.salts.of(position).into_iter().chain(values).chain(branch.into_flattened()).collect()
    }
}

/// One proof's randomness and the witness commitment that binds it.
pub(super) struct BlindedWitness<E> {
    pub(super) pads: Vec<E>,
    pub(super) columns: LigeroCommitment,
    /// `None` if there are no external commitments.
    pub(super) masks: Option<ExternalMasks>,
}

impl<E: Extension> BlindedWitness<E> {
    /// Samples the pads and masks and commits to them together with the witness.
    pub(super) fn new(
        plan: &HidingParams,
        values: Vec<BlockData>,
        tamper: &mut dyn Tamper<E>,
    ) -> Result<Self> {
        let mut seed = random::fresh_seed()?;
        tamper.seed(&mut seed);
        let mut pads = pads(&plan.pads, &mut FieldRng::new(&seed, "pads"));
        tamper.pads(&mut pads);
        let mut extra_rows = masks(plan, &mut FieldRng::new(&seed, "own masks"));
        let mut source = FieldRng::new(&seed, "masks");
        let sizes = plan
            .external
            .iter()
            .flat_map(|matrix| std::iter::repeat_n(matrix.message, plan.mask_rows()));
        let mut external_masks: Vec<Vec<F>> = sizes.map(|size| source.elements(size)).collect();
        tamper.masks(&mut extra_rows, &mut external_masks);
        let masks = (!plan.external.is_empty())
            .then(|| ExternalMasks::new(external_masks, plan.log_query_domain(), &seed, tamper));
        let mask_roots = masks.as_ref().map_or(&[][..], |masks| masks.tree.level(plan.fold()));
        extra_rows.extend(pad_rows(plan, &pads, &mut FieldRng::new(&seed, "pad tails")));
        let hide = Blinding { seed: &seed, label: "columns", extra: extra_rows, mask_roots };
        let columns = LigeroCommitment::new(plan.columns.clone(), values, Some(hide), tamper);
        Ok(Self { pads, columns, masks })
    }
}

/// Samples the pads, and computes the product of each pair whose messages the verifier multiplies.
///
/// The pairs' first and second pads are the values of polynomials U and V, so the products are
/// values of `W = U·V`. W has twice the degree, and needs values on the large domain's second half
/// (the odd points) too. `constrain_pad_products` in `verifier/hiding.rs` checks W.
fn pads<E: Extension>(layout: &PadLayout, source: &mut FieldRng) -> Vec<E> {
    let mut pads = vec![E::ZERO; layout.len()];
    for pad in &mut pads[..layout.messages] {
        *pad = source.extension();
    }
    let random = layout.random_factors();
    for index in random {
        pads[index] = source.extension();
    }
    let half_domain = Domain::new(layout.log_half());
    let full_domain = Domain::new(layout.log_half() + 1);
    // Interpolate both factor polynomials on the small domain and evaluate them on the large one.
    let evaluations = [0, 1].map(|side| {
        let mut values: Vec<E> = layout.pairs.iter().map(|pair| pads[pair[side]]).collect();
        values.push(pads[random[side]]);
        values.resize(half_domain.size(), E::ZERO);
        extension::map_coordinates(&values, |word: &mut Vec<F>| {
            half_domain.interpolate(word);
            word.resize(full_domain.size(), F::ZERO);
            full_domain.evaluate(word, half_domain.size());
        })
    });
    let [u, v] = &evaluations;
    for index in 0..=layout.pairs.len() {
        pads[layout.product(index)] = u[index] * v[index];
    }
    for position in half_domain.size()..full_domain.size() {
        pads[layout.odd() + position - half_domain.size()] = u[position] * v[position];
    }
    pads
}

/// Samples the witness matrix's mask rows: first for the combination, then for the linear test.
fn masks(plan: &HidingParams, source: &mut FieldRng) -> Vec<Vec<F>> {
    let mut rows: Vec<Vec<F>> = (0..plan.first_pad_row() - plan.columns.rows)
        .map(|_| source.elements(plan.columns.message))
        .collect();
    // The mask of the linear test must not change the coefficient that is tested:
    // m_0 + X^(P − 1)·m_1 has m_0[P − 1] + m_1[0] there, where P is `pad_columns`.
    let position = plan.pad_columns() - 1;
    let (low, high) = rows[plan.mask_rows()..].split_at_mut(plan.security.degree());
    for (low, high) in low.iter_mut().zip(high) {
        low[position] = -high[0];
    }
    rows
}

/// Packs the pads into rows and appends blinding coefficients.
fn pad_rows<E: Extension>(plan: &HidingParams, pads: &[E], source: &mut FieldRng) -> Vec<Vec<F>> {
    let mut cells: Vec<F> = Vec::with_capacity(plan.pad_rows() * plan.pad_columns());
    for pad in pads {
        cells.extend_from_slice(pad.coordinates().as_ref());
    }
    cells.resize(plan.pad_rows() * plan.pad_columns(), F::ZERO);
    let row = |values: &[F]| {
        let random = source.elements(plan.columns.message - values.len());
        [values, &random].concat()
    };
    cells.chunks_exact(plan.pad_columns()).map(row).collect()
}
