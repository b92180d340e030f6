"""Remembers a node's settings, so that a damaged file cannot silently drop its cap or cluster."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError
from maxwell.node_image.runtime.config import NO_CLUSTER, UNLIMITED
from maxwell.node_image.runtime.layout import HostSettings, read_record, write_record
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from maxwell.node_image.runtime.config import ImageConfig
    from maxwell.node_image.runtime.layout import Layout

_UNKNOWN: Final = "unknown"


class LastBoot(msgspec.Struct, frozen=True):
    """The settings of the last boot that had a valid configuration, as in `Settings`."""

    name: str
    limit: str = ""
    cluster: str = ""
    host: HostSettings = msgspec.field(default_factory=HostSettings)


def load_last_boot(layout: Layout) -> LastBoot:
    """Returns the previous settings. A new node gets a generated name.

    If the record is corrupt, the configuration file must state every remembered setting.
    """
    if not layout.last_boot.exists():
        return LastBoot(f"maxwell-{secrets.token_hex(3)}")
    return read_record(layout.last_boot, LastBoot) or LastBoot("", _UNKNOWN, _UNKNOWN)


def check_nothing_dropped(layout: Layout, config: ImageConfig, last: LastBoot) -> None:
    """Raises `ConfigError` (MX2221) if the file omits a setting that the last boot had."""
    missing: list[tuple[str, str, str]] = []
    if last.limit and not (config.power_mw or config.budget_uj or config.is_unlimited):
        missing.append(("power", last.limit, f'restore it, or write power = "{UNLIMITED}"'))
    if last.cluster and not (config.join or config.is_standalone):
        missing.append(("join", last.cluster, f'restore it, or write join = "{NO_CLUSTER}"'))
    if not (last.name or config.name):
        missing.append(("name", _UNKNOWN, "set the name that `maxwell node ls` shows"))
    errors = [
        ConfigError(
            f"{layout.config}: {key} is missing; at the last boot it was {value}",
            code="MX2221",
            hint=hint,
        )
        for key, value, hint in missing
    ]
    if errors:
        raise errors[0].with_more(errors[1:])


def store_last_boot(layout: Layout, current: LastBoot) -> None:
    """Durably stores this boot's settings. Writes nothing if they are unchanged."""
    path = layout.last_boot
    if read_record(path, LastBoot) != current:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_record(path, current)
        sync_path(path.parent)
        sync_path(path.parent.parent)
