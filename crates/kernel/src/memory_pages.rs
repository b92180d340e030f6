//! Counts, zeroes and releases pages of guest memory.
//!
//! Guests are billed in pages of 4 KiB on every host. A host's own pages can be larger.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, PoisonError};

/// The size of the pages that are billed, in bytes.
pub const PAGE_BYTES: usize = 4096;
/// The pages whose page-table entries are read at once.
const CHUNK_PAGES: usize = 4096;
/// Bits of a `/proc/self/pagemap` entry: present in memory, or swapped out.
const PRESENT_OR_SWAPPED: u64 = 0b11 << 62;

/// Cached `/proc/self/pagemap` handle, with the PID that opened it so that a fork reopens it.
/// Opening it takes a third of a small guest's run time.
static PAGEMAP: Mutex<Option<(u32, Option<Arc<Pagemap>>)>> = Mutex::new(None);

/// Returns the size of the host's pages, which is a multiple of [`PAGE_BYTES`].
pub(crate) fn host_page_bytes() -> usize {
    rustix::param::page_size()
}

/// The page table of this process (`Documentation/admin-guide/mm/pagemap.rst`).
struct Pagemap {
    file: File,
    host_page_bytes: usize,
}

/// The page-table entries of a range of memory.
#[derive(Default)]
struct Residency {
    entries: Vec<u8>,
    first_host_page: usize,
    /// `None` if the entries could not be read.
    host_page_shift: Option<u32>,
}

impl Residency {
    fn read(&mut self, pagemap: Option<&Pagemap>, chunk: &[u8]) {
        self.host_page_shift = pagemap.and_then(|map| {
            let (start, size) = (chunk.as_ptr().addr(), map.host_page_bytes);
            self.first_host_page = start / size;
            let host_pages = (start + chunk.len()).div_ceil(size) - self.first_host_page;
            self.entries.resize(host_pages * 8, 0);
            let offset = self.first_host_page as u64 * 8;
            map.file.read_exact_at(&mut self.entries, offset).ok().map(|()| size.ilog2())
        });
    }

    /// Returns false if a page of the chunk was never faulted in, or has been released.
    fn may_be_backed(&self, page: &[u8]) -> bool {
        self.host_page_shift.is_none_or(|shift| {
            let index = (page.as_ptr().addr() >> shift) - self.first_host_page;
            u64::from_ne_bytes(self.entries.as_chunks().0[index]) & PRESENT_OR_SWAPPED != 0
        })
    }
}

/// Counts the pages of `memory` that are not all zero.
///
/// Pages that were never faulted in are zero and are skipped, using the pagemap. Pages in `image`,
/// the module's initial data, are file-backed and can be nonzero without being resident, so they
/// are always read. If the pagemap is unavailable or `image` is `None`, every page is read.
#[must_use]
pub fn count_nonzero(memory: &[u8], image: Option<&Range<u64>>) -> u64 {
    match image {
        Some(image) => with_pagemap(|map| count(memory, image, map)),
        None => count(memory, &(0..0), None),
    }
}

fn with_pagemap<R>(read: impl FnOnce(Option<&Pagemap>) -> R) -> R {
    let pid = std::process::id();
    let mut known = PAGEMAP.lock().unwrap_or_else(PoisonError::into_inner);
    if known.as_ref().is_none_or(|(process, _)| *process != pid) {
        let file = File::open("/proc/self/pagemap").ok();
        let map = file.map(|file| Arc::new(Pagemap { file, host_page_bytes: host_page_bytes() }));
        *known = Some((pid, map));
    }
    let map = known.as_ref().and_then(|(_, map)| map.clone());
    drop(known);
    read(map.as_deref())
}

fn count(memory: &[u8], image: &Range<u64>, pagemap: Option<&Pagemap>) -> u64 {
    let mut residency = Residency::default();
    let image = image.start / PAGE_BYTES as u64..image.end.div_ceil(PAGE_BYTES as u64);
    let mut count = 0;
    for (first, chunk) in (0u64..).step_by(CHUNK_PAGES).zip(memory.chunks(CHUNK_PAGES * PAGE_BYTES))
    {
        residency.read(pagemap, chunk);
        for (index, page) in chunk.chunks(PAGE_BYTES).enumerate() {
            let in_image = image.contains(&(first + index as u64));
            if (in_image || residency.may_be_backed(page)) && is_nonzero(page) {
                count += 1;
            }
        }
    }
    count
}

/// Zeroes the page-aligned range `memory[start..end]` and returns how many pages were nonzero.
/// Whole host pages at or after `anonymous_from`, the offset where anonymous memory begins, are
/// released to the OS.
pub(crate) fn clear(memory: &mut [u8], (start, end): (usize, usize), anonymous_from: u64) -> u64 {
    let range = &mut memory[start..end];
    let nonzero_pages = range.chunks(PAGE_BYTES).filter(|page| is_nonzero(page)).count() as u64;
    let anonymous_from = usize::try_from(anonymous_from).unwrap_or(usize::MAX);
    let (image, anonymous) = range.split_at_mut(anonymous_from.clamp(start, end) - start);
    image.fill(0);
    if nonzero_pages > 0 {
        zero(anonymous, host_page_bytes());
    }
    nonzero_pages
}

