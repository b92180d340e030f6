//! Limits on guest-controlled sizes and counts.

/// Maximum bytes transferred per call; longer reads and writes are short. Copying 1 MiB takes about
/// 100 µs, well within the kill latency bound.
pub const CALL_BYTES_MAX: u32 = 1 << 20;

/// Maximum buffers per vectored read or write (Linux's `IOV_MAX`). Exceeding it gives `EINVAL`.
pub const VECTORS_MAX: u32 = 1024;

/// Maximum length of a path or link target (Linux's `PATH_MAX`). Exceeding it gives `ENAMETOOLONG`.
pub const PATH_BYTES_MAX: u32 = 4096;

/// Hard limit on open descriptors per process. Exceeding it gives `EMFILE`.
pub const OPEN_FILES_MAX: usize = 256;

/// Maximum subscriptions per `poll_oneoff`, four per descriptor. Exceeding it gives `EINVAL`.
pub const SUBSCRIPTIONS_MAX: u32 = 1024;

/// Maximum host memory for a process's cached directory listings, about 65,000 short names. A
/// single larger directory gives `EOVERFLOW`.
pub const LISTING_BYTES_MAX: usize = 4 << 20;

/// Disk quota charged for the inode and entry of each new file, directory or link, in bytes.
pub const ENTRY_BYTES: u64 = 4096;

/// Maximum total size of the arguments, and separately of the environment, in bytes.
pub const STRINGS_BYTES_MAX: usize = 1 << 20;

/// Default output buffer size, in bytes.
pub const OUTPUT_BYTES_DEFAULT: usize = 256 << 10;

/// Number of `EPIPE` errors after which a guest that ignores them is terminated, as if by
/// `SIGPIPE`.
pub const BROKEN_WRITES_MAX: u32 = 1_000;

/// Default disk write quota per process, in bytes.
pub const DISK_BYTES_DEFAULT: u64 = 64 << 20;
