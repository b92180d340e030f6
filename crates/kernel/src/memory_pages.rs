//! Counts, zeroes and releases pages of guest memory.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, PoisonError};

/// Host page size, in bytes.
pub const PAGE_BYTES: usize = 4096;
/// Page-table entries read at once.
const CHUNK_PAGES: usize = 4096;
/// Bits of a `/proc/self/pagemap` entry: present in memory, or swapped out.
const PRESENT_OR_SWAPPED: u64 = 0b11 << 62;

/// Cached `/proc/self/pagemap` handle, with the PID that opened it so that a fork reopens it.
/// Opening it takes a third of a small guest's run time.
static PAGEMAP: Mutex<Option<(u32, Option<Arc<File>>)>> = Mutex::new(None);

/// Counts the pages of `memory` that are not all zero.
///
/// Pages that were never faulted in are zero and are skipped, using the Linux pagemap
/// (`Documentation/admin-guide/mm/pagemap.rst`). Pages in `image`, the module's initial data, are
/// file-backed and can be nonzero without being resident, so they are always read. If the pagemap
/// is unavailable or `image` is `None`, every page is read.
#[must_use]
pub fn count_nonzero(memory: &[u8], image: Option<&Range<u64>>) -> u64 {
    match image {
        Some(image) => with_pagemap(|map| count(memory, image, map)),
        None => count(memory, &(0..0), None),
    }
}

fn with_pagemap<R>(read: impl FnOnce(Option<&File>) -> R) -> R {
    let pid = std::process::id();
    let mut known = PAGEMAP.lock().unwrap_or_else(PoisonError::into_inner);
    if known.as_ref().is_none_or(|(process, _)| *process != pid) {
        *known = Some((pid, File::open("/proc/self/pagemap").ok().map(Arc::new)));
    }
    let map = known.as_ref().and_then(|(_, map)| map.clone());
    drop(known);
    read(map.as_deref())
}

fn count(memory: &[u8], image: &Range<u64>, pagemap: Option<&File>) -> u64 {
    let pages = memory.len().div_ceil(PAGE_BYTES).min(CHUNK_PAGES);
    let mut entries = vec![0u8; pages * 8];
    let image = image.start / PAGE_BYTES as u64..image.end.div_ceil(PAGE_BYTES as u64);
    let mut count = 0;
    for (first, chunk) in (0u64..).step_by(CHUNK_PAGES).zip(memory.chunks(CHUNK_PAGES * PAGE_BYTES))
    {
        let pages = chunk.len().div_ceil(PAGE_BYTES);
        let known = &mut entries[..pages * 8];
        let backed = pagemap.is_some_and(|map| read_entries(map, chunk, known));
        for (index, page) in chunk.chunks(PAGE_BYTES).enumerate() {
            let in_image = image.contains(&(first + index as u64));
            let may_be_nonzero = in_image || !backed || is_backed(known, index);
            if may_be_nonzero && is_nonzero(page) {
                count += 1;
            }
        }
    }
    count
}

/// Zeroes the page-aligned range `memory[start..end]` and returns how many pages were nonzero.
/// Pages at or after `anonymous_from`, the offset where anonymous memory begins, are released to
/// the OS.
pub(crate) fn clear(memory: &mut [u8], (start, end): (usize, usize), anonymous_from: u64) -> u64 {
    let range = &mut memory[start..end];
    let nonzero_pages = range.chunks(PAGE_BYTES).filter(|page| is_nonzero(page)).count() as u64;
    let anonymous_from = usize::try_from(anonymous_from).unwrap_or(usize::MAX);
    let split = anonymous_from.saturating_sub(start).next_multiple_of(PAGE_BYTES).min(range.len());
    let (image, anonymous) = range.split_at_mut(split);
    image.fill(0);
    if nonzero_pages > 0 && !release(anonymous) {
        anonymous.fill(0);
    }
    nonzero_pages
}

/// Releases whole pages with `MADV_DONTNEED`, after which they read as zero. Returns whether it
/// succeeded.
#[allow(unsafe_code)]
fn release(pages: &mut [u8]) -> bool {
    let is_aligned =
        pages.as_ptr().align_offset(PAGE_BYTES) == 0 && pages.len().is_multiple_of(PAGE_BYTES);
    if pages.is_empty() || !is_aligned {
        return false;
    }
    let advice = rustix::mm::Advice::LinuxDontNeed;
    // SAFETY: the range is exclusively borrowed, page-aligned and a whole number of pages (checked
    // above), so no other reference observes the change, and every byte value is a valid `u8`. The
    // caller passes private anonymous memory, which then reads as zero.
    // JUSTIFICATION: rent is reduced only for memory actually returned to the OS, and `madvise` has
    // no safe wrapper.
    unsafe { rustix::mm::madvise(pages.as_mut_ptr().cast(), pages.len(), advice) }.is_ok()
}

/// Clears the bits of nonzero pages in the bitmap `bits` and returns how many were cleared.
pub(crate) fn take_touched(memory: &[u8], bits: &mut [u64], use_pagemap: bool) -> u64 {
    if !use_pagemap {
        return touched(memory, bits, None);
    }
    with_pagemap(|map| touched(memory, bits, map))
}

fn touched(memory: &[u8], bits: &mut [u64], pagemap: Option<&File>) -> u64 {
    let mut entries = vec![0u8; CHUNK_PAGES * 8];
    let mut count = 0;
    let chunks = memory.chunks(CHUNK_PAGES * PAGE_BYTES);
    for (chunk, words) in chunks.zip(bits.chunks_mut(CHUNK_PAGES / 64)) {
        if words.iter().all(|&word| word == 0) {
            continue;
        }
        let known = &mut entries[..chunk.len().div_ceil(PAGE_BYTES) * 8];
        let backed = pagemap.is_some_and(|map| read_entries(map, chunk, known));
        for (index, page) in chunk.chunks(PAGE_BYTES).enumerate() {
            let Some(word) = words.get_mut(index / 64) else { break };
            let bit = 1 << (index % 64);
            let may_be_nonzero = *word & bit != 0 && (!backed || is_backed(known, index));
            if may_be_nonzero && is_nonzero(page) {
                *word &= !bit;
                count += 1;
            }
        }
    }
    count
}

/// Reads the pagemap entries for `chunk`. Returns whether the read succeeded.
fn read_entries(pagemap: &File, chunk: &[u8], entries: &mut [u8]) -> bool {
    let first = (chunk.as_ptr() as usize / PAGE_BYTES) as u64 * 8;
    pagemap.read_exact_at(entries, first).is_ok()
}

fn is_backed(entries: &[u8], index: usize) -> bool {
    let entry: [u8; 8] = entries[index * 8..][..8].try_into().unwrap_or([0xff; 8]);
    u64::from_ne_bytes(entry) & PRESENT_OR_SWAPPED != 0
}

fn is_nonzero(page: &[u8]) -> bool {
    // A slice comparison compiles to `memcmp`, which handles about 30 bytes per cycle.
    page != &[0; PAGE_BYTES][..page.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_nonzero_pages() {
        let mut memory = vec![0u8; 100 * PAGE_BYTES];
        let start = memory.as_ptr().align_offset(PAGE_BYTES);
        let pages = &mut memory[start..start + 64 * PAGE_BYTES];
        assert_eq!(count_nonzero(pages, Some(&(0..0))), 0);
        for page in [0, 7, 63] {
            pages[page * PAGE_BYTES + 4095] = 1;
        }
        assert_eq!(count_nonzero(pages, Some(&(0..0))), 3);
        assert_eq!(count_nonzero(pages, None), 3);
    }
}
