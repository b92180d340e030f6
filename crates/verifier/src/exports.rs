//! The module's exports. It has no imports.
//!
//! The host creates an instance for each file, writes a JSON [`Request`] and then the file to
//! [`input`], and calls [`verify`] and optionally [`text`]. Both return the address of a JSON report
//! of [`report_length`] bytes. A trap in `verify` means that the proof was not verified.

#![allow(unsafe_code, reason = "exported functions need `no_mangle`")]

use std::cell::RefCell;

use serde_json::{Value, json};

use crate::verification::{self, Request, Verified};
use crate::{Result, proof_file};

thread_local! {
    /// The input, and later the latest report.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    static VERIFIED: RefCell<Option<Verified>> = const { RefCell::new(None) };
}

/// Returns the size limit for a proof file.
#[unsafe(no_mangle)]
extern "C" fn file_bytes_max() -> usize {
    proof_file::FILE_BYTES_MAX
}

/// Allocates the input and returns its address.
#[unsafe(no_mangle)]
extern "C" fn input(length: usize) -> *mut u8 {
    BUFFER.set(vec![0; length]);
    BUFFER.with_borrow_mut(Vec::as_mut_ptr)
}

/// Verifies the input. Reports `valid`, and either `error` or the fields of [`Verified`].
#[unsafe(no_mangle)]
extern "C" fn verify(request_length: usize) -> *const u8 {
    VERIFIED.set(None);
    let input = BUFFER.take();
    let run = || -> Result<Value> {
        let (request, file) = input.split_at_checked(request_length).ok_or("truncated request")?;
        let request: Request = serde_json::from_slice(request)?;
        let verified = verification::verify(file, &request)?;
        let mut report = json!(verified);
        report["valid"] = true.into();
        VERIFIED.set(Some(verified));
        Ok(report)
    };
    publish(&run().unwrap_or_else(|error| json!({"valid": false, "error": error.to_string()})))
}

/// Decodes the verified tokens. Reports `error` or the fields of [`crate::text::Text`].
#[unsafe(no_mangle)]
extern "C" fn text() -> *const u8 {
    let text =
        VERIFIED.with_borrow(|x| x.as_ref().ok_or("the proof has not been verified")?.text());
    publish(&text.map_or_else(|error| json!({"error": error.to_string()}), |text| json!(text)))
}

/// Returns the size of the latest report.
#[unsafe(no_mangle)]
extern "C" fn report_length() -> usize {
    BUFFER.with_borrow(Vec::len)
}

fn publish(report: &Value) -> *const u8 {
    BUFFER.set(report.to_string().into_bytes());
    BUFFER.with_borrow(Vec::as_ptr)
}

/// Gives the tokenizer's hash tables a fixed seed. Verification uses no randomness, and the prover
/// is not compiled for WebAssembly.
///
/// # Safety
/// `buffer` must be valid for writing `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "Rust" fn __getrandom_v03_custom(
    buffer: *mut u8,
    length: usize,
) -> std::result::Result<(), getrandom::Error> {
    let mut seed = vec![0; length];
    blake3::Hasher::new().finalize_xof().fill(&mut seed);
    // SAFETY: both buffers have `length` bytes, and `seed` is a separate allocation.
    unsafe { buffer.copy_from_nonoverlapping(seed.as_ptr(), length) };
    Ok(())
}
