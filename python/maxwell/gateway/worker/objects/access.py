"""Decides whether a holder's request may name its objects, and records those that it creates.

A holder pays with a grant, and shares the node's account at the provider with other holders. A
`Record` names an object's owner, and the last day on which that must be remembered. An operator's
job may also use unowned objects. A local job, from the node's own machine, may use any object.
"""

from __future__ import annotations

import re
import time
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.object_owners import DAY_S, DELETED, FOREVER, NOBODY, Record, digest
from maxwell.gateway.shared.providers import GEMINI
from maxwell.gateway.worker.objects.created import created_id, listed_ids, may_be_item
from maxwell.gateway.worker.objects.owners import shared_owners
from maxwell.gateway.worker.objects.references import find_references
from maxwell.gateway.worker.parsing.offload import offload_if_large
from maxwell.gateway.worker.protocols.openai import Compaction
from maxwell.gateway.worker.serving.routes import INTERACTIONS, RESPONSES

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import ObjectOwner
    from maxwell.gateway.worker.objects.created import Created
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.routes import Route

_STORED_DAYS: Final = 35
"""Providers keep responses and containers for 30 days."""
_UNSTORED_DAYS: Final = 1
_SHOWN_LENGTH_MAX: Final = 200
_CREATES: Final = re.compile(r"POST \S*/(?:conversations|files)")
_DELETES: Final = re.compile(r"DELETE /(?:conversations|interactions|responses)/([^/]+)")
_LISTS: Final = re.compile(r"GET /responses/\S+|(?:GET|POST) /conversations/[^/]+/items")


