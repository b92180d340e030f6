"""Creates and extends the directory that holds a cluster's authority and bundles."""

from __future__ import annotations

import re
import secrets
from ipaddress import ip_address
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.cluster.transport import bundle
from maxwell.cluster.transport.authority import Authority
from maxwell.cluster.transport.bundle import AUTHORITY_FILE, Machine, Manifest
from maxwell.cluster.transport.join_option_validation import NODE_NAME
from maxwell.errors import ConfigError
from maxwell.util.ip_classification import is_loopback
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_HOST: Final = re.compile(
    rf"(?:({NODE_NAME.pattern})=)?"
    r"((?:[^\W_][\w-]{0,62}\.)*[^\W_][\w-]{0,62}|\[?[\da-f]*:[\da-f]*:[\da-f:.]*\]?)"
    r"(?::([1-9]\d{0,4}))?",
    re.ASCII | re.IGNORECASE,
)
"""Matches `[NAME=]HOST[:PORT]`, such as `a=db.example:4222` or `[::1]`."""
_SETTINGS: Final = """\
# `maxwell up` adds the server's name, addresses, routes and store directory.
# The default `max_file_store` would depend on how full the disk is when the server starts.
jetstream { sync_interval: always, max_file_store: 1TB }
tls { cert_file: "server.pem", key_file: "server.pem" }
"""


class Inventory(msgspec.Struct):
    """A cluster's secret and machines, of which the first `server_count` run NATS servers."""

    secret: bytes
    server_count: int
    machines: list[Machine]


def write_bundles(directory: Path, hosts: Sequence[str]) -> Inventory:
    """Adds or moves machines and renews every bundle, or raises `ConfigError`."""
    path = directory / AUTHORITY_FILE
    try:
        if path.exists():
            inventory = msgspec.json.decode(path.read_bytes(), type=Inventory)
        elif directory.exists() and any(directory.iterdir()):
            raise ConfigError(
                f"{directory} is not empty, and has no {AUTHORITY_FILE}",
                hint="restore that file, or choose a new directory with `--dir`",
            )
        else:
            inventory = Inventory(secrets.token_bytes(32), 3 if len(hosts) >= 3 else 1, [])
        inventory.machines = place_machines(inventory.machines, hosts)
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        put_file(path, msgspec.json.format(msgspec.json.encode(inventory)), secret=True)
        put_file(directory / ".gitignore", b"*\n")
        for machine in inventory.machines:
            _write_bundle(directory, inventory, machine)
    except (OSError, ValueError, msgspec.DecodeError) as error:
        raise ConfigError(f"failed to write the bundles of {path}: {error}") from error
    return inventory


def place_machines(known: Sequence[Machine], hosts: Sequence[str]) -> list[Machine]:
    """Returns `known` with each `[NAME=]HOST[:PORT]` added or moved, or raises `ConfigError`.

    A repeated host gets further names and ports. Each machine uses its port and the next one.
    """
    machines, given = {machine.name: machine for machine in known}, set[str]()
    for name, host, port in map(_parse_host, hosts):
        here = [m for m in machines.values() if m.host == host]
        same = (m.name for m in here if m.name not in given and port in {0, m.port})
        stem = re.sub(r"[.:]+", "-", host).strip("-") if _is_address(host) else host.split(".")[0]
        unused = (stem if n == 1 else f"{stem[:58]}-{n}" for n in count(1))
        chosen = name or next(same, "") or next(n for n in unused if n not in machines)
        taken = {
            m.port + offset
            for m in machines.values()
            if m.name != chosen and (m.host == host or is_loopback(host))
            for offset in (-1, 0, 1)
        }
        if chosen in given or port in taken:
            raise ConfigError(
                f"the name or port of machine {chosen} is already in use",
                hint="each machine needs its own name, and uses PORT and PORT+1",
            )
        given.add(chosen)
        first = machines[chosen].port if chosen in machines else 4222
        free = next(number for number in count(first) if number not in taken)
        machines[chosen] = Machine(chosen, host, port or free)
    if len({is_loopback(machine.host) for machine in machines.values()}) > 1:
        raise ConfigError("other machines cannot reach a loopback host", hint="use its hostname")
    return list(machines.values())


def _parse_host(text: str) -> tuple[str, str, int]:
    try:
        if (found := _HOST.fullmatch(text)) and int(found[3] or 0) < 65_535:
            host = found[2].strip("[]").lower()
            if not (_is_address(host) and ip_address(host).is_unspecified):
                return found[1] or "", host, int(found[3] or 0)
    except ValueError:
        pass
    raise ConfigError(
        f"invalid host {text[:80]!r}",
        hint="use [NAME=]HOST[:PORT], with a hostname or IP address that the other machines reach",
    )


def _is_address(host: str) -> bool:
    return ":" in host or host.rpartition(".")[2].isdigit()


def _write_bundle(directory: Path, inventory: Inventory, machine: Machine) -> None:
    authority, servers = Authority(inventory.secret), inventory.machines[: inventory.server_count]
    manifest = Manifest(authority.cluster_id, machine.name, servers)
    env_key = directory / servers[0].name / bundle.ENV_KEY_FILE  # It may have been rotated.
    files = {
        bundle.CA_FILE: authority.ca_pem(),
        bundle.CREDS_FILE: authority.credentials(machine.name),
        bundle.ENV_KEY_FILE: env_key.read_text() if env_key.exists() else f"{authority.env_key}\n",
        bundle.MANIFEST_FILE: msgspec.json.format(msgspec.json.encode(manifest)).decode(),
    }
    if machine in servers:
        files["server.pem"] = authority.server_pem(machine)
        files[bundle.SETTINGS_FILE] = _SETTINGS + authority.trust_settings()
    (directory / machine.name).mkdir(mode=0o700, exist_ok=True)
    for name, text in files.items():
        path = directory / machine.name / name
        if not (name in {bundle.ENV_KEY_FILE, bundle.SETTINGS_FILE} and path.exists()):
            put_file(path, text.encode(), secret=True)
