//! Checks a proof file's model, context, commitment history, statement and tokenizer.

use maxwell_proofs::transformer::{Header, Statement};
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::manifest::{Family, Manifest};
use crate::proof_file::ProofFile;
use crate::text::Text;

/// The expected values, in hexadecimal. If one is null, the host must check the reported value.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Request {
    digest: Option<String>,
    context: Option<String>,
    /// Plain text. It affects only [`Text`], not the verdict.
    prompt: Option<String>,
}

#[derive(PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum StopReason {
    EndToken,
    MaxTokens,
}

/// The statement of a valid proof.
#[derive(Serialize)]
pub(crate) struct Verified {
    digest: String,
    context: String,
    family: Family,
    hiding: bool,
    security: u32,
    refreshes: usize,
    prompt_tokens: Vec<u32>,
    reply_tokens: Vec<u32>,
    max_tokens: u32,
    stop_reason: Option<StopReason>,
    embedding: Option<Vec<f32>>,
    #[serde(skip)]
    tokenizer: Option<Vec<u8>>,
    #[serde(skip)]
    expected_prompt: Option<String>,
}

impl Verified {
    pub(crate) fn text(&self) -> Result<Text> {
        let tokenizer =
            self.tokenizer.as_ref().ok_or("the proof does not include its tokenizer")?;
        let has_end_token = self.stop_reason == Some(StopReason::EndToken);
        let reply = &self.reply_tokens[..self.reply_tokens.len() - usize::from(has_end_token)];
        Text::decode(tokenizer, &self.prompt_tokens, reply, self.expected_prompt.as_deref())
            .map_err(|error| {
                format!("the model's tokenizer failed: {:.200}", error.to_string()).into()
            })
    }
}

/// The fields of an architecture that are needed to interpret a result.
#[derive(Deserialize)]
struct Architecture {
    output: String,
    end_tokens: Vec<u32>,
    manifest: String,
}

pub(crate) fn verify(data: &[u8], request: &Request) -> Result<Verified> {
    let file = ProofFile::parse(data).map_err(|error| format!("invalid proof file: {error}"))?;
    let first_header = file.lineage.first().map_or(file.header, |(header, _)| header);
    let mut header = Header::from_bytes(first_header)?;
    let (digest, context) = (hex::encode(header.digest()), hex::encode(file.context));
    if let Some(expected) = request.digest.as_ref().filter(|x| !x.eq_ignore_ascii_case(&digest)) {
        return Err(format!("the proof is for model {digest}, expected {expected:.64}").into());
    }
    if request.context.as_ref().is_some_and(|expected| !expected.eq_ignore_ascii_case(&context)) {
        return Err("the proof is bound to a different context".into());
    }
    // The lineage has the earlier headers, each with a proof that the next has the same weights.
    let successors = file.lineage.iter().skip(1).map(|(header, _)| *header).chain([file.header]);
    for ((_, link), next) in file.lineage.iter().zip(successors) {
        let next = Header::from_bytes(next)?;
        header.verify_link(&next, link)?;
        header = next;
    }

    let architecture: Architecture = serde_json::from_str(&header.architecture().to_json())?;
    let manifest =
        Manifest::parse(&architecture.manifest).ok_or("the model's manifest is invalid")?;
    let is_embedding = !file.output.is_empty();
    let statement = if is_embedding {
        Statement::Embedding { tokens: &file.prompt, output: &file.output }
    } else {
        Statement::Reply { prompt: &file.prompt, reply: &file.reply, max_tokens: file.max_tokens }
    };
    header.verify(&statement, file.context, file.proof)?;
    let tokenizer = manifest.check_files(file.tokenizer, file.chat_template)?;

    let stop_reason = |last| {
        if architecture.end_tokens.contains(last) {
            StopReason::EndToken
        } else {
            StopReason::MaxTokens
        }
    };
    Ok(Verified {
        digest,
        context,
        family: manifest.family,
        hiding: header.profile().hides(),
        security: header.profile().security().bits(),
        refreshes: file.lineage.len(),
        stop_reason: file.reply.last().map(stop_reason),
        embedding: is_embedding.then(|| embedding(&file, &architecture, &manifest)),
        prompt_tokens: file.prompt,
        reply_tokens: file.reply,
        max_tokens: file.max_tokens,
        tokenizer,
        expected_prompt: request.prompt.clone(),
    })
}

/// Converts an encoder's pooled integers to real units.
#[expect(clippy::cast_possible_truncation, reason = "embeddings have single precision")]
fn embedding(file: &ProofFile<'_>, architecture: &Architecture, manifest: &Manifest) -> Vec<f32> {
    let values = file.output.iter().map(|value| *value as f64);
    if manifest.normalize {
        let length = values.clone().map(|value| value * value).sum::<f64>().sqrt().max(1.0);
        return values.map(|value| (value / length) as f32).collect();
    }
    let pooled = if architecture.output == "sum" { file.prompt.len() } else { 1 };
    values.map(|value| (value * (manifest.scale / pooled as f64)) as f32).collect()
}
