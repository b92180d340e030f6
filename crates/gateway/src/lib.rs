//! The model gateway's per-byte work. Python decides what the bytes mean.
//!
//! Both scanners accept only input that they understand, and leave the rest to a JSON decoder.

pub mod event_template;
pub mod history;
pub mod http_chunks;
mod json_string;
pub mod prefix_digest;
