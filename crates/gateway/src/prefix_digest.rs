//! Hashes the beginnings of a request's history.

use highway::{HighwayHash, HighwayHasher, Key};

/// Returns a digest of `settings` and `text[..end]` for each of `ends`.
///
/// A job must not be able to find a collision, which would lower its reservation, so it must learn
/// neither `key` nor a digest. A keyed hash is several times as fast as BLAKE3 on a long history.
/// Returns `None` unless `ends` ascend and are within `text`.
#[must_use]
pub fn digests(key: [u64; 4], settings: &[u8], text: &[u8], ends: &[usize]) -> Option<Vec<String>> {
    let mut hasher = HighwayHasher::new(Key(key));
    hasher.append(&settings.len().to_le_bytes());
    hasher.append(settings);
    let mut start = 0;
    let digest = |&end: &usize| {
        hasher.append(text.get(start..end)?);
        start = end;
        let [low, high] = hasher.clone().finalize128();
        Some(format!("{high:016x}{low:016x}"))
    };
    ends.iter().map(digest).collect()
}
