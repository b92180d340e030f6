"""Opens, funds and closes sponsors: the balances that pay rewards for results.

A submission's sponsors are closed when no process can earn their rewards. Sponsors from the
node's configuration file have the prefix `node:`, which submissions cannot use.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.node.name_generator import NameGenerator
from maxwell.node.rpc.messages import DEFAULT_ACCOUNT
from maxwell.node.storage.state import KEY_SEPARATOR, RewardRow
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from maxwell.config import FleetConfig, ProcessConfig, SponsorConfig
    from maxwell.engine.core.economy import Economy
    from maxwell.market.ledger import Ledger
    from maxwell.node.rpc.messages import Submit, SubmittedReward
    from maxwell.node.services.fleet_resources import FleetResources, LoadedResources
    from maxwell.node.storage.state import PersistentState

NODE_PREFIX: Final = "node:"


class _Sponsor:
    """A sponsor's rewards and the number of processes that can still earn them."""

    def __init__(self, rewards: frozenset[str], workers: int) -> None:
        self.rewards = rewards
        self.workers = workers


class SponsorManager:
    """Opens, persists and closes the sponsors of submissions."""

    def __init__(
        self, economy: Economy, persistent: PersistentState, resources: FleetResources
    ) -> None:
        self._economy = economy
        self._clock = persistent.clock.source
        self._resources = resources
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
        for name, rows in self._rows.load().items():
            names = frozenset(row.reward.name for row in rows)
            self._rewards |= names
            workers = sum(not names.isdisjoint(p.rewards) for p in waiting if not p.batch)
            self._sponsors[name] = _Sponsor(names, workers)
            if workers:
                self._resources.restore_rewards(rows)
            else:
                self._close(name)
        self._economy.restore_payout_history(paid, previous_pids.values())

    def with_unique_names(self, work: Submit, pending: Collection[Submit]) -> Submit:
        """Gives a submission's sponsors and rewards node-wide unique names.

        Sponsors that offer no reward to its processes are dropped. `pending` lists the submissions
        that have been named but not opened.
        """
        if not work.sponsors:
            return work
        taken_sponsors = {sponsor.name for other in pending for sponsor in other.sponsors}
        taken_rewards = {offer.reward.name for other in pending for offer in other.offers}
        wanted = {name for process in work.processes for name in process.rewards}
        sponsors: list[SponsorConfig] = []
        offers: list[SubmittedReward] = []
        for sponsor in work.sponsors:
            own = [offer for offer in work.offers if offer.reward.sponsor == sponsor.name]
            if wanted.isdisjoint(offer.reward.name for offer in own):
                continue
            payer = NameGenerator().unique(sponsor.name, self._sponsors, taken_sponsors)
            taken_sponsors.add(payer)
            sponsors.append(replace(sponsor, name=payer))
            for offer in own:
                name = NameGenerator().unique(offer.reward.name, self._rewards, taken_rewards)
                taken_rewards.add(name)
                reward = replace(offer.reward, name=name, sponsor=payer)
                offers.append(replace(offer, reward=reward, alias=offer.reward.name))
        return replace(work, sponsors=tuple(sponsors), offers=tuple(offers))

    def open(
        self, work: Submit, processes: Sequence[ProcessConfig], loaded: LoadedResources
    ) -> None:
        """Creates the sponsors that a submitted fleet file declares, and registers their rewards.

        A sponsor is a balance that pays rewards. Its credits come from the default account.

        Args:
            work: the result of `with_unique_names`.
            processes: the result of `with_unique_rewards`.
            loaded: the texts and verifiers of the rewards.

        Raises:
            InsufficientEnergy: MX1301 if the default account's balance is too low.
        """
        for sponsor in work.sponsors:
            rows = [
                RewardRow(offer.reward, offer.options, Path(work.folder), self._clock.wall_s())
                for offer in work.offers
                if offer.reward.sponsor == sponsor.name
            ]
            names = frozenset(row.reward.name for row in rows)
            self._economy.open_sponsor(sponsor, DEFAULT_ACCOUNT)
            self._resources.add_rewards(rows, loaded)
            workers = sum(not names.isdisjoint(process.rewards) for process in processes)
            self._sponsors[sponsor.name] = _Sponsor(names, workers)
            self._rewards |= names
            self._rows[sponsor.name] = rows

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
        self._resources.remove_rewards(rewards)
        self._rewards -= rewards
        del self._rows[name]
        for reward in rewards:
            self._results.delete_prefix(f"{reward}{KEY_SEPARATOR}")


def with_unique_rewards(work: Submit) -> list[ProcessConfig]:
    """Returns a submission's processes, with the node-wide unique names of their rewards."""
    names = {offer.alias: offer.reward.name for offer in work.offers}
    return [
        replace(process, rewards=tuple(names.get(n, NODE_PREFIX + n) for n in process.rewards))
        for process in work.processes
    ]


def with_node_prefix(fleet: FleetConfig) -> FleetConfig:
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
                f"the escrow of sponsor {name.removeprefix(NODE_PREFIX)!r} is "
                f"{format_energy(missing - credits)} short because account {DEFAULT_ACCOUNT!r} is "
                "empty; funding is retried when the node restarts, so fund the account first, or "
                "start a new node with a --budget above the escrow"
            )
    return warnings
