"""The verification tiers for inferences. Use the cheapest that fits the trust model."""

from __future__ import annotations

from enum import Enum


class Tier(Enum):
    """The method used to verify an inference.

    No tier shows that the input was valuable, that the output was used or which CPU cycles computed
    it. The costs given were measured on two cores. A claim's signature covers its tier.
    """

    HOST = "T0"
    """The node runs the model for the process, at no extra cost. There is nothing to verify, so the
    buyer must trust the node.
    """

    SECRET_VECTOR = "T1"  # noqa: S105 – not a password
    """The process runs the model, and the node or an auditor checks each matrix product against
    secret random vectors (Freivalds) in microseconds. An incorrect row passes with probability
    2^-64. Only the secret's holder can verify, and it sees every activation. A failed check leaks
    information about the secret, which must then be replaced.
    """

    AUDITED = "T2"
    """The process commits to a language model's reply and locks a stake. The node then draws at
    random whether the reply must be proved. A reply that is not drawn is paid without any check, so
    it is labelled "audited" with the probability, and never "proved".
    """

    SUCCINCT = "T3"
    """A proof that anyone can verify without running the model. Proving costs tens to thousands of
    times as much as inference, with the lowest overhead on large layers. Treat the weights, input
    and output as public.
    """

    ZERO_KNOWLEDGE = "T4"
    """Like T3, but within the opening budget the proof reveals nothing about weights or activations
    beyond the outputs. The output, architecture, shapes, tables, multipliers, shifts and proving
    time are public, as is the input unless it is also hidden. Enough outputs can still reveal
    information about the weights.
    """

    @property
    def has_proof(self) -> bool:
        """Whether all claims at this tier require a proof."""
        return self in {Tier.SUCCINCT, Tier.ZERO_KNOWLEDGE}
