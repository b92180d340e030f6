//! Decodes verified tokens with the model's tokenizer.

use serde::{Deserialize, Serialize};
use tokenizers::{ModelWrapper, Tokenizer};

use crate::Result;

/// The text of a proof, including special tokens. The host must escape it for display.
#[derive(Serialize)]
pub(crate) struct Text {
    prompt: String,
    reply: String,
    /// Whether the expected prompt, if there is one, has the proved tokens.
    prompt_matches: Option<bool>,
    /// Whether tokenizing the prompt's text gives the proved tokens.
    canonical: bool,
    /// The number of prompt tokens, such as `[UNK]`, that stand for text outside the vocabulary.
    unknown_tokens: usize,
}

impl Text {
    pub(crate) fn decode(
        tokenizer_json: &[u8],
        prompt: &[u32],
        reply: &[u32],
        expected: Option<&str>,
    ) -> Result<Self> {
        let tokenizer = load(tokenizer_json)?;
        let matches = |text| -> Result<bool> {
            Ok(encode(&tokenizer, text, false)? == prompt
                || encode(&tokenizer, text, true)? == prompt)
        };
        let unknown = unknown_token(&tokenizer);
        Ok(Self {
            prompt: decode_all(&tokenizer, prompt)?,
            reply: decode_all(&tokenizer, reply)?,
            prompt_matches: expected.map(matches).transpose()?,
            canonical: is_canonical(&tokenizer, prompt)?,
            unknown_tokens: prompt.iter().filter(|token| Some(**token) == unknown).count(),
        })
    }
}

fn load(json: &[u8]) -> Result<Tokenizer> {
    #[derive(Deserialize)]
    struct AddedToken {
        id: u32,
        content: String,
    }
    #[derive(Deserialize)]
    struct Declared {
        #[serde(default)]
        added_tokens: Vec<AddedToken>,
    }
    let mut tokenizer = Tokenizer::from_bytes(json)?;
    tokenizer.with_padding(None).with_truncation(None)?;
    // The library renumbers added tokens that leave a gap, which would display the wrong text.
    let declared = serde_json::from_slice::<Declared>(json)?.added_tokens;
    if declared.iter().any(|token| tokenizer.token_to_id(&token.content) != Some(token.id)) {
        return Err("its added tokens are not consecutive; use `maxwell verify`".into());
    }
    Ok(tokenizer)
}

/// Tokenizes text, and adds tokens such as `<s>` or `[CLS]` if `framed`.
fn encode(tokenizer: &Tokenizer, text: &str, framed: bool) -> Result<Vec<u32>> {
    Ok(tokenizer.encode(text, framed)?.get_ids().to_vec())
}

/// Mirrors `TextCodec.decode_all`.
fn decode_all(tokenizer: &Tokenizer, tokens: &[u32]) -> Result<String> {
    let has_text = |token: &u32| tokenizer.id_to_token(*token).is_some();
    let decode = |run: &[u32]| match run {
        [token] if !has_text(token) => Ok(format!("<token {token}>")),
        _ => tokenizer.decode(run, false),
    };
    tokens.chunk_by(|a, b| has_text(a) && has_text(b)).map(decode).collect()
}

/// Mirrors `TextCodec.is_canonical`.
fn is_canonical(tokenizer: &Tokenizer, tokens: &[u32]) -> Result<bool> {
    let frame = encode(tokenizer, "", true)?;
    let mut bodies = vec![(tokens, false)];
    if (1..=tokens.len()).contains(&frame.len()) {
        let start = frame.iter().zip(tokens).take_while(|(a, b)| a == b).count();
        bodies.push((&tokens[start..][..tokens.len() - frame.len()], true));
    }
    for (body, framed) in bodies {
        for text in source_texts(tokenizer, body)? {
            if encode(tokenizer, &text, framed)? == tokens {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns the texts that `tokens` may come from, given how SentencePiece adds spaces.
fn source_texts(tokenizer: &Tokenizer, tokens: &[u32]) -> Result<Vec<String>> {
    let text = tokenizer.decode(tokens, false)?;
    let spaced = (text.is_empty() || text.starts_with(' ')).then(|| format!(" {text}"));
    let added = tokenizer.get_added_tokens_decoder();
    let runs = tokens.chunk_by(|a, b| added.contains_key(a) == added.contains_key(b));
    let joined = runs.map(|run| tokenizer.decode(run, false)).collect::<Result<String>>()?;
    Ok([text, joined].into_iter().chain(spaced).collect())
}

fn unknown_token(tokenizer: &Tokenizer) -> Option<u32> {
    match tokenizer.get_model() {
        ModelWrapper::BPE(model) => tokenizer.token_to_id(model.unk_token.as_ref()?),
        ModelWrapper::WordPiece(model) => tokenizer.token_to_id(&model.unk_token),
        ModelWrapper::WordLevel(model) => tokenizer.token_to_id(&model.unk_token),
        // The field is private.
        ModelWrapper::Unigram(model) => {
            serde_json::to_value(model).ok()?["unk_id"].as_u64()?.try_into().ok()
        }
    }
}
