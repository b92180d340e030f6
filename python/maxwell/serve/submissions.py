"""Turns client submissions into running processes.

The client waits while a background thread compiles its modules. Processes recovered from the
previous boot take the same path, without a waiting client.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.node.engine import check_memory
from maxwell.node.entry import Death
from maxwell.serve import verbs
from maxwell.serve.books import Submitted

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping

    from maxwell.config import ProcessConfig
    from maxwell.node.engine import Engine
    from maxwell.node.entry import Entry
    from maxwell.serve.accounts import AccountBook
    from maxwell.serve.admitting import Admitting, Came
    from maxwell.serve.api import What
    from maxwell.serve.books import Books, ProcessRow
    from maxwell.serve.grants import Grants
    from maxwell.serve.named import Named
    from maxwell.serve.sponsors import Sponsors

IDS_MAX: Final = 10_000
"""Number of idempotency keys to retain."""


class _Wanted(NamedTuple):
    """A submission that is waiting for compilation."""

    questions: list[int]
    """IDs of the waiting requests; there are several if the client reconnected and retried."""
    verb: verbs.Submit
    processes: tuple[ProcessConfig, ...]
    earlier: int | None = None
    """A recovered process's number in the previous boot."""


class Payers(NamedTuple):
    """The services that fund processes and reward their results."""

    accounts: AccountBook
    sponsors: Sponsors
    grants: Grants


