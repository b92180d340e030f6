"""Serves the control requests for sandboxes: create, list, connect, time out, pause and kill."""

from __future__ import annotations

import asyncio
import re
from datetime import datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, unquote

import msgspec
from starlette.responses import Response

from maxwell.node.e2b.bodies import read_integer, read_json, timestamp
from maxwell.node.e2b.creation import TIMEOUT_S, NewSandbox, Seconds, kill_sandbox
from maxwell.node.e2b.errors import E2bError, invalid, unsupported
from maxwell.node.e2b.guest_commands import run_command
from maxwell.node.e2b.network import NetworkRules, read_rules
from maxwell.node.e2b.restarts import ensure_running
from maxwell.node.e2b.sandbox import find_sandbox, list_sandboxes
from maxwell.node.http.responses import json_response
from maxwell.records.api import models as api
from maxwell.records.api.exec_models import ExecRequest
from maxwell.runtimes.outbound.egress_rules import ALL_TRAFFIC
from maxwell.util.ip_classification import parse_ip

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request

    from maxwell.node.e2b.builds import Builds
    from maxwell.node.e2b.callers import Caller
    from maxwell.node.e2b.creation import SandboxFactory
    from maxwell.node.e2b.sandbox import Sandbox
    from maxwell.node.e2b.template_store import TemplateStore
    from maxwell.util.clock import Clock

    ControlRoute = tuple[str, str, Callable[[Request, Caller], Awaitable[Response]]]

ENVD_VERSION: Final = "0.6.4"
"""The version of E2B's guest daemon whose features the endpoint has. SDKs check it."""
PAGE_MAX: Final = 100
_NO_MEMORY: Final = "a pause or resumption without memory (keep_memory=False)"
# Prints the CPU time and the uptime, twice; memory and file cache; the disk's block size, blocks
# and free blocks. `sample_metrics` reads these nine numbers.
_METRICS_SCRIPT: Final = (
    "cd /sys/fs/cgroup/command && cpu() { read _ used < cpu.stat; read up _ < /proc/uptime; "
    "echo $used ${up%.*}${up#*.}; } && cpu && sleep 0.25 && cpu && cat memory.current && "
    "sed -n 's/^file //p' memory.stat && stat -f -c '%S %b %f' /"
)
_METRICS_COUNT: Final = 9


class _Timeout(msgspec.Struct, frozen=True):
    timeout: Seconds


class _Refresh(msgspec.Struct, frozen=True):
    duration: Seconds = 15


class _Pause(msgspec.Struct, frozen=True):
    memory: bool | None = None


class _Connect(msgspec.Struct, frozen=True, rename="camel"):
    timeout: Seconds | None = None
    memory: bool | None = None
    memory_mb: int | None = msgspec.field(default=None, name="memoryMB")
    cpu_count: int | None = None


