"""Weights each bidder's bids by its recent verified bits per joule (`quality_bits_per_joule`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import Output
from maxwell.market.bid_multiplier import Quality
from maxwell.market.repeated_output import NoveltyDetector

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent, Message

IDLE_ACCOUNTS_MAX: Final = 1_024
"""Number of accounts without processes whose history is retained, at most 66 samples each."""


class _BidderKey(NamedTuple):
    account: str
    process: str = ""
    """Set only in the daemon's default account, where each job bids individually."""


class _Bidder:
    """A bidder's multiplier, and the cumulative usage of its current and past processes."""

    def __init__(self, reference: int) -> None:
        self.quality = Quality(reference)
        self.bits_q32 = 0
        self.energy_uj = 0


class BidWeighting(Subsystem):
    """Updates bid multipliers at each settlement and sends them to the cells.

    Args:
        engine: the engine.
        processes: the process table.
        reference: the bits per joule that give a multiplier of 1.
        logs_every_change: False logs a multiplier only when it crosses a power of two, which keeps
            a daemon's audit log small.
    """

    event_types = (Output,)

    def __init__(
        self,
        engine: EngineContext,
        processes: ProcessTable,
        *,
        reference: int,
        logs_every_change: bool,
    ) -> None:
        self._engine = engine
        self._processes = processes
        self._reference = reference
        self._logs_every_change = logs_every_change
        self._bidders: dict[_BidderKey, _Bidder] = {}
        """Ordered by last use."""
        self._counted: dict[int, tuple[_BidderKey, int, int]] = {}
        """Each process's bidder, and the bits and energy already added to it, by process number."""
        self._novelty: dict[int, NoveltyDetector] = {}
        """Detectors of repeated output, for processes without rewards, by process number."""
        self._repeat_counts: dict[int, int] = {}

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Returns a new process's bid multiplier."""
        ppm = self._bidders[self._count(entry)].quality.ppm
        # A cell ignores the field for a bidder ID that it knows, and the daemon reuses those IDs.
        self._send(entry, ppm)
        return {"quality_ppm": ppm}

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Checks the output of a process without rewards for repetition."""
        if isinstance(event, Output) and not entry.config.rewards and entry.is_alive:
            self._novelty.setdefault(entry.number, NoveltyDetector()).feed(event.data)

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Recomputes the multiplier of each bidder that has a process which is not idle."""
        del slots
        processes = self._processes
        entries = processes.awake if processes.idle else processes.by_name
        active = {self._count(entry): entry for entry in entries.values()}
        self._reset_novel_bidders()
        for key, entry in active.items():
            bidder = self._bidders[key] = self._bidders.pop(key)
            quality, before_ppm = bidder.quality, bidder.quality.ppm
            if not quality.settle(bits_q32=bidder.bits_q32, energy_uj=bidder.energy_uj):
                continue
            if self._logs_every_change or before_ppm.bit_length() != quality.ppm.bit_length():
                names = {field: name for field, name in key._asdict().items() if name}
                now_ns = self._engine.clock.elapsed_ns
                self._engine.journal.event("quality", now_ns, **names, quality_ppm=quality.ppm)
            self._send(entry, quality.ppm)
        while not processes.idle and len(self._bidders) > len(active) + IDLE_ACCOUNTS_MAX:
            del self._bidders[next(iter(self._bidders))]

    def before_exit(self, entry: ProcessEntry) -> None:
        """Stops tracking an exiting process's output."""
        self._novelty.pop(entry.number, None)

    def forget(self, entry: ProcessEntry) -> None:
        """Adds an exited process's final usage to its bidder and discards the process's state."""
        key = self._count(entry)
        del self._counted[entry.number]
        self._repeat_counts.pop(entry.number, None)
        # A restarted job has already replaced this process under its name, and keeps the history.
        if key.process and self._processes.by_name.get(entry.name) is entry:
            del self._bidders[key]

    def _count(self, entry: ProcessEntry) -> _BidderKey:
        """Adds a process's new bits and energy, including model calls, to its bidder."""
        counted = self._counted.get(entry.number)
        key, counted_q32, counted_uj = counted or (self._key(entry), 0, 0)
        if key not in self._bidders:
            self._bidders[key] = _Bidder(self._reference)
        bidder = self._bidders[key]
        entry.quality = bidder.quality
        energy_uj = max(counted_uj, entry.energy_uj + entry.model_uj)
        bidder.bits_q32 += entry.bits_q32 - counted_q32
        bidder.energy_uj += energy_uj - counted_uj
        self._counted[entry.number] = key, entry.bits_q32, energy_uj
        return key

    def _key(self, entry: ProcessEntry) -> _BidderKey:
        economy = self._engine.economy
        account = economy.payer_of(entry.config.account)
        return _BidderKey(account, entry.name if account == economy.common_account else "")

    def _send(self, entry: ProcessEntry, ppm: int) -> None:
        number = self._engine.economy.bidder_number(entry)
        self._engine.broadcast({"op": "quality", "account": number, "ppm": ppm})

    def _reset_novel_bidders(self) -> None:
        """Clears the usage history of bidders that have no rewards and print novel output."""
        verdicts = [
            (number, is_new)
            for number, detector in self._novelty.items()
            if (is_new := detector.evaluate()) is not None
        ]
        if not verdicts:
            return
        rewarded = {self._counted[e.number][0] for e in self._processes if e.config.rewards}
        for number, is_new in verdicts:
            key = self._counted[number][0]
            if key in rewarded:
                continue
            if is_new:
                self._bidders[key].quality.reset_window()
                continue
            times = self._repeat_counts[number] = self._repeat_counts.get(number, 0) + 1
            if times & (times - 1) == 0:
                name = self._processes.by_number[number].name
                now_ns = self._engine.clock.elapsed_ns
                self._engine.journal.event("repeated", now_ns, process=name, times=times)
