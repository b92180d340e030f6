"""Exception classes with stable error codes.

An error's message states what failed and quotes the offending value; its `hint` suggests a fix. The
meaning of a code never changes. `maxwell.error_catalog` documents every code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Final, Self

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from typing import Protocol

    class UnreachedNode(Protocol):
        """The fields of `maxwell.records.api.models.UnreachedNode`."""

        @property
        def node(self) -> str: ...
        @property
        def spendable_microusd(self) -> int | None: ...
        @property
        def spendable_uj(self) -> int | None: ...


CHOICES_MAX: Final = 32
"""Maximum number of names listed in a hint."""
WORD_LENGTH_MAX: Final = 64
"""Longer words get no spelling suggestion."""


class MaxwellError(Exception):
    """Base class of all Maxwell exceptions.

    Attributes:
        code: a stable code such as `MX1301`; see `explain`.
        message: a description of the failure, without the hint.
        hint: a suggested fix, or None.
        more: additional errors found in the same file.
        unreached: the nodes that a failed revocation or limit has not reached.
    """

    default_code: ClassVar[str] = "MX1900"
    exit_code: ClassVar[int] = 125
    """The CLI exit code for this error; see the exit code table in the manual."""

    code: str
    message: str
    hint: str | None
    unreached: tuple[UnreachedNode, ...] = ()

    def __init__(self, message: str, *, code: str | None = None, hint: str | None = None) -> None:
        self.code = self.default_code if code is None else code
        self.message = message
        self.hint = hint
        self.more: tuple[MaxwellError, ...] = ()
        super().__init__(message)

    def with_more(self, others: Sequence[MaxwellError]) -> Self:
        """Attaches related errors, which also appear in tracebacks, and returns this error."""
        self.more = tuple(others)
        self.__notes__ = [f"also: {other.message}" for other in others]
        return self

    def with_unreached(self, nodes: Iterable[UnreachedNode]) -> Self:
        """Sets `unreached`, and returns this error."""
        self.unreached = tuple(nodes)
        return self

    def __reduce__(self) -> tuple[object, ...]:
        # Keyword-only arguments do not survive the default pickling of exceptions.
        state = {"more": self.more, "unreached": self.unreached}
        return (_rebuild, (type(self), self.message, self.code, self.hint), state)


def _rebuild(kind: type[MaxwellError], message: str, code: str, hint: str | None) -> MaxwellError:
    return kind(message, code=code, hint=hint)


class ConfigError(MaxwellError):
    """A configuration file, option or value is invalid."""

    default_code = "MX1000"
    exit_code = 2


class ModuleError(ConfigError):
    """A module reference could not be resolved."""

    default_code = "MX1100"
    exit_code = 127


class NodeError(MaxwellError):
    """The daemon is unreachable or rejected a request."""

    default_code = "MX2000"
    exit_code = 1


class GuestError(MaxwellError):
    """A guest was rejected or terminated abnormally."""

    default_code = "MX1200"
    exit_code = 126


class GuestTrapped(GuestError):
    """The guest trapped, for example on an out-of-bounds memory access."""

    default_code = "MX1201"
    exit_code = 134


class GuestBankrupt(GuestError):
    """The workload ran out of credits to pay its rent, the charge for staying in memory."""

    default_code = "MX1202"
    exit_code = 120


class GuestOutOfMemory(GuestError):
    """The guest was terminated for exceeding its memory limit."""

    default_code = "MX1203"
    exit_code = 137


class VmError(MaxwellError):
    """A microVM, or an image or snapshot that it needs, is unusable."""

    default_code = "MX2100"


class LedgerError(MaxwellError):
    """The ledger rejected an entry and is unchanged."""

    default_code = "MX1300"


class InsufficientEnergy(LedgerError):
    """The payer has insufficient credits. The ledger is unchanged."""

    default_code = "MX1301"


class BadReceipt(LedgerError):
    """A receipt or run directory does not match what its node signed."""

    default_code = "MX1600"
    exit_code = 1


class GrantError(LedgerError):
    """A grant does not authorize the requested operation."""

    default_code = "MX1620"
    exit_code = 1


class EnergyError(MaxwellError):
    """Energy could not be measured or modelled."""

    default_code = "MX1400"


class AuctionError(MaxwellError):
    """The auction rejected a bid or its configuration."""

    default_code = "MX1500"


class LabError(MaxwellError):
    """A `maxwell lab` experiment failed to complete."""

    default_code = "MX1950"


class ProofError(MaxwellError):
    """A model cannot be proved, or a proof or claim failed verification."""

    default_code = "MX1700"


class HeatError(MaxwellError):
    """A thermal control node failed to start or communicate."""

    default_code = "MX1800"


class InternalError(MaxwellError):
    """An internal invariant was violated. This is a bug; report it with the run's seed."""

    default_code = "MX1900"

    def __init__(self, message: str, *, code: str | None = None, hint: str | None = None) -> None:
        text = message if message.startswith("BUG: ") else f"BUG: {message}"
        super().__init__(
            text, code=code, hint=hint or "please report this with the run's seed and events.jsonl"
        )


def error_of(code: str, message: str, *, hint: str | None = None) -> MaxwellError:
    """Builds the exception for an error code, falling back to its category's class.

    >>> type(error_of("MX1301", "too little")).__name__, type(error_of("MX1109", "x")).__name__
    ('InsufficientEnergy', 'ModuleError')
    """
    # A subclass that only inherits its code describes one particular failure.
    kinds = {k.default_code: k for k in _kinds(MaxwellError) if "default_code" in vars(k)}
    kind = kinds.get(code) or kinds.get(f"{code[:4]}00") or MaxwellError
    return kind(message, code=code, hint=hint)


def _kinds(kind: type[MaxwellError]) -> Iterator[type[MaxwellError]]:
    """Yields a class and all its subclasses, recursively."""
    yield kind
    for subclass in kind.__subclasses__():
        yield from _kinds(subclass)


def near_miss(word: str, known: Iterable[str]) -> str | None:
    """Returns the closest spelling match for `word` in `known`, or None.

    A case-insensitive match takes precedence; otherwise the `difflib` ratio must be at least 0.6.
    The result does not depend on the order of `known`.
    """
    if len(word) > WORD_LENGTH_MAX:
        return None
    candidates = sorted(set(known))
    for candidate in candidates:
        if candidate.casefold() == word.casefold():
            return candidate
    import difflib

    close = difflib.get_close_matches(word, candidates, n=1, cutoff=0.6)
    return close[0] if close else None


def choices_hint(word: str, known: Iterable[str]) -> str:
    """Returns a hint for an unknown `word`: a spelling suggestion, or the valid choices."""
    candidates = sorted(set(known))
    close = near_miss(word, candidates)
    if close is not None:
        return f"did you mean {close!r}?"
    if not candidates:
        return "none are defined"
    listed = ", ".join(candidates[:CHOICES_MAX])
    rest = len(candidates) - CHOICES_MAX
    return f"expected one of: {listed}" + (f" and {rest:,} more" if rest > 0 else "")


def explain(code: str) -> str:
    """Returns the explanation of an error code.

    Args:
        code: such as `MX1301`; case and surrounding whitespace are ignored.

    Raises:
        ConfigError: MX1001 if the code is unknown.
    """
    from maxwell.error_catalog import EXPLANATIONS

    key = code.strip().upper()
    if key in EXPLANATIONS:
        return EXPLANATIONS[key]
    raise ConfigError(
        f"unknown error code: {code!r}", code="MX1001", hint=choices_hint(key, EXPLANATIONS)
    )
