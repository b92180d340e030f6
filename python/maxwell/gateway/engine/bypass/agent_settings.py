"""Finds provider keys and URLs in the settings files of agent programs and MCP clients.

The files are JSON (often with comments), TOML or YAML. One tolerant scanner reads them all, since
a syntax error must not hide a key, and masking needs each value's position.

The scanner finds each `NAME:` or `NAME=` with `_NAME`, and reads what follows with `_VALUE`. It
reports secrets, which are provider variables or a file's `secrets`, and routes, which only choose
where calls go. `PREFERRED_SETTINGS` is a separate test, for settings that no variable overrides.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.engine.bypass.bypass_detection import (
    CLOUD_VARIABLES,
    is_provider_key,
    provider_variables,
)
from maxwell.gateway.shared.providers import ANTHROPIC, GEMINI, OPENAI

if TYPE_CHECKING:
    from collections.abc import Container, Iterator


class SettingsFile(NamedTuple):
    """A file from which a program takes provider settings in preference to its environment."""

    path: str
    """Relative to a project or to the home directory."""
    secrets: tuple[str, ...] = ()
    """The program's own settings that hold or obtain a credential."""
    routes: tuple[str, ...] = ()
    """The program's own settings that choose where calls go."""
    directory_variable: str = ""
    """The variable that moves the user's copy of the file to another directory."""

    @property
    def provider(self) -> str:
        """The provider that the program calls with its saved login; empty if it has many."""
        return next((name for start, name in _LOGINS if self.path.startswith(start)), "")


class Setting(NamedTuple):
    """A value that lets a program bypass the gateway."""

    name: str
    variable: str
    """The equivalent environment variable; empty if the value only chooses where calls go."""
    span: tuple[int, int]
    """Position of the value in the text, without quotes."""


_LOGINS: Final = (
    (".claude", ANTHROPIC),
    (".codex", OPENAI),
    (".gemini", GEMINI),
    (".qwen/settings", OPENAI),
)
_LITERAL_KEY: Final = (
    r"""["']? *+[:=] *+["']?+(?!\{env:|\$\{|os\.environ/)"""
    r"""(?!(?:[a-z_-]++|[A-Z_-]++)(?![^\s"']))[^\s"']{12}"""
)
"""A shorter key, or one of plain words, is a placeholder for a local server."""
LOCAL_URL: Final = re.compile(r"https?://(?:localhost|127[.\d]++|0\.0\.0\.0|\[::1\])(?![\w.-])")
PREFERRED_SETTINGS: Final = {
    "aider": re.compile(rf"\bapi_key{_LITERAL_KEY}"),
    "codex": re.compile(rf"\bexperimental_bearer_token{_LITERAL_KEY}"),
    "opencode": re.compile(rf"\bapiKey{_LITERAL_KEY}"),
    "qwen": re.compile(
        rf'(?s)\A(?>.*?"modelProviders").*?"baseUrl" *+: *+"(?!{LOCAL_URL.pattern})https?://'
    ),
}
"""What no variable overrides, in the files that have an agent's name in their path."""
_CLAUDE: Final = ("apiKeyHelper", "primaryApiKey")
_CLAUDE_LOGIN: Final = ("accessToken", "refreshToken")
_CLAUDE_ROUTES: Final = ("awsAuthRefresh", "awsCredentialExport")
PROJECT_FILES: Final = (
    SettingsFile(".claude/settings.json", _CLAUDE, _CLAUDE_ROUTES, "CLAUDE_CONFIG_DIR"),
    SettingsFile(".claude/settings.local.json", _CLAUDE, _CLAUDE_ROUTES),
    SettingsFile(".claude/.credentials.json", _CLAUDE_LOGIN, (), "CLAUDE_CONFIG_DIR"),
    SettingsFile(".claude.json", _CLAUDE, (), "CLAUDE_CONFIG_DIR"),
    SettingsFile(".codex/config.toml", ("experimental_bearer_token",), ("base_url",), "CODEX_HOME"),
    SettingsFile(".codex/auth.json", ("access_token", "refresh_token"), (), "CODEX_HOME"),
    SettingsFile(".gemini/settings.json"),
    SettingsFile(".gemini/.env"),
    SettingsFile(".gemini/oauth_creds.json", ("access_token", "refresh_token")),
    SettingsFile(".qwen/settings.json", ("apiKey",), ("baseUrl",)),
    SettingsFile(".qwen/.env"),
    SettingsFile(".aider.conf.yml", ("api-key",)),
    SettingsFile(".aider.model.settings.yml", ("api_key",), ("api_base",)),
    SettingsFile(".continue/config.yaml", ("apiKey",), ("apiBase",)),
    SettingsFile("opencode.json", ("apiKey",), ("baseURL",)),
    SettingsFile("opencode.jsonc", ("apiKey",), ("baseURL",)),
    SettingsFile(".mcp.json"),
    SettingsFile("mcp.json"),
    SettingsFile("mcp_config.json"),
    SettingsFile(".cursor/mcp.json"),
    SettingsFile(".vscode/mcp.json"),
    SettingsFile("claude_desktop_config.json"),
)  # fmt: skip
"""Files that may be in a project, in one of its parents, or in the home directory."""
USER_FILES: Final = (
    SettingsFile(".config/mini-swe-agent/.env", directory_variable="MSWEA_GLOBAL_CONFIG_DIR"),
    SettingsFile(".config/opencode/opencode.json", ("apiKey",), ("baseURL",)),
    SettingsFile(".config/opencode/opencode.jsonc", ("apiKey",), ("baseURL",)),
    SettingsFile(".aider/oauth-keys.env"),
)
"""Files that are only in the home directory."""
SYSTEM_FILES: Final = (
    SettingsFile("/etc/claude-code/managed-settings.json", _CLAUDE, _CLAUDE_ROUTES),
)

