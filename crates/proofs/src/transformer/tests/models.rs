//! Tiny random transformers of each family.

use std::sync::Arc;

use crate::header::Profile;
use crate::tests::models::Rng;
use crate::transformer::architecture::{Activation, Layer, Output};
use crate::transformer::{Architecture, Engine, Prover, Session, Statement};

pub(super) fn gpt2() -> Architecture {
    let layer = Layer {
        attention_epsilon: 1000,
        query_shift: 14,
        key_shift: 14,
        value_shift: 14,
        score_shift: 13,
        output_shift: 9,
        mlp_epsilon: 1,
        hidden_shift: 14,
        activation_log_step: -12,
        up_shift: 0,
        down_shift: 9,
    };
    Architecture {
        output: Output::Tokens,
        vocabulary: 37,
        context_length: 200,
        width: 12,
        heads: 3,
        key_heads: 3,
        head_size: 4,
        hidden: 20,
        centered: true,
        post_norm: false,
        gated: false,
        tied: true,
        learned_positions: true,
        activation: Activation::GeluTanh,
        rope_frequencies: Vec::new(),
        end_tokens: Vec::new(),
        layers: vec![layer; 2],
        final_epsilon: 7,
        manifest: "{}".into(),
    }
}

pub(super) fn llama() -> Architecture {
    let base = gpt2();
    let layer = Layer { up_shift: 14, down_shift: 21, score_shift: 17, ..base.layers[0].clone() };
    Architecture {
        heads: 6,
        key_heads: 2,
        head_size: 6,
        centered: false,
        gated: true,
        tied: false,
        learned_positions: false,
        activation: Activation::Silu,
        rope_frequencies: vec![1 << 48, 1 << 45, 1 << 41],
        layers: vec![layer; 2],
        ..base
    }
}

pub(super) fn bert() -> Architecture {
    Architecture {
        output: Output::Sum,
        post_norm: true,
        tied: false,
        activation: Activation::Gelu,
        ..gpt2()
    }
}

/// Returns a random weight file. `edit` can change each tensor by name.
pub(super) fn weight_file(
    architecture: &Architecture,
    seed: u64,
    edit: impl Fn(&str, &mut [i64]),
) -> Vec<u8> {
    let (mut rng, mut file) = (Rng(seed), Vec::new());
    for spec in architecture.tensors() {
        let name = spec.name();
        let (low, high) = match name.rsplit('.').next().unwrap() {
            "skip" => (400, 600),
            "gain" => (30_000, 50_000),
            "bias" => (-1 << 20, 1 << 20),
            _ => (-4000, 4000),
        };
        let mut values: Vec<i64> = (0..spec.len()).map(|_| rng.int(low, high)).collect();
        edit(&name, &mut values);
        let size = if spec.log_magnitude.is_some() { 8 } else { 2 };
        file.extend(values.iter().flat_map(|value| value.to_le_bytes().into_iter().take(size)));
    }
    file
}

pub(super) fn engine(architecture: Architecture, seed: u64) -> Arc<Engine> {
    let file = weight_file(&architecture, seed, |_, _| {});
    Arc::new(Engine::new(architecture, &file[..]).unwrap())
}

pub(super) fn prover(architecture: Architecture, profile: Profile) -> Prover {
    Prover::new(engine(architecture, 1), profile, &[9; 32], 0, None).unwrap()
}

pub(super) fn tokens(count: usize) -> Vec<u32> {
    let mut rng = Rng(count as u64);
    (0..count).map(|_| rng.int(0, 36).unsigned_abs() as u32).collect()
}

/// Decodes `count` tokens greedily, one at a time.
pub(super) fn generate(engine: &Arc<Engine>, prompt: &[u32], count: usize) -> Vec<u32> {
    let mut session = Session::new(Arc::clone(engine)).unwrap();
    let mut reply = vec![session.next_token(prompt).unwrap()];
    while reply.len() < count {
        reply.push(session.next_token(&reply[reply.len() - 1..]).unwrap());
    }
    reply
}

/// States that a reply stopped at its token limit.
pub(super) fn statement<'a>(prompt: &'a [u32], reply: &'a [u32]) -> Statement<'a> {
    Statement::Reply { prompt, reply, max_tokens: reply.len() as u32 }
}

/// Returns a narrow model with the most layers, whose circuit is large for its number of cells.
pub(super) fn deepest() -> Architecture {
    let base = llama();
    Architecture {
        context_length: 1 << 13,
        heads: 1,
        key_heads: 1,
        centered: true,
        layers: vec![base.layers[0].clone(); 128],
        ..base
    }
}

/// Returns a model with the largest dimensions, shifts and epsilons.
pub(super) fn widest(layers: usize) -> Architecture {
    let layer = Layer {
        attention_epsilon: 1 << 56,
        query_shift: 32,
        key_shift: 32,
        value_shift: 32,
        score_shift: 32,
        output_shift: 32,
        mlp_epsilon: 1 << 56,
        hidden_shift: 32,
        activation_log_step: 0,
        up_shift: 32,
        down_shift: 32,
    };
    Architecture {
        vocabulary: 1 << 18,
        context_length: 1 << 13,
        width: 1 << 11,
        heads: 64,
        key_heads: 64,
        head_size: 256,
        hidden: 1 << 14,
        gated: true,
        rope_frequencies: vec![1 << 50; 128],
        layers: vec![layer; layers],
        final_epsilon: 1 << 56,
        ..gpt2()
    }
}
