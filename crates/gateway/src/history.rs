//! Locates the messages of a request's history, and tells which of them need no decoding.
//!
//! The gateway bounds a call's cost by the request's size as compact JSON. It decodes only messages
//! that may affect the cost in another way, which certain `words` reveal, or whose size is unclear.
//!
//! `Scanner` validates the JSON in one pass, and each of its methods returns `None` to give up. A
//! message's compact size is its length minus `excess_bytes`. *Complexity* estimates the work of
//! decoding, by counting containers, keys and commas.

use std::ops::Range;

use crate::json_string;

/// Deeper values are left to the decoder, which has the error messages for them.
const DEPTH_MAX: usize = 32;
/// A longer integer, like a fraction, may have another length when a provider encodes it again.
const DIGITS_MAX: usize = 18;
const WORD_BYTES_MAX: usize = 32;
/// The length of `\u0061`, which spells one letter.
const ESCAPE_BYTES: usize = 6;
const CONTAINER_COMPLEXITY: usize = 8;
const MEMBER_COMPLEXITY: usize = 4;

/// An element of the history.
pub struct Message {
    /// Its position in the request.
    pub span: Range<usize>,
    /// Its size as compact JSON, or `None` if it must be decoded.
    pub compact_bytes: Option<usize>,
}

/// The history of a request that is a valid JSON object.
pub struct Outline {
    /// The array's elements. There is at least one.
    pub messages: Vec<Message>,
    /// The cost of decoding the whole request, in units of one number.
    pub complexity: usize,
    /// The part of it that is in messages that need no decoding.
    pub undecoded_complexity: usize,
}

impl Outline {
    /// Groups the messages: each that must be decoded is alone, and the others form runs.
    ///
    /// Yields the number of messages up to a group's end, and whether it must be decoded.
    pub fn runs(&self) -> impl Iterator<Item = (usize, bool)> {
        let groups = self.messages.chunk_by(|a, b| a.compact_bytes.and(b.compact_bytes).is_some());
        groups.scan(0, |end, group| {
            *end += group.len();
            Some((*end, group[0].compact_bytes.is_none()))
        })
    }

    /// Returns the compact size of the messages that need no decoding, each with one comma.
    #[must_use]
    pub fn undecoded_bytes(&self) -> usize {
        self.messages.iter().filter_map(|message| Some(message.compact_bytes? + 1)).sum()
    }
}

/// Outlines the array under `key` in the JSON object `data`.
///
/// A message must be decoded if any of its keys or strings may be one of `words`, which are ASCII
/// names of at most 32 bytes. Returns `None` if `data` is invalid, is deeply nested, exceeds
/// `complexity_max`, or does not have exactly one such array, with elements.
#[must_use]
pub fn outline(data: &[u8], key: &[u8], words: &[&[u8]], complexity_max: usize) -> Option<Outline> {
    str::from_utf8(data).ok()?;
    let mut initials = [0; WORD_BYTES_MAX];
    for word in words.iter().filter(|word| !word.is_empty()) {
        initials[word.len() % WORD_BYTES_MAX] |= 1 << (word[0] % 64);
    }
    let mut scanner = Scanner { data, words, initials, complexity_max, ..Scanner::default() };
    let mut found = None;
    scanner.skip_space();
    scanner.container(b'{', b'}', |scanner| {
        let name = scanner.member_name()?;
        if name.contains(&b'\\') || (name == key && found.is_some()) {
            return None;
        }
        if name != key {
            return scanner.value(1);
        }
        found = Some(scanner.history()?);
        Some(())
    })?;
    scanner.skip_space();
    let messages = found.filter(|messages| !messages.is_empty() && scanner.at == data.len())?;
    Some(Outline {
        messages,
        complexity: scanner.complexity,
        undecoded_complexity: scanner.undecoded_complexity,
    })
}

#[derive(Default)]
struct Scanner<'a> {
    data: &'a [u8],
    words: &'a [&'a [u8]],
    /// For each length, a bit for the first letter of each word. It rules out most strings.
    initials: [u64; WORD_BYTES_MAX],
    complexity_max: usize,
    at: usize,
    complexity: usize,
    undecoded_complexity: usize,
    /// White space and needless escapes since the start of the current message.
    excess_bytes: usize,
    must_decode: bool,
}

