//! A bounded queue for stdout and stderr that preserves their interleaving.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Overhead counted per chunk, in bytes. Bounds the chunk count when a guest alternates one-byte
/// writes between the streams.
const CHUNK_OVERHEAD_BYTES: usize = 64;

/// One of a guest's two output streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// Standard output, initially descriptor 1.
    Stdout,
    /// Standard error, initially descriptor 2.
    Stderr,
}

/// Consecutive bytes that a guest wrote to one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutputChunk {
    /// The destination stream.
    pub stream: Stream,
    /// The bytes written.
    pub data: Vec<u8>,
}

/// Guest output that has not been forwarded yet.
///
/// When the queue [is full](OutputQueue::is_full), the guest blocks before its next write, so
/// nothing is dropped. A write that has started is accepted in full, so the limit can be exceeded
/// by one call.
///
/// Clones share the same queue. The cell keeps one outside the store, because a suspended call
/// borrows the store. Both are used on one thread, so the lock is never contended.
#[derive(Clone, Debug)]
pub struct OutputQueue(Arc<Mutex<Queue>>);

#[derive(Debug)]
struct Queue {
    chunks: Vec<OutputChunk>,
    pending_bytes: usize,
    bytes_max: usize,
    written_bytes: u64,
    /// Whether each stream's reader is gone.
    closed: [bool; 2],
}

impl OutputQueue {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Queue {
            chunks: Vec::new(),
            pending_bytes: 0,
            bytes_max,
            written_bytes: 0,
            closed: [false; 2],
        })))
    }

    /// Returns the total number of bytes that the guest has written.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.lock().written_bytes
    }

    /// Returns the number of queued bytes, including per-chunk overhead.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.lock().pending_bytes
    }

    /// Returns whether the guest's next write would block.
    #[must_use]
    pub fn is_full(&self) -> bool {
        let queue = self.lock();
        queue.pending_bytes >= queue.bytes_max
    }

    /// Drains the queue in write order.
    #[must_use]
    pub fn take(&self) -> Vec<OutputChunk> {
        let mut queue = self.lock();
        queue.pending_bytes = 0;
        std::mem::take(&mut queue.chunks)
    }

    /// Closes `stream`: its queued output is dropped and further writes fail.
    pub fn close(&self, stream: Stream) {
        let mut queue = self.lock();
        queue.closed[stream as usize] = true;
        queue.chunks.retain(|chunk| chunk.stream != stream);
        queue.pending_bytes =
            queue.chunks.iter().map(|chunk| chunk.data.len() + CHUNK_OVERHEAD_BYTES).sum();
    }

    pub(super) fn is_closed(&self, stream: Stream) -> bool {
        self.lock().closed[stream as usize]
    }

    pub(super) fn write(&self, stream: Stream, bytes: &[u8]) {
        let mut queue = self.lock();
        queue.written_bytes = queue.written_bytes.saturating_add(bytes.len() as u64);
        queue.pending_bytes += bytes.len();
        match queue.chunks.last_mut().filter(|last| last.stream == stream) {
            Some(last) => last.data.extend_from_slice(bytes),
            None => {
                queue.pending_bytes += CHUNK_OVERHEAD_BYTES;
                queue.chunks.push(OutputChunk { stream, data: bytes.to_vec() });
            }
        }
    }

    /// Locks the queue. Ignores poisoning, because the queue is valid after every statement.
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
