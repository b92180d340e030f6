//! Extension fields from which challenges are drawn.
//!
//! The field size bounds a proof's algebraic soundness error. The quadratic extension (|E| ≈ 2^128)
//! is used for 100-bit security and the cubic one (|E| ≈ 2^192) for 128-bit security. Code that
//! handles challenges is generic over [`Extension`]; committed values stay in the base field.

mod cubic;
mod quadratic;

use std::fmt::Debug;
use std::iter::Sum;
use std::ops::{Add, AddAssign, IndexMut, Mul, MulAssign, Neg, Sub, SubAssign};

pub use cubic::Cubic;
pub use quadratic::Quadratic;

use crate::field::F;
use crate::simd::Words;

/// An extension F\[X\]/(X^d − a) of a small degree d.
pub trait Extension:
    Copy
    + Debug
    + Default
    + Eq
    + Send
    + Sync
    + From<F>
    + Sum
    + Add<Output = Self>
    + Sub<Output = Self>
    + Mul<Output = Self>
    + Neg<Output = Self>
    + AddAssign
    + SubAssign
    + MulAssign
    + 'static
{
    /// The extension degree d.
    const DEGREE: usize;
    /// Bytes of an encoded element.
    const BYTES: usize = 8 * Self::DEGREE;
    /// The additive identity.
    const ZERO: Self;
    /// The multiplicative identity.
    const ONE: Self;
    /// A root of X^d − a.
    const X: Self;

    /// An array with one `T` per coordinate.
    type PerCoordinate<T: Copy + Send + Sync>: Copy
        + Send
        + Sync
        + IndexMut<usize, Output = T>
        + AsRef<[T]>
        + AsMut<[T]>;

    /// Builds a per-coordinate array from a function of the coordinate index.
    fn per_coordinate<T: Copy + Send + Sync>(f: impl FnMut(usize) -> T) -> Self::PerCoordinate<T>;

    /// The element c_0 + c_1·X + …
    fn from_coordinates(coordinates: Self::PerCoordinate<F>) -> Self;

    /// Returns the coordinates c_0, c_1, … in the basis 1, X, …
    fn coordinates(self) -> Self::PerCoordinate<F>;

    /// Returns the multiplicative inverse, or `None` for zero.
    fn inverse(self) -> Option<Self>;

    /// Multiplies eight pairs of elements in coordinate-major layout. This is the SIMD form of
    /// [`Mul`].
    fn multiply_words(
        a: &Self::PerCoordinate<Words>,
        b: &Self::PerCoordinate<Words>,
    ) -> Self::PerCoordinate<Words>;

    /// Builds an element from a function of the coordinate index.
    #[inline]
    fn from_fn(f: impl FnMut(usize) -> F) -> Self {
        Self::from_coordinates(Self::per_coordinate(f))
    }

    /// Embeds a signed integer.
    #[must_use]
    fn from_i64(value: i64) -> Self {
        Self::from(F::from_i64(value))
    }

    /// Returns the basis element X^`power`. `power` must be less than the degree.
    #[must_use]
    fn basis(power: usize) -> Self {
        Self::from_fn(|index| if index == power { F::ONE } else { F::ZERO })
    }

    /// The product with an element of the base field.
    #[must_use]
    #[inline]
    fn scale(self, factor: F) -> Self {
        let coords = self.coordinates();
        Self::from_fn(|index| coords[index] * factor)
    }

    /// `self^exponent`.
    #[must_use]
    fn pow(self, mut exponent: u64) -> Self {
        let (mut base, mut result) = (self, Self::ONE);
        while exponent > 0 {
            if exponent & 1 == 1 {
                result *= base;
            }
            base *= base;
            exponent >>= 1;
        }
        result
    }

    /// Returns the first `count` powers `1, self, self², …`.
    #[must_use]
    fn powers(self, count: usize) -> Vec<Self> {
        std::iter::successors(Some(Self::ONE), |last| Some(*last * self)).take(count).collect()
    }

    /// Appends [`Extension::BYTES`] bytes: all coordinates, little-endian.
    fn write(self, out: &mut Vec<u8>) {
        for coordinate in self.coordinates().as_ref() {
            out.extend_from_slice(&coordinate.to_u64().to_le_bytes());
        }
    }

    /// Decodes [`Extension::BYTES`] bytes. Returns `None` for a wrong length or a non-canonical
    /// coordinate, so every element has exactly one encoding.
    #[must_use]
    fn read(bytes: &[u8]) -> Option<Self> {
        let (words, rest) = bytes.as_chunks::<8>();
        if words.len() != Self::DEGREE || !rest.is_empty() {
            return None;
        }
        let mut canonical = true;
        let element = Self::from_fn(|index| {
            let found = F::from_canonical(u64::from_le_bytes(words[index]));
            canonical &= found.is_some();
            found.unwrap_or_default()
        });
        canonical.then_some(element)
    }
}

/// Concatenates the encodings of `elements`.
#[must_use]
pub fn to_bytes<E: Extension>(elements: &[E]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(E::BYTES * elements.len());
    for element in elements {
        element.write(&mut bytes);
    }
    bytes
}

/// Splits `elements` into one base-field vector per coordinate, transforms each and recombines.
pub(crate) fn map_coordinates<E: Extension>(
    elements: &[E],
    mut change: impl FnMut(&mut Vec<F>),
) -> Vec<E> {
    let words: Vec<Vec<F>> = (0..E::DEGREE)
        .map(|index| {
            let coords = elements.iter().map(|element| element.coordinates()[index]);
            let mut word = coords.collect();
            change(&mut word);
            word
        })
        .collect();
    (0..words[0].len()).map(|place| E::from_fn(|index| words[index][place])).collect()
}

