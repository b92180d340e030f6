"""Finds a stored result on any node."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlencode

import msgspec

from maxwell.cluster.jobs.peer_files import MISSING, Result
from maxwell.errors import MaxwellError
from maxwell.records.task_results import EMPTY_RESULT

if TYPE_CHECKING:
    from maxwell.cluster.jobs.member_interface import MemberContext

RESULTS_PATH: Final = "/v1/cluster/results"
ANSWER_TIMEOUT_S: Final = 3.0


class Wanted(msgspec.Struct, frozen=True, omit_defaults=True):
    """Selects the newest result of a name that matches the fields that are set."""

    name: str
    """Empty for `EMPTY_RESULT`."""
    job: str = ""
    fence: int = 0
    pid: int = 0
    node: str = ""

    @classmethod
    def by_id(cls, name: str, result_id: str) -> Wanted:
        if result_id == EMPTY_RESULT:
            return cls("")
        job, _, fence = result_id.rpartition(".")
        return cls(name, job, int(fence) if job and fence.isdecimal() and len(fence) < 10 else -1)

    def url(self, **query: str) -> str:
        return f"{RESULTS_PATH}?{urlencode({'wanted': msgspec.json.encode(self), **query})}"


class ResultCopy(NamedTuple):
    """A result, and a node that has it."""

    node: str
    result: Result


class ResultSearch:
    """One search for a result.

    Attributes:
        silent: the members that have not answered, and so may have a result that was not found.
    """

    def __init__(self, member: MemberContext, wanted: Wanted) -> None:
        self._member = member
        self._wanted = wanted
        self._found: list[ResultCopy] = []
        self.silent: Final = {member.name, *member.reconciler.members}

    async def find(self) -> ResultCopy | None:
        """Returns the newest match. Only a search without `job` needs every answer."""
        await self._ask(self._member.name)
        peers = [] if self._is_over else self._member.results.peers()
        tasks = [asyncio.create_task(self._ask(node.name)) for node in peers]
        try:
            while not self._is_over and (pending := [t for t in tasks if not t.done()]):
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
        return max(self._found, key=_recency, default=None)

    @property
    def _is_over(self) -> bool:
        # Two nodes can have partial transcripts of different lengths.
        return bool(self._found and self._wanted.job) and not self._found[0].result.is_partial

    async def _ask(self, node: str) -> None:
        member, wanted = self._member, self._wanted
        result = None
        try:
            if node == member.name:
                result = await find_locally(member, wanted)
            elif member.relay.is_connected:
                url = wanted.url()
                reply = await member.relay.request(node, "GET", url, timeout_s=ANSWER_TIMEOUT_S)
                result = msgspec.json.decode(reply.body, type=Result)
            else:
                return
        except MaxwellError as error:
            if error.code != MISSING:
                return
        self.silent.discard(node)
        if result is not None:
            self._found.append(ResultCopy(node, result))


async def find_locally(member: MemberContext, wanted: Wanted) -> Result | None:
    return await asyncio.to_thread(member.results.store.latest, *msgspec.structs.astuple(wanted))


def _recency(copy: ResultCopy) -> tuple[str, int, float]:
    return copy.result.row.made_at, copy.result.row.fence, copy.result.stored_s
