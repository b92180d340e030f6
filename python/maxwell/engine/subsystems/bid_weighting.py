"""Weights each bidder's bids by its recent verified bits per joule (`quality_bits_per_joule`).

`market.bid_multiplier` has the formula and its `Quality`. A *bidder* is an account, or one job of
a daemon's default account. *Bits* score the results and predictions that rewards have verified,
in units of 2^-32 (`_q32`). A bidder without rewards can earn none, so its history is cleared
whenever it prints *novel* output, and its multiplier falls only while it repeats itself.

At each settlement, `_count` adds each process's new bits and energy to its `_Bidder`. `_Earners`
then averages the bidders that call models, and `_update` sends any changed multiplier to the cells.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import Output
from maxwell.market.bid_multiplier import NO_CALLS, CallUsage, Quality
from maxwell.market.repeated_output import NoveltyDetector
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent, Message

IDLE_ACCOUNTS_MAX: Final = 1_024
"""Number of accounts without processes whose history is retained, at most 66 samples each."""
DRIFT_DIVISOR: Final = 16
"""Idle bidders are rated again once the average bits per joule has moved by a sixteenth."""


class _BidderKey(NamedTuple):
    account: str
    process: str = ""
    """Set only in the daemon's default account, where each job bids individually."""


class _Counted:
    """A process's bidder, and the usage that has already been added to it."""

    def __init__(self, key: _BidderKey) -> None:
        self.key = key
        self.bits_q32 = 0
        self.local_uj = 0
        self.model_uj = 0
        self.calls = 0


class _Bidder:
    """A bidder's multiplier, and the cumulative usage of its current and past processes."""

    def __init__(self, reference: float) -> None:
        self.quality = Quality(reference)
        self.entries: dict[int, ProcessEntry] = {}
        """The processes that have not been forgotten, by number."""
        self.callers: set[int] = set()
        """The numbers of the live ones that have made a model call."""
        self._bits_q32 = 0
        self._local_uj = 0
        self._calls = NO_CALLS

    def add(self, entry: ProcessEntry, counted: _Counted) -> None:
        """Adds the usage of a process beyond `counted`, and updates that."""
        self.entries[entry.number] = entry
        entry.bid.quality = self.quality
        local_uj = max(counted.local_uj, entry.energy_uj)
        self._bits_q32 += entry.earnings.bits_q32 - counted.bits_q32
        self._local_uj += local_uj - counted.local_uj
        counted.bits_q32 = entry.earnings.bits_q32
        counted.local_uj = local_uj
        if (model_uj := entry.bill.model_uj) <= counted.model_uj:
            return
        calls = max(counted.calls, sum(model.calls for model in entry.bill.models))
        if entry.exit_status is None:
            self.callers.add(entry.number)
        self._calls = CallUsage(
            total=self._calls.total + calls - counted.calls,
            energy_uj=self._calls.energy_uj + model_uj - counted.model_uj,
            jobs=len(self.callers),
            has_rewards=self._calls.has_rewards or bool(entry.config.rewards),
        )
        counted.model_uj, counted.calls = model_uj, calls

    def settle(self) -> None:
        energy_uj = self._local_uj + self._calls.energy_uj
        self.quality.settle(bits_q32=self._bits_q32, energy_uj=energy_uj, calls=self._calls)


