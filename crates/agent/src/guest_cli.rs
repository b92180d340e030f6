//! `maxwell guest` for images without Python.

use std::ffi::OsString;
use std::process::ExitCode;

pub(crate) fn main(_args: &[OsString]) -> ExitCode {
    ExitCode::FAILURE
}
