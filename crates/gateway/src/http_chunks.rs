//! Reads and writes the plainest form of HTTP's chunked coding.

use std::borrow::Cow;

const SIZE_DIGITS_MAX: usize = 6;

/// Returns the content of `data`, if it consists of whole chunks without extensions.
///
/// The last chunk of a body, which is empty, is left to an HTTP parser too.
#[must_use]
pub fn decode(mut data: &[u8]) -> Option<Cow<'_, [u8]>> {
    let mut content = Cow::<[u8]>::default();
    while !data.is_empty() {
        let digits = data.iter().take(SIZE_DIGITS_MAX).map_while(|&b| char::from(b).to_digit(16));
        let (count, size) = digits.fold((0, 0), |(count, size), one| (count + 1, size * 16 + one));
        let (chunk, rest) = data[count..].strip_prefix(b"\r\n")?.split_at_checked(size as usize)?;
        if content.is_empty() {
            content = Cow::Borrowed(chunk);
        } else {
            content.to_mut().extend_from_slice(chunk);
        }
        data = rest.strip_prefix(b"\r\n").filter(|_| size > 0)?;
    }
    Some(content)
}

/// Returns one chunk. `content` must not be empty.
#[must_use]
pub fn encode(content: &[u8]) -> Vec<u8> {
    let size = content.len();
    let digits = (0..=size.ilog2() / 4).rev().map(|at| b"0123456789abcdef"[size >> (4 * at) & 15]);
    let mut chunk = Vec::with_capacity(size + SIZE_DIGITS_MAX + 4);
    chunk.extend(digits);
    for part in [b"\r\n", content, b"\r\n"] {
        chunk.extend_from_slice(part);
    }
    chunk
}