class ObjectAccess:
    """One request of a holder. Call `check` first, and record each ID before the client sees it.

    A request's IDs are `loaded` if the provider would fetch them, which needs ownership, or else
    only `echoed`. New IDs in the reply become the holder's, in `record_call` or `record_free`.
    """

    def __init__(self, owner: ObjectOwner, request: Request, route: Route) -> None:
        self._owners = shared_owners(owner.file, owner.node_socket)
        self._holder = digest(owner.holder)
        self._is_operator = owner.is_operator
        self._is_local = owner.is_local
        self._request = request
        self._route = route
        self._stores_response = route.api in (INTERACTIONS, RESPONSES)
        self._today = int(time.time() // DAY_S)
        self._names: dict[int, str] = {}
        """The IDs so far, by digest. A response that repeats one does not make it the holder's."""
        self._chosen: set[int] = set()
        """The request's IDs without an owner, which a list of its items may show later.

        They are recorded as `NOBODY`'s, or naming an ID and then listing it would prove ownership.
        """

    async def check(self, data: bytes) -> None:
        """Raises `Refusal` unless all that the request would load is known to be the holder's."""
        if self._is_local:
            return
        references = await find_references(self._request, self._route, data)
        self._stores_response &= not references.is_stateless
        self._names = {digest(name): name for name in references.loaded | references.echoed}
        if not self._names:
            return
        loaded = set(map(digest, references.loaded))
        own = self._own_records(self._owners.find(self._names))
        if unknown := loaded - own.keys():
            found = await self._owners.find_on_peers(unknown)
            self._owners.add(found.records)
            own |= self._own_records(found.records)
            if (unknown := unknown - own.keys()) and not self._is_operator:
                raise _unknown_owner(self._shown(min(unknown)), is_certain=found.is_complete)
        self._chosen = self._names.keys() - own.keys()
        last_day = self._today + _STORED_DAYS
        aging = [id_ for id_ in loaded & own.keys() if DELETED < own[id_].last_day < last_day]
        self._owners.add([Record(id_, self._holder, last_day) for id_ in aging])

    async def record_call(self, created: Created, parsed: ModelRequest, reply_id: str) -> None:
        """Records the objects in a model's response, or in the latest events of its stream."""
        stored_day = self._today + _STORED_DAYS
        last_days = {"reply": stored_day, "temporary": stored_day, "lasting": FOREVER}
        if parsed.conversation:
            last_days["reply"] = FOREVER
        elif not (self._stores_response or parsed.is_stored):
            last_days["reply"] = self._today + _UNSTORED_DAYS
        records = self._take_chosen(last_days["reply"])
        new = {id_: name for name in created if (id_ := digest(name)) not in self._names}
        self._names |= new
        if isinstance(self._route.api, Compaction):  # It repeats the items of earlier requests.
            items = {id_ for id_, name in new.items() if may_be_item(name) or name == reply_id}
            new = {id_: new[id_] for id_ in self._new_items(items)}
        for id_, name in new.items():
            kind = created[name]
            # A local job's reply may cite anybody's file, and a key cannot load an unstored one.
            if not (self._is_local and (kind == "lasting" or last_days[kind] < stored_day)):
                records.append(Record(id_, self._holder, last_days[kind]))
        self._owners.add(records)
        await self._owners.share([record for record in records if record.last_day >= stored_day])

    async def record_free(self, body: bytes) -> None:
        """Records the objects that a successful free request has created, listed or deleted."""
        path = self._route.path.removeprefix(self._route.prefix)
        line = f"{self._request.method} {path}"
        last_day = FOREVER if path.startswith("/conversations") else self._today + _STORED_DAYS
        records = self._take_chosen(last_day) if line.startswith("POST /conversations") else []
        if _CREATES.fullmatch(line):
            if name := await offload_if_large(body, lambda: created_id(body)):
                last_day = time.time_ns() // 1_000 if self._route.protocol == GEMINI else FOREVER
                records.append(Record(digest(name), self._holder, last_day))
        elif self._is_local:
            return  # The object that it has listed or deleted may be anybody's.
        elif match := _DELETES.fullmatch(line):
            records.append(Record(digest(match[1]), self._holder, DELETED))
        elif _LISTS.fullmatch(line):
            names = await offload_if_large(body, lambda: listed_ids(body))
            ids = self._new_items(set(map(digest, names)) - self._names.keys())
            records += [Record(id_, self._holder, last_day) for id_ in ids]
        self._owners.add(records)
        await self._owners.share(records)

    def _new_items(self, ids: set[int]) -> set[int]:
        """Returns the IDs that have no record on this node."""
        if self._is_local:
            return set()  # Its requests are not read, so it may have chosen any of them.
        try:
            return ids - {record.id for record in self._owners.find(ids)}
        except Refusal:
            return set()  # The request has taken effect, so it must not be retried.

    def _current(self, records: list[Record]) -> list[Record]:
        """Gives a Gemini file's name to its latest uploader. Other providers ignore such files."""
        latest: dict[int, Record] = {}
        if GEMINI in (self._route.provider, self._route.protocol):
            by_time = sorted(records, key=lambda record: record.last_day)
            latest = {record.id: record for record in by_time if record.is_gemini_file}
        others = (one for one in records if not (one.is_gemini_file or one.id in latest))
        return [*latest.values(), *others]

    def _own_records(self, records: list[Record]) -> dict[int, Record]:
        """Returns the holder's records by ID, or raises `Refusal` if only others own an object."""
        records = self._current(records)
        own = {record.id: record for record in records if record.holder == self._holder}
        for record in records:
            if record.id not in own and record.holder != NOBODY:
                name = self._shown(record.id)
                raise Refusal("request", f"{name} belongs to another holder's grant")
        return own

    def _take_chosen(self, last_day: int) -> list[Record]:
        chosen, self._chosen = self._chosen, set()
        return [Record(id_, NOBODY, last_day) for id_ in chosen]

    def _shown(self, id_: int) -> str:
        return repr(self._names[id_][:_SHOWN_LENGTH_MAX])


def _unknown_owner(name: str, *, is_certain: bool) -> Refusal:
    if is_certain:
        return Refusal(
            "request",
            f"{name} is not known to belong to this grant's holder; create or upload it again "
            "with this key, or send its content in the request",
        )
    return Refusal(
        "unreachable",
        f"failed to look up who owns {name}, because a node of the cluster is unreachable or "
        "has not been upgraded; try again later",
    )
