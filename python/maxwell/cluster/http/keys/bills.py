"""Adds up a model key's bill, of which each node that has held its grant has a part."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.responses import Response
from starlette.routing import Route

from maxwell.cluster.http.keys.call_lists import KEY_NAME
from maxwell.cluster.http.peer_process_lookup import PeerProcesses, ask_peer
from maxwell.config.job_names import unqualified_name
from maxwell.engine.job_status import KEY_COMMAND
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.http.responses import encode, json_response
from maxwell.node.rpc import messages
from maxwell.records.api.models import API, Process
from maxwell.records.job_usage import NO_USAGE

if TYPE_CHECKING:
    from starlette.requests import Request

    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient

_PATH: Final = "/v1/cluster/model-keys/bills"


class KeyBills:
    """Asks all nodes for their parts. A list without keys causes no request."""

    def __init__(self, member: Member, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self.peer_route: Final = Route(_PATH, self._serve, methods=["POST"])

    async def with_totals(self, processes: list[Process]) -> list[Process]:
        """Lists each key only once, with its whole bill."""
        if not (keys := [process for process in processes if _is_key(process)]):
            return processes
        parts = await self._parts(keys)
        last = {(key.name, key.account): key for key in keys}
        listed: list[Process] = []
        for process in processes:
            identity = process.name, process.account
            if not (_is_key(process) and parts.get(identity)):
                listed.append(process)
            elif process is last[identity]:
                listed.append(total_of(parts[identity]))
        return listed

    async def parts_of(self, key: Process | None) -> list[Process]:
        """Returns the parts of a key's bill, the current one last. A job has none."""
        if key is None or not _is_key(key):
            return []
        return (await self._parts([key]))[key.name, key.account]

    async def explain(self, parts: list[Process]) -> Response:
        """Returns a key's whole bill, and the details of its part that is in use."""
        from maxwell.batch.views.summary import short_bill

        key, nodes = total_of(parts), ", ".join(str(part.node) for part in parts)
        _, *bill = short_bill(key)
        text = f"{key.name} has made calls on nodes {nodes}. In total:\n"
        text += "".join(f"  {line}\n" for line in bill)
        if key.outcome is not None:
            text += f"It is not in use: {key.reason}\n"
        else:
            text += f"The rest covers only node {key.node}.\n{await self._details_of(key)}"
        return Response(text, media_type="text/plain")

    async def _details_of(self, key: Process) -> str:
        if key.node != self._member.name:
            path = f"{API}/processes/{key.name}/why"
            return (await self._member.relay.request(str(key.node), "GET", path)).body.decode()
        name = unqualified_name(key.name) if REQUEST_GRANT.get() else key.name
        return (await self._engine.request(messages.Explain(name), messages.Text)).text

    async def _parts(self, keys: list[Process]) -> dict[tuple[str, str], list[Process]]:
        """Returns the parts by name and account, because sub-grants share their names."""
        names = tuple(sorted({key.name for key in keys}))
        peers = PeerProcesses(self._member).nodes
        asking = (ask_peer(self._member, n, _PATH, list[Process], encode(names)) for n in peers)
        replies = await asyncio.gather(*asking)
        by_node = {n: reply for n, reply in zip(peers, replies, strict=True) if reply is not None}
        by_node[self._member.name] = await self._local(names)
        parts: dict[tuple[str, str], list[Process]] = defaultdict(list)
        copies: list[Process] = []
        for node, found in by_node.items():
            for part in found:
                if not _is_copy(part):
                    parts[part.name, part.account].append(replace(part, node=node))
                elif part.node and part.node not in by_node:  # Its own node has not answered.
                    copies.append(part)
        for copy in copies:
            known = parts[copy.name, copy.account]
            if all(part.submitted_at != copy.submitted_at for part in known):
                known.append(copy)
        for found in parts.values():
            found.sort(key=lambda part: (part.outcome is None, part.submitted_at))
        return parts

    async def _serve(self, request: Request) -> Response:
        names = msgspec.json.decode(await request.body(), type=tuple[str, ...])
        return json_response(await self._local(names))

    async def _local(self, names: tuple[str, ...]) -> list[Process]:
        wanted = messages.ListProcesses(names=names)
        listed = await self._engine.request(wanted, messages.ProcessList)
        return [process for process in listed.processes if _is_key(process)]


def total_of(parts: list[Process]) -> Process:
    """Returns the last part with the usage of all, as after a restart on one node."""
    usage = NO_USAGE
    for part in parts:
        usage = usage.plus(0, part.models)
    return replace(parts[-1], models=usage.models, used_uj=sum(part.used_uj for part in parts))


def _is_key(process: Process) -> bool:
    return process.what == KEY_COMMAND and bool(KEY_NAME.fullmatch(process.name))


def _is_copy(key: Process) -> bool:
    """Returns whether this is an adopter's copy of a lost node's part. Replicas omit `quoted`."""
    return not key.quoted