/// Zeroes anonymous memory, by releasing the host pages that lie wholly within it.
fn zero(memory: &mut [u8], host_page_bytes: usize) {
    let lead_bytes = memory.as_ptr().align_offset(host_page_bytes).min(memory.len());
    let (before, rest) = memory.split_at_mut(lead_bytes);
    let (whole, after) = rest.split_at_mut(rest.len() - rest.len() % host_page_bytes);
    before.fill(0);
    after.fill(0);
    if !release(whole) {
        whole.fill(0);
    }
}

/// Releases whole host pages with `MADV_DONTNEED`, after which they read as zero. Returns whether
/// it succeeded.
#[allow(unsafe_code)]
fn release(pages: &mut [u8]) -> bool {
    // Linux would round a partial page up, and erase the memory that follows.
    let size = host_page_bytes();
    let is_aligned = pages.as_ptr().addr().is_multiple_of(size) && pages.len().is_multiple_of(size);
    if pages.is_empty() || !is_aligned {
        return false;
    }
    let advice = rustix::mm::Advice::LinuxDontNeed;
    // SAFETY: the range is exclusively borrowed and consists of whole host pages (checked above),
    // so no other reference observes the change, and every byte value is a valid `u8`. The caller
    // passes private anonymous memory, which then reads as zero.
    // JUSTIFICATION: discarded pages pay no rent, so they must be returned to the OS, and `madvise`
    // has no safe wrapper.
    unsafe { rustix::mm::madvise(pages.as_mut_ptr().cast(), pages.len(), advice) }.is_ok()
}

/// Clears the bits of nonzero pages in the bitmap `bits` and returns how many were cleared.
pub(crate) fn take_touched(memory: &[u8], bits: &mut [u64], use_pagemap: bool) -> u64 {
    if !use_pagemap {
        return touched(memory, bits, None);
    }
    with_pagemap(|map| touched(memory, bits, map))
}

fn touched(memory: &[u8], bits: &mut [u64], pagemap: Option<&Pagemap>) -> u64 {
    let mut residency = Residency::default();
    let mut count = 0;
    let chunks = memory.chunks(CHUNK_PAGES * PAGE_BYTES);
    for (chunk, words) in chunks.zip(bits.chunks_mut(CHUNK_PAGES / 64)) {
        if words.iter().all(|&word| word == 0) {
            continue;
        }
        residency.read(pagemap, chunk);
        for (index, page) in chunk.chunks(PAGE_BYTES).enumerate() {
            let Some(word) = words.get_mut(index / 64) else { break };
            let bit = 1 << (index % 64);
            if *word & bit != 0 && residency.may_be_backed(page) && is_nonzero(page) {
                *word &= !bit;
                count += 1;
            }
        }
    }
    count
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

    const HOST_PAGE_SIZES: [usize; 3] = [4 << 10, 16 << 10, 64 << 10];

    /// Returns 64 pages that start at a boundary of the largest host pages.
    fn aligned(memory: &mut Vec<u8>, fill: u8) -> &mut [u8] {
        *memory = vec![fill; 80 * PAGE_BYTES];
        let start = memory.as_ptr().align_offset(64 << 10);
        &mut memory[start..start + 64 * PAGE_BYTES]
    }

    #[test]
    fn zeroes_exactly_the_range_with_any_host_page_size() {
        let mut memory = Vec::new();
        for size in HOST_PAGE_SIZES {
            for (first, end) in [(0, 1), (16, 17), (3, 5), (3, 45), (16, 48), (63, 64)] {
                let pages = aligned(&mut memory, 7);
                zero(&mut pages[first * PAGE_BYTES..end * PAGE_BYTES], size);
                for (index, page) in pages.chunks(PAGE_BYTES).enumerate() {
                    let expected = if (first..end).contains(&index) { 0 } else { 7 };
                    assert_eq!(page, [expected; PAGE_BYTES], "{size}: {first}..{end}, {index}");
                }
            }
        }
    }

    /// Every page is nonzero, so the counts show which pages were read.
    #[test]
    fn reads_only_the_pages_within_backed_host_pages() -> std::io::Result<()> {
        let mut memory = Vec::new();
        let pages = aligned(&mut memory, 7);
        for host_page_bytes in HOST_PAGE_SIZES {
            let map = Pagemap { file: tempfile::tempfile()?, host_page_bytes };
            let first = (pages.as_ptr().addr() / host_page_bytes) as u64;
            map.file.set_len((first + 64) * 8)?;
            map.file.write_all_at(&PRESENT_OR_SWAPPED.to_ne_bytes(), (first + 2) * 8)?;
            let per_host_page = (host_page_bytes / PAGE_BYTES) as u64;
            assert_eq!(count(pages, &(0..0), Some(&map)), per_host_page);
            assert_eq!(count(&pages[PAGE_BYTES..], &(0..1), Some(&map)), per_host_page + 1);
            let mut bits = [u64::MAX];
            assert_eq!(touched(pages, &mut bits, Some(&map)), per_host_page);
            assert_eq!(!bits[0], ((1 << per_host_page) - 1) << (2 * per_host_page));
        }
        Ok(())
    }
}
