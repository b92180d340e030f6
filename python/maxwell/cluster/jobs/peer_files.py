"""The requests with which nodes store and release files on each other."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.cluster.core.state_schema import JobRow
from maxwell.records.api.models import Submission

if TYPE_CHECKING:
    from maxwell.cluster.transport.relay import Relay

UNREACHABLE: Final = "MX2031"
MISSING: Final = "MX2032"
FILES_PATH: Final = "/v1/cluster/files/"
IMAGES_PATH: Final = "/v1/cluster/images/"
PARTIAL_SUFFIX: Final = " (partial)"
"""Follows the job's name in a `partial_transcripts` result, which hides it from other searches."""

type ResultKey = tuple[str, str, int]
"""The job's name and ID, and the attempt's fencing token."""


class Result(msgspec.Struct, frozen=True):
    """An attempt's result. Nodes store it as JSON, so fields may only be added."""

    row: JobRow
    """The job's abridged row as of the exit. `folder` is empty if no file was changed."""
    stored_s: float
    logs: dict[str, tuple[str, bytes]]
    """The digest, or else the content, of the output (under `""`) and of the call log."""

    @property
    def key(self) -> ResultKey:
        return self.row.name, self.row.id, self.row.fence

    @property
    def is_partial(self) -> bool:
        return self.row.name.endswith(PARTIAL_SUFFIX)

    @property
    def digests(self) -> list[str]:
        return [*filter(None, (self.row.folder, *(digest for digest, _ in self.logs.values())))]


class ReplicationRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A request for a peer to change its copies."""

    digests: list[str]
    """Files to download, and to retain for at least an hour."""
    source: str = ""
    """A node that has them."""
    delivered: list[str] = []
    """Archives of results to delete."""
    undelivered: list[str] = []
    """Archives to keep for the operator, which have no `Result` and will not be delivered."""
    result: Result | None = None
    """A result to keep until it expires."""

    async def send(self, relay: Relay, node: str) -> None:
        """Returns once `node` has carried out the request; raises like `Relay.request`."""
        await relay.post(node, FILES_PATH.rstrip("/"), msgspec.json.encode(self))


def digests_of(row: JobRow) -> list[str]:
    """Returns the digests of the files that a job needs."""
    submission = msgspec.json.decode(row.work, type=Submission)
    return [*submission.files.values(), *({row.folder, row.sent} - {""})]
