"""Finds the cloud credentials, saved logins and files with which a program could call a model.

Many users have these for other purposes, so only commands with a dollar limit are checked.

`search` checks the logins, then the command's `.env` files, the agents' settings files, and last
the `.env` files near the MCP servers that those settings name. `withholding` counters what it can
with variables, and `warnings` reports the settings files that remain a way around the gateway.
"""

from __future__ import annotations

import os
import re
import stat
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.engine.bypass.agent_settings import (
    LOCAL_URL,
    PREFERRED_SETTINGS,
    PROJECT_FILES,
    SYSTEM_FILES,
    USER_FILES,
    SettingsFile,
    find_settings,
)
from maxwell.gateway.engine.bypass.bypass_detection import (
    AWS_VARIABLES,
    CLOUD_VARIABLES,
    UNCHECKED,
    VERTEX_VARIABLES,
    assigned_values,
    detect_encoding,
    env_files,
    join_names,
    printable,
    provider_variables,
    read_regular_file,
)
from maxwell.gateway.shared.environment import AGENTS, is_skipped
from maxwell.gateway.shared.providers import ANTHROPIC, server_variables
from maxwell.util.path_text import as_path, parents_of, real_path

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

OPENCODE_LOGINS_VARIABLE: Final = "OPENCODE_AUTH_CONTENT"
"""opencode takes its logins from this variable instead of its file."""

# These bound the time that one check takes on the daemon's event loop.
_PARENTS_MAX: Final = 16
_FILES_MAX: Final = 32
_SCAN_BYTES_MAX: Final = 256 << 10
_SERVER_PATHS_MAX: Final = 16
_COMMENT_LENGTH_MAX: Final = 200

_AWS_FILE: Final = re.compile(
    rb"^[ \t]*+(?:aws_access_key_id|credential_process|login_session|role_arn|sso_\w++)[ \t]*+[=:]",
    re.MULTILINE | re.IGNORECASE,
)
_SERVERS: Final = re.compile(r'mcpServers|mcp_servers|"servers"|"mcp"')
_SERVER_PATH: Final = re.compile(r'"(?:\$\{\w+\}/)?([\w./@+-]{1,256}+)"(?![ \t]*:)')
_IS_PATH: Final = re.compile(r"/|\.(?:py|[cm]?[jt]s|env)$")


class _Findings(NamedTuple):
    names: frozenset[str]
    server_paths: tuple[str, ...]
    """Scripts and directories that the file's MCP servers may use."""
    agent: str = ""
    """The program that prefers the file's settings to the gateway's variables, if any."""
    is_local: bool = False
    """Whether the file sends Qwen Code to no server but those on this machine."""


