"""Points the current process at a gateway, and finds what still bypasses it."""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.client.grant_env import key_in
from maxwell.client.other_clients import refusing_other_clients
from maxwell.gateway.engine.bypass.bypass_detection import is_provider_key, join_names
from maxwell.gateway.engine.bypass.env_guard import maxwell_env_guard as guard
from maxwell.gateway.engine.bypass.withholding import Withholding
from maxwell.gateway.shared import environment

if TYPE_CHECKING:
    from collections.abc import Mapping


def routed(variables: Mapping[str, str]) -> ExitStack:
    """Replaces the provider settings in `os.environ` until the result is closed."""
    key, address = key_in(variables), variables[environment.GATEWAY_VARIABLE]
    withholding = Withholding(dict(os.environ), Path(), sys.argv[:1])
    replaced = environment.without_replaced(os.environ) | dict(variables)
    wanted = withholding.applied_to(replaced, address, key)
    names = [name for name in {*os.environ, *wanted} if os.environ.get(name) != wanted.get(name)]
    undo = ExitStack()
    undo.callback(_update, {name: os.environ.get(name) for name in names})
    _update({name: wanted.get(name) for name in names})
    if guard.NAMES_VARIABLE in wanted:
        guard.install()
    undo.enter_context(refusing_other_clients(key))
    undo.callback(_swap_openai_client, _swap_openai_client({}))
    return undo


def _swap_openai_client(state: Mapping[str, object]) -> Mapping[str, object]:
    """Replaces the implicit client of `openai.chat`, which caches the first key that it reads."""
    module = sys.modules.get("openai")
    if module is None or vars(module).get("base_url"):
        return {}
    previous = {name: vars(module).get(name) for name in ("_client", "api_key")}
    vars(module).update(dict.fromkeys(previous), **state)
    return previous


def _update(changes: Mapping[str, str | None]) -> None:
    # The guard must end before the real keys return.
    for name in sorted(changes, key=lambda name: name != guard.NAMES_VARIABLE):
        value = changes[name]
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def uncounted(variables: Mapping[str, str]) -> list[str]:
    """Returns a warning about the variables that avoid the key in `variables`, if any do."""
    key = key_in(variables)
    names = {*variables, *filter(is_provider_key, os.environ)}
    own = [name for name in names if os.environ.get(name, "") not in {variables.get(name, ""), key}]
    return [f"model calls made with {join_names(own)} are not counted or limited"] if own else []
