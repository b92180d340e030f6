"""Security profiles. A profile is one byte of the model header, so the digest covers it.

The soundness error is a proven bound for the whole proof, including all its commitments; see
docs/design/proofs.md for the breakdown. The native prover rejects unknown profiles.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from maxwell.errors import ProofError

PROFILE_OFFSET: Final = 4
"""Offset of the profile byte in a header, after the `MQH1` magic."""

SECURITY_LEVELS: Final = (100, 128)
"""Supported security levels. A false statement is accepted with probability at most 2^-bits."""

SECURITY_DEFAULT: Final = 100


class Profile(NamedTuple):
    """The security level of a model's proofs and whether they hide its weights."""

    hiding: bool
    security: int
    """Security level in bits."""

    def __str__(self) -> str:
        """Returns a description such as `hiding, 128 bits`."""
        return f"{'hiding' if self.hiding else 'plain'}, {self.security} bits"


_PROFILES: Final = {
    1: Profile(hiding=False, security=100),
    2: Profile(hiding=True, security=100),
    3: Profile(hiding=False, security=128),
    4: Profile(hiding=True, security=128),
}


def profile_of(header: bytes) -> Profile:
    """Reads the security profile from an untrusted header.

    Raises:
        ProofError: MX1706 if the profile is missing or unknown.
    """
    profile = _PROFILES.get(next(iter(header[PROFILE_OFFSET : PROFILE_OFFSET + 1]), 0))
    if profile is None:
        raise ProofError("unknown security profile in the model header", code="MX1706")
    return profile


def hides(header: bytes) -> bool:
    """Returns whether a header's profile hides the weights; True for an unknown profile."""
    profile = _PROFILES.get(next(iter(header[PROFILE_OFFSET : PROFILE_OFFSET + 1]), 0))
    return profile is None or profile.hiding


def check_security(security: int) -> None:
    """Raises `ProofError` (MX1703) if the security level is unsupported."""
    if security not in SECURITY_LEVELS:
        offered = " or ".join(map(str, SECURITY_LEVELS))
        raise ProofError(
            f"unsupported security level: {security!r} bits",
            code="MX1703",
            hint=f"choose {offered}; a higher level produces larger proofs",
        )
