// Verifier fuzzing harness shared by `tests/hostile.rs` and the libFuzzer target.

use maxwell_proofs::model::{Architecture, Op, OpKind, OpWeights, Table, Tensor, Weights, Window};
use maxwell_proofs::{Header, Prepared, Profile, ProofError, Statement, transformer, verifier};

#[path = "rng.rs"]
mod rng;
#[path = "transformers.rs"]
pub(crate) mod transformers;

pub(crate) use rng::Rng;

/// A proof's public statement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Claim {
    Network { batch: usize, x: Vec<i16>, y: Vec<i16> },
    Reply { prompt: Vec<u32>, reply: Vec<u32>, max_tokens: u32 },
    Embedding { tokens: Vec<u32>, output: Vec<i64> },
}

/// All inputs to the verifier.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Input {
    pub(crate) header: Vec<u8>,
    pub(crate) claim: Claim,
    pub(crate) context: Vec<u8>,
    pub(crate) proof: Vec<u8>,
}

const CONTEXT: &[u8] = b"fuzz";

/// Decodes and verifies untrusted input.
pub(crate) fn decode_and_verify(input: &Input) -> Result<(), ProofError> {
    let Input { header, claim, context, proof } = input;
    let statement = match claim {
        Claim::Network { batch, x, y } => {
            let statement = Statement { batch: *batch, input: x, output: y, context };
            return verifier::verify(&Header::from_bytes(header)?, &statement, proof);
        }
        Claim::Reply { prompt, reply, max_tokens } => {
            transformer::Statement::Reply { prompt, reply, max_tokens: *max_tokens }
        }
        Claim::Embedding { tokens, output } => transformer::Statement::Embedding { tokens, output },
    };
    transformer::Header::from_bytes(header)?.verify(&statement, context, proof)
}

/// Builds the seed cases: a dense layer, a small MLP, a convolution with pooling and addition, and
/// a dense layer at 128-bit security.
pub(crate) fn cases() -> Vec<Input> {
    let dense = |n| OpKind::Dense { row_axes: 0, n };
    let square = |kernel| Window { kernel: [kernel; 2], strides: [1; 2], pads: [0; 4] };
    let image = vec![
        (OpKind::Conv2d { o: 2, window: square(2) }, 0),
        (OpKind::Add { other: 1, scales: [3, -2] }, 1),
        (OpKind::AvgPool { window: square(2) }, 2),
        (dense(3), 3),
    ];
    vec![
        case(Profile::Plain100, &[3], vec![(dense(2), 0)]),
        case(Profile::Plain100, &[5], vec![(dense(4), 0), (dense(3), 1), (dense(2), 2)]),
        case(Profile::Plain100, &[2, 4, 4], image),
        case(Profile::Plain128, &[3], vec![(dense(2), 0)]),
    ]
}

fn case(profile: Profile, shape: &[usize], kinds: Vec<(OpKind, usize)>) -> Input {
    let mut rng = Rng(3);
    let input = Tensor { shape: shape.to_vec(), lo: -127, hi: 127 };
    let values = (-4000..=4000).map(|q: i16| q.clamp(-128, 127)).collect();
    let tables = vec![Table { q_lo: -4000, values }];
    let ops: Vec<Op> = kinds
        .into_iter()
        .map(|(kind, input)| Op { kind, input, multipliers: vec![9_000], shift: 24, table: 0 })
        .collect();
    let architecture = Architecture::new(input, tables, ops).unwrap();
    let weights: Weights = (0..architecture.ops().len())
        .map(|index| {
            let (count, channels) = architecture.weight_counts(index);
            OpWeights {
                weights: (0..count).map(|_| (rng.below(255) as i16) - 127).collect(),
                bias: vec![-77; channels],
            }
        })
        .collect();
    let cells: usize = shape.iter().product();
    let x: Vec<i16> = (0..cells).map(|_| (rng.below(255) as i16) - 127).collect();
    let prepared = Prepared::registered(architecture, &weights, profile, &[0; 32]).unwrap();
    let proof = prepared.prove(&x, 1, CONTEXT).unwrap();
    let claim = Claim::Network { batch: 1, x, y: proof.output };
    Input {
        header: prepared.header().to_bytes(),
        claim,
        context: CONTEXT.into(),
        proof: proof.bytes,
    }
}

