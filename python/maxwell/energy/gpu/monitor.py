"""Non-blocking access to the inventory and to the energy of watched cards.

A call into the NVIDIA driver can hang for good, so a worker process makes all calls, and is
replaced if it falls silent. It sends an `Inventory`, then a `Card` that describes each entry, and
then `Sample`s of the watched cards. A *gap* is a time in which a card cannot be read.

One thread runs `_supervise`, which starts workers in turn, at growing intervals if they keep
failing. `_follow` turns one worker's messages into `inventory` and a `CardMeter` per card. Callers
read those, and learn of changes from `fileno` or `wait_for`. `_changed` is the lock for all state.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Self

import msgspec
from msgspec.structs import replace

from maxwell.energy.gpu.card_meter import CardMeter
from maxwell.energy.gpu.inventory import Card, Inventory, missing_requirement
from maxwell.energy.gpu.readings import POLL_NS, Reading, Sample

if TYPE_CHECKING:
    from collections.abc import Callable

HUNG_NS: Final = 3_000_000_000
"""A watched card that is silent for this long is reported as hung."""
_START_NS: Final = 15_000_000_000  # How long a new worker may take to list the cards.
_MAX_BACKOFF_NS: Final = 60_000_000_000
_MAX_UNREAPED: Final = 2
_HUNG: Final = Inventory(absence="hung", message="the NVIDIA driver does not respond: a call hung")
_DECODER: Final[msgspec.json.Decoder[Inventory | Card | Sample]] = msgspec.json.Decoder(
    Inventory | Card | Sample
)


class WorkerProcess:
    """One worker. It dies with the thread that creates it."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            try:
                self._child = subprocess.Popen(  # noqa: S603
                    [
                        sys.executable,
                        "-P",
                        "-m",
                        "maxwell.energy.gpu.worker_main",
                        str(os.getpid()),
                    ],
                    stdin=theirs.fileno(),
                    # A worker stuck in the driver must not keep the caller's pipes open.
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                )
            except OSError:
                self._socket.close()
                raise
        self._socket.settimeout(POLL_NS / 2e9)
        self._watched: frozenset[str] = frozenset()

    @property
    def reaped(self) -> bool:
        return self._child.returncode is not None

    def watch(self, uuids: frozenset[str]) -> None:
        if uuids != self._watched:
            with suppress(OSError):
                self._socket.send(msgspec.json.encode(uuids), socket.MSG_NOSIGNAL)
                self._watched = uuids

    def receive(self) -> Inventory | Card | Sample | None:
        """Waits briefly for a message. Raises OSError if the worker has exited."""
        try:
            return _DECODER.decode(self._socket.recv(1 << 16))
        except TimeoutError:
            return None
        except msgspec.DecodeError:
            raise OSError("the process that reads it exited") from None

    def kill(self) -> None:
        """Sends SIGKILL, which has no effect until an uninterruptible driver call returns."""
        self._socket.close()
        self._child.kill()
        threading.Thread(target=self._child.wait, name="gpu-reaper", daemon=True).start()


