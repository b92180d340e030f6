"""Decides what a program under a dollar limit gets instead of its ways around the gateway.

- A real key becomes the gateway's key, in whichever variable or file it is.
- A model endpoint that the gateway does not route gets a URL at which it refuses every call.
- A `.env` file cannot undo either in Python; see `env_guard`.
"""

from __future__ import annotations

import os
from functools import cached_property
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.bypass.bypass_detection import (
    UNCHECKED,
    is_provider_key,
    join_names,
    kept_key_warnings,
    printable,
)
from maxwell.gateway.engine.bypass.env_guard import maxwell_env_guard as guard
from maxwell.gateway.engine.bypass.real_keys import RealKeys, provider_by_name
from maxwell.gateway.engine.bypass.stored_credentials import (
    OPENCODE_LOGINS_VARIABLE,
    StoredCredentials,
)
from maxwell.gateway.engine.bypass.unlimitable_commands import Code, read_code
from maxwell.gateway.engine.bypass.unrouted_platforms import platform_settings
from maxwell.gateway.shared.aws_settings import TOKEN_VARIABLE
from maxwell.gateway.shared.blocked_endpoints import ENDPOINTS, blocked_variables
from maxwell.gateway.shared.environment import SKIP_VARIABLE, with_explicit_addresses
from maxwell.gateway.shared.providers import (
    ANTHROPIC,
    BEDROCK,
    GEMINI,
    OLLAMA,
    OPENAI,
    PROVIDERS,
    known_providers,
    listed_names,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

_CLOUD_ENDPOINTS: Final = (BEDROCK, "vertex", "claude-vertex", "claude-aws", "claude-google")
"""Always blocked unless routed, because no variable or file shows a machine's own cloud role."""
_FILE_READERS: Final = (
    "the limit does not cover a program that parses this file itself or, like an MCP server, does "
    "not inherit the job's variables; --confine masks the file"
)
_GUARD_DIRECTORY: Final = os.path.dirname(guard.__file__)


class Withholding:
    """The ways around the gateway that one program has, which the constructor searches for.

    The caller configures the gateway from `for_gateway`, lets it set its own variables, and then
    passes the result to `applied_to`, which closes the remaining ways.

    Args:
        environ: its environment before the gateway changes it.
        cwd: its working directory; None for a sandbox, which masks files and blocks hosts itself.
        projects: further directories whose `.env` files it may load.

    Attributes:
        names: the variables and logins whose real credentials it does not get.
        overriding_files: the `.env` files that have a provider's key or base URL.
        preferred_files: for each agent, a file that it prefers to the gateway's variables.
    """

    def __init__(
        self,
        environ: Mapping[str, str],
        cwd: Path | None,
        argv: Sequence[str],
        projects: Sequence[str] = (),
    ) -> None:
        self._environ, self._is_confined = environ, cwd is None
        self._cwd, self._argv = cwd, argv
        self._skipped = listed_names(environ, SKIP_VARIABLE)
        self._stored = stored = StoredCredentials()
        if cwd is not None:
            stored.search(environ, cwd, [*projects, *argv])
        in_files = [item for values in stored.env_files.values() for item in values.items()]
        self.keys: Final = RealKeys([*in_files, *environ.items()], environ)
        known = known_providers(environ).items()
        # The names of the base URL variables that a `.env` file must not override.
        self._addresses = {v for n, spec in known if n not in self._skipped for v in spec.addresses}
        self._addresses |= {v for name in self._endpoints() for v in ENDPOINTS[name].addresses}
        self.overriding_files: Final = [
            path
            for path, values in stored.env_files.items()
            if not values.keys().isdisjoint({*self.keys.holders, *self._addresses})
        ]
        has_key = any(map(environ.get, PROVIDERS[ANTHROPIC].credentials))
        self._login = "" if has_key or ANTHROPIC in self._skipped else stored.anthropic_login
        self._opencode_login = "" if "opencode" in self._skipped else stored.opencode_login
        starts_opencode = self._opencode_login and self.code.starts("opencode")
        logins = filter(None, (self._login, self._opencode_login if starts_opencode else ""))
        self.names: Final = (*sorted(self.keys.holders), *logins)
        self.preferred_files: Final = stored.preferred_files

    @cached_property
    def code(self) -> Code:
        """The command's visible code; empty in a sandbox."""
        return Code("", "", ()) if self._cwd is None else read_code(self._cwd, self._argv)

    @property
    def reads_unusual_key(self) -> bool:
        """Whether its code names a withheld key whose clients do not take the gateway's URL."""
        specs = known_providers(self._environ).values()
        usual = {name for spec in specs if not spec.url_in_code for name in spec.credentials}
        unusual = self.keys.holders.keys() - usual
        return any(name in text for name in unusual for text in self.code.texts)

    @property
    def needs_gateway(self) -> bool:
        """Whether anything shows that the program could call a model outside a sandbox."""
        if self._is_confined:
            return False
        stored = self._stored
        has_settings = stored.has_cloud_credentials or stored.providers or stored.unread_env_files
        has_credentials = self.names or self._opencode_login
        return bool(has_credentials or has_settings or platform_settings(self._environ))

    def warnings(self) -> list[str]:
        """Returns one-line warnings about the ways around the gateway that remain."""
        variables = [*self._environ.items()]
        variables += (item for values in self._stored.env_files.values() for item in values.items())
        kept = {name for name, value in variables if is_provider_key(name) and value.strip()}
        files = [f"{printable(str(path))} {UNCHECKED}" for path in self._stored.unread_env_files]
        files += (
            f"{printable(str(path))} sets {join_names(names)}"
            for path, values in self._stored.env_files.items()
            if (names := values.keys() & self.keys.holders.keys())
        )
        return [
            *kept_key_warnings(kept - self.keys.holders.keys()),
            *(f"{text}: {_FILE_READERS}" for text in files),
            *self._stored.warnings(),
        ]

    def for_gateway(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Returns the environment from which the gateway takes its providers."""
        if self._is_confined:
            return dict(environ)
        # With only a base URL, the gateway would send the login's calls without any credential.
        unusable = PROVIDERS[ANTHROPIC].addresses if self._login else ()
        return with_explicit_addresses({n: v for n, v in environ.items() if n not in unusable})

    def applied_to(self, routed: Mapping[str, str], address: str, key: str) -> dict[str, str]:
        """Completes an environment in which the gateway at `address` has set its variables."""
        result = dict(routed)
        for name, value in self.keys.substitutes(key).items():
            is_untouched = routed.get(name) == self._environ.get(name)
            # boto3 sends a token only over HTTPS, so a substitute would break routed calls.
            if is_untouched and (name != TOKEN_VARIABLE or name in routed):
                result[name] = value
        if self._is_confined:
            return result
        for name in self._endpoints():
            urls = (routed.get(variable, "") for variable in ENDPOINTS[name].addresses)
            if not any(url.startswith(f"{address}/") for url in urls):
                result |= blocked_variables(name, address, key)
        if ANTHROPIC not in self._skipped:
            result.pop("ANTHROPIC_FOUNDRY_RESOURCE", None)  # The SDK rejects it beside a base URL.
        return result | self._against_logins(key) | self._against_env_files(result)

    def _endpoints(self) -> list[str]:
        """Returns the endpoints that the program must not reach directly."""
        stored = self._stored
        found = {*_CLOUD_ENDPOINTS, *self.keys.providers.values(), *stored.providers}
        found |= set(map(provider_by_name, stored.variables))
        if stored.anthropic_login:
            found.add(ANTHROPIC)
        if GEMINI in stored.providers:
            found.add("code-assist")
        if any("_FOUNDRY" in name for name in (*self._environ, *self.keys.holders)):
            found.add("claude-foundry")
        found.discard(OLLAMA)  # Its default address is a free local server.
        return [n for n in ENDPOINTS if n in found and ENDPOINTS[n].provider not in self._skipped]

    def _against_logins(self, key: str) -> dict[str, str]:
        """Returns the variables that clients prefer to their saved logins and settings."""
        found = {"ANTHROPIC_API_KEY": key} if self._login else {}
        providers = self._stored.providers - self._skipped
        if ANTHROPIC in providers:
            found["CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST"] = "1"
        if OPENAI in providers:
            found["CODEX_API_KEY"] = key
        if self._opencode_login:
            found[OPENCODE_LOGINS_VARIABLE] = "{}"
        return found

    def _against_env_files(self, routed: Mapping[str, str]) -> dict[str, str]:
        if not (files := [*self.overriding_files, *self._stored.unread_env_files]):
            return {}
        kept = (self._addresses & routed.keys()) | self.keys.holders.keys()
        entries = routed.get("PYTHONPATH", "").split(os.pathsep)
        others = [entry for entry in entries if entry != _GUARD_DIRECTORY]
        return {
            guard.NAMES_VARIABLE: ",".join(sorted(kept)),
            guard.FILES_VARIABLE: "\n".join(map(str, files)),
            "PYTHONPATH": os.pathsep.join(filter(None, (_GUARD_DIRECTORY, *others))),
        }
