"""Points the current process at a gateway, and finds what still bypasses it.

New clients read the gateway's address and key from the environment. Earlier ones keep the real key,
so a method of each imported SDK is patched to refuse their calls.
"""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack
from functools import wraps
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.client.grant_env import key_in
from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.bypass_detection import is_provider_key, join_names
from maxwell.gateway.engine.bypass.env_guard import maxwell_env_guard as guard
from maxwell.gateway.engine.bypass.withholding import Withholding
from maxwell.gateway.shared import environment
from maxwell.gateway.shared.environment import SKIP_VARIABLE
from maxwell.gateway.shared.providers import known_providers, listed_names

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


def routed(variables: Mapping[str, str]) -> ExitStack:
    """Replaces the provider settings in `os.environ` until the result is closed."""
    key, address = key_in(variables), variables[environment.GATEWAY_VARIABLE]
    withholding = Withholding(dict(os.environ), Path(), sys.argv[:1])  # Hides other real keys.
    replaced = environment.without_replaced(os.environ) | dict(variables)
    wanted = withholding.applied_to(replaced, address, key)
    names = [name for name in {*os.environ, *wanted} if os.environ.get(name) != wanted.get(name)]
    undo = ExitStack()
    undo.callback(_update, {name: os.environ.get(name) for name in names})
    _update({name: wanted.get(name) for name in names})
    if guard.NAMES_VARIABLE in wanted:  # The guard keeps `.env` files from undoing the routing.
        guard.install()
    undo.enter_context(refusing_other_clients(key))
    undo.callback(_swap_openai_client, _swap_openai_client({}))  # Clears it now, restores it later.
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
    # Change the guard's variable first: while that is set, the real keys could not be restored.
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


class _Sdk(NamedTuple):
    module: str
    base_class: str
    provider: str
    url_attribute: str = "base_url"
    method: str = "_build_request"
    """Each call passes through it before anything is sent."""


_SDKS: Final = (
    _Sdk("openai._base_client", "BaseClient", "openai"),
    _Sdk("anthropic._base_client", "BaseClient", "anthropic"),
    _Sdk("groq._base_client", "BaseClient", "groq"),
    _Sdk("cerebras.cloud.sdk._base_client", "BaseClient", "cerebras"),
    _Sdk("google.genai._api_client", "BaseApiClient", "gemini", "_http_options.base_url"),
    _Sdk("botocore.client", "BaseClient", "bedrock", "meta.endpoint_url", "_make_api_call"),
)
_keys: Final[list[str]] = []
"""The keys of the open blocks. The innermost, which counts against all of them, is last."""


def refusing_other_clients(key: str) -> ExitStack:
    """Until the result is closed, a client of an imported SDK can make calls only with `key`."""
    undo = ExitStack()
    _keys.append(key)
    undo.callback(_keys.remove, key)
    for sdk in _SDKS:
        base = getattr(sys.modules.get(sdk.module), sdk.base_class, None)
        if (method := getattr(base, sdk.method, None)) is not None:
            setattr(base, sdk.method, _checked(sdk, method))
            undo.callback(setattr, base, sdk.method, method)
    return undo


def _checked(sdk: _Sdk, method: Callable[..., object]) -> Callable[..., object]:
    @wraps(method)
    def checked(client: object, *args: object, **kwargs: object) -> object:
        for key in _keys[-1:]:
            _check(sdk, client, key)
        return method(client, *args, **kwargs)

    return checked


def _check(sdk: _Sdk, client: object, key: str) -> None:
    kind = type(client).__name__
    if sdk.module == "botocore.client" and kind != "BedrockRuntime":
        return
    url = str(attrgetter(sdk.url_attribute)(client))
    secrets = [getattr(client, field, "") for field in ("api_key", "auth_token")]
    if key in f"{url} {secrets}":
        return
    provider = _provider_at(url) or ("azure" if "Azure" in kind else sdk.provider)
    if provider not in listed_names(os.environ, SKIP_VARIABLE):
        raise ConfigError(
            f"spend_limit cannot count the calls of this {sdk.module.partition('.')[0]}.{kind} "
            "client, which was created before the block or with a key of its own",
            code="MX1050",
            hint="create the client inside the block, without a key or base URL, or set "
            f"{SKIP_VARIABLE}={provider} to leave its calls uncounted",
        )


def _provider_at(url: str) -> str:
    """Returns the provider at `url`. A variable's URL counts only for one in `SKIP_VARIABLE`."""
    skipped = listed_names(os.environ, SKIP_VARIABLE)
    for name, spec in known_providers(os.environ).items():
        own = (os.environ.get(variable, "") for variable in spec.addresses if name in skipped)
        if url.startswith(tuple(filter(None, (spec.address, *own)))):
            return name
    return ""