class _Earners:
    """Averages the bidders that earn bits with model calls, which are rated against each other.

    Attributes:
        average_q32: their bits per joule, as of the latest `take_outdated`; None without any.
    """

    def __init__(self) -> None:
        self._windows: dict[_BidderKey, tuple[int, int]] = {}  # Each one's recent bits and µJ.
        self._gained_q32 = 0
        self._used_uj = 0
        self.average_q32: int | None = None

    def put(self, key: _BidderKey, quality: Quality) -> None:
        self.remove(key)
        if quality.is_calling and quality.gained_q32:
            self._windows[key] = quality.gained_q32, quality.used_uj
            self._gained_q32 += quality.gained_q32
            self._used_uj += quality.used_uj

    def remove(self, key: _BidderKey) -> None:
        gained_q32, used_uj = self._windows.pop(key, (0, 0))
        self._gained_q32 -= gained_q32
        self._used_uj -= used_uj

    def take_outdated(self) -> dict[_BidderKey, None]:
        """Returns the bidders to rate again: all of them if the average has drifted, or none."""
        if not self._used_uj:
            self.average_q32 = None
            return {}
        average, before = max(1, self._gained_q32 * PPM // self._used_uj), self.average_q32 or 0
        if abs(average - before) <= before // DRIFT_DIVISOR:
            return {}
        self.average_q32 = average
        return dict.fromkeys(self._windows)


class BidWeighting(Subsystem):
    """Updates bid multipliers at each settlement and sends them to the cells.

    Args:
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
        reference: float,
        logs_every_change: bool,
    ) -> None:
        self._engine = engine
        self._processes = processes
        self._reference = reference
        self._logs_every_change = logs_every_change
        self._bidders: dict[_BidderKey, _Bidder] = {}
        """Ordered by last use."""
        self._counted: dict[int, _Counted] = {}
        """By process number."""
        self._exited: dict[_BidderKey, None] = {}
        """The bidders with an exit since the last settlement. Their other jobs may be idle."""
        self._earners = _Earners()
        self._novelty: dict[int, NoveltyDetector] = {}
        """Detectors of repeated output, for processes without rewards, by process number."""
        self._repeat_counts: dict[int, int] = {}

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        ppm = self._bidders[self._count(entry)].quality.ppm
        # A cell ignores the field for a bidder ID that it knows, and the daemon reuses those IDs.
        self._send(entry, ppm)
        return {"quality_ppm": ppm}

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        if isinstance(event, Output) and not entry.config.rewards and entry.is_alive:
            self._novelty.setdefault(entry.number, NoveltyDetector()).feed(event.data)

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Recomputes the multiplier of each bidder that has a process which is not idle."""
        del slots
        processes = self._processes
        entries = processes.awake if processes.idle else processes.by_name
        active = dict.fromkeys(map(self._count, entries.values())) | self._exited
        self._exited = {}
        self._reset_novel_bidders()
        for key in active:
            bidder = self._bidders[key] = self._bidders.pop(key)
            bidder.settle()
            self._earners.put(key, bidder.quality)
        for key in active | self._earners.take_outdated():
            self._update(key)
        while not processes.idle and len(self._bidders) > len(active) + IDLE_ACCOUNTS_MAX:
            self._earners.remove(oldest := next(iter(self._bidders)))
            del self._bidders[oldest]

    def _update(self, key: _BidderKey) -> None:
        bidder = self._bidders[key]
        quality, before_ppm = bidder.quality, bidder.quality.ppm
        if not quality.update(self._earners.average_q32):
            return
        if self._logs_every_change or before_ppm.bit_length() != quality.ppm.bit_length():
            names = {field: name for field, name in key._asdict().items() if name}
            now_ns = self._engine.clock.elapsed_ns
            self._engine.journal.event("quality", now_ns, **names, quality_ppm=quality.ppm)
        self._send(next(reversed(bidder.entries.values())), quality.ppm)

    def before_exit(self, entry: ProcessEntry) -> None:
        self._novelty.pop(entry.number, None)
        if (counted := self._counted.get(entry.number)) is not None:
            self._bidders[counted.key].callers.discard(entry.number)

    def forget(self, entry: ProcessEntry) -> None:
        """Adds an exited process's final usage to its bidder and discards the process's state."""
        key = self._count(entry)
        bidder = self._bidders[key]
        del self._counted[entry.number], bidder.entries[entry.number]
        bidder.callers.discard(entry.number)
        self._repeat_counts.pop(entry.number, None)
        if bidder.entries:
            self._exited[key] = None
            return
        self._exited.pop(key, None)
        self._earners.remove(key)
        # A restarted job has already replaced this process under its name, and keeps the history.
        if key.process and self._processes.by_name.get(entry.name) is entry:
            del self._bidders[key]

    def _count(self, entry: ProcessEntry) -> _BidderKey:
        """Adds a process's new bits and energy, including model calls, to its bidder."""
        if (counted := self._counted.get(entry.number)) is None:
            counted = self._counted[entry.number] = _Counted(self._key(entry))
        if (bidder := self._bidders.get(counted.key)) is None:
            bidder = self._bidders[counted.key] = _Bidder(self._reference)
        bidder.add(entry, counted)
        return counted.key

    def _key(self, entry: ProcessEntry) -> _BidderKey:
        economy = self._engine.economy
        account = economy.bidding_account(entry.config.account)
        return _BidderKey(account, entry.name if account == economy.common_account else "")

    def _send(self, entry: ProcessEntry, ppm: int) -> None:
        if entry.bid.has_least_multiplier:
            return  # `CpuShares` will restore the multiplier.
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
        rewarded = {self._counted[e.number].key for e in self._processes if e.config.rewards}
        for number, is_new in verdicts:
            key = self._counted[number].key
            if key in rewarded:
                continue
            if is_new:
                self._bidders[key].quality.on_novel_output()
                continue
            times = self._repeat_counts[number] = self._repeat_counts.get(number, 0) + 1
            if times & (times - 1) == 0:  # Only the 1st, 2nd, 4th and so on are logged.
                name = self._processes.by_number[number].name
                now_ns = self._engine.clock.elapsed_ns
                self._engine.journal.event("repeated", now_ns, process=name, times=times)
