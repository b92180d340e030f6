//! Parses an untrusted proof file. See "Proof files" in docs/reference/proof-model.md.

use std::collections::BTreeMap;

use minicbor::data::Type;
use minicbor::{Decoder, Encoder};

use crate::Result;

pub(crate) const FILE_BYTES_MAX: usize = 256 << 20;
pub(crate) const CONTEXT_LENGTH_MAX: u32 = 8192;
const LINEAGE_BYTES_MAX: usize = 128 << 20;
const LINEAGE_MAX: u64 = 1024;
/// More than any format has, so that a newer format is still reported by name.
const FIELDS_MAX: u64 = 64;

/// An earlier header, and the proof that the next header commits to the same weights.
type Link<'a> = (&'a [u8], &'a [u8]);

/// The fields of a transformer's proof. Those that the file lacks are empty or zero.
pub(crate) struct ProofFile<'a> {
    pub(crate) header: &'a [u8],
    pub(crate) context: &'a [u8],
    pub(crate) proof: &'a [u8],
    pub(crate) lineage: Vec<Link<'a>>,
    pub(crate) tokenizer: &'a [u8],
    pub(crate) chat_template: &'a [u8],
    pub(crate) prompt: Vec<u32>,
    pub(crate) reply: Vec<u32>,
    pub(crate) max_tokens: u32,
    pub(crate) output: Vec<i64>,
}

impl<'a> ProofFile<'a> {
    pub(crate) fn parse(data: &'a [u8]) -> Result<Self> {
        if data.len() > FILE_BYTES_MAX {
            return Err(format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20).into());
        }
        if data.is_empty() {
            return Err("the file is empty".into());
        }
        let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/\r\n".contains(byte);
        if data.get(..256).is_some_and(|start| start.iter().all(is_base64)) {
            return Err("expected CBOR, found base64 text; decode it with `base64 --decode`".into());
        }
        let mut fields = Fields::decode(data).map_err(|error| {
            match error.downcast_ref::<minicbor::decode::Error>() {
                Some(error) if error.is_end_of_input() => "the file is truncated".into(),
                Some(_) => "invalid CBOR".into(),
                None => error,
            }
        })?;
        let (reply, max_tokens, output) = match fields.take("format") {
            Some(Field::Text("maxwell-proof/3")) => {
                (fields.array("reply", u32::from_le_bytes)?, fields.max_tokens()?, Vec::new())
            }
            Some(Field::Text("maxwell-proof/4")) => {
                (Vec::new(), 0, fields.array("output", i64::from_le_bytes)?)
            }
            Some(Field::Text("maxwell-proof/1" | "maxwell-proof/2")) => {
                return Err(
                    "expected a transformer proof; use `maxwell verify` for ONNX proofs".into()
                );
            }
            _ => return Err("expected format maxwell-proof/3 or maxwell-proof/4".into()),
        };
        let file = Self {
            header: fields.bytes("header")?,
            context: fields.bytes("context")?,
            proof: fields.bytes("proof")?,
            lineage: decode_lineage(fields.optional("lineage")?)
                .ok_or("the commitment history is malformed or too large")?,
            tokenizer: fields.optional("tokenizer")?,
            chat_template: fields.optional("chat_template")?,
            prompt: fields.array("prompt", u32::from_le_bytes)?,
            reply,
            max_tokens,
            output,
        };
        if fields.0.is_empty() { Ok(file) } else { Err("the file has an unknown field".into()) }
    }
}

enum Field<'a> {
    Bytes(&'a [u8]),
    Text(&'a str),
    Integer(u64),
}

/// The fields that have not been read yet, in canonical order: by name length, then by name.
struct Fields<'a>(BTreeMap<(usize, &'a str), Field<'a>>);

impl<'a> Fields<'a> {
    fn decode(data: &'a [u8]) -> Result<Self> {
        let mut decoder = Decoder::new(data);
        let count = decoder.map().ok().flatten().filter(|count| *count <= FIELDS_MAX);
        let mut fields = BTreeMap::new();
        for _ in 0..count.ok_or("expected a file created by `maxwell prove`")? {
            let name = decoder.str()?;
            let field = match decoder.datatype()? {
                Type::Bytes => Field::Bytes(decoder.bytes()?),
                Type::String => Field::Text(decoder.str()?),
                _ => Field::Integer(decoder.u64()?),
            };
            fields.insert((name.len(), name), field);
        }
        let mut encoder = Encoder::new(Vec::with_capacity(data.len()));
        encoder.map(fields.len() as u64)?;
        for ((_, name), field) in &fields {
            encoder.str(name)?;
            match field {
                Field::Bytes(bytes) => encoder.bytes(bytes)?,
                Field::Text(text) => encoder.str(text)?,
                Field::Integer(integer) => encoder.u64(*integer)?,
            };
        }
        if encoder.writer() == data {
            Ok(Self(fields))
        } else {
            Err("not in canonical form".into())
        }
    }

    fn take(&mut self, name: &'static str) -> Option<Field<'a>> {
        self.0.remove(&(name.len(), name))
    }

    fn bytes(&mut self, name: &'static str) -> Result<&'a [u8]> {
        match self.take(name) {
            Some(Field::Bytes(bytes)) => Ok(bytes),
            _ => Err(format!("{name} is missing or not of type bytes").into()),
        }
    }

    /// Reads a field that must be left out when it is empty.
    fn optional(&mut self, name: &'static str) -> Result<&'a [u8]> {
        match self.take(name) {
            None => Ok(&[]),
            Some(Field::Bytes(bytes)) if !bytes.is_empty() => Ok(bytes),
            _ => Err(format!("{name} is empty or not of type bytes").into()),
        }
    }

    fn array<T, const N: usize>(
        &mut self,
        name: &'static str,
        decode: fn([u8; N]) -> T,
    ) -> Result<Vec<T>> {
        let (items, rest) = self.bytes(name)?.as_chunks();
        if !rest.is_empty() || !(1..=CONTEXT_LENGTH_MAX as usize).contains(&items.len()) {
            return Err(format!("{name} has an invalid size").into());
        }
        Ok(items.iter().copied().map(decode).collect())
    }

    fn max_tokens(&mut self) -> Result<u32> {
        if let Some(Field::Integer(count)) = self.take("max_tokens")
            && let Ok(count @ 1..=CONTEXT_LENGTH_MAX) = u32::try_from(count)
        {
            return Ok(count);
        }
        Err(format!("max_tokens is not from 1 to {CONTEXT_LENGTH_MAX}").into())
    }
}

fn decode_lineage(data: &[u8]) -> Option<Vec<Link<'_>>> {
    let mut links = Vec::new();
    if data.is_empty() {
        return Some(links);
    }
    let (mut decoder, mut encoder) = (Decoder::new(data), Encoder::new(Vec::new()));
    let count = decoder.array().ok()??;
    if data.len() > LINEAGE_BYTES_MAX || !(1..=LINEAGE_MAX).contains(&count) {
        return None;
    }
    encoder.array(count).ok()?;
    for _ in 0..count {
        decoder.array().ok()?;
        let (header, proof) = (decoder.bytes().ok()?, decoder.bytes().ok()?);
        encoder.array(2).ok()?.bytes(header).ok()?.bytes(proof).ok()?;
        links.push((header, proof));
    }
    (encoder.writer() == data).then_some(links)
}