_NAME: Final = re.compile(r"(?<![\w-])-*+(?P<name>[\w-]{1,80}+)(?:\\?[\"'])?[ \t]*+[:=]")
# The forms "VALUE", 'VALUE', \"VALUE\" inside a string, and a bare VALUE, each with its own group.
_VALUE: Final = re.compile(
    r"""\s*+"((?>\\.|[^"\\\n])*+)|\s*+'([^'"\\\n]*+)|\\"([^"\\\n]*+)"""
    r"""|[ \t]*+(?![{\[#])([^\s"'\\,)}\]]*+)"""
)
_HARMLESS: Final = re.compile(r"\s*|null|false|0|\*|\$\w+|\$?\{\{? ?(?:env:|input:)?[\w.-]+ ?\}*")
"""Matches values that are unset, or that refer to a variable, which holds the gateway's value."""
_LITERAL: Final = re.compile(r"\s*(?:true|-?\d[\d.eE+-]*)")


def find_settings(text: str, file: SettingsFile, servers: Container[str] = ()) -> Iterator[Setting]:
    """Yields the provider settings in a file's text, in order and in linear time.

    This includes assignments inside strings, such as an MCP server's arguments, and in comments.
    `servers` has the variables of the user's own model servers; see `server_variables`.
    """
    names = list(_NAME.finditer(text))
    variables = {match["name"]: _variable(match["name"], file) for match in names}
    providers = provider_variables(variables.values(), servers)
    end = 0  # A name before the end of the last value is a part of that value.
    for match in names:
        name = match["name"]
        is_secret = variables[name] in providers or name in file.secrets
        is_route = variables[name] in CLOUD_VARIABLES or name in file.routes
        if match.start() < end or not (is_secret or is_route):
            continue
        value = _VALUE.match(text, match.end())
        # Inside a JSON string, the next double quote ends the string and does not open a value.
        is_in_string = ".json" in file.path and text[match.end("name")] != '"'
        if not value or (value.lastindex == 1 and is_in_string):  # Group 1 is a "VALUE".
            continue
        start, end = value.span(value.lastindex or 0)
        if not _HARMLESS.fullmatch(text, start, end):
            # Emptying a number or a boolean would make the file invalid.
            is_secret &= not _LITERAL.fullmatch(text, match.end(), end)
            yield Setting(name, variables[name] if is_secret else "", (start, end))


def _variable(name: str, file: SettingsFile) -> str:
    variable = name.upper().replace("-", "_")
    # aider lists keys as `PROVIDER=KEY`.
    if "api-key" in file.secrets and name.isalnum() and is_provider_key(f"{variable}_API_KEY"):
        return f"{variable}_API_KEY"
    return variable
