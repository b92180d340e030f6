//! Hashes the beginnings of a request's history.

/// Returns a digest of `settings` and `text[..end]` for each of `ends`.
///
/// A job must not be able to find a collision, which would lower its reservation. BLAKE3 is several
/// times as fast as SHA-256. Returns `None` unless `ends` ascend and are within `text`.
#[must_use]
pub fn digests(settings: &[u8], text: &[u8], ends: &[usize]) -> Option<Vec<String>> {
    // As a key, the settings leave the text aligned to the chunks that are hashed in parallel.
    let mut hasher = blake3::Hasher::new_keyed(blake3::hash(settings).as_bytes());
    let mut start = 0;
    let digest = |&end: &usize| {
        hasher.update(text.get(start..end)?);
        start = end;
        Some(hasher.finalize().to_hex().to_string())
    };
    ends.iter().map(digest).collect()
}