class Submissions:
    """Validates submissions, queues their compilation and adds their processes.

    Args:
        engine: the node's engine.
        admitting: the compile queue.
        books: the persistent state.
        payers: the funding services.
        named: the resources that processes may refer to.
        attach: called for each process whose client needs its full output.
        remembered: names of exited processes.
        tell: publishes a process event.
        answer: sends the response to a request.
    """

    def __init__(
        self,
        engine: Engine,
        admitting: Admitting,
        books: Books,
        payers: Payers,
        *,
        named: Named,
        attach: Callable[[int], None],
        remembered: Container[str],
        tell: Callable[[What, Entry], None],
        answer: Callable[[int, verbs.Result], None],
    ) -> None:
        self._engine = engine
        self._admitting = admitting
        self._books = books
        self._payers = payers
        self._named = named
        self._attach = attach
        self._remembered = remembered
        self._tell = tell
        self._answer = answer
        self._wanted: dict[int, _Wanted] = {}
        self._reserved: set[str] = set()
        """Names of processes that are being admitted."""
        self._submitted = 0
        ids = sorted(books.ids.load().items(), key=lambda item: item[1].number)
        self._ids: OrderedDict[str, list[str]] = OrderedDict((key, row.names) for key, row in ids)
        self._last_id = ids[-1][1].number if ids else 0
        self._counts: OrderedDict[str, int] = OrderedDict()
        """The last numeric suffix generated for each base name."""
        self._earlier: dict[int, ProcessRow] = {}
        self._successors: Mapping[int, int] = {}

    def resume(self, waiting: Mapping[int, ProcessRow], successors: Mapping[int, int]) -> None:
        """Resubmits the processes recovered from the previous boot; see `Desk.resume`."""
        self._earlier, self._successors = dict(waiting), successors
        for number, row in waiting.items():
            wait_ns = max(0, int((row.due_s - time.time()) * 1e9))
            config = replace(row.config, start_after_ns=wait_ns)
            verb = verbs.Submit(
                id="",
                processes=(config,),
                folder=str(row.folder),
                prior=row.prior,
                replicates_usage=row.replicates_usage,
            )
            self._admit(_Wanted([], verb, (config,), number))

    @property
    def processes(self) -> Iterator[ProcessConfig]:
        """Yields the processes that are waiting for compilation."""
        for wanted in self._wanted.values():
            yield from wanted.processes

    def turn(self) -> None:
        """Completes the submissions whose compilation has finished."""
        for came in self._admitting.take():
            self._take_in(came)

    def submit(self, number: int, verb: verbs.Submit) -> verbs.Result | None:
        """Accepts a submission. Returns the response, or None if it is deferred.

        Raises:
            MaxwellError: the submission is rejected.
        """
        if verb.id and verb.id in self._ids:
            return verbs.Names(self._ids[verb.id])
        for wanted in self._wanted.values():
            if verb.id and verb.id == wanted.verb.id:
                wanted.questions.append(number)
                return None
        living = self._engine.living
        processes: list[ProcessConfig] = []
        taken: set[str] = set()
        for process in verb.processes:
            name = process.name
            if not verb.is_named:
                name = self._free_name(name, taken)
            elif name in living.by_name or name in self._reserved or name in taken:
                raise NodeError(
                    f"a living process is named {name!r}",
                    code="MX2005",
                    hint="choose another name, or none, or wait until that one has ended",
                )
            taken.add(name)
            self._named.check(process, {offer.reward.name for offer in verb.offers})
            self._payers.accounts.check_funds(process, verb.accounts)
            processes.append(replace(process, name=name))
        if len(living.current) + len(self._reserved) + len(processes) > living.capacity:
            raise ConfigError(
                f"{len(living.current):,} processes live here, and {living.capacity:,} may",
                hint="submit when some have ended",
            )
        self._admit(_Wanted([number], verb, tuple(processes)))
        return None

    def _admit(self, wanted: _Wanted) -> None:
        """Reserves a submission's process names and queues its modules for compilation."""
        self._submitted += 1
        self._reserved.update(process.name for process in wanted.processes)
        self._wanted[self._submitted] = wanted
        folder = Path(wanted.verb.folder)
        came = self._admitting.ask(self._submitted, wanted.processes, folder)
        if came is not None:
            self._take_in(came)

    def _free_name(self, name: str, taken: set[str]) -> str:
        """Returns a name that no active, reserved or recently exited process uses."""
        living, count = self._engine.living.by_name, self._counts.pop(name, 1)
        free = name
        while free in living or free in self._reserved or free in taken or free in self._remembered:
            count += 1
            free = f"{name}-{count}"
        self._counts[name] = count
        while len(self._counts) > IDS_MAX:
            self._counts.popitem(last=False)
        return free

    def _take_in(self, came: Came) -> None:
        """Schedules the processes of a compiled submission and responds to the client."""
        wanted = self._wanted.pop(came.number)
        names = [process.name for process in wanted.processes]
        self._reserved.difference_update(names)
        try:
            entries = self._enter(wanted, came)
        except MaxwellError as error:
            if wanted.earlier is not None:
                self._give_up(wanted.earlier, error)
            self._reply(wanted, verbs.Refused(error.code, error.message, error.hint))
            return
        for entry in entries[:1]:
            entry.warnings += wanted.verb.warnings
        for entry in entries:
            entry.prior, entry.replicates_usage = wanted.verb.prior, wanted.verb.replicates_usage
            if wanted.verb.epoch:
                self._engine.living.keep(entry, wanted.verb.epoch)
            entry.folder, entry.is_attached = Path(wanted.verb.folder), wanted.verb.attach
            if wanted.earlier is not None:
                self._go_on(entry, wanted.earlier)
            self._books.take_in(entry, now_ns=self._engine.clock.elapsed_ns)
            if wanted.verb.attach:
                self._open_input(entry)
            self._tell("submitted", entry)
            if entry.config.start_after_ns == 0 and entry.death is None:
                self._engine.placing.place(entry)
        if self._admitting.has_litter and not self._wanted:
            living = self._engine.living.current.values()
            self._admitting.sweep(entry.admitted.artifact for entry in living)
        self._remember(wanted.verb.id, names)
        self._reply(wanted, verbs.Names(names))

    def _enter(self, wanted: _Wanted, came: Came) -> list[Entry]:
        """Adds a submission's processes, accounts and sponsors to the engine.

        Raises:
            MaxwellError: the submission is rejected; no process was added.
        """
        if came.error is not None:
            raise came.error
        for process in wanted.processes:
            if wanted.earlier is not None:
                self._named.check_again(process)
            check_memory(process, came.admitted[process.name])
        if wanted.verb.grant:
            self._payers.grants.check(wanted.verb.grant, wanted.processes, came.admitted)
        processes: Iterable[ProcessConfig] = wanted.processes
        if wanted.earlier is None:
            escrows_uj = sum(sponsor.escrow_uj for sponsor in wanted.verb.sponsors)
            self._payers.accounts.bring(wanted.verb.accounts, escrows_uj=escrows_uj)
            processes = self._payers.sponsors.open(wanted.verb, wanted.processes)
        return [self._engine.add(self._put_off(p), came.admitted[p.name]) for p in processes]

    def _go_on(self, entry: Entry, earlier: int) -> None:
        """Transfers a recovered process's restart count and reward state to its new entry."""
        row = self._earlier.pop(earlier)
        entry.restarts, entry.taken_in_s = row.restarts, row.taken_in_s
        del self._books.processes[earlier]
        pid = self._successors.get(earlier)
        if pid is not None:
            self._engine.economy.rewards.hand_over(pid, entry.pid, entry.config.rewards)

    def _give_up(self, earlier: int, error: MaxwellError) -> None:
        """Drops a recovered process that cannot resume, such as one whose module is gone."""
        row = self._earlier.pop(earlier)
        del self._books.processes[earlier]
        self._engine.warn(f"{row.config.name} does not go on: {error.message}")
        self._payers.sponsors.let_go(row.config.rewards)

    def _remember(self, key: str, names: list[str]) -> None:
        """Stores a submission's result under its idempotency key."""
        if not key:
            return
        self._last_id += 1
        self._ids[key] = names
        self._books.ids[key] = Submitted(self._last_id, names)
        while len(self._ids) > IDS_MAX:
            oldest, _ = self._ids.popitem(last=False)
            del self._books.ids[oldest]

    def _open_input(self, entry: Entry) -> None:
        assert self._engine.inputs is not None, "a node that stays up passes input on"
        self._attach(entry.number)
        try:
            self._engine.inputs.open(entry)
        except OSError as error:
            reason = f"its input could not be opened: {error.strerror}"
            death = Death(outcome="trapped", reason=reason)
            self._engine.end(entry, death, self._engine.clock.elapsed_ns)

    def _reply(self, wanted: _Wanted, result: verbs.Result) -> None:
        for question in wanted.questions:
            self._answer(question, result)

    def _put_off(self, process: ProcessConfig) -> ProcessConfig:
        """Converts a process's start delay to an absolute time on the engine's clock."""
        if process.start_after_ns == 0:
            return process
        due_ns = self._engine.clock.elapsed_ns + process.start_after_ns
        return replace(process, start_after_ns=due_ns)
