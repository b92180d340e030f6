//! The error with which `proc_exit` unwinds a guest.

use thiserror::Error;

/// The error returned from a guest that called `proc_exit`. Detect it with
/// `error.downcast_ref::<Exit>()`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the guest exited with code {0}")]
pub struct Exit(pub u32);
