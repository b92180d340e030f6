//! Symbolic arithmetic on masked messages, each the sent value minus an unknown committed pad.
//!
//! The verifier's equations are linear in the messages and their pairwise products, so they become
//! linear equations in the pads and committed pad products. This module only collects them for the
//! linear test.

use std::collections::VecDeque;
use std::ops::{Add, Sub};

use super::channel::{Channel, Reader, Value};
use crate::error::{ProofError, Result};
use crate::extension::Extension;
use crate::hiding::PadLayout;
use crate::transcript::Transcript;

/// A public element plus a linear form in pads, sorted by pad.
#[derive(Debug, Clone)]
pub(crate) struct PadExpr<E> {
    constant: E,
    terms: Vec<(usize, E)>,
}

impl<E: Extension> PadExpr<E> {
    pub(super) fn pad(index: usize, factor: E) -> Self {
        Self { constant: E::ZERO, terms: vec![(index, factor)] }
    }

    /// Builds a form from possibly unsorted terms. Addition and subtraction require sorted terms.
    pub(super) fn form(constant: E, terms: Vec<(usize, E)>) -> Self {
        Self { constant, terms }
    }

    /// Accumulates `factor` times this form into `functional` (one coefficient per pad) and
    /// `target`, so that the sum is zero exactly when functional(pads) = target.
    pub(super) fn collect(&self, factor: E, functional: &mut [E], target: &mut E) {
        *target -= factor * self.constant;
        for (pad, weight) in &self.terms {
            if let Some(sum) = functional.get_mut(*pad) {
                *sum += factor * *weight;
            }
        }
    }

    fn merged(self, other: Self, sign: E) -> Self {
        let mut terms = Vec::with_capacity(self.terms.len() + other.terms.len());
        let mut rest = other.terms.into_iter().peekable();
        for (pad, weight) in self.terms {
            while let Some((other, weight)) = rest.next_if(|(other, _)| *other < pad) {
                terms.push((other, weight * sign));
            }
            let same = rest.next_if(|(other, _)| *other == pad);
            terms.push((pad, same.map_or(weight, |(_, more)| weight + more * sign)));
        }
        terms.extend(rest.map(|(pad, weight)| (pad, weight * sign)));
        Self { constant: self.constant + other.constant * sign, terms }
    }
}

impl<E: Extension> Add for PadExpr<E> {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        self.merged(other, E::ONE)
    }
}

impl<E: Extension> Sub for PadExpr<E> {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        self.merged(other, -E::ONE)
    }
}

impl<E: Extension> Value<E> for PadExpr<E> {
    fn public(element: E) -> Self {
        Self { constant: element, terms: Vec::new() }
    }

    fn times(&self, factor: E) -> Self {
        let terms = self.terms.iter().map(|(pad, weight)| (*pad, *weight * factor)).collect();
        Self { constant: self.constant * factor, terms }
    }
}

/// Reads masked messages and collects equations for the linear test.
pub(super) struct MaskedReader<'a, E> {
    pub(super) reader: Reader<'a>,
    pub(super) equations: Vec<PadExpr<E>>,
    pads: &'a PadLayout,
    /// Number of message elements read.
    next: usize,
    /// Unused pad products, with their indices.
    products: VecDeque<(usize, [usize; 2])>,
}

impl<'a, E: Extension> MaskedReader<'a, E> {
    pub(super) fn new(reader: Reader<'a>, pads: &'a PadLayout) -> Self {
        let products = pads.pairs.iter().copied().enumerate().collect();
        Self { reader, equations: Vec::new(), pads, next: 0, products }
    }

    /// Returns whether every committed pad product has been used.
    pub(super) fn is_complete(&self) -> bool {
        self.products.is_empty()
    }
}

