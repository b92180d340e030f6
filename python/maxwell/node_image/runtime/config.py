"""Parses and validates `maxwell.toml`, the node image's configuration file.

A `_read_` function reports an invalid value to its table and carries on, so that `_parse` can raise
all errors together. An absent `power` or `join` differs from `"unlimited"` or `"none"`: `last_boot`
refuses a file that only omits the cap or cluster that the previous boot had.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec

from maxwell.cluster.transport.credentials import CERT_VARIABLE, CREDS_VARIABLE, KEY_VARIABLE
from maxwell.cluster.transport.env_keys import ENV_KEY_VARIABLE
from maxwell.cluster.transport.join_option_validation import is_join_url
from maxwell.config.error_collector import ErrorCollector
from maxwell.config.node import CELLS_MAX
from maxwell.config.table_reader import Source, Table
from maxwell.errors import ConfigError, choices_hint
from maxwell.node_image.runtime.config_file import (
    INVALID_CONFIG,
    as_config_error,
    hide_random_strings,
    read_config_file,
)
from maxwell.node_image.runtime.host_config import NETWORK_KEYS, read_host_settings, read_listen
from maxwell.node_image.runtime.layout import HostSettings, Problem, SchedulerChoice
from maxwell.node_image.runtime.network_files import read_network_files
from maxwell.records.api.auth_token import TOKEN_PATTERN

if TYPE_CHECKING:
    from pathlib import Path


DEFAULT_PORT: Final = 7654
UNLIMITED: Final = "unlimited"
NO_CLUSTER: Final = "none"
KEEP_BYTES_MIN: Final = 1 << 20
JOIN_VARIABLE: Final = "MAXWELL_JOIN"
CREDENTIAL_VARIABLES: Final = {
    "ca_file": "SSL_CERT_FILE",
    "creds_file": CREDS_VARIABLE,
    "cert_file": CERT_VARIABLE,
    "key_file": KEY_VARIABLE,
    "env_key_file": ENV_KEY_VARIABLE,
}
"""The environment variable that passes each `[cluster]` file to the daemon."""
KEYS: Final = {
    "node": ("power", "budget", "name", "cells", "scheduler", "keep", "heat", "daemon_config"),
    "access": ("token", "show_token", "port", "listen", "ssh_keys", "console"),
    "network": NETWORK_KEYS,
    "cluster": ("join", *CREDENTIAL_VARIABLES),
}
_ALSO_VARIABLES: Final = {"heat", "listen", "ssh_keys", "console", *NETWORK_KEYS}
"""Settings whose names earlier releases accepted in `[env]`, where they cause only a warning."""
_RESERVED_VARIABLES: Final = {JOIN_VARIABLE, "MAXWELL_DATA_DIR", *CREDENTIAL_VARIABLES.values()}
"""Variables that determine the node's identity or that `[cluster]` sets."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
"""Valid as both a cluster node name and a Linux host name."""
_FILE_NAME: Final = re.compile(r"(?!SU[A-Z2-7]{56})[^/\\\x00-\x1f]*[^/\\\x00-\x1f.]")
"""Excludes a pasted NKey seed, which the error about the missing file would quote."""
_CUT_PASSWORD: Final = re.compile(r"://[^,]*[/?#][^,]*@")
"""Matches a URL whose password contains a delimiter, so that its start is parsed as the host."""


class FileReference(NamedTuple):
    """A file next to `maxwell.toml`, and the file, line and key that name it."""

    path: Path
    where: str


class ImageConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `maxwell.toml`. None or an empty string means that a key is absent."""

    name: str = ""
    power_mw: int | None = None
    budget_uj: int | None = None
    is_unlimited: bool = False
    """Whether the file removes the power cap explicitly."""
    cells: int | None = None
    scheduler: SchedulerChoice = "auto"
    keep_bytes: int | None = None
    heat: str = ""
    token: str = ""
    show_token: bool = False
    port: int = DEFAULT_PORT
    listen: str = ""
    host: HostSettings = msgspec.field(default_factory=HostSettings)
    join: str = ""
    is_standalone: bool = False
    """Whether the file leaves the cluster explicitly."""
    files: dict[str, FileReference] = {}
    """The files that `daemon_config` and the `_file` keys name, by key."""
    environment: dict[str, str] = {}


def load_config(path: Path) -> ImageConfig:
    """Loads a configuration file and the network files next to it, but not the files it names.

    Raises:
        ConfigError: MX2220 with the line and the cause; further errors are in `more`.
    """
    try:
        data, text = read_config_file(path)
    except ConfigError as error:
        raise as_config_error(error) from None
    try:
        config = _parse(data, Source(str(path), text), path.parent)
    except ConfigError as error:
        raise as_config_error(hide_random_strings(error, path, text)) from None
    host = msgspec.structs.replace(config.host, network_files=read_network_files(path.parent))
    return msgspec.structs.replace(config, host=host)


def misplaced_settings(config: ImageConfig) -> tuple[Problem, ...]:
    """Returns a warning for each environment variable that has the name of a setting."""
    return tuple(
        Problem(
            "warning",
            f"{name} is in [env], where it only sets an environment variable",
            f"to use the setting, move it below the line [{_table_of(name)}]",
        )
        for name in sorted(config.environment.keys() & _ALSO_VARIABLES)
    )


def _parse(data: Mapping[str, object], source: Source, directory: Path) -> ImageConfig:
    errors = ErrorCollector(source.name)
    root = _table(data, "", (*KEYS, "env"), source, errors)
    node, access, network, cluster = (
        _table(_contents(root, name), name, keys, source, errors) for name, keys in KEYS.items()
    )
    node.exclusive("power", "budget", hint="set either a power cap or an energy budget")
    is_unlimited = _is_word(node, "power", UNLIMITED)
    is_standalone = _is_word(cluster, "join", NO_CLUSTER)
    join = "" if is_standalone else _read_join(cluster)
    files = _read_files(node, ("daemon_config",), directory)
    if not is_standalone:
        files |= _read_files(cluster, tuple(CREDENTIAL_VARIABLES), directory)
        if any(map(cluster.has, CREDENTIAL_VARIABLES)):
            cluster.required("join", example='"tls://HOST:4222"')
    scheduler = node.choice("scheduler", ("auto", "kernel", "freezer"), default="auto")
    keep_bytes = node.memory_bytes("keep", default=0, minimum=KEEP_BYTES_MIN, maximum=1 << 50)
    config = ImageConfig(
        name=_read_name(node),
        power_mw=None if is_unlimited else node.power_mw("power", default=None, minimum=1),
        budget_uj=node.energy_uj("budget", default=None, minimum=1),
        is_unlimited=is_unlimited,
        cells=_read_cells(node),
        scheduler=cast("SchedulerChoice", scheduler),
        keep_bytes=keep_bytes or None,
        heat=node.choice("heat", ("off", "log", "on"), default="off") if node.has("heat") else "",
        token=_read_token(access),
        show_token=access.boolean("show_token", default=False),
        port=access.integer("port", default=DEFAULT_PORT, minimum=1024, maximum=65_535),
        listen=read_listen(access),
        host=read_host_settings(access, network),
        join=join,
        is_standalone=is_standalone,
        files=files,
        environment=_read_environment(_contents(root, "env"), source, errors),
    )
    errors.raise_if_any()
    return config


def _table(
    data: Mapping[str, object],
    name: str,
    keys: tuple[str, ...],
    source: Source,
    errors: ErrorCollector,
) -> Table:
    """Returns a table, and reports its unknown keys and those that belong to another table."""
    table = Table(data, source=source, path=name, known=keys, open_keys=True, errors=errors)
    for key in table.rest():
        owner = _table_of(key)
        hint = f"move it below the line [{owner}]" if owner else choices_hint(key, keys)
        table.report_error(key, f"unknown key {key[:64]!r}", code=INVALID_CONFIG, hint=hint)
    return table


def _table_of(key: str) -> str | None:
    return next((name for name, keys in KEYS.items() if key in keys), None)


def _contents(root: Table, name: str) -> Mapping[str, object]:
    value = root.raw(name) if root.has(name) else dict[str, object]()
    if isinstance(value, Mapping):
        return cast("Mapping[str, object]", value)
    hint = f"write [{name}] on a line of its own, and its keys below it"
    root.report_error(name, f"{name}: expected a table", code=INVALID_CONFIG, hint=hint)
    return {}


def _is_word(table: Table, key: str, word: str) -> bool:
    value = table.raw(key) if table.has(key) else None
    return isinstance(value, str) and value.strip().lower() == word


def _read_cells(node: Table) -> int | None:
    if not node.has("cells"):
        return None
    return node.integer("cells", default=1, minimum=1, maximum=CELLS_MAX)


def _read_name(node: Table) -> str:
    name = node.text("name", default="")
    if node.has("name") and isinstance(node.raw("name"), str) and not _NAME.fullmatch(name):
        node.report_error(
            "name",
            f"name: invalid node name {name[:80]!r}",
            code=INVALID_CONFIG,
            hint="use 1 to 63 letters, digits, '_' or '-', starting with a letter or digit",
        )
    return name


def _read_token(access: Table) -> str:
    """Returns the API token. Errors do not quote it."""
    if not access.has("token"):
        return ""
    token = access.raw("token")
    if isinstance(token, str) and TOKEN_PATTERN.fullmatch(token.strip()):
        return token.strip()
    access.report_error(
        "token",
        "token: expected 16 to 256 letters, digits or any of ._~+/- in quotes",
        code=INVALID_CONFIG,
        hint="use the output of `openssl rand -hex 24`, or remove the line to generate a token",
    )
    return ""


def _read_join(cluster: Table) -> str:
    """Returns the cluster's URLs. Errors do not quote them, because they can contain a password."""
    if not cluster.has("join"):
        return ""
    url = cluster.raw("join")
    if (
        isinstance(url, str)
        and url.isprintable()
        and is_join_url(url)
        and not _CUT_PASSWORD.search(url)
    ):
        return url.strip()
    cluster.report_error(
        "join",
        "join: invalid NATS server URL",
        code=INVALID_CONFIG,
        hint='use "tls://USER:PASSWORD@HOST:4222" or "nats://HOST:4222", with commas between '
        f'servers, or "{NO_CLUSTER}"; a password cannot contain a comma or any of /?#',
    )
    return ""


