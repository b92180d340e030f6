"""Limits the model calls of the current process: `maxwell.spend_limit()`.

A block creates a *grant*, which is a token with a dollar limit, on some node. It then points this
process's provider variables at that node's gateway. A nested block narrows the enclosing grant.

The environment belongs to the whole process, so all open blocks must nest in one chain, `_blocks`.
Each has an `ExitStack`, which on exit restores the variables, waits for calls in flight, keeps the
bill, revokes the grant, and stops the node if it is a private one that the block started.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import warnings
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.client.grant_env import fetch_env, missing_providers
from maxwell.client.process_routing import routed, uncounted
from maxwell.client.sync import SyncNode
from maxwell.client.temporary_node import LocalNode
from maxwell.config.discounts import parse_discounts
from maxwell.config.soft_limit import grant_error
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.errors import ConfigError, GrantError, MaxwellError, NodeError
from maxwell.gateway.shared import environment
from maxwell.market.grants.token import Terms, narrow, read_grant
from maxwell.records.api.models import NewGrant
from maxwell.records.api.node_address import Address, find_node
from maxwell.records.api.state_dir import NODE_VARIABLE
from maxwell.records.bill_groups import CONVERSATION, BillGroup, by_cost, split_bill
from maxwell.records.model_bill import total
from maxwell.units import parse_cost_microusd
from maxwell.util.watchdog import Watchdog

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from maxwell.records.call_list import ModelCall

_SETTLE_TIMEOUT_S: Final = 60
_POLL_INTERVAL_S: Final = 0.1


class Bill(NamedTuple):
    """The model calls of a `spend_limit` block, including those of nested blocks."""

    cost_microusd: int
    calls: list[ModelCall]
    conversations: list[BillGroup]
    """Each has a `name` and a `cost_microusd`; the costliest is first."""


class SpendLimit:
    """The value of a `spend_limit` block.

    Attributes:
        name: the name that `maxwell why` and `maxwell calls` take.
        variables: the environment variables that the block has set.
    """

    def __init__(self, address: Address, options: dict[str, str | None]) -> None:
        self._address, self._options = address, options
        with SyncNode(address) as holder:
            reply = fetch_env(holder, options, _warn)
        self.name, self.variables = reply.name, reply.variables
        self._nested: list[SpendLimit] = []
        self._final: Bill | MaxwellError | None = None  # `_settle` sets it when the block ends.

    def bill(self) -> Bill:
        """Returns the bill so far, or the final one after the block."""
        if isinstance(self._final, MaxwellError):
            raise self._final
        if self._final is not None:
            return self._final
        with SyncNode(self._address) as holder:
            job = holder.process(self.name)
            try:
                models, calls = job.info().models, list(job.calls())
            except MaxwellError as error:
                if error.code != "MX2002":  # "Not found" only means that there has been no call.
                    raise
                models, calls = (), []
        groups = split_bill(calls, CONVERSATION, total(models))
        for inner in self._nested:
            bill = inner.bill()
            calls += bill.calls
            groups += [replace(g, name=f"{inner.name}/{g.name}") for g in bill.conversations]
        return Bill(sum(group.cost_microusd for group in groups), calls, by_cost(groups))

    def _settle(self, kind: type[BaseException] | None, *_: object) -> None:
        """Waits for calls in flight, which are already paid for, and keeps the bill."""
        deadline_s = time.monotonic() + (0 if kind is KeyboardInterrupt else _SETTLE_TIMEOUT_S)
        try:
            bill = self.bill()
            while any(call.unfinished for call in bill.calls) and time.monotonic() < deadline_s:
                time.sleep(_POLL_INTERVAL_S)
                bill = self.bill()
            self._final = bill
        except MaxwellError as error:
            self._final = error


# pyright: reportPrivateUsage=false
_lock: Final = threading.RLock()
_blocks: Final[list[tuple[SpendLimit, ExitStack]]] = []
"""The open blocks of the process, innermost last. `_enclosing` has those of this thread or task."""
_enclosing: Final = ContextVar[tuple[SpendLimit, ...]]("spend_limits", default=())


@contextmanager
def spend_limit(
    spend_max: str | None = None,
    *,
    grant: str | None = None,
    node: str | os.PathLike[str] | None = None,
    conversation_spend_max: str | None = None,
    on_loop: str | None = None,
    soft_limit: bool = False,
    discount: str | Sequence[str] = (),
) -> Generator[SpendLimit]:
    """Limits the model clients that this process and its children create in a `with` block.

    Args:
        spend_max: the limit, such as `0.50 USD`; optional with a grant.
        grant: the token that pays; defaults to the enclosing block's, then `MAXWELL_GRANT`.
        node: defaults to `MAXWELL_NODE`, then the user's running node, then a private one.
        conversation_spend_max: the limit of each conversation.
        on_loop: `warn`, `refuse` or `ignore`.
        soft_limit: must be false, because a block spends a grant, whose limit is never soft.
        discount: `cache`, `flex` or both, as for `maxwell.run`.

    Raises:
        ConfigError: there is no limit, the node lacks one of this process's providers, or another
            thread or task is in such a block.
    """
    if soft_limit:
        raise grant_error("a spend_limit block spends a grant; use `maxwell run --soft-limit`")
    given = {"conversation_spend_max": conversation_spend_max, "on_loop": on_loop}
    given["discount"] = ",".join(parse_discounts(discount or ())) or None
    options: dict[str, str | None] = {k: v for k, v in given.items() if v is not None}
    pid = os.getpid()
    with ExitStack() as stack:
        with _lock:
            if _blocks and _blocks[-1][0] not in _enclosing.get():
                raise ConfigError(
                    "another thread or task is in a spend_limit block, which covers the process",
                    hint="use one block around all of them, with conversation_spend_max",
                )
            if _blocks and grant is None and node is None:
                outer = _blocks[-1][0]
                limit = _open(stack, outer._address, spend_max, outer._options | options)
                outer._nested.append(limit)
            else:
                limit = _open_outermost(stack, node, grant, spend_max, options)
            stack.push(limit._settle)
            stack.enter_context(routed(limit.variables))
            if _blocks:
                # The enclosing block's exit closes ours too, in case an asyncio task is still here.
                _blocks[-1][1].push(stack)
            _blocks.append((limit, stack))
            stack.callback(_blocks.pop)
            _enclosing.set(tuple(block for block, _ in _blocks))
        for text in (known := uncounted(limit.variables)):
            _warn(text)
        try:
            yield limit
        finally:
            if os.getpid() != pid:  # A forked child leaves the key and the node to its parent.
                stack.pop_all()
            for text in uncounted(limit.variables):
                if text not in known:
                    _warn(text)


def _open_outermost(
    stack: ExitStack,
    node: str | os.PathLike[str] | None,
    grant: str | None,
    spend_max: str | None,
    options: dict[str, str | None],
) -> SpendLimit:
    """Uses the node that the caller has selected, else the user's own, else a private one."""
    address = find_node(node, grant=grant)
    if spend_max is None and not address.grant:
        raise ConfigError("missing limit", code="MX1003", hint="pass spend_max or a grant")
    # In a job, a private node forwards to the job's gateway, so that the job's limit still holds.
    is_in_job = environment.GATEWAY_VARIABLE in os.environ and environment.is_set_up(os.environ)
    is_selected = not is_in_job and (address.grant or os.environ.get(NODE_VARIABLE))
    if node or grant or is_selected or spend_max is None:
        return _open(stack, address, spend_max, options)
    if not is_in_job:  # Nothing selects a node, so try the user's own before a private one.
        try:
            return _open(stack, address, spend_max, options)
        except MaxwellError as error:
            if error.code not in {"MX2001", "MX1050"}:  # It is not running, or lacks a key.
                raise
            stack.close()  # Revokes the grant of the failed attempt. The stack stays usable.
            if error.code != "MX2001":
                _warn(f"using a private node: {error.message}")
    if not environment.is_set_up(os.environ):
        hint = "set a key such as OPENAI_API_KEY before the block"
        raise ConfigError("no model provider is set up", code="MX1050", hint=hint)
    return _open(stack, stack.enter_context(LocalNode(["--cells=1"])).address, spend_max, options)


