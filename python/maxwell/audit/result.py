"""The result of auditing a run or a node."""

from __future__ import annotations

import msgspec


class Check(msgspec.Struct, frozen=True):
    """An audit check that passed."""

    name: str
    detail: str
    """Prose for people; its wording may change."""


class Violation(msgspec.Struct, frozen=True):
    """The first audit check that failed."""

    code: str
    message: str


class Audit(msgspec.Struct, kw_only=True):
    """The result of an audit."""

    folder: str
    key: str | None = None
    """The key that signed the run; None when it could not be read."""
    pinned: bool = False
    """Whether the auditor supplied the key. Otherwise the key in the records is trusted."""
    run_id: str | None = None
    checks: list[Check] = []
    checkpoint: str | None = None
    """For node records, a checkpoint that lets a later audit detect rewritten history."""
    violation: Violation | None = None
    warnings: list[str] = []
    """Limit overruns found in the verified records."""

    @property
    def holds(self) -> bool:
        """Whether the audit passed."""
        return self.violation is None

    def key_check(self) -> Check:
        """Returns the check that names the signing key and says why it is trusted."""
        trust = "matches --key" if self.pinned else "read from the directory; pin it with --key"
        return Check("key", f"{self.key} ({trust})")
