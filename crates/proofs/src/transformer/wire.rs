//! Names of tensors, which the weight file, the engine and the constraints share.
//!
//! A *tile* is a run of up to `TILE` token positions, which has its own tensors and constraints.

use std::fmt;

/// One operation of one layer. Operations outside the blocks have no layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Operation {
    pub(super) layer: Option<usize>,
    pub(super) name: &'static str,
}

impl Operation {
    pub(super) fn global(name: &'static str) -> Self {
        Self { layer: None, name }
    }

    pub(super) fn in_layer(layer: usize, name: &'static str) -> Self {
        Self { layer: Some(layer), name }
    }

    /// Returns the operation applied to a tile of positions.
    pub(super) fn on(self, tile: usize) -> Site {
        Site { operation: self, tile }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.layer {
            Some(layer) => write!(formatter, "layers.{layer}.{}", self.name),
            None => formatter.write_str(self.name),
        }
    }
}

/// An operation on one tile of positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Site {
    pub(super) operation: Operation,
    pub(super) tile: usize,
}

/// A committed value of an operation, such as its "result" or "remainder".
pub(super) type Wire = (Site, &'static str);