class SandboxControl:
    """The handlers of `/sandboxes`."""

    def __init__(
        self,
        factory: SandboxFactory,
        templates: TemplateStore,
        builds: Builds,
        clock: Clock,
    ) -> None:
        self._factory, self._templates, self._builds = factory, templates, builds
        self._clock = clock
        self.routes: Final[list[ControlRoute]] = [
            ("POST", "/sandboxes", self._create),
            ("POST", "/v2/sandboxes", self._create),
            ("GET", "/sandboxes", self._list),
            ("GET", "/v2/sandboxes", self._list),
            ("GET", "/sandboxes/{id}", self._describe),
            ("DELETE", "/sandboxes/{id}", self._kill),
            ("GET", "/sandboxes/{id}/metrics", self._metrics),
            ("PUT", "/sandboxes/{id}/network", self._update_network),
            ("POST", "/sandboxes/{id}/timeout", self._set_timeout),
            ("POST", "/sandboxes/{id}/refreshes", self._refresh),
            ("POST", "/sandboxes/{id}/pause", self._pause),
            ("POST", "/sandboxes/{id}/resume", self._connect),
            ("POST", "/sandboxes/{id}/connect", self._connect),
            ("POST", "/v2/sandboxes/{id}/connect", self._connect),
        ]

    async def _create(self, request: Request, caller: Caller) -> Response:
        body = await read_json(request, NewSandbox)
        await caller.require_active_grant()
        await self._builds.restore_briefly(body.template_id, caller)
        template = await self._templates.find(body.template_id, caller.grant_id)
        retry_key = request.headers.get("idempotency-key", "")
        retry_key = retry_key and f"{request.headers['x-api-key']} {retry_key}"
        departure = asyncio.ensure_future(request.receive())  # Only a disconnect follows the body.
        try:
            with self._templates.leases.redeem(caller, template.digest):
                sandbox = await self._factory.create(caller, body, template, retry_key, departure)
        finally:
            departure.cancel()
        return json_response(_connection(sandbox, request), HTTPStatus.CREATED)

    async def _list(self, request: Request, caller: Caller) -> Response:
        query = request.query_params
        is_paged = request.scope["path"].startswith("/v2/")
        states = {state for text in query.getlist("state") for state in text.split(",")}
        states = states or ({"running", "paused"} if is_paged else {"running"})
        metadata = {unquote(k): unquote(v) for k, v in parse_qsl(query.get("metadata", ""), True)}
        after_ms, template = _read_time(query.get("startedAfter")), query.get("template")
        found = [
            sandbox
            for sandbox in await list_sandboxes(caller.node)
            if caller.lists(sandbox, by_metadata=bool(metadata))
            and _state(sandbox) in states
            and metadata.items() <= sandbox.record.metadata.items()
            and sandbox.record.started_unix_ms >= after_ms
            and template in {None, sandbox.record.template}
        ]
        is_descending = query.get("order") != "asc"
        found.sort(key=_position, reverse=is_descending)
        if last := query.get("nextToken"):
            found = [
                s for s in found if (_position(s) < last if is_descending else _position(s) > last)
            ]
        limit = min(read_integer(query.get("limit"), "limit") or PAGE_MAX, PAGE_MAX)
        page = found[:limit] if is_paged else found
        response = json_response([_summary(sandbox) for sandbox in page])
        if len(page) < len(found):
            response.headers["x-next-token"] = _position(page[-1])
        return response

    async def _describe(self, request: Request, caller: Caller) -> Response:
        sandbox = await _find(request, caller)
        record, settings = sandbox.record, sandbox.settings
        allowed, denied = settings.network.allow_out, settings.network.deny_out
        is_open = "*" in settings.allow_hosts and {ALL_TRAFFIC, "*"}.isdisjoint(denied)
        if not (denied or is_open):  # E2B states an allowlist as exceptions to denying everything.
            allowed, denied = [re.sub(r":\d+$", "", h) for h in settings.allow_hosts], [ALL_TRAFFIC]
        network = {
            "allowOut": allowed,
            "denyOut": denied,
            "allowPublicTraffic": not record.is_private,
        }
        details = {
            "allowInternetAccess": is_open,
            "network": network
            | ({"maskRequestHost": record.request_host} if record.request_host else {}),
            "lifecycle": {"autoResume": record.auto_resume, "onTimeout": settings.on_timeout},
        }
        return json_response(_summary(sandbox) | _connection(sandbox, request) | details)

    async def _kill(self, request: Request, caller: Caller) -> Response:
        await kill_sandbox(await _find(request, caller))
        return Response(status_code=HTTPStatus.NO_CONTENT)

    async def _metrics(self, request: Request, caller: Caller) -> Response:
        """Returns one current sample, because the node keeps no history of a guest's view."""
        sandbox, now_s = await _find(request, caller), int(self._clock.wall_s())
        start_s = read_integer(request.query_params.get("start"), "start")
        end_s = read_integer(request.query_params.get("end"), "end", now_s)
        if sandbox.is_paused or not start_s - 1 <= now_s <= end_s + 5:
            return json_response([])
        return json_response([await sample_metrics(sandbox, now_s)])

    async def _update_network(self, request: Request, caller: Caller) -> Response:
        rules = await read_json(request, NetworkRules)
        sandbox = await _find(request, caller)
        if rules.allow_internet_access and not sandbox.settings.allow_hosts:
            raise unsupported(
                "internet access", "see `maxwell up --tenant-host` or `run --allow-host`"
            )
        body = read_rules(rules, sandbox.settings.allow_hosts)
        await sandbox.node.ask(api.Process, "POST", f"{sandbox.path}/network", body)
        return Response(status_code=HTTPStatus.NO_CONTENT)

    async def _set_timeout(self, request: Request, caller: Caller) -> Response:
        body = await read_json(request, _Timeout)
        await (await _find(request, caller)).restart_timeout(body.timeout)
        return Response(status_code=HTTPStatus.NO_CONTENT)

    async def _refresh(self, request: Request, caller: Caller) -> Response:
        body = await read_json(request, _Refresh)
        await self._extend(await _find(request, caller), body.duration)
        return Response(status_code=HTTPStatus.NO_CONTENT)

    async def _pause(self, request: Request, caller: Caller) -> Response:
        if (await read_json(request, _Pause)).memory is False:
            raise unsupported(_NO_MEMORY)
        sandbox = await _find(request, caller)
        await sandbox.node.ask(api.Process, "POST", f"{sandbox.path}/pause")
        if sandbox.is_paused:  # This is its state from before the request.
            raise E2bError(HTTPStatus.CONFLICT, f"sandbox {sandbox.id} is already paused")
        return Response(status_code=HTTPStatus.NO_CONTENT)

    async def _connect(self, request: Request, caller: Caller) -> Response:
        body = await read_json(request, _Connect)
        if body.memory is False:
            raise unsupported(_NO_MEMORY)
        sandbox = await _find(request, caller)
        memory_mib, cores = sandbox.settings.memory_max_bytes >> 20, sandbox.settings.cores
        if (body.memory_mb or memory_mib, body.cpu_count or cores) != (memory_mib, cores):
            raise unsupported("resizing a sandbox")
        timeout_s = TIMEOUT_S if body.timeout is None else body.timeout
        if sandbox.is_paused:
            await sandbox.restart_timeout(timeout_s)
        else:
            await self._extend(sandbox, timeout_s)
        await ensure_running(sandbox)
        status = HTTPStatus.CREATED if sandbox.is_paused else HTTPStatus.OK
        return json_response(_connection(sandbox, request), status)

    async def _extend(self, sandbox: Sandbox, timeout_s: int) -> None:
        if (self._clock.wall_s() + timeout_s) * 1_000 > sandbox.settings.expires_unix_ms:
            await sandbox.restart_timeout(timeout_s)


