"""Limits the commands that run inside jobs, so that no client can exhaust the API process."""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.daemon.http.grant_auth import REQUEST_GRANT, is_tenant, issuer_key_for
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from collections.abc import Generator

# A command takes up to three descriptors and 1 MiB of buffers, plus the input that waits for it.
PER_JOB_MAX: Final = 32
PER_GRANT_MAX: Final = 64
PER_NODE_MAX: Final = 512
"""For all tenants together, and separately for the owner, whom they must not lock out."""


class ExecSlots:
    """Counts running commands by job, by grant and in total."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, object]] = Counter()

    @contextmanager
    def hold(self, name: str, pid: int) -> Generator[None]:
        """Reserves a slot in a job for the current request. Sub-grants share their root's slots.

        Raises:
            NodeError: MX2005 if none is free.
        """
        limits: dict[tuple[str, object], int] = {("job", pid): PER_JOB_MAX}
        if token := REQUEST_GRANT.get():
            from maxwell.grants.token import read_grant

            limits["grant", read_grant(token, issuer_key_for(token)).id] = PER_GRANT_MAX
        limits["node", is_tenant()] = PER_NODE_MAX
        for key, limit in limits.items():
            if self._counts[key] >= limit:
                raise NodeError(
                    f"cannot run another command in {name!r}: the limit is {limit} per {key[0]}",
                    code="MX2005",
                    hint="wait for one to finish, or start long commands in the background",
                )
        held = Counter(limits.keys())
        self._counts += held
        try:
            yield
        finally:
            self._counts -= held
