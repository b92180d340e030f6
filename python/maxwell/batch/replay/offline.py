"""Gives a replay with a total of zero the recorded limits, and placeholders instead of keys."""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import replace

from maxwell.batch.replay.baseline import read_baseline
from maxwell.batch.replay.source import replay_error
from maxwell.config.job_options import FLAG_NAMES
from maxwell.config.job_rules import check_values
from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import configured_providers, is_provider_variable
from maxwell.gateway.shared.providers import (
    PROVIDERS,
    SERVERS_VARIABLE,
    is_server_name,
    known_providers,
    listed_names,
    provider_spec,
)
from maxwell.records.run_files import RunFiles
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell.batch.replay.source import SourceRun
    from maxwell.batch.runs.observer import RunObserver
    from maxwell.records.api.models import Submission

_LIMITS: Final = (
    *("spend_max", "conversation_spend_max", "soft_limit", "energy_max", "fallback_price"),
    *("deadline", "judge_timeout", "memory_max", "on_loop"),
)
"""The options that decide where an attempt stops. None of them gives a job access to anything."""
_PLACEHOLDER_KEY: Final = "maxwell-offline-replay"
_PLACEHOLDER_ADDRESS: Final = "http://offline.invalid"


def recorded_limits(
    source: SourceRun, process: Mapping[str, object], observer: RunObserver
) -> dict[str, object]:
    """Returns the limits of a run's first tries that a job does not set itself, and names them.

    Raises:
        ConfigError: MX1009 if a limit is invalid.
    """
    recorded: dict[str, object] = {}
    for entry in takewhile(lambda entry: entry.action != "retry", source.history):
        recorded = entry.options | entry.limits
    limits = {key: recorded[key] for key in _LIMITS if recorded.get(key) and key not in process}
    if "judge" not in process:
        limits.pop("judge_timeout", None)
    if "energy_max" in process:
        limits.pop("soft_limit", None)
    if process.get("soft_limit"):
        limits.pop("energy_max", None)
    try:
        check_values(limits)
    except ConfigError as error:
        text = f"a recorded limit is invalid: {escaped(error.message)}"
        raise replay_error(text, "pass that option yourself") from error
    if limits:
        flags = (FLAG_NAMES[k] if v is True else f"{FLAG_NAMES[k]} {v}" for k, v in limits.items())
        observer.saved(f"keeping the recorded {escaped(', '.join(flags))}")
    return limits


def with_placeholders(work: Submission, run: Path) -> Submission:
    """Routes the replayed run's providers to the gateway, and takes the real keys from a job."""
    with RunFiles(run) as files:
        baseline = read_baseline(files)
    process = work.process or {}
    env = dict(cast("Mapping[str, str]", process.get("env", {})))
    configured = configured_providers(env)
    for name in baseline.providers if baseline else ():
        if name in configured or not (name in PROVIDERS or is_server_name(name)):
            continue
        spec = provider_spec(name)
        env[spec.keys[0]] = _PLACEHOLDER_KEY
        if not spec.address:
            env[next(iter(spec.addresses))] = _PLACEHOLDER_ADDRESS
        if name not in PROVIDERS:
            env[SERVERS_VARIABLE] = ",".join(sorted({*listed_names(env, SERVERS_VARIABLE), name}))
    for spec in known_providers(env).values():
        env |= {name: _PLACEHOLDER_KEY for name in spec.credentials if env.get(name)}
    return replace(
        work,
        process=process | {"env": env},
        withheld_env=[name for name in work.withheld_env if not is_provider_variable(name)],
    )
