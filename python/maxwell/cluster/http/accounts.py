"""Account and grant endpoints for operators. Changes are applied on the account's home node."""

from __future__ import annotations

import re
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.routing import Route

from maxwell.client import requests
from maxwell.cluster.core.outdated_peers import check_not_outdated
from maxwell.cluster.http.account_home_lookup import account_holders, home_down_error
from maxwell.cluster.http.revocations import revoke, set_limit
from maxwell.cluster.http.silent_holders import (
    naming_silent_holders,
    rest_of_account,
    rest_of_grant,
)
from maxwell.config.account_names import is_qualified, join_account, split_account
from maxwell.errors import MaxwellError, NodeError
from maxwell.market.grants.token import PREFIX
from maxwell.node.http.grant_auth import read_grant_limit, read_grant_terms
from maxwell.node.http.responses import json_response
from maxwell.node.http.routes import ROUTES
from maxwell.node.http.validation import (
    read_account,
    read_daily_limit,
    read_funding,
    read_json_body,
)
from maxwell.node.rpc import messages
from maxwell.records.api import models as api
from maxwell.records.api.state_dir import TOKEN_LENGTH_MAX

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.cluster.http.account_home_lookup import HomeNodes
    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient

_GRANT_ID: Final = re.compile(rf"(?:{PREFIX})?([0-9a-f]{{16}})")


