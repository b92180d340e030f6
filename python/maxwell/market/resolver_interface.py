"""The interface of result verifiers (resolvers), which decide if an output line earns a reward.

The host verifies results and never trusts a guest's own valuation. Each resolver guarantees:

- `prime`: the line is provably a prime in the sponsor's range that has not been paid for yet.
- `regex`: the line matches the sponsor's pattern, and its number improves on the process's best.
  The number itself is not verified, so use this only for programs that the sponsor chose, such as a
  placer that prints its wire length. With `score = "ratio"`, the number improves on the best of all
  processes.
- `python:module:function`: the sponsor's function accepts the line.

A resolver that knows a result's prior probability also scores it in bits
(`maxwell.market.result_scoring`). Payments, escrows and eligibility are handled by
`maxwell.market.rewards`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from maxwell.market.result_scoring import ResultScore

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from maxwell.config.result_verifier_options import Stream

DISTINCT_MAX: Final = 1 << 20
"""Maximum number of results stored per reward for deduplication (about 100 MB).

A reward stops paying when it reaches this limit.
"""


class Verdict(msgspec.Struct, frozen=True):
    """A result verifier's decision about one line of process output.

    An `accepted` line is paid; otherwise `why` gives the reason. `silent` marks ordinary output
    that was not meant as a result, so no rejection is logged.
    """

    accepted: bool
    why: str = ""
    silent: bool = False
    unjudged: bool = False
    """Whether verification timed out, so the line may have been valid."""
    worth: ResultScore | None = None
    """The information value of an accepted line; None if its prior probability is unknown."""


ACCEPTED: Final = Verdict(accepted=True)


class Resolver(Protocol):
    """Verifies result lines. Stateful: each result is accepted only once."""

    @property
    def streams(self) -> frozenset[Stream]:
        """The process output streams that this verifier reads."""
        ...

    def judge(self, process: int | str, line: str) -> Verdict:
        """Verifies one line of at most `LINE_BYTES_MAX` bytes, without its terminator."""
        ...


class ResolverState:
    """Base class for persistent resolver state, such as paid results and best values.

    The daemon stores this state and restores it after a restart.
    """

    def __init__(self) -> None:
        self._changes: dict[str, str | None] | None = None

    def track(self) -> None:
        """Starts tracking changes for `take_news`."""
        self._changes = {}

    def take_news(self) -> dict[str, str | None]:
        """Returns the entries modified since the last call; None marks a deletion."""
        changes, self._changes = self._changes or {}, {}
        return changes

    def _record_change(self, key: object, value: object) -> None:
        if self._changes is not None:
            self._changes[str(key)] = None if value is None else str(value)

    def recall(self, known: Mapping[str, str]) -> None:
        raise NotImplementedError

    def keep_only(self, processes: Collection[int]) -> None:
        """Discards the state of every process that is not in `processes`."""

    def succeed(self, process: int | str, successor: int | str) -> None:
        """Transfers state to a restarted process, so that its results are not paid twice."""

    def forget(self, process: int | str) -> None:
        """Discards the state of a process that will not restart."""
