//! A model's manifest: the settings that its digest covers but its arithmetic ignores.

use std::collections::BTreeMap;

use flate2::{Decompress, FlushDecompress, Status};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::Result;
use crate::proof_file::CONTEXT_LENGTH_MAX;

const TOKENIZER_BYTES_MAX: usize = 64 << 20;
const TEMPLATE_BYTES_MAX: usize = 1 << 20;
const INFLATE_CHUNK_BYTES: usize = 1 << 16;

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Family {
    Bert,
    Gpt2,
    Llama,
}

/// The fields are in alphabetical order, as in the canonical encoding.
#[derive(Serialize, Deserialize)]
pub(crate) struct Manifest {
    chat_template_sha256: Option<String>,
    pub(crate) family: Family,
    max_input_tokens: u32,
    pub(crate) normalize: bool,
    output_scale: String,
    special_tokens: BTreeMap<String, String>,
    tokenizer_sha256: String,
    /// `output_scale` as a number.
    #[serde(skip)]
    pub(crate) scale: f64,
}

impl Manifest {
    /// Returns `None` unless `text` is the canonical encoding of a valid manifest.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut this: Self = serde_json::from_str(text).ok()?;
        this.scale = parse_scale(&this.output_scale)?;
        let is_hash = |hash: &String| {
            hash.len() == 64 && hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };
        let is_valid = to_ascii(&serde_json::to_string(&this).ok()?) == text
            && (1..=CONTEXT_LENGTH_MAX).contains(&this.max_input_tokens)
            && is_hash(&this.tokenizer_sha256)
            && this.chat_template_sha256.iter().all(is_hash);
        is_valid.then_some(this)
    }

    /// Checks a proof's compressed files against their hashes, and returns its tokenizer, if any.
    pub(crate) fn check_files(&self, tokenizer: &[u8], template: &[u8]) -> Result<Option<Vec<u8>>> {
        if tokenizer.is_empty() && template.is_empty() {
            return Ok(None);
        }
        let check = |name, data: &[u8], bytes_max, expected: Option<&String>| -> Result<_> {
            let file = (!data.is_empty()).then(|| inflate(name, data, bytes_max)).transpose()?;
            if file.as_ref().map(|file| hex::encode(Sha256::digest(file))).as_ref() != expected {
                return Err(format!("the {name} does not match the model's digest").into());
            }
            Ok(file)
        };
        check("chat template", template, TEMPLATE_BYTES_MAX, self.chat_template_sha256.as_ref())?;
        check("tokenizer", tokenizer, TOKENIZER_BYTES_MAX, Some(&self.tokenizer_sha256))
    }
}

/// Escapes the characters of JSON text that follow printable ASCII.
fn to_ascii(json: &str) -> String {
    let escape = |unit: u16| match u8::try_from(unit) {
        Ok(byte @ ..=b'~') => char::from(byte).to_string(),
        _ => format!("\\u{unit:04x}"),
    };
    json.encode_utf16().map(escape).collect()
}

/// Parses a positive, normal number exactly as Python's `float.hex` writes it.
fn parse_scale(text: &str) -> Option<f64> {
    let (fraction, exponent) = text.strip_prefix("0x1.")?.split_once('p')?;
    let fraction = u64::from_str_radix(fraction, 16).ok().filter(|x| x >> 52 == 0)?;
    let exponent: i64 = exponent.parse().ok().filter(|x| (-1022..=1023).contains(x))?;
    let value = f64::from_bits((exponent + 1023).cast_unsigned() << 52 | fraction);
    (format!("0x1.{fraction:013x}p{exponent:+}") == text).then_some(value)
}

/// Decompresses exactly one complete zlib stream.
fn inflate(name: &str, data: &[u8], bytes_max: usize) -> Result<Vec<u8>> {
    let (mut stream, mut file) = (Decompress::new(true), Vec::new());
    loop {
        file.reserve(INFLATE_CHUNK_BYTES);
        let rest = &data[usize::try_from(stream.total_in())?..];
        let status = stream.decompress_vec(rest, &mut file, FlushDecompress::None);
        if file.len() > bytes_max {
            return Err(format!("the {name} is larger than {} MiB", bytes_max >> 20).into());
        }
        match status {
            Ok(Status::StreamEnd) if stream.total_in() == data.len() as u64 => return Ok(file),
            Ok(Status::Ok) if file.len() == file.capacity() => {}
            _ => return Err(format!("the compressed {name} is corrupt").into()),
        }
    }
}
