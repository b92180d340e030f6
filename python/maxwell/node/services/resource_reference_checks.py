"""Checks a process's resource references against the node's configuration file."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.config.account_names import join_account
from maxwell.config.cores import check_cores
from maxwell.config.proof_reward_options import is_proof
from maxwell.errors import ConfigError, NodeError, choices_hint
from maxwell.node.services.reward_funding import NODE_PREFIX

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
        self._proofs = {
            r.name.removeprefix(NODE_PREFIX) for r in fleet.rewards if is_proof(r.resolver)
        }
        self.rewards = fleet.rewards
        self.reward_owners: dict[str, str | None] = {}
        """In a cluster, the only node that may pay each prediction or proof reward.

        The value is empty for this node, and None until this node has joined.
        """

    def check_reward_owners(self, process: ProcessConfig, rewards: Collection[str]) -> None:
        """Rejects a process whose reward another node may pay. `rewards` is as for `check`.

        Raises:
            ConfigError: MX1008 if a peer owns the reward.
            NodeError: MX2030 if the owner is not known yet.
        """
        for name in () if process.result_streams else process.rewards:
            owner = "" if name in rewards else self.reward_owners.get(NODE_PREFIX + name, "")
            subject = f"process {process.name!r}: reward {name!r}"
            if owner is None:
                raise NodeError(
                    f"{subject} is unavailable until this node joins the cluster",
                    code="MX2030",
                    hint="check that the NATS server is running, then try again",
                )
            if owner:
                raise ConfigError(
                    f"{subject} is available only on node {owner}, which tracks its payments",
                    code="MX1008",
                    hint=f"submit to node {owner}, or use one of its accounts, such as "
                    f"`--account {join_account('default', owner)}`",
                )

    def check_recovered(self, process: ProcessConfig, models: Collection[str]) -> None:
        """Runs `check` on a recovered process, since the configuration may have changed."""
        own = [name for name in process.rewards if not name.startswith(NODE_PREFIX)]
        names = tuple(name.removeprefix(NODE_PREFIX) for name in process.rewards)
        self.check(replace(process, rewards=names), own, models)

    def check(
        self, process: ProcessConfig, rewards: Collection[str], models: Collection[str]
    ) -> None:
        """Rejects a process that needs too many cores or an unknown request rule, model or reward.

        `rewards` lists additional rewards defined by the same submission. `models` lists the
        submission's models if the process uses them; it then cannot use the node's.

        Raises:
            ConfigError: MX1006 for cores; MX1008, with the available names as a hint.
        """
        check_cores(process, self._cores, "this node")
        if models:
            outside = {*process.models}.difference(models)
            outside |= self._proofs.intersection(process.rewards).difference(rewards)
            if outside:
                raise ConfigError(
                    f"process {process.name!r}: {min(outside)!r} is not defined in the fleet file "
                    "that defines the process's other models",
                    code="MX1008",
                    hint="use either the fleet file's models and proof rewards, or the node's",
                )
        for noun, names, known in (
            ("request rule", process.requests, self._requests),
            ("model", process.models, models or self._models),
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
