"""Validates the requests that create a sandbox or change its timeout or network."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.job_rules import requests_vm
from maxwell.config.sandbox import ALLOW_HOSTS_MAX
from maxwell.config.schema import SandboxConfig
from maxwell.errors import ConfigError
from maxwell.node.rpc.messages import SetNetwork, SetTimeout
from maxwell.runtimes.outbound.egress_rules import parse_rule
from maxwell.units import NS_PER_S, parse_duration_ns

if TYPE_CHECKING:
    from maxwell.node.rpc.messages import Submit
    from maxwell.records.api.models import Network, Submission, Timeout

LABEL_BYTES_MAX: Final = 16 << 10
TIMEOUT_S_MAX: Final = 365 * 86_400
_UMASK: Final = 0o022
_NO_INTERNET: Final = (
    "its client asked for internet access, but a sandbox reaches only the hosts of "
    "`maxwell up --tenant-host` or `maxwell run --allow-host`"
)
_EXCLUDED_KEYS: Final = (
    *("folder", "dirs", "exclude", "env_file", "model_servers"),
    *("count", "restart", "deadline", "soft_limit"),
)


def check_sandbox_submission(body: Submission) -> None:
    """Rejects the settings that a sandbox cannot have; raises `ConfigError` (MX1006, MX1009)."""
    if body.sandbox is None:
        return
    process = body.process or {}
    if not requests_vm(process):
        raise ConfigError("sandbox: requires a process with vm = true", code="MX1009")
    fields = {"carry": body.carry, "directory": body.directory, "tasks": body.tasks}
    used = [key for key in _EXCLUDED_KEYS if key in process]
    if used := used + [name for name, value in fields.items() if value]:
        raise ConfigError(f"sandbox: cannot be used with {', '.join(used)}", code="MX1009")
    size = sum(len(text.encode()) + 3 for pair in body.sandbox.labels.items() for text in pair)
    if size > LABEL_BYTES_MAX:
        raise ConfigError(f"labels: larger than {LABEL_BYTES_MAX >> 10} KiB", code="MX1006")
    _timeout_ns(body.sandbox.timeout)
    read_network(body.sandbox.network, "")


def as_sandbox(operation: Submit, body: Submission) -> Submit:
    """Applies `Submission.sandbox`. The variables then apply in the guest alone."""
    if body.sandbox is None:
        return operation
    (process,) = operation.processes
    process = replace(
        process,
        sandbox=SandboxConfig(
            labels=body.sandbox.labels,
            allow_out=body.sandbox.network.allow_out,
            deny_out=body.sandbox.network.deny_out,
            timeout_ns=_timeout_ns(body.sandbox.timeout),
            owner=body.sandbox.owner,
            stays=body.sandbox.stays and bool(body.sandbox.owner),
        ),
        folder=Path("/"),
        umask=_UMASK,
        env_only=True,
        env=(),
        guest_env=process.guest_env + process.env,
    )
    lacks_internet = body.sandbox.wants_internet and "*" not in process.allow_hosts
    warnings = (_NO_INTERNET,) if lacks_internet else ()
    return replace(operation, processes=(process,), warnings=operation.warnings + warnings)


def read_timeout(body: Timeout, name: str) -> SetTimeout:
    """Validates a new timeout; raises `ConfigError` (MX1005, MX1006) if invalid."""
    return SetTimeout(name, _timeout_ns(body.timeout), body.on_timeout)


def read_network(body: Network, name: str) -> SetNetwork:
    """Validates network rules; raises `ConfigError` (MX1006) if invalid."""
    if len(rules := body.allow_out + body.deny_out) > 2 * ALLOW_HOSTS_MAX:
        raise ConfigError(f"network: more than {2 * ALLOW_HOSTS_MAX} rules", code="MX1006")
    try:
        for rule in rules:
            parse_rule(rule)
    except ValueError as error:
        raise ConfigError(f"network: {error}", code="MX1006") from None
    return SetNetwork(name, body.allow_out, body.deny_out)


def _timeout_ns(text: str) -> int:
    if (timeout_ns := parse_duration_ns(text, what="timeout")) > TIMEOUT_S_MAX * NS_PER_S:
        raise ConfigError(f"timeout: longer than {TIMEOUT_S_MAX // 86_400} days", code="MX1006")
    return timeout_ns