impl<'a> Scanner<'a> {
    fn history(&mut self) -> Option<Vec<Message>> {
        let mut messages = Vec::new();
        self.container(b'[', b']', |scanner| {
            let (start, complexity) = (scanner.at, scanner.complexity);
            (scanner.excess_bytes, scanner.must_decode) = (0, false);
            scanner.value(2)?;
            let compact_bytes = scanner.at - start - scanner.excess_bytes;
            let compact_bytes = (!scanner.must_decode).then_some(compact_bytes);
            scanner.undecoded_complexity +=
                compact_bytes.map_or(0, |_| scanner.complexity - complexity);
            messages.push(Message { span: start..scanner.at, compact_bytes });
            Some(())
        })?;
        Some(messages)
    }

    fn value(&mut self, depth: usize) -> Option<()> {
        match *self.data.get(self.at).filter(|_| depth < DEPTH_MAX)? {
            b'"' => self.string().map(drop),
            b'[' => self.container(b'[', b']', |scanner| scanner.value(depth + 1)),
            b'{' => self.container(b'{', b'}', |scanner| {
                scanner.member_name()?;
                scanner.value(depth + 1)
            }),
            b't' => self.literal(b"true"),
            b'f' => self.literal(b"false"),
            b'n' => self.literal(b"null"),
            _ => self.number(),
        }
    }

    fn container(
        &mut self,
        open: u8,
        close: u8,
        mut element: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.take(open).then_some(())?;
        self.add_complexity(CONTAINER_COMPLEXITY)?;
        self.skip_space();
        if self.take(close) {
            return Some(());
        }
        loop {
            element(self)?;
            self.skip_space();
            if !self.take(b',') {
                return self.take(close).then_some(());
            }
            self.add_complexity(1)?;
            self.skip_space();
        }
    }

    /// Consumes a key and its colon.
    fn member_name(&mut self) -> Option<&'a [u8]> {
        let name = self.string()?;
        self.skip_space();
        self.take(b':').then_some(())?;
        self.add_complexity(MEMBER_COMPLEXITY)?;
        self.skip_space();
        Some(name)
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        self.take(b'"').then_some(())?;
        let found = json_string::scan(self.data, self.at)?;
        let text = &self.data[self.at..found.end];
        self.at = found.end + 1;
        self.excess_bytes += found.excess_bytes;
        self.must_decode |= if found.excess_bytes == 0 {
            let initials = self.initials[text.len() % WORD_BYTES_MAX];
            text.first().is_none_or(|first| initials >> (first % 64) & 1 != 0)
                && self.words.contains(&text)
        } else {
            // Escapes could spell one of `words`, unless the text is too long or has a space.
            text.len() <= WORD_BYTES_MAX * ESCAPE_BYTES && !text.contains(&b' ')
        };
        Some(text)
    }

    fn number(&mut self) -> Option<()> {
        let is_negative = self.take(b'-');
        let is_zero = self.take(b'0');
        let digits = if is_zero { 1 } else { self.digits()? };
        let end = self.at;
        if self.take(b'.') {
            self.digits()?;
        }
        if self.take(b'e') || self.take(b'E') {
            let _has_sign = self.take(b'+') || self.take(b'-');
            self.digits()?;
        }
        self.must_decode |= self.at != end || digits > DIGITS_MAX || (is_negative && is_zero);
        Some(())
    }

    fn digits(&mut self) -> Option<usize> {
        let count = self.data[self.at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.at += count;
        (count > 0).then_some(count)
    }

    fn literal(&mut self, text: &[u8]) -> Option<()> {
        self.data[self.at..].starts_with(text).then(|| self.at += text.len())
    }

    fn take(&mut self, byte: u8) -> bool {
        let is_next = self.data.get(self.at) == Some(&byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn skip_space(&mut self) {
        while matches!(self.data.get(self.at), Some(b' ' | b'\n' | b'\r' | b'\t')) {
            self.at += 1;
            self.excess_bytes += 1;
        }
    }

    fn add_complexity(&mut self, units: usize) -> Option<()> {
        self.complexity += units;
        (self.complexity <= self.complexity_max).then_some(())
    }
}
