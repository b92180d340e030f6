//! End-to-end tests: honest proofs are accepted, everything else is rejected.

#![allow(clippy::cast_sign_loss, reason = "small known numbers")]

use crate::extension::Extension;
use crate::params::Security;

/// Instantiates generic test functions for both extension fields.
macro_rules! test_both_extensions {
    ($($(#[$attribute:meta])? $name:ident),* $(,)?) => {
        mod quadratic {
            $(#[test] $(#[$attribute])? fn $name() { super::$name::<crate::extension::Quadratic>(); })*
        }
        mod cubic {
            $(#[test] $(#[$attribute])? fn $name() { super::$name::<crate::extension::Cubic>(); })*
        }
    };
}

/// Returns the sampling stride for long case lists. The quadratic extension runs every case; the
/// cubic one shares its code and runs a sample.
pub(crate) fn sample_stride<E: Extension>(many: usize) -> usize {
    if E::DEGREE == 2 { 1 } else { many }
}

/// Returns the value for the size that `MAXWELL_TEST_SIZE` selects, like tests/support/sizes.py.
pub(crate) fn sized(small: usize, large: usize) -> usize {
    match std::env::var("MAXWELL_TEST_SIZE").unwrap_or_default().as_str() {
        "" | "small" => small,
        "large" => large,
        size => panic!("MAXWELL_TEST_SIZE must be `small` or `large`: {size}"),
    }
}

/// Returns the soundness level whose challenge field is E.
pub(crate) fn security<E: Extension>() -> Security {
    Security::ALL.into_iter().find(|security| security.degree() == E::DEGREE).unwrap()
}

mod completeness;
mod corruption;
mod hiding;
pub(crate) mod models;
pub(crate) mod profiles;
mod registration;
mod simd;
pub(crate) mod simulator;
mod soundness;
mod statements;
