//! End-to-end tests: honest proofs are accepted, everything else is rejected.

#![allow(clippy::cast_sign_loss, reason = "small known numbers")]

use crate::extension::Extension;
use crate::params::Security;

/// Instantiates generic test functions for both extension fields.
macro_rules! over_both {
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
pub(crate) fn one_in<E: Extension>(many: usize) -> usize {
    if E::DEGREE == 2 { 1 } else { many }
}

/// Returns the soundness level whose challenge field is E.
pub(crate) fn security<E: Extension>() -> Security {
    Security::ALL.into_iter().find(|security| security.degree() == E::DEGREE).unwrap()
}

mod cheats;
mod damage;
mod hiding;
mod honest;
pub(crate) mod models;
mod profiles;
mod registrars;
mod simulator;
mod statements;
mod vectors;
