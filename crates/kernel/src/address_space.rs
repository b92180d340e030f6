//! The process's address-space limit, which counts reserved as well as used memory.

use std::sync::OnceLock;

use crate::memory_pages::host_page_bytes;

/// The address space of an x86-64 process, which holds the largest instance pool.
const AMPLE_BYTES: u64 = 1 << 47;

/// Returns the limit in bytes, or `None` if there is none. It is read once per process.
pub(crate) fn limit_bytes() -> Option<u64> {
    static LIMIT: OnceLock<Option<u64>> = OnceLock::new();
    *LIMIT.get_or_init(|| {
        let resource_limit = rustix::process::getrlimit(rustix::process::Resource::As).current;
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
        resource_limit.into_iter().chain(kernel_limit_bytes(&maps)).min()
    })
}

/// Returns the size of the address space if it is small, as with some Arm64 kernels.
///
/// Linux puts the main stack near its end.
fn kernel_limit_bytes(maps: &str) -> Option<u64> {
    let (stack, _) = maps.lines().find(|line| line.ends_with(" [stack]"))?.split_once('-')?;
    let size = u64::from_str_radix(stack, 16).ok()?.checked_next_power_of_two()?;
    (size < AMPLE_BYTES).then_some(size)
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
    Some(pages.saturating_mul(host_page_bytes() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_address_space_is_a_limit() {
        let limit = |start: &str| {
            let maps = format!("400000-401000 r-xp 0 0 1 /a\n{start}-0 rw-p 0 00:00 0  [stack]\n");
            kernel_limit_bytes(&maps)
        };
        assert_eq!(limit("7fd3a5e000"), Some(512 << 30));
        assert_eq!(limit("3ffd3a50000"), Some(4 << 40));
        assert_eq!([limit("7ffd3a5e1000"), limit("ffffd3a5e000")], [None; 2]);
        assert_eq!(kernel_limit_bytes(""), None);
    }
}
