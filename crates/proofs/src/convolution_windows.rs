//! Turns a weighted sum of a convolution's or pool's outputs into one of its inputs, on one axis.

use crate::extension::Extension;

/// A sliding window's geometry along one axis.
#[derive(Clone, Copy)]
pub(crate) struct WindowAxis {
    /// Output length.
    pub(crate) positions: usize,
    /// Kernel length.
    pub(crate) kernel: usize,
    pub(crate) stride: usize,
    /// Leading padding.
    pub(crate) before: usize,
    /// Input length.
    pub(crate) length: usize,
}

impl WindowAxis {
    /// Computes the weight of each real input position h: the sum of `positions[o]·kernel(i)`
    /// over output positions o and kernel offsets i with `o·stride + i − before = h`.
    pub(crate) fn spread<E: Extension>(
        self,
        positions: &[E],
        kernel: impl Fn(usize) -> E,
    ) -> Vec<E> {
        let mut spread = vec![E::ZERO; self.length];
        for (output, weight) in positions.iter().enumerate().take(self.positions) {
            for offset in 0..self.kernel {
                let input = (output * self.stride + offset).checked_sub(self.before);
                if let Some(cell) = input.and_then(|h| spread.get_mut(h)) {
                    *cell += *weight * kernel(offset);
                }
            }
        }
        spread
    }
}

/// Returns the window's height and width axes.
pub(crate) fn axes(
    window: &crate::model::Window,
    input: &[usize],
    output: &[usize],
) -> [WindowAxis; 2] {
    [0, 1].map(|side| WindowAxis {
        positions: output[side + 1],
        kernel: window.kernel[side],
        stride: window.strides[side],
        before: window.pads[side],
        length: input[side + 1],
    })
}

impl WindowAxis {
    /// Returns the input positions read at kernel offset `i`, each with its output position's
    /// weight.
    pub(crate) fn at<E: Extension>(self, positions: &[E], i: usize) -> Vec<(usize, E)> {
        let meets = |(output, weight): (usize, &E)| {
            let input = (output * self.stride + i).checked_sub(self.before)?;
            (input < self.length).then_some((input, *weight))
        };
        positions.iter().enumerate().take(self.positions).filter_map(meets).collect()
    }
}
