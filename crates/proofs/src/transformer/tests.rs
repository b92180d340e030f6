//! End-to-end tests on tiny random transformers.

mod budget;
mod completeness;
mod forgery;
mod hiding;
mod magnitudes;
mod models;
mod soundness;
mod statements;
mod tables;
