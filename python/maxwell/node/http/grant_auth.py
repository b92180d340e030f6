"""Grant authentication: restricts grant holders to their own processes.

A grant is an energy budget that is reserved for the holder of a token. Unix socket clients own the
node, so they may use a grant to pay for any workload. TCP clients are tenants. They may run only
uploaded or sample modules and VMs, because any other command would share the host's kernel.
"""

from __future__ import annotations

from contextvars import ContextVar
from functools import cache, partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from starlette.datastructures import Headers, MutableHeaders

from maxwell.config.job_names import qualified_name
from maxwell.config.job_options import FILE_KEYS, JOB_OPTIONS
from maxwell.config.job_rules import requests_vm
from maxwell.config.soft_limit import grant_error
from maxwell.errors import ConfigError, GrantError, MaxwellError
from maxwell.node.http.key_cipher import KEY_PATTERN
from maxwell.node.http.responses import error_response
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT, LimitGrant, MakeGrant
from maxwell.records.api.models import API
from maxwell.records.api.state_dir import TOKEN_LENGTH_MAX
from maxwell.units import parse_cost_microusd, parse_duration_ns, parse_energy_uj

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from maxwell.node.rpc.messages import Submit
    from maxwell.records.api.models import GrantLimit, NewGrant, Submission

type GrantRouter = Callable[[str, bool], Awaitable[ASGIApp | None]]
"""Takes a token and whether the client owns this node; returns a proxy, or None if local."""

REQUEST_GRANT: Final[ContextVar[str]] = ContextVar("grant", default="")
"""The grant token of the current request; empty for the owner."""
_GRANT_ID: Final[ContextVar[str]] = ContextVar("grant_id", default="")
OPERATOR_FILES: Final[ContextVar[tuple[str, ...]]] = ContextVar("operator_files", default=())
"""The digests of the files that the owner of another node has sent with the current request.

The cluster's proxy sets it in a task of its own, before the middleware, which must not reset it.
"""
_IS_GRANT_ONLY: Final[ContextVar[bool]] = ContextVar("guest", default=False)
"""Whether a grant is the client's only credential."""
ADOPTED_ISSUERS: Final[list[str]] = []
"""The public keys that signed the grants which this node has taken over."""
_BEARER: Final = "bearer "
_ALLOWED_RESOURCES: Final = ("processes", "uploads", "grants", "vm")
"""API resources open to grant holders. The engine checks ownership within them."""
_GRANTABLE_KEYS: Final = frozenset(option.key for option in JOB_OPTIONS if option.is_grantable)
"""`maxwell.node.services.tenants` applies the operator's limits to their values."""
_TENANT_UMASK: Final = 0o022
"""Replaces the client's umask, which would also apply to host processes."""
_UNMODIFIED_RESPONSES: Final = (
    ["logs"],
    ["directory"],
    ["exec"],
    ["archive"],
    ["files"],
    ["ports"],
)


def grant_of(headers: Headers) -> str:
    """Returns the grant token in the `Authorization` header, or an empty string."""
    text = headers.get("authorization", "")
    token = text[len(_BEARER) :].strip() if text.lower().startswith(_BEARER) else ""
    return token if len(token) > TOKEN_LENGTH_MAX else ""  # A shorter one is the node's own token.