async def _find(request: Request, caller: Caller) -> Sandbox:
    return await find_sandbox(caller.node, request.path_params["id"])


def _read_time(text: str | None) -> int:
    try:
        return round(datetime.fromisoformat(text).timestamp() * 1_000) if text else 0
    except ValueError, OverflowError:
        raise invalid(f"startedAfter: invalid time {str(text)[:40]!r}") from None


def _position(sandbox: Sandbox) -> str:
    return f"{sandbox.record.started_unix_ms:015}-{sandbox.id}"


def _state(sandbox: Sandbox) -> str:
    return "paused" if sandbox.is_paused else "running"


def _identity(sandbox: Sandbox) -> dict[str, object]:
    return {
        "sandboxID": sandbox.id,
        "templateID": sandbox.record.template,
        "alias": sandbox.record.template,
        "clientID": sandbox.job.node or "maxwell",
        "envdVersion": ENVD_VERSION,
        "cpuCount": sandbox.settings.cores,
        "memoryMB": sandbox.settings.memory_max_bytes >> 20,
    }


def _summary(sandbox: Sandbox) -> dict[str, object]:
    restarts = {"maxwell.restarts": str(sandbox.job.restarts)} if sandbox.job.restarts else {}
    return _identity(sandbox) | {
        "startedAt": timestamp(sandbox.record.started_unix_ms),
        "endAt": timestamp(sandbox.settings.expires_unix_ms),
        "diskSizeMB": sandbox.settings.disk_max_bytes >> 20,
        "state": _state(sandbox),
        "metadata": sandbox.record.metadata | restarts,
        "pausedRetentionSeconds": None,
        "expiresAt": None,
    }


def _connection(sandbox: Sandbox, request: Request) -> dict[str, object]:
    return _identity(sandbox) | {
        "envdAccessToken": sandbox.record.token,
        "trafficAccessToken": sandbox.traffic_token,
        "domain": port_domain(request.headers.get("host", "localhost")),
    }


def port_domain(host: str) -> str:
    """Returns the domain below which the client that used `host` reaches the ports of sandboxes.

    >>> port_domain("127.0.0.1:9000"), port_domain("api.e2b.example")
    ('localhost:9000', 'e2b.example')
    """
    name, port = (host, "") if host.endswith("]") or ":" not in host else host.rsplit(":", 1)
    if (address := parse_ip(name.strip("[]"))) is not None and address.is_loopback:
        name = "localhost"
    return name.removeprefix("api.") + (port and f":{port}")


async def sample_metrics(sandbox: Sandbox, now_s: int) -> dict[str, object]:
    """Returns one of E2B's metric records; raises `E2bError`."""
    request = ExecRequest(command=["/bin/sh", "-c", _METRICS_SCRIPT], timeout_ms=30_000)
    outcome = await run_command(sandbox, request)
    numbers = [int(text) for text in re.findall(r"\d{1,18}", outcome.output)]
    if outcome.exit_code or len(numbers) != _METRICS_COUNT:
        message = f"failed to read the sandbox's metrics: {outcome.output[:200]}"
        raise E2bError(HTTPStatus.INTERNAL_SERVER_ERROR, message)
    first_us, first_cs, last_us, last_cs, memory, cache, block_bytes, blocks, free = numbers
    capacity_us = max(1, last_cs - first_cs) * 10_000 * sandbox.settings.cores
    return {
        "timestamp": timestamp(now_s * 1_000),
        "timestampUnix": now_s,
        "cpuCount": sandbox.settings.cores,
        "cpuUsedPct": min(100.0, round(100 * (last_us - first_us) / capacity_us, 1)),
        "memUsed": memory - cache,
        "memCache": cache,
        "memTotal": sandbox.settings.memory_max_bytes,
        "diskUsed": (blocks - free) * block_bytes,
        "diskTotal": blocks * block_bytes,
    }