class AccountHandlers:
    """Replaces the single-node account and grant routes with cluster-wide versions.

    Each public method overrides the entry in `ROUTES` that has the same name.
    """

    def __init__(self, member: Member, engine: EngineClient, homes: HomeNodes) -> None:
        self._member, self._engine, self._homes = member, engine, homes
        self.routes: Final = [
            Route(route.path, getattr(self, route.name), methods=[route.method])
            for route in ROUTES
            if hasattr(self, route.name)
        ]
        # Only the holder of an account has the rows of its jobs.
        served = {"accounts": self._serve_accounts, "limit_account": self._serve_limit}
        self.peer_routes: Final = [
            Route(route.path, served[route.name], methods=[route.method])
            for route in ROUTES
            if route.name in served
        ]

    async def accounts(self, _request: Request) -> Response:
        """Lists the accounts of all reachable nodes, as `NAME@NODE` where `NAME` is ambiguous."""
        here = self._member.name
        remote = await self._homes.query(f"{api.API}/accounts", list[api.Account])
        by_home: dict[tuple[str, str], api.Account] = {}
        for node, found in {
            here: self._with_remote_jobs(await self._local()),
            **remote,
        }.items():
            for account in found:
                name, home = split_account(account.name)
                if home or (name, node) not in by_home:  # An adopter has the newer balance.
                    by_home[name, home or node] = replace(account, node=node)
        counts = Counter(name for name, _ in by_home)
        listed: list[api.Account] = []
        for (name, home), account in by_home.items():
            is_ambiguous = home != here and counts[name] > 1
            listed.append(replace(account, name=join_account(name, home) if is_ambiguous else name))
        return json_response(listed)

    async def _local(self) -> list[api.Account]:
        return (await self._engine.request(messages.ListAccounts(), messages.AccountList)).accounts

    def _with_remote_jobs(self, accounts: list[api.Account]) -> list[api.Account]:
        """Adds the jobs that wait or run away from their home to the accounts' process counts."""
        counts = Counter(
            self._member.reconciler.account_of(row)
            for row in self._member.reconciler.unsettled.values()
            if row.state == "waiting" or (row.is_claimed and row.node != row.home)
        )
        return [replace(one, processes=one.processes + counts[one.name]) for one in accounts]

    async def _serve_accounts(self, _request: Request) -> Response:
        return json_response(self._with_remote_jobs(await self._local()))

    async def open_account(self, request: Request) -> Response:
        """Opens an account on this node, or on the node given as `NAME@NODE`."""
        body, node = await read_json_body(request, api.NewAccount), self._member.name
        if is_qualified(body.name):
            node, body.name = await self._homes.of_account(body.name)
            name, home = split_account(body.name)
            if home:
                raise home_down_error(f"account {name!r}", home)
        opened = await self._apply(node, read_account(body), requests.open_account(body))
        return json_response(opened, 201)

    async def fund_account(self, request: Request) -> Response:
        """Funds an account from the `default` account of its home node."""
        body = await read_json_body(request, api.Fund)
        node, name = await self._homes.of_account(request.path_params["name"])
        operation = read_funding(body, name, is_account=True)
        assert body.energy is not None  # `read_funding` requires it for an account.
        return json_response(
            await self._apply(node, operation, requests.fund_account(name, body.energy))
        )

    async def limit_account(self, request: Request) -> Response:
        """Sets or removes an account's daily limit on its home node."""
        name: str = request.path_params["name"]
        async with naming_silent_holders(self._member, partial(rest_of_account, name)):
            return await self._limit(request, *await self._homes.of_account(name))

    async def _serve_limit(self, request: Request) -> Response:
        return await self._limit(request, self._member.name, request.path_params["name"])

    async def _limit(self, request: Request, node: str, name: str) -> Response:
        body = await read_json_body(request, api.AccountLimit)
        operation = messages.LimitAccount(name, read_daily_limit(body.spend_max))
        limited = await self._apply(node, operation, requests.limit_account(name, body.spend_max))
        if node == self._member.name:
            account, home = split_account(name)
            is_limited = operation.daily_microusd is not None
            _announce_limit(self._member, home or node, account, is_limited=is_limited)
        return json_response(limited)

    async def close_account(self, request: Request) -> Response:
        node, name = await self._homes.of_account(request.path_params["name"])
        return json_response(
            await self._apply(node, messages.CloseAccount(name), requests.close_account(name))
        )

    async def grants(self, _request: Request) -> Response:
        """Lists the grants of all reachable nodes."""
        local = (await self._engine.request(messages.ListGrants(), messages.GrantList)).grants
        remote = await self._homes.query(f"{api.API}/grants", list[api.Grant])
        listed = {self._member.name: local, **remote}
        holder_of = self._member.reconciler.holder_of
        current = (node for node in listed if holder_of(node) == node)  # An adopter's are newer.
        return json_response([replace(g, node=node) for node in current for g in listed[node]])

    async def make_grant(self, request: Request) -> Response:
        """Issues a grant on the home node of the account that funds it."""
        body = await read_json_body(request, api.NewGrant)
        node, body.account = await self._homes.of_account(body.account)
        if node == self._member.name:
            made = (await self._engine.request(read_grant_terms(body), messages.GrantMade)).made
        else:
            made = await self._forward(node, "the account", requests.make_grant(body))
        self._homes.remember(made.grant.id, node)
        return json_response(replace(made, grant=replace(made.grant, node=node)), 201)

    async def revoke_grant(self, request: Request) -> Response:
        text = (await read_json_body(request, api.Revocation)).grant
        change = partial(self._change_grant, messages.Revoke(text), requests.revoke_grant(text))
        holders = account_holders(self._member)
        async with naming_silent_holders(self._member, partial(rest_of_grant, text)):
            try:
                return await change()
            except NodeError as error:
                if error.code != "MX2031" or holders <= account_holders(self._member):
                    raise
            return await change()  # Another node took over while the request waited.

    async def limit_grant(self, request: Request) -> Response:
        body = await read_json_body(request, api.GrantLimit)
        return await self._change_grant(read_grant_limit(body), requests.limit_grant(body))

    async def _change_grant(
        self, local: messages.Revoke | messages.LimitGrant, remote: requests.ApiRequest[api.Grant]
    ) -> Response:
        text, node = local.grant, self._member.name
        if match := _GRANT_ID.fullmatch(text):
            node = await self._homes.of_grant(match[1])
        elif len(text) > TOKEN_LENGTH_MAX:
            node = await self._homes.of_token(text)
        if node != self._member.name:
            grant = await self._forward(node, "the grant", remote)
        elif isinstance(local, messages.Revoke):
            grant = await revoke(self._member, self._engine, local)
        else:
            grant = (await self._engine.request(local, messages.GrantList)).grants[0]
        return json_response(replace(grant, node=node))

    async def _apply(
        self, node: str, local: messages.Operation, remote: requests.ApiRequest[api.Account]
    ) -> api.Account:
        """Changes an account on `node`, and returns its status."""
        if node != self._member.name:
            account = await self._forward(node, "the account", remote)
        elif isinstance(local, messages.LimitAccount):
            account = await set_limit(self._member, self._engine, local)
        else:
            account = (await self._engine.request(local, messages.AccountList)).accounts[0]
        return replace(account, name=split_account(account.name).name, node=node)

    async def _forward[T](self, node: str, subject: str, call: requests.ApiRequest[T]) -> T:
        check_not_outdated(self._member.reconciler.membership.ring, node)
        path = call.path.replace("%40", "@")  # The relay does not decode paths.
        try:
            response = await self._member.relay.request(node, call.method, path, call.body)
        except MaxwellError as error:
            if error.code == "MX2031":
                raise home_down_error(subject, node) from error
            raise
        return msgspec.json.decode(response.body, type=call.response_type)


def _announce_limit(member: Member, home: str, account: str, *, is_limited: bool) -> None:
    """Tells the next attempts of an account's commands whether it has a daily limit.

    Modules call no hosted models, so their rows stay as they are.
    """
    for row in member.reconciler.unsettled.values():
        is_affected = (row.home, row.account) == (home, account) and row.folder
        if is_affected and row.has_daily_limit != is_limited:
            member.reconciler.amend(row.name, row.id, partial(replace, has_daily_limit=is_limited))
    member.rows.wake()