class GpuMonitor:
    """Supervises the worker from a thread. Only `wait_for` blocks.

    Without the NVIDIA library or the binding, it starts neither the thread nor the worker.
    The inventory obeys this process's CUDA_VISIBLE_DEVICES unless `all_cards` is set.
    """

    def __init__(self, *, all_cards: bool = False, hung_ns: int = HUNG_NS) -> None:
        self.inventory: Inventory | None = missing_requirement()
        """None until the driver has responded or timed out. It changes when a card's state does."""
        self._visible = None if all_cards else os.environ.get("CUDA_VISIBLE_DEVICES")
        self._hung_ns = hung_ns
        self._changed = threading.Condition()
        self._event: int | None = None
        self._closed = False
        self._meters: dict[str, CardMeter] = {}
        self._watchers: Counter[str] = Counter()
        self._silent_ns: dict[str, int] = {}  # The time since each watched card's last sample.
        self._host = Inventory()
        """All cards of the machine, of which `inventory` has the visible ones."""
        self._killed: list[WorkerProcess] = []
        if self.inventory is None:
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            try:
                threading.Thread(target=self._supervise, name="gpu-monitor", daemon=True).start()
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def fileno(self) -> int:
        """Returns a descriptor that is readable after any change, until `drain` is called."""
        with self._changed:
            if self._event is None:
                self._event = os.eventfd(1, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            return self._event

    def drain(self) -> None:
        if self._event is not None:
            with suppress(BlockingIOError):
                os.eventfd_read(self._event)

    def watch(self, uuid: str) -> None:
        """Polls a card until `unwatch` has been called as often as this method."""
        with self._changed:
            self._watchers[uuid] += 1
            if self._watchers[uuid] == 1:
                self._meters.setdefault(uuid, CardMeter(uuid)).resume(time.monotonic_ns())
                self._silent_ns[uuid] = 0

    def unwatch(self, uuid: str) -> None:
        with self._changed:
            self._watchers -= Counter([uuid])

    def reading(self, uuid: str) -> Reading:
        """Returns the latest reading, which is empty if the card has never been watched."""
        with self._changed:
            meter = self._meters.get(uuid)
            return Reading(uuid=uuid) if meter is None else meter.reading

    def wait_for(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Blocks until a condition on the inventory or readings holds. Returns False on timeout."""
        with self._changed:
            return bool(self._changed.wait_for(condition, timeout_s))

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            if self._event is not None:
                os.close(self._event)
                self._event = None

    def _supervise(self) -> None:
        backoff_ns = 0
        while not self._closed:
            started_ns = time.monotonic_ns()
            try:
                worker = WorkerProcess()
                try:
                    self._follow(worker, backoff_ns)
                finally:
                    worker.kill()
                    self._killed.append(worker)
            except OSError as error:
                # After a single crash, the next worker finds the missed energy in the counter.
                if backoff_ns:
                    message = f"the NVIDIA driver is not usable: {error}"
                    self._fail(Inventory(absence="driver", message=message))
            lived_ns = time.monotonic_ns() - started_ns
            self.wait_for(lambda: self._closed, max(backoff_ns - lived_ns, 0) / 1e9)
            if lived_ns > 2 * _MAX_BACKOFF_NS:
                backoff_ns = 0
            backoff_ns = min(max(2 * backoff_ns, self._hung_ns), _MAX_BACKOFF_NS)

    def _follow(self, worker: WorkerProcess, backoff_ns: int) -> None:
        """Handles a worker's messages until it should be replaced.

        A worker is faulty if it is late in listing or describing the cards, a watched card is
        silent, or a card is lost. A faulty worker is still kept until it is `backoff_ns` old, and
        while too many killed workers hang. `deadline_ns` is a value of the worker's age.
        """
        age_ns, checked_ns, deadline_ns = 0, time.monotonic_ns(), _START_NS
        undescribed: set[int] | None = None  # The cards that lack a `Card`, once they are listed.
        while not self._closed:
            with self._changed:
                watched = frozenset(self._watchers)
            worker.watch(watched)
            message = worker.receive()
            # The cap keeps a suspension of this process from looking like a hung driver.
            now_ns = time.monotonic_ns()
            step_ns, checked_ns = min(now_ns - checked_ns, POLL_NS), now_ns
            age_ns += step_ns
            with self._changed:
                if isinstance(message, Inventory):
                    if not message.cards:
                        self._fail(message)
                        return
                    undescribed = {card.index for card in message.cards}
                    deadline_ns = age_ns + 2 * self._hung_ns
                    self._silent_ns = dict.fromkeys(self._silent_ns, 0)
                    if len(message.cards) != len(self._host.cards):
                        self._host = message
                elif isinstance(message, Card) and undescribed is not None:
                    undescribed.discard(message.index)
                    self._update(message)
                elif isinstance(message, Sample) and message.uuid in self._watchers:
                    self._silent_ns[message.uuid] = 0
                    self._meters[message.uuid].add(message)
                    self._notify()
                # `undescribed` is None before the list, and empty once all cards are described.
                overdue = age_ns > deadline_ns and undescribed != set()
                silent = self._mark_silent(step_ns, starting=undescribed is None)
                if undescribed is None:
                    if overdue:
                        self._fail(_HUNG)
                elif overdue or silent or not undescribed:
                    self._publish()
                # A card that returns after a reset needs a new NVML session.
                lost = any(card.unusable == "lost" for card in self._host.cards)
            faulty = overdue or silent or (lost and age_ns > _START_NS)
            self._killed = [killed for killed in self._killed if not killed.reaped]
            if faulty and age_ns >= backoff_ns and len(self._killed) < _MAX_UNREAPED:
                return

    def _mark_silent(self, step_ns: int, *, starting: bool) -> bool:
        """Starts a gap on each silent card. Returns whether there is one, unless `starting`."""
        found = False
        for uuid in self._watchers:
            self._silent_ns[uuid] += step_ns
            if self._silent_ns[uuid] > (2 * HUNG_NS if starting else self._hung_ns):
                found = True
                card, meter = self._host.card(uuid), self._meters[uuid]
                gap = "lost" if card is None or card.unusable == "lost" else "hung"
                if card is not None:
                    self._update(replace(card, unusable=gap))
                if meter.reading.gap is None:
                    meter.interrupt(gap)
                    self._notify()
        return found and not starting

    def _update(self, card: Card) -> None:
        cards = list(self._host.cards)
        cards[card.index] = card if card.uuid else replace(cards[card.index], unusable="lost")
        self._host = replace(self._host, cards=tuple(cards))

    def _fail(self, reason: Inventory) -> None:
        """Records that the whole driver is unavailable."""
        gap = "hung" if reason.absence == "hung" else "lost"
        with self._changed:
            for uuid in self._watchers:
                self._meters[uuid].interrupt(gap)
            for card in self._host.cards:
                self._update(replace(card, unusable=gap))
            if not self._host.cards:
                self._host = reason
            self._publish()

    def _publish(self) -> None:
        inventory = self._host.restricted_to(self._visible)
        if inventory != self.inventory:
            self.inventory = inventory
            self._notify()

    def _notify(self) -> None:
        self._changed.notify_all()
        if self._event is not None:
            os.eventfd_write(self._event, 1)


def read_inventory(timeout_s: float = 30.0, *, all_cards: bool = False) -> Inventory:
    """Blocks until the cards are listed. A timeout is reported in the result."""
    with GpuMonitor(all_cards=all_cards) as monitor:
        monitor.wait_for(lambda: monitor.inventory, timeout_s)
        return monitor.inventory or _HUNG