def _open(
    stack: ExitStack, address: Address, spend_max: str | None, options: dict[str, str | None]
) -> SpendLimit:
    """Creates a grant or sub-grant that ends with `stack`, and gets its key."""
    cost = None if spend_max is None else parse_cost_microusd(spend_max, what="spend_max")
    client = stack.enter_context(SyncNode(address))
    if address.grant:
        expires_s = read_grant(address.grant).expires_s
        token = narrow(address.grant, Terms(cost_microusd=cost, expires_s=expires_s))
    else:
        holder = f"python-{os.getpid()}"
        made = client.make_grant(NewGrant(holder=holder, expires="365 d", spend_max=spend_max))
        token = made.token
        revoke = [sys.executable, "-m", "maxwell", "grant", "revoke", made.grant.id]
        environ = environment.without_keys(child_environment())
        environ[NODE_VARIABLE] = address.socket or address.full_url
        stack.callback(Watchdog(revoke, environ).dismiss)  # It revokes if this process dies.
    stack.callback(_revoke, client, token)
    limit = SpendLimit(address._replace(grant=token), options)
    if missing := missing_providers(limit.variables):
        raise ConfigError(
            f"the node at {address} has no key for {missing}, so it cannot count those calls",
            code="MX1050",
            hint=f"give it the key, unset yours, or list them in {environment.SKIP_VARIABLE}",
        )
    return limit


def _revoke(client: SyncNode, token: str) -> None:
    try:
        client.revoke_grant(token)
    except NodeError as error:
        _warn(f"failed to revoke the block's key: {error.message}")
    except GrantError:
        pass  # The grant has already ended.


def _warn(text: str) -> None:
    # Without a registry, a notebook cell that runs again gets the warning again.
    warnings.warn_explicit(text, RuntimeWarning, "maxwell.spend_limit", 1)
