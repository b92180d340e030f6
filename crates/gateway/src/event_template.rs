//! Matches streamed events that differ from an earlier one only in gaps, so they need no decoding.

use crate::json_string;

/// A part of an event that may vary.
#[derive(Clone, Copy)]
pub enum Gap {
    /// The content of a string that the model generated.
    Text,
    /// The content of any other string, such as padding.
    Padding,
    /// A whole number, such as a counter.
    Number,
}

/// A part of an event that does not vary.
pub struct Literal {
    /// The bytes that the provider sends.
    pub received: Vec<u8>,
    /// The bytes that the client gets in their place.
    pub forwarded: Vec<u8>,
}

/// The form of an event: a literal, then pairs of a gap and a literal.
pub struct EventTemplate {
    /// The start of the event.
    pub first: Literal,
    /// The rest of it, including the terminator.
    pub rest: Vec<(Gap, Literal)>,
}

/// A run of events that match a template.
#[derive(Default)]
pub struct Run {
    /// The length of the events as received.
    pub received_bytes: usize,
    /// The length of their text gaps.
    pub text_bytes: usize,
    /// The events for the client.
    pub forwarded: Vec<u8>,
}

impl EventTemplate {
    /// Matches whole events at the start of `data`, and stops before the first other byte.
    #[must_use]
    pub fn match_run(&self, data: &[u8]) -> Run {
        let mut run = Run { forwarded: Vec::with_capacity(data.len()), ..Run::default() };
        loop {
            let length = run.forwarded.len();
            match self.match_event(&data[run.received_bytes..], &mut run.forwarded) {
                Some((received_bytes @ 1.., text_bytes)) => {
                    run.received_bytes += received_bytes;
                    run.text_bytes += text_bytes;
                }
                _ => {
                    run.forwarded.truncate(length);
                    return run;
                }
            }
        }
    }

    /// Adds a run of matching events to `gaps`: texts are appended, and other gaps replaced.
    pub fn collect(&self, mut run: &[u8], gaps: &mut Vec<Vec<u8>>) -> Option<()> {
        gaps.resize(self.rest.len(), Vec::new());
        while !run.is_empty() {
            run = run.get(self.first.received.len()..)?;
            for ((gap, literal), collected) in self.rest.iter().zip(&mut *gaps) {
                let (content, after) = run.split_at(gap.length(run)?);
                if !matches!(gap, Gap::Text) {
                    collected.clear();
                }
                collected.extend_from_slice(content);
                run = after.get(literal.received.len()..)?;
            }
        }
        Some(())
    }

    /// Returns the forwarded event that has the given gaps.
    #[must_use]
    pub fn fill(&self, gaps: &[Vec<u8>]) -> Vec<u8> {
        let mut event = self.first.forwarded.clone();
        for ((_, literal), content) in self.rest.iter().zip(gaps) {
            event.extend_from_slice(content);
            event.extend_from_slice(&literal.forwarded);
        }
        event
    }

    /// Returns the length of the first event and of its text.
    fn match_event(&self, data: &[u8], forwarded: &mut Vec<u8>) -> Option<(usize, usize)> {
        let mut rest = self.first.consume(data, forwarded)?;
        let mut text_bytes = 0;
        for (gap, literal) in &self.rest {
            let (content, after) = rest.split_at(gap.length(rest)?);
            text_bytes += if matches!(gap, Gap::Text) { content.len() } else { 0 };
            forwarded.extend_from_slice(content);
            rest = literal.consume(after, forwarded)?;
        }
        Some((data.len() - rest.len(), text_bytes))
    }
}

impl Gap {
    /// Returns the length of the valid content at the start of `data`.
    fn length(self, data: &[u8]) -> Option<usize> {
        if matches!(self, Self::Number) {
            let digits = data.iter().take_while(|byte| byte.is_ascii_digit()).count();
            return (digits == 1 || (digits > 1 && data[0] != b'0')).then_some(digits);
        }
        let end = json_string::scan(data, 0)?.end;
        str::from_utf8(&data[..end]).ok().map(str::len)
    }
}

impl Literal {
    fn consume<'a>(&self, data: &'a [u8], forwarded: &mut Vec<u8>) -> Option<&'a [u8]> {
        let rest = data.strip_prefix(self.received.as_slice())?;
        forwarded.extend_from_slice(&self.forwarded);
        Some(rest)
    }
}