class GrantAuthMiddleware:
    """ASGI middleware that limits what a request may do if it carries a grant token.

    Other requests pass through unchanged. `owner_only` is true if the listener admits only the
    node's owner. In a cluster, `router` forwards requests whose grant was issued by another node.
    """

    def __init__(
        self, app: ASGIApp, *, owner_only: bool, router: GrantRouter | None = None
    ) -> None:
        self._app = app
        self._owner_only = owner_only
        self._router = router

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        text = grant_of(Headers(scope=scope)) if scope["type"] == "http" else ""
        # A request can inherit the context of the previous request on its connection.
        REQUEST_GRANT.set("")
        _GRANT_ID.set("")
        _IS_GRANT_ONLY.set(False)
        app = self._app
        if text:
            try:
                _check_is_not_key(text)
                _check_path(scope["path"])
                remote = self._router and await self._router(text, self._owner_only)
                app = remote or self._authorize(text)
            except MaxwellError as error:
                app = error_response(error)
        await app(scope, receive, send)

    def _authorize(self, text: str) -> ASGIApp:
        """Restricts the current request to a grant, and returns the application to serve it."""
        from maxwell.market.grants.token import read_grant

        # Verify the signature here so that forged tokens cost the engine no time.
        grant = read_grant(text, issuer_key_for(text))
        REQUEST_GRANT.set(text)
        _GRANT_ID.set(grant.id)
        _IS_GRANT_ONLY.set(not self._owner_only)
        return partial(self._serve_unqualified, qualified_name("", grant.id).encode())

    async def _serve_unqualified(
        self, suffix: bytes, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Serves a request and strips the `@GRANT_ID` suffix from job names in the response.

        Job output is not modified.
        """
        is_job_output = False

        async def rewrite(message: Message) -> None:
            nonlocal is_job_output
            if message["type"] == "http.response.start":
                is_output = scope["path"].split("/")[4:5] in _UNMODIFIED_RESPONSES  # After NAME/.
                is_job_output = is_output and message["status"] == HTTPStatus.OK
                del MutableHeaders(scope=message)["content-length"]
            elif not is_job_output:
                message["body"] = message.get("body", b"").replace(suffix, b"")
            await send(message)

        await self._app(scope, receive, rewrite)


def _check_is_not_key(text: str) -> None:
    if KEY_PATTERN.fullmatch(text):
        raise GrantError(
            "a grant's key only permits model calls, whose paths start with /gateway",
            hint="use the base URL that `maxwell grant env` prints, such as …/gateway/openai/v1",
        )


def _check_path(path: str) -> None:
    if "/".join(path.split("/")[:3]) not in (f"{API}/{name}" for name in _ALLOWED_RESOURCES):
        raise GrantError(
            "a grant only permits running and managing its own processes",
            hint="run this as the node's owner, with MAXWELL_GRANT unset",
        )


@cache
def issuer_key() -> str:
    """Returns the public key of this node's grant issuer."""
    from maxwell.market.grants.token import node_grant_issuer

    return node_grant_issuer().name


def issuer_key_for(token: str) -> str:
    """Returns the public key with which this node verifies a token."""
    from maxwell.market.grants.token import trusted_issuer

    return trusted_issuer(token, issuer_key(), ADOPTED_ISSUERS)


def request_grant_id() -> str:
    """Returns the ID of the current request's root grant; empty if it has none."""
    return _GRANT_ID.get()


def is_tenant() -> bool:
    """Returns whether a grant is the only credential of the current request."""
    return _IS_GRANT_ONLY.get()


def is_operator_with_grant() -> bool:
    return bool(REQUEST_GRANT.get()) and not _IS_GRANT_ONLY.get()


def check_submission(body: Submission) -> None:
    """Rejects a submission that needs host resources if the client's only credential is a grant.

    Raises `ConfigError` (MX1009).
    """
    if not _IS_GRANT_ONLY.get():
        return
    hint = "upload a Wasm module, run a command with --vm, or ask the node's owner to submit it"
    process = body.process
    if process is None or process.get("account", DEFAULT_ACCOUNT) != DEFAULT_ACCOUNT:
        raise ConfigError(
            "a submission with a grant must have exactly one process and no account",
            code="MX1009",
            hint=hint,
        )
    if process.get("soft_limit"):
        raise grant_error()
    forbidden = sorted(process.keys() - _GRANTABLE_KEYS - {"preload"})
    if "gpus" in process:
        forbidden = ["gpus"]
        hint = "a grant's jobs cannot use GPUs; ask the node's owner to submit it"
    elif process.get("preload"):
        forbidden = ["preload"]
        hint = "omit --preload, or ask the node's owner to submit the batch"
    elif "command" in process and not requests_vm(process):
        forbidden = ["command"]  # The other settings would only obscure the cause.
    elif "command" in process:
        fields = {"inputs": body.inputs, "masked_files": body.masked_files, "carry": body.carry}
        forbidden += [name for name, value in fields.items() if value]
        hint = "a grant's VM runs on the issuing node, and can use only the files that you upload"
    if forbidden:
        raise ConfigError(
            f"settings not permitted when authenticating with a grant: {', '.join(forbidden)}",
            code="MX1009",
            hint=hint,
        )
    for key in FILE_KEYS:
        name = process.get(key)
        is_sample = key == "module" and str(name).startswith("samples:")
        if name is not None and str(name) not in body.files and not is_sample:
            raise ConfigError(
                f"{key} must be an uploaded file when authenticating with a grant",
                code="MX1009",
                hint=hint,
            )


def restrict_tenant(operation: Submit) -> Submit:
    """Isolates a tenant's VM from the node's environment. Other submissions are unchanged."""
    if not _IS_GRANT_ONLY.get():
        return operation
    processes = tuple(
        replace(p, is_tenant=True, env_only=True, env=(), guest_env=p.env, umask=_TENANT_UMASK)
        if p.command
        else p
        for p in operation.processes
    )
    assert all(p.vm for p in processes if p.command), "BUG: a tenant's command requires a VM"
    return replace(operation, processes=processes)


def _read_limits(body: NewGrant | GrantLimit) -> tuple[int | None, int | None]:
    """Returns a grant's limits in microjoules and microdollars, of which it needs at least one."""
    energy, cost = body.energy, body.spend_max
    if energy is None and cost is None:
        raise ConfigError(
            "missing limit: set spend_max, energy or both",
            code="MX1003",
            hint="add a limit such as --spend-max 5USD",
        )
    return (
        None if energy is None else parse_energy_uj(energy, what="energy"),
        None if cost is None else parse_cost_microusd(cost, what="spend_max"),
    )


def read_grant_limit(body: GrantLimit) -> LimitGrant:
    """Validates a grant's new limits; raises `ConfigError` (MX1003 to MX1006) if invalid."""
    return LimitGrant(body.grant, *_read_limits(body))


def read_grant_terms(body: NewGrant) -> MakeGrant:
    """Validates a new grant; raises `ConfigError` (MX1004 to MX1006) if invalid."""
    from maxwell.config.table_reader import NAME_PATTERN
    from maxwell.market.grants.token import read_modules

    energy_uj, cost_microusd = _read_limits(body)
    lasts_s = parse_duration_ns(body.expires, what="expires") // 1_000_000_000
    if energy_uj == 0 or not lasts_s:
        raise ConfigError(
            "energy: must be greater than zero"
            if energy_uj == 0
            else "expires: must be at least 1 s",
            code="MX1006",
            hint='use an energy such as "50 J" and an expiry such as "7 d"',
        )
    if NAME_PATTERN.fullmatch(body.holder) is None:
        raise ConfigError(
            f"holder: invalid name {body.holder[:80]!r}",
            code="MX1006",
            hint="use 1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit",
        )
    return MakeGrant(
        energy_uj=energy_uj,
        holder=body.holder,
        account=body.account,
        lasts_s=lasts_s,
        cost_microusd=cost_microusd,
        modules=read_modules(body.modules),
    )