/// The inverses of all elements with one inversion (Montgomery's trick); `None` when one is 0.
#[must_use]
pub fn batch_inverse<E: Extension>(elements: &[E]) -> Option<Vec<E>> {
    let mut products = Vec::with_capacity(elements.len());
    let mut product = E::ONE;
    for element in elements {
        products.push(product);
        product *= *element;
    }
    let mut inverse = product.inverse()?;
    let mut result = vec![E::ZERO; elements.len()];
    for (index, element) in elements.iter().enumerate().rev() {
        result[index] = inverse * products[index];
        inverse *= *element;
    }
    Some(result)
}

/// Derives the assignment operators and `Sum` from `Add`, `Sub` and `Mul`.
macro_rules! impl_derived_ops {
    ($name:ident) => {
        impl AddAssign for $name {
            #[inline]
            fn add_assign(&mut self, other: Self) {
                *self = *self + other;
            }
        }

        impl SubAssign for $name {
            #[inline]
            fn sub_assign(&mut self, other: Self) {
                *self = *self - other;
            }
        }

        impl MulAssign for $name {
            #[inline]
            fn mul_assign(&mut self, other: Self) {
                *self = *self * other;
            }
        }

        impl Sum for $name {
            fn sum<I: Iterator<Item = Self>>(items: I) -> Self {
                items.fold(Self::ZERO, Add::add)
            }
        }
    };
}
use impl_derived_ops;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::MODULUS;
    use proptest::prelude::*;

    fn word() -> impl Strategy<Value = u64> {
        let corners = vec![0, 1, 0xffff_ffff, 1 << 32, MODULUS - 0xffff_ffff, MODULUS - 1];
        prop_oneof![1 => proptest::sample::select(corners), 3 => 0..MODULUS]
    }

    fn element<E: Extension>() -> impl Strategy<Value = E> {
        [word(), word(), word()].prop_map(|words| E::from_fn(|index| F::from_u64(words[index])))
    }

    /// Schoolbook multiplication modulo X^d − a, with remainders of 128-bit numbers.
    fn product<E: Extension>(a: E, b: E, non_residue: u128) -> Vec<u64> {
        let p = u128::from(MODULUS);
        let word = |element: E, index: usize| u128::from(element.coordinates()[index].to_u64());
        let mut sums = vec![0_u128; 2 * E::DEGREE - 1];
        for i in 0..E::DEGREE {
            for j in 0..E::DEGREE {
                sums[i + j] = (sums[i + j] + word(a, i) * word(b, j) % p) % p;
            }
        }
        for high in (E::DEGREE..sums.len()).rev() {
            sums[high - E::DEGREE] = (sums[high - E::DEGREE] + sums[high] * non_residue) % p;
        }
        sums[..E::DEGREE].iter().map(|sum| *sum as u64).collect()
    }

    fn words<E: Extension>(element: E) -> Vec<u64> {
        element.coordinates().as_ref().iter().map(|coords| coords.to_u64()).collect()
    }

    fn agrees<E: Extension>(
        a: E,
        b: E,
        non_residue: u128,
    ) -> proptest::test_runner::TestCaseResult {
        prop_assert_eq!(words(a * b), product(a, b, non_residue));
        prop_assert_eq!((a - b) + b, a);
        prop_assert_eq!(a + -a, E::ZERO);
        let factor = b.coordinates()[0];
        prop_assert_eq!(a.scale(factor), a * E::from(factor));
        prop_assert_eq!(E::read(&to_bytes(&[a])), Some(a));
        let basis = (0..E::DEGREE).map(|index| E::basis(index).scale(a.coordinates()[index]));
        prop_assert_eq!(basis.sum::<E>(), a);
        prop_assert_eq!(E::X.pow(E::DEGREE as u64), E::from(F::from_u64(non_residue as u64)));
        if let Some(all) = batch_inverse(&[a, b, a * b]) {
            for (element, inverse) in [a, b, a * b].into_iter().zip(all) {
                prop_assert_eq!(element * inverse, E::ONE);
                prop_assert_eq!(element.inverse(), Some(inverse));
            }
        } else {
            prop_assert!(a == E::ZERO || b == E::ZERO);
        }
        Ok(())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn quadratic_is_a_field(a in element::<Quadratic>(), b in element()) {
            agrees(a, b, 7)?;
        }

        #[test]
        fn cubic_is_a_field(a in element::<Cubic>(), b in element()) {
            agrees(a, b, 2)?;
        }
    }

    fn bytes_are_canonical<E: Extension>() {
        assert_eq!(E::ZERO.inverse(), None);
        for index in 0..E::DEGREE {
            let mut bytes = vec![0; E::BYTES];
            bytes[8 * index..][..8].copy_from_slice(&MODULUS.to_le_bytes());
            assert_eq!(E::read(&bytes), None);
            bytes[8 * index..][..8].copy_from_slice(&(MODULUS - 1).to_le_bytes());
            assert_eq!(E::read(&bytes), Some(-E::basis(index)));
        }
        for length in [0, 8, E::BYTES - 1, E::BYTES + 1, E::BYTES + 8] {
            assert_eq!(E::read(&vec![0; length]), None);
        }
    }

    #[test]
    fn only_canonical_bytes_are_read() {
        bytes_are_canonical::<Quadratic>();
        bytes_are_canonical::<Cubic>();
    }
}
