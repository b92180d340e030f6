// Seed cases and mutations for version 2 headers and statements.

use std::sync::Arc;

use maxwell_proofs::Profile;
use maxwell_proofs::transformer::{Architecture, Engine, MAGIC, Prover, Session};
use serde_json::{Value, json};

use super::{CONTEXT, Claim, Input, Rng};

/// Returns a GPT-2-like architecture with `changes` applied.
fn architecture(layers: usize, changes: Value) -> Architecture {
    let layer = json!({
        "attention_epsilon": 9, "query_shift": 14, "key_shift": 14, "value_shift": 14,
        "score_shift": 13, "output_shift": 9, "mlp_epsilon": 9, "hidden_shift": 14,
        "activation_log_step": -12, "up_shift": if changes["gated"] == true { 14 } else { 0 },
        "down_shift": 21,
    });
    let mut fields = json!({
        "output": "tokens", "vocabulary": 11, "context_length": 200, "width": 6, "heads": 2,
        "key_heads": 1, "head_size": 2, "hidden": 5, "centered": true, "post_norm": false,
        "gated": false, "tied": false, "learned_positions": true, "activation": "relu",
        "rope_frequencies": [], "end_tokens": [], "layers": vec![layer; layers],
        "final_epsilon": 9, "manifest": "",
    });
    let Value::Object(changes) = changes else { panic!("expected an object") };
    fields.as_object_mut().unwrap().extend(changes);
    Architecture::from_json(fields.to_string().as_bytes()).unwrap()
}

/// Builds the seed cases: a decoder, a gated decoder with RoPE in hiding mode, and an encoder at
/// 128-bit security.
pub(crate) fn cases() -> Vec<Input> {
    let gated = json!({"gated": true, "centered": false, "rope_frequencies": [1_u64 << 47]});
    vec![
        case(architecture(1, json!({})), Profile::Plain100),
        case(architecture(1, gated), Profile::Hiding100 { openings: 16 }),
        case(architecture(1, json!({"output": "sum", "post_norm": true})), Profile::Plain128),
    ]
}

fn case(architecture: Architecture, profile: Profile) -> Input {
    let (mut rng, mut file) = (Rng(3), Vec::new());
    for spec in architecture.tensors() {
        let size = if spec.log_magnitude.is_some() { 8 } else { 2 };
        for _ in 0..spec.shape.iter().product::<usize>() {
            file.extend(&(rng.below(8001) as i64 - 4000).to_le_bytes()[..size]);
        }
    }
    let engine = Arc::new(Engine::new(architecture, &file[..]).unwrap());
    let prover = Prover::new(Arc::clone(&engine), profile, &[0; 32], 0, None).unwrap();
    let tokens = vec![3, 1, 4];
    let (proof, claim) = if let Ok(mut session) = Session::new(engine) {
        let reply = vec![session.next_token(&tokens).unwrap()];
        let proof = prover.prove_reply(&tokens, &reply, 1, CONTEXT).unwrap();
        (proof, Claim::Reply { prompt: tokens, reply, max_tokens: 1 })
    } else {
        let (proof, output) = prover.prove_embedding(&tokens, CONTEXT).unwrap();
        (proof, Claim::Embedding { tokens, output })
    };
    Input { header: prover.header().to_bytes(), claim, context: CONTEXT.into(), proof }
}

/// Returns a hiding model with 128 layers whose axes have `size` entries, and an empty proof.
#[allow(dead_code, reason = "the libFuzzer target does not use it")]
pub(crate) fn deep_input(size: usize, heads: usize, positions: usize) -> Input {
    let changes = json!({
        "context_length": 8192, "width": size, "hidden": size, "heads": heads, "gated": true,
        "head_size": 2 * size, "rope_frequencies": vec![1; size],
    });
    let json = architecture(128, changes).to_json();
    let header = [&MAGIC[..], &[2, 1, 0, 0, 0], &[0; 32], json.as_bytes()].concat();
    let claim = Claim::Reply { prompt: vec![1; positions], reply: vec![1], max_tokens: 1 };
    Input { header, claim, context: Vec::new(), proof: Vec::new() }
}

/// Changes the profile, a flag or a number, and keeps the JSON well formed.
pub(super) fn mutate_header(header: &mut Vec<u8>, rng: &mut Rng) {
    let Some(json) = header.windows(10).position(|window| window == b"{\"output\":") else {
        return;
    };
    if json >= 37 && rng.below(6) == 0 {
        let profiles: [&[u8]; 5] = [&[1], &[3], &[2, 1, 0, 0, 0], &[4, 0, 1, 0, 0], &[2; 5]];
        header.splice(MAGIC.len()..json - 32, profiles[rng.below(5)].iter().copied());
        return;
    }
    let is_scalar = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'-';
    let is_start = |at: &usize| b":[".contains(&header[at - 1]) && is_scalar(&header[*at]);
    let starts: Vec<usize> = (json + 1..header.len()).filter(is_start).collect();
    let Some(&start) = starts.get(rng.below(starts.len())) else { return };
    let end = start + header[start..].iter().take_while(|byte| is_scalar(byte)).count();
    let value = match &header[start..end] {
        b"true" => "false".into(),
        b"false" => "true".into(),
        _ => {
            let log = [0, 1, 2, 4, 5, 6, 8, 11, 13, 14, 18, 32, 50, 56, 63, 64][rng.below(16)];
            let value = (1_i128 << log) + rng.below(3) as i128 - 1;
            (if rng.below(8) == 0 { -value } else { value }).to_string()
        }
    };
    header.splice(start..end, value.bytes());
}

/// Replaces a token, or changes the length to one near a tile boundary or the context length.
pub(super) fn mutate_tokens(tokens: &mut Vec<u32>, rng: &mut Rng) {
    let offset = rng.below(2 * tokens.len());
    match tokens.get_mut(offset) {
        Some(token) => *token = [0, 10, 11, 15, 16, u32::MAX][rng.below(6)],
        None => tokens.resize([0, 1, 2, 63, 64, 65, 200, 201, 9000][rng.below(9)], 1),
    }
}
