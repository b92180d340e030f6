//! Limits, prices and state of the requests that a guest sends to the parent process.

use serde::Deserialize;

use crate::inference::Inference;

/// Limits and prices for a process's outbound requests.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub struct RequestPolicy {
    /// Base price per request, in credits.
    pub credits_per_request: u64,
    /// Price per KiB of request and response combined, with the size rounded up.
    pub credits_per_kib: u64,
    /// Maximum request size, in bytes.
    pub request_bytes_max: u64,
    /// Maximum response size, in bytes.
    pub answer_bytes_max: u64,
    /// Response timeout, in ns.
    pub timeout_ns: u64,
}

impl RequestPolicy {
    /// Returns the maximum cost of a request of `bytes` bytes, in credits.
    #[must_use]
    pub fn credits_max(&self, bytes: u64) -> u64 {
        let kib = bytes.saturating_add(self.answer_bytes_max).div_ceil(1024);
        self.credits_per_request.saturating_add(kib.saturating_mul(self.credits_per_kib))
    }
}

/// A request whose response the guest has not yet read.
#[derive(Debug)]
pub struct Request {
    /// Request ID, unique within the process.
    pub id: u64,
    /// Credits prepaid.
    pub credits: u64,
    /// Whether the guest is still waiting for the response.
    pub awaited: bool,
    /// Progress of the request.
    pub state: RequestState,
}

/// The payload of a request from a guest to the parent.
#[derive(Debug)]
pub enum RequestPayload {
    /// An outbound request.
    Outbound(Vec<u8>),
    /// An `order`, `infer` or `deliver` call.
    Inference(Inference),
}

/// Progress of a request.
#[derive(Debug)]
pub enum RequestState {
    /// Not yet sent to the broker.
    Queued(RequestPayload),
    /// Sent to the broker and awaiting a response.
    Sent,
    /// Completed with a response body or an errno.
    Completed(Result<Vec<u8>, i32>),
}

#[cfg(test)]
mod tests {
    use super::RequestPolicy;

    #[test]
    fn prepayment_covers_largest_response() {
        let terms = RequestPolicy {
            credits_per_request: 1_000,
            credits_per_kib: 10,
            request_bytes_max: 4_096,
            answer_bytes_max: 65_536,
            timeout_ns: 1,
        };
        assert_eq!(terms.credits_max(0), 1_000 + 64 * 10);
        assert_eq!(terms.credits_max(1), 1_000 + 65 * 10);
        assert_eq!(terms.credits_max(u64::MAX), 1_000 + (u64::MAX / 1024 + 1) * 10);
    }
}