class StoredCredentials:
    """The credentials outside a command's provider variables. It is empty until `search`.

    Attributes:
        env_files: the values in each `.env` file that the command is likely to load.
        unread_env_files: the others, which are too large, or pipes.
        settings: the provider settings in the files of agents and MCP servers; None if unread.
        providers: those for which a coding agent has a saved login or settings of its own.
        anthropic_login: names the profile or identity that Anthropic's SDK uses without a key.
        opencode_login: names the login that opencode prefers to its variables.
        preferred_files: for each agent, a file that it prefers to the gateway's variables.
        has_cloud_credentials: whether there are any for AWS or Google Cloud.
    """

    def __init__(self) -> None:
        self.env_files: dict[Path, dict[str, str]] = {}
        self.unread_env_files: list[Path] = []
        self.settings: dict[Path, frozenset[str] | None] = {}
        self.providers: set[str] = set()
        self.anthropic_login = ""
        self.opencode_login = ""
        self.preferred_files: dict[str, Path] = {}
        self.has_cloud_credentials = False
        self._ignored: set[Path] = set()
        """The files in `settings` that `withholding` makes their program ignore."""
        self._remaining_bytes = _SCAN_BYTES_MAX

    @property
    def variables(self) -> set[str]:
        names = (name for found in self.settings.values() for name in found or ())
        return {name.upper().replace("-", "_") for name in names}

    def search(self, environ: Mapping[str, str], cwd: Path, argv: Sequence[str]) -> None:
        """Fills in the attributes. It does a bounded amount of work, and never raises."""
        cwd = as_path(real_path(cwd))
        home = as_path(environ.get("HOME") or os.path.expanduser("~"))
        self.anthropic_login = _anthropic_login(environ, cwd, home)
        self.opencode_login = _opencode_login(environ, cwd, home)
        self.has_cloud_credentials = _has_cloud_credentials(environ, cwd, home)
        for path in env_files(cwd, argv):
            with suppress(OSError):  # the command cannot read it either
                if (data := self._read(path)) is None:
                    self.unread_env_files.append(path)
                else:
                    self.env_files[path] = values = assigned_values(data)
                    self.has_cloud_credentials |= not CLOUD_VARIABLES.isdisjoint(values)

        named = server_variables(environ)
        server_paths: list[str] = []
        # Small files come first, so that one large file cannot leave the others unchecked.
        for _, path, file in sorted(islice(_settings_files(environ, cwd, home), _FILES_MAX)):
            server_paths += self._add_settings(path, file, named)
        known = {*self.settings, *self.env_files, *self.unread_env_files}
        for path in sorted(set(env_files(cwd, server_paths)) - known) if server_paths else ():
            self._add_settings(path, SettingsFile(".env"), named)

    def _read(self, path: Path) -> bytes | None:
        data = read_regular_file(path, self._remaining_bytes)
        self._remaining_bytes -= len(data or b"")
        return data

    def _add_settings(self, path: Path, file: SettingsFile, named: frozenset[str]) -> Sequence[str]:
        """Records a file's settings, and returns the paths that its MCP servers may use."""
        try:
            data = self._read(path)
        except OSError:
            return ()
        found = (None, (), "", False) if data is None else _scan(data, file, named)
        names, server_paths, agent, is_local = found
        if agent:
            self.preferred_files[agent] = path
        if names is None or names:  # A file that could not be read may have any setting.
            self.settings[path] = names
            if file.provider and not is_local:
                self.providers.add(file.provider)
            # Claude Code is told to ignore its files, but passes this one's keys to MCP servers.
            claude_ignores = file.provider == ANTHROPIC and file.path != ".claude.json"
            # Qwen Code prefers OpenAI's variables to these, outside `modelProviders`.
            is_qwens = file.path == ".qwen/settings.json" and not (agent or is_local)
            is_overridden = is_qwens and names is not None and names <= {"apiKey", "baseUrl"}
            if claude_ignores or is_overridden or file.path == ".gemini/oauth_creds.json":
                self._ignored.add(path)
        return server_paths

    def warnings(self) -> list[str]:
        """Returns a line for each file that stays a way around the gateway, without its values."""
        return [
            f"{printable(str(path))} {f'sets {join_names(found)}' if found else UNCHECKED}: "
            "an agent or MCP server that uses this file can make model calls that are not "
            "counted or limited; --confine prevents the bypass"
            for path, found in sorted(self.settings.items())
            if path not in self._ignored
        ]


def _anthropic_login(environ: Mapping[str, str], cwd: Path, home: Path) -> str:
    for variable in ("ANTHROPIC_PROFILE", "ANTHROPIC_FEDERATION_RULE_ID"):
        if environ.get(variable):
            return f"the login that {variable} selects"
    moved = _configured_path(environ.get("ANTHROPIC_CONFIG_DIR"), cwd, home)
    directory = moved or home / ".config/anthropic"
    is_saved = os.path.exists(directory / "configs")
    return f"the login saved in {printable(str(directory))}" if is_saved else ""


def _opencode_login(environ: Mapping[str, str], cwd: Path, home: Path) -> str:
    if logins := environ.get(OPENCODE_LOGINS_VARIABLE):
        return "" if logins == "{}" else OPENCODE_LOGINS_VARIABLE
    data = _configured_path(environ.get("XDG_DATA_HOME"), cwd, home) or home / ".local/share"
    path = data / "opencode/auth.json"
    return f"the login saved in {printable(str(path))}" if os.path.exists(path) else ""


