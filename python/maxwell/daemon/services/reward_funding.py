"""Opens, funds and closes sponsors: the balances that pay rewards for results.

A submission's sponsors are closed when no process can earn their rewards. Sponsors from the
node's configuration file have the prefix `node:`, which submissions cannot use.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.daemon.name_generator import NameGenerator
from maxwell.daemon.rpc.messages import DEFAULT_ACCOUNT
from maxwell.daemon.storage.state import KEY_SEPARATOR, RewardRow
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from maxwell.config import FleetConfig, ProcessConfig, RewardConfig, SponsorConfig
    from maxwell.daemon.rpc.messages import Submit
    from maxwell.daemon.storage.state import PersistentState
    from maxwell.engine.core.economy import Economy
    from maxwell.market.ledger import Ledger

NODE_PREFIX: Final = "node:"


class _Sponsor:
    """A sponsor's rewards and the number of processes that can still earn them."""

    def __init__(self, rewards: frozenset[str], workers: int) -> None:
        self.rewards = rewards
        self.workers = workers


class SponsorManager:
    """Opens, persists and closes the sponsors of submissions."""

    def __init__(self, economy: Economy, persistent: PersistentState) -> None:
        self._economy = economy
        self._rows = persistent.sponsors
        self._results = persistent.results
        self._sponsors: dict[str, _Sponsor] = {}
        self._rewards: set[str] = set()

    def restore(self, waiting: Sequence[ProcessConfig], previous_pids: Mapping[int, int]) -> None:
        """Restores the previous boot's reward sponsors and closes those that no process uses.

        Args:
            waiting: the processes and batches to resume. A batch stands in for its jobs.
            previous_pids: maps process numbers to ledger IDs, both from the previous boot.
        """
        paid: dict[str, dict[str, str]] = {}
        for name, value in self._results.load().items():
            reward, _, key = name.partition(KEY_SEPARATOR)
            paid.setdefault(reward, {})[key] = value
        for name, offers in self._rows.load().items():
            rewards = [replace(o.reward, options=json.loads(o.options)) for o in offers]
            names = frozenset(reward.name for reward in rewards)
            self._rewards |= names
            self._economy.adopt_rewards(rewards)
            workers = sum(not names.isdisjoint(p.rewards) for p in waiting if not p.batch)
            self._sponsors[name] = _Sponsor(names, workers)
            if not workers:
                self._close(name)
        self._economy.restore_payout_history(paid, previous_pids.values())

    def open(self, work: Submit, processes: Iterable[ProcessConfig]) -> list[ProcessConfig]:
        """Opens each submitted sponsor that offers a reward to at least one of `processes`.

        The default account funds the sponsors.

        Returns:
            The processes, with reward names replaced by their node-wide unique names.

        Raises:
            ConfigError: MX1012 if a reward is invalid.
            InsufficientEnergy: MX1301 if the default account's balance is too low.
        """
        processes = list(processes)
        rewards = [replace(o.reward, options=json.loads(o.options)) for o in work.offers]
        unique_names: dict[str, str] = {}
        for sponsor in work.sponsors:
            own = [reward for reward in rewards if reward.sponsor == sponsor.name]
            wanted = {reward.name for reward in own}
            workers = sum(not wanted.isdisjoint(process.rewards) for process in processes)
            if not workers:
                continue
            name = NameGenerator().unique(sponsor.name, self._sponsors)
            renamed = [self._rename(reward, name, unique_names) for reward in own]
            self._economy.open_sponsor(replace(sponsor, name=name), DEFAULT_ACCOUNT, renamed)
            self._sponsors[name] = _Sponsor(frozenset(r.name for r in renamed), workers)
            options = {offer.reward.name: offer.options for offer in work.offers}
            self._rows[name] = [
                RewardRow(replace(new, options={}), options[old.name])
                for old, new in zip(own, renamed, strict=True)
            ]
        return [
            replace(
                process,
                rewards=tuple(unique_names.get(n, NODE_PREFIX + n) for n in process.rewards),
            )
            for process in processes
        ]

    def _rename(
        self, reward: RewardConfig, sponsor: str, unique_names: dict[str, str]
    ) -> RewardConfig:
        name = unique_names[reward.name] = NameGenerator().unique(reward.name, self._rewards)
        self._rewards.add(name)
        return replace(reward, name=name, sponsor=sponsor)

    def release(self, rewards: Sequence[str]) -> None:
        """Records that a process that could earn `rewards` has finished.

        Closes each sponsor whose rewards no remaining process can earn.
        """
        if not rewards:
            return
        for name, sponsor in list(self._sponsors.items()):
            if sponsor.rewards.isdisjoint(rewards):
                continue
            sponsor.workers -= 1
            if sponsor.workers == 0:
                self._close(name)

    def _close(self, name: str) -> None:
        rewards = self._sponsors.pop(name).rewards
        self._economy.close_sponsor(name, DEFAULT_ACCOUNT, sorted(rewards))
        self._rewards -= rewards
        del self._rows[name]
        for reward in rewards:
            self._results.delete_prefix(f"{reward}{KEY_SEPARATOR}")


def with_node_prefix(fleet: FleetConfig) -> FleetConfig:
    """Returns the configuration with `node:` prefixed to sponsor and reward names."""
    sponsors = [replace(sponsor, name=NODE_PREFIX + sponsor.name) for sponsor in fleet.sponsors]
    rewards = [
        replace(r, name=NODE_PREFIX + r.name, sponsor=NODE_PREFIX + r.sponsor)
        for r in fleet.rewards
    ]
    return replace(fleet, sponsors=tuple(sponsors), rewards=tuple(rewards))


def fund_configured_sponsors(
    persistent: PersistentState, ledger: Ledger, sponsors: Sequence[SponsorConfig]
) -> list[str]:
    """Funds each configured sponsor's reward balance, and returns warnings about shortfalls.

    Credits transferred during earlier boots are not transferred again.

    The escrow comes from the `default` account, which is refunded if the sponsor is removed from
    the configuration.
    """
    warnings: list[str] = []
    funded = persistent.endowed.load()
    configured = {sponsor.name for sponsor in sponsors}
    for name in funded.keys() - configured:
        if ledger.has_sponsor(name):
            left = ledger.sponsor_balance(name)
            ledger.endow(DEFAULT_ACCOUNT, name, -left)
            ledger.close_sponsor(name)
            # Remember the amount paid out, in case the sponsor is configured again.
            persistent.endowed[name] = funded[name] - left
    for sponsor in sponsors:
        name = sponsor.name
        if not ledger.has_sponsor(name):
            ledger.open_sponsor(name)
        missing = sponsor.escrow_uj - funded.get(name, 0)
        credits = min(max(0, missing), ledger.balance(DEFAULT_ACCOUNT))
        ledger.endow(DEFAULT_ACCOUNT, name, credits)
        persistent.endowed[name] = funded.get(name, 0) + credits
        if credits < missing:
            warnings.append(
                f"sponsor {name.removeprefix(NODE_PREFIX)!r} lacks "
                f"{format_energy(missing - credits)} of "
                f"its escrow: the account {DEFAULT_ACCOUNT!r} holds no more. The rest comes when "
                "the node starts again"
            )
    return warnings
