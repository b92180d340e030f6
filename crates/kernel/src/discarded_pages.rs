//! Tracks pages that a guest released with `discard` and has not written since.
//!
//! Discarded pages are zero and incur no rent. Writes to them raise no notification, so they are
//! scanned periodically, and a nonzero page counts as resident from that scan on. A reused page is
//! therefore rent-free for at most [`SCAN_INTERVAL_NS`] plus one quantum. A scan also precedes
//! every wait and bid change. Exploiting the delay does not pay: each discard costs as much erasure
//! tax as ten seconds of rent. A page that was touched but is still zero remains discarded.

use crate::memory_pages::{self, PAGE_BYTES};

/// Interval between scans, in ns.
const SCAN_INTERVAL_NS: u64 = 1_000_000_000;

/// Bitmap of a guest's discarded pages.
#[derive(Debug, Default)]
pub(crate) struct DiscardedPages {
    bits: Vec<u64>,
    pages: u64,
    next_scan_ns: u64,
}

/// Page counts for one `discard` call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiscardCounts {
    /// Pages that were nonzero.
    pub(crate) nonzero: u64,
    /// Pages that had not already been discarded.
    pub(crate) released: u64,
}

impl DiscardedPages {
    /// Zeroes the page-aligned range `memory[start..end]` and releases the pages beyond `image_end`
    /// to the OS.
    pub(crate) fn clear(
        &mut self,
        memory: &mut [u8],
        (start, end): (usize, usize),
        image_end: u64,
        now_ns: u64,
    ) -> DiscardCounts {
        let mut cleared = DiscardCounts {
            nonzero: memory_pages::clear(memory, (start, end), image_end),
            released: 0,
        };
        if self.pages == 0 {
            self.next_scan_ns = now_ns.saturating_add(SCAN_INTERVAL_NS);
        }
        for page in start / PAGE_BYTES..end / PAGE_BYTES {
            if self.bits.len() <= page / 64 {
                self.bits.resize(page / 64 + 1, 0);
            }
            let word = &mut self.bits[page / 64];
            cleared.released += u64::from(*word >> (page % 64) & 1 == 0);
            *word |= 1 << (page % 64);
        }
        self.pages += cleared.released;
        cleared
    }

    pub(crate) fn pages(&self) -> u64 {
        self.pages
    }

    pub(crate) fn is_due(&self, now_ns: u64) -> bool {
        self.pages > 0 && now_ns >= self.next_scan_ns
    }

    /// Unmarks discarded pages that are nonzero again and returns their count.
    pub(crate) fn scan(&mut self, memory: &[u8], use_pagemap: bool, now_ns: u64) -> u64 {
        self.next_scan_ns = now_ns.saturating_add(SCAN_INTERVAL_NS);
        let touched = memory_pages::take_touched(memory, &mut self.bits, use_pagemap);
        self.pages -= touched;
        touched
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A page is released only once and counts as resident again after it is written.
    #[test]
    fn discarded_pages_become_resident_when_written() {
        let mut memory = vec![7u8; 200 * PAGE_BYTES];
        let skip = memory.as_ptr().align_offset(PAGE_BYTES);
        let memory = &mut memory[skip..skip + 128 * PAGE_BYTES];
        for use_pagemap in [false, true] {
            memory.fill(7);
            let mut discarded = DiscardedPages::default();
            let range = (4 * PAGE_BYTES, 100 * PAGE_BYTES);
            let cleared = discarded.clear(memory, range, u64::MAX, 0);
            assert_eq!(cleared, DiscardCounts { nonzero: 96, released: 96 });
            let again = discarded.clear(memory, range, u64::MAX, 0);
            assert_eq!(again, DiscardCounts { nonzero: 0, released: 0 });
            assert!(!discarded.is_due(SCAN_INTERVAL_NS - 1) && discarded.is_due(SCAN_INTERVAL_NS));
            memory[70 * PAGE_BYTES + 9] = 1;
            memory[4 * PAGE_BYTES] = 1;
            assert_eq!(discarded.scan(memory, use_pagemap, SCAN_INTERVAL_NS), 2);
            assert_eq!(discarded.scan(memory, use_pagemap, SCAN_INTERVAL_NS), 0);
            let third = discarded.clear(memory, range, u64::MAX, 0);
            assert_eq!(third, DiscardCounts { nonzero: 2, released: 2 });
        }
    }
}
