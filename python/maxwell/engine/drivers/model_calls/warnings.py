"""Warnings about model calls that a command's limits or bill do not cover."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.gateway.engine.bypass.bypass_detection import bypass_warnings, withheld_key_warnings
from maxwell.gateway.engine.bypass.codex_command import codex_warnings
from maxwell.gateway.shared.environment import is_set_up, without_replaced
from maxwell.records.energy_kind import is_local_server
from maxwell.records.limit_pairs import mismatch_warnings
from maxwell.records.uncounted_calls import no_calls_warning

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from maxwell.config import ProcessConfig
    from maxwell.records.model_bill import ModelBill


def start_warnings(
    config: ProcessConfig, environ: Mapping[str, str], *, is_payer_limited: bool = False
) -> list[str]:
    """Returns the warnings that are known before a command starts.

    Args:
        environ: the command's environment before the gateway changes it.
        is_payer_limited: its grant or account has a dollar limit.
    """
    warnings = mismatch_warnings("--energy-max", config.energy_max_uj, config.spend_max_microusd)
    cwd = config.folder or Path()
    if not config.confine and (is_payer_limited or config.limits_cost):
        from maxwell.gateway.engine.bypass.withholding import Withholding

        return warnings + Withholding(environ, cwd, config.command).warnings()
    warnings += codex_warnings(config.command)
    if config.confine:
        return warnings + (_allowed_host_warnings(config, environ) if config.allow_hosts else [])
    return warnings + bypass_warnings(without_replaced(environ), cwd, config.command)


def _allowed_host_warnings(config: ProcessConfig, environ: Mapping[str, str]) -> list[str]:
    warnings = withheld_key_warnings(without_replaced(environ))
    if config.limits_cost or is_set_up(environ):
        warnings.append(
            "connections to allowed hosts do not pass through the model gateway; any model calls "
            "that those hosts serve are not counted or limited"
        )
    return warnings


def fleet_wide(warnings: Iterable[tuple[str, Sequence[str]]]) -> list[str]:
    """Deduplicates warnings, prefixing each with the name of the first affected process."""
    names: dict[str, list[str]] = {}
    for name, texts in warnings:
        for text in texts:
            names.setdefault(text, []).append(name)
    return [
        f"{first}{f' and {len(rest):,} more' if rest else ''}: {text}"
        for text, (first, *rest) in names.items()
    ]


def exit_warnings(
    config: ProcessConfig,
    models: Sequence[ModelBill],
    *,
    is_killed: bool = False,
    has_whole_bill: bool = True,
    withheld_keys: str = "",
) -> list[str]:
    """Returns warnings about an unused model server, or calls that bypassed the gateway.

    Args:
        models: the command's bill over all attempts.
        is_killed: whether a kill request ended it.
        has_whole_bill: whether `models` has the calls of both the command and its judge, if any.
        withheld_keys: names the real credentials that it did not get.
    """
    warnings: list[str] = []
    served = [model for model in models if model.calls > model.failed]
    if config.model_servers and served and not any(is_local_server(m.energy_kind) for m in served):
        warnings.append(
            "no call was billed by the model server's CPU time; calls to other addresses, and "
            "models with a tariff or a published price, are not metered"
        )
    if is_killed and config.batch_name:
        return warnings  # A killed batch usually has jobs that have not yet made their first call.
    if config.sandbox is not None and config.sandbox.owner:
        return warnings  # Its job warns if none of its sandboxes has made a call either.
    if has_whole_bill and not models and (warning := no_calls_warning(config)):
        if withheld_keys and not (config.batch_name or config.confine):  # A task's error has them.
            warning += f". The dollar limit withholds {withheld_keys}"
        warnings.append(warning)
    return warnings
