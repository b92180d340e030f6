//! Leakage tests: revealed data is fresh, looks uniform and is always masked.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use super::super::models;
use super::{MaliciousProver, hiding, plan, registered, small};
use crate::extension::Extension;
use crate::merkle::SALT;

/// Two proofs of one statement share no message, salt, column or leaf. Weight columns are excluded
/// because both proofs open the same commitment and may query the same position.
fn proofs_use_fresh_randomness<E: Extension>() {
    let (model, prepared) = small::<E>();
    let input = model.input(1, 5);
    let plan = plan::<E>(&model, 1);
    let words =
        |bytes: &[u8]| -> HashSet<[u8; 8]> { bytes.as_chunks::<8>().0.iter().copied().collect() };
    let mut sent = 0;
    let proofs = [(); 2].map(|()| {
        let mut tamper = MaliciousProver::<E>::default();
        let proof = prepared.prove_tampered(&input, 1, b"c", &mut tamper).unwrap().bytes;
        sent = 32 + E::BYTES * tamper.seen.iter().map(|(_, len)| len).sum::<usize>();
        proof
    });
    let messages = proofs.each_ref().map(|proof| words(&proof[..sent]));
    assert!(messages[0].len() > 1000 && messages[0].is_disjoint(&messages[1]));
    // The proof ends with the witness opening: masks and their paths, salted columns, multiproof.
    let length = plan.queries / 2 * (SALT + 8 * plan.columns.total_rows());
    let ends = proofs.each_ref().map(|proof| words(&proof[proof.len() - length..]));
    assert!(ends[0].len() > 1000 && ends[0].is_disjoint(&ends[1]));
    // With a fixed seed the proofs are identical, so there is no other source of randomness.
    prepared.opened.store(0, Ordering::SeqCst);
    let fixed = [(); 2].map(|()| {
        let mut tamper = MaliciousProver::<E> { seed: Some([9; 32]), ..MaliciousProver::default() };
        prepared.prove_tampered(&input, 1, b"c", &mut tamper).unwrap().bytes
    });
    assert!(fixed[0] == fixed[1]);
}

/// χ² of the high bits of words against a uniform distribution, 64 classes.
fn chi_square(words: impl Iterator<Item = u64>) -> f64 {
    let (mut counts, mut all) = ([0_u32; 64], 0_u32);
    for word in words {
        counts[(word >> 58) as usize] += 1;
        all += 1;
    }
    assert!(all > 700, "{all} words");
    let expected = f64::from(all) / 64.0;
    counts.iter().map(|count| (f64::from(*count) - expected).powi(2) / expected).sum()
}

/// With all-zero weights, biases and input, a plain proof is mostly zeros but a hiding proof must
/// look uniform. At 63 degrees of freedom, χ² exceeds 120 with probability 2·10⁻⁵.
fn revealed_data_is_uniform<E: Extension>() {
    let mut model = models::mlp([5, 4, 3, 2]);
    for own in &mut model.weights {
        own.weights.fill(0);
        own.bias.fill(0);
    }
    let prepared = hiding::<E>(&model, 4);
    let mut tamper = MaliciousProver::<E> { seed: Some([5; 32]), ..MaliciousProver::default() };
    let proof = prepared.prove_tampered(&[0; 5], 1, b"c", &mut tamper).unwrap();
    let words = |bytes: &[u8]| -> Vec<u64> {
        bytes.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word)).collect()
    };
    let plan = plan::<E>(&model, 1);
    let sent: usize = tamper.seen.iter().map(|(_, len)| len).sum();
    // Messages, combinations and the linear test.
    let (messages, rest) = proof.bytes[32..].split_at(E::BYTES * sent);
    assert!(chi_square(words(messages).into_iter()) < 120.0);
    // Salted weight columns. Duplicate positions are dropped, so read fewer than the query count.
    let columns = (plan.queries - 8) * (SALT + 8 * plan.external[0].rows);
    assert!(chi_square(words(&rest[..columns]).into_iter()) < 120.0);
    let own = plan.queries / 2 * (SALT + 8 * plan.columns.total_rows());
    assert!(chi_square(words(&rest[rest.len() - own..]).into_iter()) < 120.0);
    // Control: a plain proof is far from uniform.
    let plain = registered::<E>(&model, 0, None);
    let proof = plain.prove(&[0; 5], 1, b"c").unwrap().bytes;
    assert!(chi_square(words(&proof).into_iter()) > 1000.0);
}

/// The planned pad count covers every masked message with little slack.
fn pad_count_bound_is_tight<E: Extension>() {
    for (model, batch) in
        [(models::dense(3, 2, true), 1), (models::all_ops(), 3), (models::mlp([50, 32, 17, 10]), 5)]
    {
        let prepared = hiding::<E>(&model, 1);
        let mut tamper = MaliciousProver::<E>::default();
        let input = model.input(batch, 1);
        prepared.prove_tampered(&input, batch, b"", &mut tamper).unwrap();
        let clear = ["combination", "factors of products", "linear test"];
        let hidden = tamper.seen.iter().filter(|(label, _)| !clear.contains(label));
        let sent: usize = hidden.map(|(_, len)| len).sum();
        let plan = plan::<E>(&model, batch);
        assert!(sent <= plan.pads.messages && plan.pads.messages <= sent + 100, "{sent}");
    }
}

test_both_extensions!(
    proofs_use_fresh_randomness,
    revealed_data_is_uniform,
    pad_count_bound_is_tight,
);
