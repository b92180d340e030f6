//! A Merkle tree with one pruned multiproof for many leaves.
//!
//! Leaves, inner nodes and everything else are hashed in separate domains, and a leaf's length is fixed by
//! what the verifier expects, so no node can pass for another. The multiproof has exactly one encoding: the
//! siblings that the verifier cannot compute, level by level from the leaves, left to right.

use rayon::prelude::*;

use crate::hash;

/// A BLAKE3 digest.
pub type Digest = [u8; 32];

/// Domain separation keys.
const LEAF: &[u8; 32] = b"maxwell-proofs merkle leaf v1...";
const NODE: &[u8; 32] = b"maxwell-proofs merkle node v1...";
const SALTED: &[u8; 32] = b"maxwell-proofs merkle salted v1.";
const MASK: &[u8; 32] = b"maxwell-proofs merkle mask v1...";

/// Length in bytes of the salt that prefixes a hiding leaf.
pub const SALT: usize = 32;

/// Hashes `count` concatenated leaves of equal length.
#[must_use]
pub fn leaves(bytes: &[u8], count: usize) -> Vec<Digest> {
    hash::keyed(LEAF, bytes, count)
}

/// Returns a hiding leaf's length after zero-padding to whole hash blocks. The padding is
/// unambiguous because the verifier knows the original length.
#[must_use]
pub const fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(64)
}

/// Hashes `count` salted, padded leaves.
#[must_use]
pub fn salted_leaves(bytes: &[u8], count: usize) -> Vec<Digest> {
    hash::keyed(SALTED, bytes, count)
}

/// Hashes `count` salted, padded mask leaves, one per codeword position.
#[must_use]
pub fn mask_leaves(bytes: &[u8], count: usize) -> Vec<Digest> {
    hash::keyed(MASK, bytes, count)
}

/// Hashes leaves one BLAKE3 chunk at a time, with the results of [`leaves`] or [`salted_leaves`].
pub(crate) struct ChunkedLeaves {
    hasher: hash::BatchHasher<'static>,
    /// The flags of a chunk, which is the root if the leaf has no other.
    flags: u8,
}

impl ChunkedLeaves {
    pub(crate) fn new(salted: bool, leaf_bytes: usize) -> Self {
        let flags = if leaf_bytes <= blake3::CHUNK_LEN { hash::ROOT } else { 0 };
        Self { hasher: hash::BatchHasher::new(if salted { SALTED } else { LEAF }), flags }
    }

    /// Hashes chunk number `index` of `count` leaves.
    pub(crate) fn chunk(&self, bytes: &[u8], count: usize, index: usize) -> Vec<Digest> {
        let width = bytes.len() / count;
        self.hasher.chunks(bytes.chunks_exact(width), width, index as u64, self.flags)
    }

    /// Combines the results for all chunks into the leaves' hashes.
    pub(crate) fn finish(&self, chunks: &[Vec<Digest>]) -> Vec<Digest> {
        self.hasher.tree(chunks, hash::ROOT)
    }
}

fn nodes(pairs: &[Digest]) -> Vec<Digest> {
    hash::keyed(NODE, pairs.as_flattened(), pairs.len() / 2)
}

/// Child nodes hashed per parallel task.
const CHUNK_SIZE: usize = 1024;

/// All levels of a tree, leaves first.
pub struct Tree {
    levels: Vec<Vec<Digest>>,
}

impl Tree {
    /// Builds a tree from leaf hashes. Their count must be a power of two.
    #[must_use]
    pub fn new(leaves: Vec<Digest>) -> Self {
        assert!(leaves.len().is_power_of_two(), "BUG: a tree has a power of two of leaves");
        let mut levels = vec![leaves];
        while let Some(below) = levels.last().filter(|level| level.len() > 1) {
            levels.push(below.par_chunks(CHUNK_SIZE).flat_map_iter(nodes).collect());
        }
        Self { levels }
    }

    /// The nodes `depth` levels above the leaves.
    #[must_use]
    pub fn level(&self, depth: u32) -> &[Digest] {
        &self.levels[depth as usize]
    }

    /// Returns a leaf's authentication path up to level `depth`.
    #[must_use]
    pub fn auth_path(&self, position: usize, depth: u32) -> Vec<Digest> {
        let levels = self.levels.iter().take(depth as usize).enumerate();
        levels.map(|(up, level)| level[position >> up ^ 1]).collect()
    }

