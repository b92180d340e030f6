//! The newest output of a detached command that nobody follows.

use std::collections::VecDeque;

use crate::frame::{self, Outbox};

const BYTES_MAX: usize = 256 << 10;
const CHUNK_BYTES: usize = 16 << 10;

#[derive(Default)]
pub(super) struct Backlog {
    chunks: VecDeque<(u32, Vec<u8>)>,
    total_bytes: usize,
}

impl Backlog {
    pub(super) fn push(&mut self, stream: u32, data: &[u8]) {
        match self.chunks.back_mut() {
            Some((last, chunk)) if *last == stream && chunk.len() < CHUNK_BYTES => {
                chunk.extend_from_slice(data);
            }
            _ => self.chunks.push_back((stream, data.to_vec())),
        }
        self.total_bytes += data.len();
        while self.total_bytes > BYTES_MAX
            && let Some((_, oldest)) = self.chunks.front_mut()
        {
            let count = oldest.len().min(self.total_bytes - BYTES_MAX);
            oldest.drain(..count);
            self.total_bytes -= count;
            if oldest.is_empty() {
                self.chunks.pop_front();
            }
        }
    }

    pub(super) fn replay(&mut self, outbox: &mut Outbox) {
        for (stream, data) in std::mem::take(self).chunks {
            outbox.push(frame::DATA, stream, &data);
        }
    }
}