def _has_cloud_credentials(environ: Mapping[str, str], cwd: Path, home: Path) -> bool:
    if any(environ.get(name, "").strip() for name in (*AWS_VARIABLES, *VERTEX_VARIABLES)):
        return True
    for variable, name in (
        ("AWS_SHARED_CREDENTIALS_FILE", "credentials"),
        ("AWS_CONFIG_FILE", "config"),
    ):
        path = _configured_path(environ.get(variable), cwd, home) or home / ".aws" / name
        with suppress(OSError, ValueError):
            data = read_regular_file(path, _SCAN_BYTES_MAX)
            if _AWS_FILE.search(data) if data is not None else not path.is_char_device():
                return True
    gcloud = _configured_path(environ.get("CLOUDSDK_CONFIG"), cwd, home) or home / ".config/gcloud"
    return os.path.exists(gcloud / "application_default_credentials.json")


def _configured_path(value: str | None, cwd: Path, home: Path) -> Path | None:
    if not value:
        return None
    return home / value[2:] if value.startswith("~/") else cwd / value


def _settings_files(
    environ: Mapping[str, str], cwd: Path, home: Path
) -> Iterator[tuple[int, Path, SettingsFile]]:
    """Yields each existing settings file once, with its size, unless its agent is skipped."""
    skipped = [agent for agent in AGENTS if is_skipped(agent, environ)]
    seen: set[tuple[int, int]] = set()
    for path, file in _candidates(environ, cwd, home):
        if skipped and any(agent in file.path for agent in skipped):
            continue
        try:
            if not os.access(path, os.F_OK):  # This is several times as fast as an exception.
                continue
            status = os.stat(path)
        except OSError, ValueError:
            continue
        identity = status.st_dev, status.st_ino
        if stat.S_IFMT(status.st_mode) in {stat.S_IFREG, stat.S_IFIFO} and identity not in seen:
            seen.add(identity)
            yield status.st_size, Path(path), file


def _candidates(
    environ: Mapping[str, str], cwd: Path, home: Path
) -> Iterator[tuple[str, SettingsFile]]:
    parents = islice(parents_of(str(cwd)), _PARENTS_MAX)
    for directory in dict.fromkeys((str(cwd), str(home), *parents)):
        yield from ((f"{directory}/{file.path}", file) for file in PROJECT_FILES)
    yield from ((f"{home}/{file.path}", file) for file in USER_FILES)
    yield from ((file.path, file) for file in SYSTEM_FILES)
    config = _configured_path(environ.get("XDG_CONFIG_HOME"), cwd, home)
    for file in (*PROJECT_FILES, *USER_FILES):
        if moved := _configured_path(environ.get(file.directory_variable), cwd, home):
            yield f"{moved}/{os.path.basename(file.path)}", file
        if config and file.path.startswith(".config/"):
            yield f"{config}/{file.path.removeprefix('.config/')}", file


@lru_cache(maxsize=_FILES_MAX)  # the jobs of a batch or a fleet share their files
def _scan(data: bytes, file: SettingsFile, named: frozenset[str]) -> _Findings:
    text = data.decode(detect_encoding(data), "replace")
    if file.path.endswith(".env"):
        names = frozenset(assigned_values(data))
        return _Findings((names & CLOUD_VARIABLES).union(provider_variables(names, named)), ())
    servers = _SERVERS.search(text)
    words = (match[1] for match in _SERVER_PATH.finditer(text, servers.end())) if servers else ()
    found = [s for s in find_settings(text, file, named) if not _is_comment(text, s.span[0])]
    urls = [text[slice(*setting.span)] for setting in found if setting.name == "baseUrl"]
    return _Findings(
        frozenset(setting.name for setting in found),
        tuple(islice(filter(_IS_PATH.search, words), _SERVER_PATHS_MAX)),
        _preferring_agent(text, file),
        is_local=bool(urls) and all(map(LOCAL_URL.match, urls)),
    )


def _preferring_agent(text: str, file: SettingsFile) -> str:
    for agent, setting in PREFERRED_SETTINGS.items():
        matches = setting.finditer(text) if agent in file.path else ()
        if any(not _is_comment(text, match.end()) for match in matches):
            return agent
    return ""


def _is_comment(text: str, position: int) -> bool:
    start = text.rfind("\n", max(0, position - _COMMENT_LENGTH_MAX), position) + 1
    is_short = position - start < _COMMENT_LENGTH_MAX
    return is_short and text[start:position].lstrip().startswith(("#", "//"))
