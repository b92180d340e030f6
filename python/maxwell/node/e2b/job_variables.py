"""Gives each job its own key for the endpoint, and an isolated job a route to it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.engine.drivers.process.launch_setup import command_environment
from maxwell.gateway.shared.environment import proxy_exemption
from maxwell.node.e2b.keys import JobKey, issue_job_key, open_job_key, open_key
from maxwell.util.host_port import parse_allowlist

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.api.auth_token import ReloadingToken


def with_sandbox_access(
    url: str,
    token: ReloadingToken,
    entry: ProcessEntry,
    config: ProcessConfig,
    *,
    is_private: bool = False,
) -> ProcessConfig:
    """Implements `Launch.extend_config` for the endpoint at `url`.

    A job whose variables point to another service keeps them, except on the private node of
    `maxwell run --sandboxes`. They count as this node's if it can open the key, or has the URL.
    """
    if config.sandbox or (config.is_tenant and not config.tenant_grant):
        return config
    given = dict(config.env + config.guest_env) if config.confine else command_environment(config)
    key, address = given.get("E2B_API_KEY", ""), given.get("E2B_API_URL", "").rstrip("/")
    parent, grant = open_job_key(str(token), key), open_key(str(token), key)
    if grant is not None and bool(grant) != config.is_tenant:
        return config  # The key names another payer.
    # A carried job may have the variables of its home node, whose key only that node can open.
    is_home = bool(config.home_account) and address == given.get("E2B_SANDBOX_URL")
    is_ours = is_private or parent or grant is not None or address == url or is_home
    if not is_ours and (key or address or given.get("E2B_DOMAIN") or given.get("E2B_SANDBOX_URL")):
        return config
    is_trusted = not config.confine or grant is not None or bool(parent and parent.is_trusted)
    key = issue_job_key(
        str(token), JobKey(entry.name, entry.job.registered_s, config.tenant_grant, is_trusted)
    )
    variables = {"E2B_API_KEY": key, "E2B_API_URL": url, "E2B_SANDBOX_URL": url}
    route = (url.partition("://")[2],) if config.confine else ()
    try:
        parse_allowlist(route)
    except ValueError:  # A privileged port of the loopback address cannot be forwarded.
        return config
    variables |= {} if config.confine else proxy_exemption(given)
    return replace(
        config,
        env=tuple((dict(config.env) | variables).items()),
        guest_env=tuple(pair for pair in config.guest_env if pair[0] not in variables),
        allow_hosts=config.allow_hosts + route,
    )