def _read_files(table: Table, keys: tuple[str, ...], directory: Path) -> dict[str, FileReference]:
    files: dict[str, FileReference] = {}
    for key in filter(table.has, keys):
        name = table.raw(key)
        if isinstance(name, str) and len(name) < 256 and _FILE_NAME.fullmatch(name):
            files[key] = FileReference(directory / name, table.what(key))
        else:
            # The value is not quoted, in case it is a key instead of a file name.
            hint = "copy the file next to maxwell.toml, and write its name without a directory"
            table.report_error(key, f"{key}: invalid file name", code=INVALID_CONFIG, hint=hint)
    return files


def _read_environment(
    data: Mapping[str, object], source: Source, errors: ErrorCollector
) -> dict[str, str]:
    """Returns the variables in `[env]`. Errors do not quote their values."""
    table = Table(data, source=source, path="env", known=(), open_keys=True, errors=errors)
    environment: dict[str, str] = {}
    for name, value in data.items():
        is_variable = name in _ALSO_VARIABLES and isinstance(value, str)
        if not is_variable and (owner := _table_of(name)):
            # A setting that was appended to the file must not be ignored.
            text, hint = "not an environment variable", f"move it below the line [{owner}]"
        elif name in _RESERVED_VARIABLES:
            text, hint = "the node sets this variable", "remove it, or use the keys in [cluster]"
        elif not (name.isascii() and name.isidentifier()):
            text, hint = "invalid variable name", "use letters, digits and '_'"
        elif not isinstance(value, str) or "\0" in value or len(value) > 16_384:
            text, hint = "expected a string of at most 16,384 characters", "quote the value"
        else:
            environment[name] = value
            continue
        table.report_error(name, f"{name[:64]}: {text}", code=INVALID_CONFIG, hint=hint)
    return environment
