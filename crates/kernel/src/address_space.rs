//! The process's address-space limit (`RLIMIT_AS`), which counts reserved as well as used memory.

use std::sync::OnceLock;

use crate::memory_pages::PAGE_BYTES;

/// Returns the limit in bytes, or `None` if there is none. It is read once per process.
pub(crate) fn limit_bytes() -> Option<u64> {
    static LIMIT: OnceLock<Option<u64>> = OnceLock::new();
    *LIMIT.get_or_init(|| rustix::process::getrlimit(rustix::process::Resource::As).current)
}

/// Returns the free address space that starting a guest requires, given its memory's reservation.
///
/// An extra sixteenth (256 MiB for 4 GiB) covers guard regions and the stack, and leaves room for
/// the cell's own allocations, whose failure would abort it.
pub(crate) const fn guest_bytes(reservation_bytes: u64) -> u64 {
    reservation_bytes + reservation_bytes / 16
}

/// Returns why the limit leaves no room for another guest, or `None` if the guest fits.
pub(crate) fn shortage(reservation_bytes: u64) -> Option<String> {
    let limit = limit_bytes()?;
    let (needed, free) = (guest_bytes(reservation_bytes), limit.saturating_sub(used_bytes()?));
    (needed > free).then(|| {
        let (needed_mib, free_mib) = (needed >> 20, free >> 20);
        format!(
            "could not start: a Wasm module needs {needed_mib} MiB of address space, and \
             {free_mib} MiB are free; {}",
            advice(limit)
        )
    })
}

/// Appends the limit to the text of an error if the error is a failed mapping.
pub(crate) fn explain(text: String) -> String {
    match limit_bytes() {
        Some(limit) if text.contains("mmap") || text.contains("os error 12") => {
            format!("{text}; {}", advice(limit))
        }
        _ => text,
    }
}

fn advice(limit_bytes: u64) -> String {
    let limit_mib = limit_bytes >> 20;
    format!("raise the address-space limit of {limit_mib} MiB (`ulimit -v` or `LimitAS=`)")
}

fn used_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split(' ').next()?.parse().ok()?;
    Some(pages.saturating_mul(PAGE_BYTES as u64))
}
