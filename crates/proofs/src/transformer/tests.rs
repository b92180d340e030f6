//! End-to-end tests on tiny random transformers.

mod completeness;
mod models;
