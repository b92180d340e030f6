"""Checks a process's resource references against the node's configuration file."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.config.cores import check_cores
from maxwell.daemon.services.reward_funding import NODE_PREFIX
from maxwell.errors import ConfigError, choices_hint

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.config import FleetConfig, ProcessConfig


class ResourceCatalog:
    """The cores, request rules, models and rewards configured on a node."""

    def __init__(self, fleet: FleetConfig) -> None:
        self._cores = fleet.node.cells
        self._requests = {rule.name for rule in fleet.requests}
        self._models = {model.name for model in fleet.models}
        self._rewards = {reward.name.removeprefix(NODE_PREFIX) for reward in fleet.rewards}

    def check_recovered(self, process: ProcessConfig) -> None:
        """Runs `check` on a recovered process, since the configuration may have changed."""
        own = [name for name in process.rewards if not name.startswith(NODE_PREFIX)]
        names = tuple(name.removeprefix(NODE_PREFIX) for name in process.rewards)
        self.check(replace(process, rewards=names), own)

    def check(self, process: ProcessConfig, rewards: Collection[str]) -> None:
        """Rejects a process that needs too many cores or an unknown request rule, model or reward.

        `rewards` lists additional rewards defined by the same submission.

        Raises:
            ConfigError: MX1006 for cores; MX1008, with the available names as a hint.
        """
        check_cores(process, self._cores, "this node")
        for noun, names, known in (
            ("request rule", process.requests, self._requests),
            ("model", process.models, self._models),
            (
                "reward",
                () if process.result_streams else process.rewards,
                self._rewards.union(rewards),
            ),
        ):
            for name in names:
                if name not in known:
                    raise ConfigError(
                        f"process {process.name!r}: {noun} {name!r} is not configured on this node",
                        code="MX1008",
                        hint=choices_hint(name, known)
                        if known
                        else "define it in the node's configuration file and run `maxwell up "
                        "node.toml`",
                    )