impl<E: Extension> Channel<E> for MaskedReader<'_, E> {
    type Value = PadExpr<E>;

    fn receive(&mut self, label: &'static str, count: usize) -> Result<Vec<PadExpr<E>>> {
        if self.next + count > self.pads.messages {
            return Err(ProofError::Rejected("BUG: more messages than pads"));
        }
        let sent = self.reader.elements(label, count)?;
        let pad_indices = self.next..;
        self.next += count;
        let message = |(pad, constant)| PadExpr { constant, terms: vec![(pad, -E::ONE)] };
        Ok(pad_indices.zip(sent).map(message).collect())
    }

    fn receive_clear(&mut self, label: &'static str, count: usize) -> Result<Vec<E>> {
        self.reader.elements(label, count)
    }

    fn transcript(&mut self) -> &mut Transcript {
        &mut self.reader.transcript
    }

    fn challenge(&mut self) -> E {
        self.reader.transcript.challenge()
    }

    fn challenges(&mut self, count: usize) -> Vec<E> {
        self.reader.transcript.challenges(count)
    }

    fn hides(&self) -> bool {
        true
    }

    fn product(&mut self, a: &PadExpr<E>, b: &PadExpr<E>) -> Result<PadExpr<E>> {
        // (â − π_a)·(b̂ − π_b), with the committed product of the pads.
        let other = ProofError::Rejected("BUG: a product that no pads were committed for");
        let ([(one, sign)], [(two, other_sign)]) = (&a.terms[..], &b.terms[..]) else {
            return Err(other);
        };
        let are_messages = [*sign, *other_sign] == [-E::ONE; 2];
        match self.products.pop_front() {
            Some((number, pair)) if are_messages && pair == [*one, *two] => {
                let crossed = PadExpr::pad(*one, -b.constant) + PadExpr::pad(*two, -a.constant);
                let both = PadExpr::pad(self.pads.product(number), E::ONE);
                Ok(PadExpr::public(a.constant * b.constant) + crossed + both)
            }
            _ => Err(other),
        }
    }

    fn require_zero(&mut self, value: &PadExpr<E>, _: &'static str) -> Result<()> {
        self.equations.push(value.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::{self, Cubic as E};
    use crate::transcript::Transcript;

    /// A transformation applied to two messages before multiplying them.
    type Factors = dyn Fn(PadExpr<E>, PadExpr<E>) -> [PadExpr<E>; 2];

    fn value(form: &PadExpr<E>, pads: &[E]) -> E {
        let (mut functional, mut target) = (vec![E::ZERO; pads.len()], E::ZERO);
        form.collect(E::ONE, &mut functional, &mut target);
        functional.iter().zip(pads).map(|(f, p)| *f * *p).sum::<E>() - target
    }

    #[test]
    fn forms_are_linear() {
        let e = E::from_i64;
        let pads: Vec<E> = (0..6).map(|i| e(i * i + 3)).collect();
        let value = |form: &PadExpr<E>| value(form, &pads);
        let a = PadExpr::form(e(5), vec![(1, e(7)), (4, e(2))]);
        let b = PadExpr::form(e(-9), vec![(0, e(3)), (4, e(8)), (5, e(1))]);
        assert_eq!(value(&a), e(5 + 2 * 19 + 7 * 4));
        assert_eq!(value(&(a.clone() + b.clone())), value(&a) + value(&b));
        assert_eq!(value(&(a.clone() - b.clone())), value(&a) - value(&b));
        assert_eq!(value(&(b.clone() - a.clone())), value(&b) - value(&a));
        assert_eq!(value(&b.times(e(11))), value(&b) * e(11));
        assert_eq!((a + b).terms.len(), 4);
    }

    /// A committed pad product is only valid for its two messages, not for scaled, negated, summed
    /// or swapped operands.
    #[test]
    fn only_messages_are_multiplied() {
        let e = E::from_i64;
        let layout = PadLayout { messages: 2, pairs: vec![[0, 1]] };
        let sent = extension::to_bytes(&[e(5), e(7)]);
        let product = |of: &Factors| {
            let reader = Reader::new(Transcript::new("test"), &sent);
            let mut channel = MaskedReader::new(reader, &layout);
            let [a, b] = channel.receive_array("messages").unwrap();
            let [a, b] = of(a, b);
            channel.product(&a, &b)
        };
        let found = product(&|a, b| [a, b]).unwrap();
        assert_eq!(value(&found, &[e(2), e(11), e(2 * 11)]), e((5 - 2) * (7 - 11)));
        let others: [&Factors; 6] = [
            &|a, b| [a.times(E::from_i64(2)), b],
            &|a, b| [a, b.times(E::from_i64(2))],
            &|a, b| [a.times(-E::ONE), b.times(-E::ONE)],
            &|a, b| [a.clone() + b.clone(), b],
            &|a, b| [b, a],
            &|a, _| [a, PadExpr::public(E::ONE)],
        ];
        for (case, other) in others.into_iter().enumerate() {
            let reason = "BUG: a product that no pads were committed for";
            assert_eq!(product(other).err(), Some(ProofError::Rejected(reason)), "case {case}");
        }
    }
}