    /// The root.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.levels.last().map_or([0; 32], |level| level[0])
    }

    /// The siblings needed to check the leaves at these sorted, distinct positions.
    #[must_use]
    pub fn open(&self, positions: &[usize]) -> Vec<Digest> {
        let mut siblings = Vec::new();
        let mut known = positions.to_vec();
        for level in &self.levels[..self.levels.len() - 1] {
            for (offset, position) in known.iter().enumerate() {
                let sibling = position ^ 1;
                let beside = if position & 1 == 0 { known.get(offset + 1) } else { None };
                let before =
                    if position & 1 == 1 && offset > 0 { known.get(offset - 1) } else { None };
                if beside != Some(&sibling) && before != Some(&sibling) {
                    siblings.push(level[sibling]);
                }
            }
            for position in &mut known {
                *position /= 2;
            }
            known.dedup();
        }
        siblings
    }
}

/// Computes each leaf's ancestor `depth` levels up. `siblings` holds the concatenated
/// authentication paths.
#[must_use]
pub fn ancestors(
    leaves: Vec<Digest>,
    positions: &[usize],
    depth: u32,
    siblings: &[Digest],
) -> Vec<Digest> {
    (0..depth as usize).fold(leaves, |below, up| {
        let siblings = siblings.iter().skip(up).step_by(depth as usize);
        let each = below.iter().zip(siblings).zip(positions);
        let pair = |((hash, other), position): ((&Digest, &Digest), &usize)| {
            if position >> up & 1 == 0 { [*hash, *other] } else { [*other, *hash] }
        };
        nodes(&each.flat_map(pair).collect::<Vec<_>>())
    })
}

/// Recomputes the root from leaf hashes at sorted, distinct positions below `2^log_size`.
///
/// `sibling` yields the next hash of the multiproof. Returns `None` if the multiproof is too short
/// or no leaves are given.
pub fn compute_root(
    log_size: u32,
    positions: &[usize],
    leaves: &[Digest],
    mut sibling: impl FnMut() -> Option<Digest>,
) -> Option<Digest> {
    let (mut known, mut hashes) = (positions.to_vec(), leaves.to_vec());
    for _ in 0..log_size {
        let (mut above, mut pairs) = (Vec::with_capacity(known.len()), Vec::new());
        let mut rest = known.iter().zip(&hashes).peekable();
        while let Some((position, hash)) = rest.next() {
            let pair = if position & 1 == 1 {
                [sibling()?, *hash]
            } else if let Some((_, right)) = rest.next_if(|(next, _)| **next == position + 1) {
                [*hash, *right]
            } else {
                [*hash, sibling()?]
            };
            above.push(position / 2);
            pairs.extend(pair);
        }
        (known, hashes) = (above, nodes(&pairs));
    }
    match (known.as_slice(), hashes.as_slice()) {
        ([0], [root]) => Some(*root),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn leaves(count: usize) -> Vec<Digest> {
        let bytes: Vec<u8> = (0..count).flat_map(usize::to_le_bytes).collect();
        super::leaves(&bytes, count)
    }

    fn check(log: u32, positions: &[usize], found: &[Digest], proof: &[Digest]) -> Option<Digest> {
        let mut siblings = proof.iter();
        let root = compute_root(log, positions, found, || siblings.next().copied());
        if siblings.next().is_some() { None } else { root }
    }

    proptest! {
        #[test]
        fn multiproofs_verify_and_bind(mut positions in proptest::collection::vec(0_usize..64, 1..20)) {
            positions.sort_unstable();
            positions.dedup();
            let all = leaves(64);
            let tree = Tree::new(all.clone());
            let found: Vec<Digest> = positions.iter().map(|p| all[*p]).collect();
            let proof = tree.open(&positions);
            prop_assert_eq!(check(6, &positions, &found, &proof), Some(tree.root()));
            for index in 0..found.len() {
                let mut wrong = found.clone();
                wrong[index][0] ^= 1;
                prop_assert_ne!(check(6, &positions, &wrong, &proof), Some(tree.root()));
            }
            for depth in 0..=6 {
                let branches: Vec<Digest> =
                    positions.iter().flat_map(|p| tree.auth_path(*p, depth)).collect();
                let nodes = ancestors(found.clone(), &positions, depth, &branches);
                let expected = positions.iter().map(|p| tree.level(depth)[p >> depth]);
                prop_assert_eq!(nodes, expected.collect::<Vec<_>>());
            }
            if let Some(short) = proof.len().checked_sub(1) {
                prop_assert_eq!(check(6, &positions, &found, &proof[..short]), None);
            }
        }
    }

    #[test]
    fn domains_are_separate() {
        let pair = leaves(2);
        let bytes = pair.as_flattened();
        let mut found =
            [super::leaves(bytes, 1), salted_leaves(bytes, 1), mask_leaves(bytes, 1)].concat();
        found.extend(nodes(&pair));
        found.sort_unstable();
        found.dedup();
        assert_eq!(found.len(), 4);
        assert_eq!(compute_root(3, &[], &[], || None), None);
    }
}
