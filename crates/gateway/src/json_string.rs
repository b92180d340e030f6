//! Finds the end of a JSON string, and validates its escapes.

const BLOCK_BYTES: usize = 32;
const ONES: u64 = u64::from_le_bytes([1; 8]);
const HIGH_BITS: u64 = ONES * 0x80;

/// A valid string.
pub(crate) struct JsonString {
    /// The position of the closing quote.
    pub(crate) end: usize,
    /// How much shorter the string is with only the escapes that JSON requires.
    pub(crate) excess_bytes: usize,
}

/// Scans the string whose content begins at `at`. It does not validate UTF-8.
#[inline]
pub(crate) fn scan(data: &[u8], at: usize) -> Option<JsonString> {
    // Most strings are short and have no escape.
    let short = &data[..data.len().min(at + BLOCK_BYTES)];
    match next_special(short, at) {
        Some(end) if data[end] == b'"' => Some(JsonString { end, excess_bytes: 0 }),
        _ => scan_long(data, at),
    }
}

fn scan_long(data: &[u8], mut at: usize) -> Option<JsonString> {
    let mut excess_bytes = 0;
    // Blocks are not skipped again before this position, as the last one had a special byte.
    let mut next_block = at;
    loop {
        if at >= next_block {
            at = skip_plain_blocks(data, at);
            next_block = at + BLOCK_BYTES;
        }
        at = next_special(data, at)?;
        match (data[at], data.get(at + 1)) {
            (b'"', _) => return Some(JsonString { end: at, excess_bytes }),
            (b'\\', Some(b'n' | b'"' | b'\\' | b't' | b'r' | b'b' | b'f')) => at += 2,
            (b'\\', Some(b'/')) => {
                excess_bytes += 1;
                at += 2;
            }
            (b'\\', Some(b'u')) => {
                let (length, shortest) = unicode_escape(data, at)?;
                excess_bytes += length - shortest;
                at += length;
            }
            _ => return None,
        }
    }
}

/// Skips blocks with only the commonest escapes, which would each cost a mispredicted branch.
fn skip_plain_blocks(data: &[u8], start: usize) -> usize {
    if data.get(start) == Some(&b'"') {
        return start;
    }
    let mut at = start;
    while let Some(block) = data.get(at..).and_then(<[u8]>::first_chunk::<{ BLOCK_BYTES + 1 }>) {
        // Without short circuits, the compiler turns this loop into vector instructions.
        let mut is_special = false;
        for index in 0..BLOCK_BYTES {
            let (byte, next) = (block[index], block[index + 1]);
            let (is_escape, is_quote) = (byte == b'\\', next == b'"');
            let is_common = is_quote | (next == b'n') | (next == b't');
            is_special |= (byte < 0x20) | (is_escape & !is_common) | (!is_escape & is_quote);
        }
        if is_special {
            break;
        }
        // A constant step lets the next block load before this one has.
        at += BLOCK_BYTES;
    }
    at + usize::from(at > start && data[at - 1] == b'\\')
}

/// Returns the position of the next quote, backslash or control character.
#[inline]
fn next_special(data: &[u8], mut at: usize) -> Option<usize> {
    // Flags the bytes below `limit`. Only the lowest flag is reliable.
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & HIGH_BITS;
    while let Some(bytes) = data.get(at..)?.first_chunk() {
        let word = u64::from_le_bytes(*bytes);
        let flags = below(word ^ (ONES * u64::from(b'"')), 1)
            | below(word ^ (ONES * u64::from(b'\\')), 1)
            | below(word, 0x20);
        if flags != 0 {
            return Some(at + flags.trailing_zeros() as usize / 8);
        }
        at += 8;
    }
    Some(at + data[at..].iter().position(|&byte| matches!(byte, b'"' | b'\\' | ..0x20))?)
}

/// Returns the length of a `\u` escape or a pair of them, and that of its shortest spelling.
fn unicode_escape(data: &[u8], at: usize) -> Option<(usize, usize)> {
    Some(match code_unit(data, at)? {
        0x08..=0x0a | 0x0c | 0x0d | 0x22 | 0x5c => (6, 2),
        0..0x20 => (6, 6),
        0x20..0x80 => (6, 1),
        0x80..0x800 => (6, 2),
        0xd800..0xdc00 if (0xdc00..0xe000).contains(&code_unit(data, at + 6)?) => (12, 4),
        0xd800..0xe000 => return None,
        _ => (6, 3),
    })
}

fn code_unit(data: &[u8], at: usize) -> Option<u32> {
    let digits = data.get(at..at + 6)?.strip_prefix(b"\\u")?;
    digits.iter().try_fold(0, |unit, &digit| Some(unit * 16 + char::from(digit).to_digit(16)?))
}