/// Applies one to three mutations to a valid input, mostly to the proof.
pub(crate) fn mutate(case: &Input, other: &Input, rng: &mut Rng) -> Input {
    let mut input = case.clone();
    let is_transformer = case.header.starts_with(transformer::MAGIC);
    for _ in 0..=rng.below(3) {
        match rng.below(if is_transformer { 22 } else { 16 }) {
            0 => mutate_bytes(&mut input.header, rng),
            1..=3 => mutate_claim(&mut input.claim, rng),
            16..=20 => transformers::mutate_header(&mut input.header, rng),
            21 => input.claim = other.claim.clone(),
            4 => input.context.push(rng.next() as u8),
            5 => splice(&mut input.proof, &other.proof, rng),
            6..=9 => mutate_element(&mut input.proof, rng),
            _ => mutate_bytes(&mut input.proof, rng),
        }
    }
    input
}

fn mutate_claim(claim: &mut Claim, rng: &mut Rng) {
    match (claim, rng.below(3)) {
        (Claim::Network { batch, .. }, 0) => *batch = [0, 2, 4096, usize::MAX][rng.below(4)],
        (Claim::Network { x: values, .. }, 1) | (Claim::Network { y: values, .. }, _) => {
            let offset = rng.below(values.len());
            values[offset] ^= 1 << rng.below(16);
        }
        (Claim::Reply { max_tokens, .. }, 0) => *max_tokens = [0, 1, 9, u32::MAX][rng.below(4)],
        (Claim::Reply { prompt, .. }, 1) => transformers::mutate_tokens(prompt, rng),
        (Claim::Reply { reply, max_tokens, .. }, _) => {
            transformers::mutate_tokens(reply, rng);
            *max_tokens = reply.len() as u32;
        }
        (Claim::Embedding { tokens, .. }, 0) => transformers::mutate_tokens(tokens, rng),
        (Claim::Embedding { output, .. }, 1) => output.resize(rng.below(9), i64::MIN),
        (Claim::Embedding { output, .. }, _) => {
            let offset = rng.below(output.len());
            if let Some(value) = output.get_mut(offset) {
                *value ^= 1 << rng.below(64);
            }
        }
    }
}

/// Applies a random byte-level flip, truncation, insertion, deletion, extension or swap.
fn mutate_bytes(bytes: &mut Vec<u8>, rng: &mut Rng) {
    if bytes.is_empty() {
        return;
    }
    // Early bytes are the interactive part.
    let offset =
        if rng.below(2) == 0 { rng.below(bytes.len()) } else { rng.below(bytes.len().min(2500)) };
    match rng.below(7) {
        0 => bytes[offset] = rng.next() as u8,
        1 => bytes[offset] ^= 1 << rng.below(8),
        2 => bytes.truncate(offset),
        3 => bytes.insert(offset, rng.next() as u8),
        4 => {
            bytes.remove(offset);
        }
        5 => bytes.resize(bytes.len() + rng.below(1 << 14), rng.next() as u8),
        _ => {
            let other = rng.below(bytes.len());
            bytes.swap(offset, other);
        }
    }
}

/// Replaces a field element with 0, 1, p − 1, a non-canonical encoding, another element of the
/// proof, or its successor.
fn mutate_element(proof: &mut [u8], rng: &mut Rng) {
    const MODULUS: u64 = 0xffff_ffff_0000_0001;
    let words = proof.len() / 8;
    if words < 8 {
        return;
    }
    let limit = if rng.below(2) == 0 { words } else { words.min(300) };
    // After the 32-byte root, the proof consists of 8-byte words.
    let at = 8 * rng.below(limit);
    let old = u64::from_le_bytes(proof[at..at + 8].try_into().unwrap());
    let from = 8 * rng.below(words);
    let word = match rng.below(6) {
        0 => 0,
        1 => 1,
        2 => MODULUS - 1,
        3 => old.wrapping_add(MODULUS),
        4 => u64::from_le_bytes(proof[from..from + 8].try_into().unwrap()),
        _ => old.wrapping_add(1),
    };
    proof[at..at + 8].copy_from_slice(&word.to_le_bytes());
}

/// Overwrites a random range of `proof` with a random range of `other`.
fn splice(proof: &mut [u8], other: &[u8], rng: &mut Rng) {
    let length = rng.below(proof.len().min(other.len()).min(2048));
    let (from, to) = (rng.below(other.len() - length), rng.below(proof.len() - length));
    proof[to..to + length].copy_from_slice(&other[from..from + length]);
}
