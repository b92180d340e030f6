"""Dispatches client requests between event-loop iterations.

Most requests are handled immediately; submissions wait for compilation
(`maxwell.serve.submissions`). A bounded history of exited processes is retained.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.errors import ConfigError, InsufficientEnergy, MaxwellError, NodeError, choices_hint
from maxwell.node.job_limits import headroom
from maxwell.serve import api, verbs
from maxwell.serve.accounts import AccountBook
from maxwell.serve.checkpoints import Checkpoints
from maxwell.serve.grants import Grants
from maxwell.serve.records import bill_of, explanation_of, gone_of, process_of
from maxwell.serve.restarts import LATER, Restarts
from maxwell.serve.sponsors import Sponsors
from maxwell.serve.submissions import Payers, Submissions
from maxwell.serve.supply import supply_of, tell_allowed
from maxwell.units import format_energy
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.node.engine import Engine
    from maxwell.node.entry import Entry
    from maxwell.serve.admitting import Admitting
    from maxwell.serve.books import Books, ProcessRow
    from maxwell.serve.gauges import Gauges
    from maxwell.serve.link import Link
    from maxwell.serve.named import Named
    from maxwell.serve.records import Gone
    from maxwell.serve.told import Told

KEPT_MAX: Final = 1_000
"""Number of exited processes to retain."""
SAMPLE_S: Final = 1.0


_READS: Final = (
    *(verbs.Look, verbs.Find, verbs.Explain, verbs.Accounts, verbs.About, verbs.Measure),
    *(verbs.Follow, verbs.Grants, verbs.Count, verbs.Lease, verbs.Renew, verbs.Replicated),
)
"""Request types that do not modify the state database."""


class Desk:
    """Handles requests from the API process inside the engine process.

    Attributes:
        trouble: the storage error that currently blocks writes, if any.
    """

    def __init__(
        self,
        engine: Engine,
        told: Told,
        admitting: Admitting,
        link: Link[verbs.Question],
        *,
        state: Path,
        books: Books,
        gauges: Gauges,
        named: Named,
    ) -> None:
        self._engine = engine
        self._told = told
        self._link = link
        self.trouble: MaxwellError | None = None
        self._state = state
        self._books = books
        self._gauges = gauges
        self._started_at = _now_text()
        self._gone: OrderedDict[int, Gone] = OrderedDict(books.ended.load())
        self._gone_names = {gone.process.name: number for number, gone in self._gone.items()}
        self._restarts = Restarts()
        engine.usage_store = self._checkpoints = Checkpoints(engine, books, link.put)
        self._ended = 0
        self._accounts = AccountBook(engine, books)
        self._sponsors = Sponsors(engine.economy, books)
        self._grants = Grants(
            engine,
            books,
            self._accounts,
            state=state,
            processes=lambda: self.processes,
            end=self._end_for_good,
        )
        self._submissions = Submissions(
            engine,
            admitting,
            books,
            Payers(self._accounts, self._sponsors, self._grants),
            named=named,
            attach=told.logs.attach,
            remembered=self._gone_names,
            tell=self._tell_of,
            answer=self._put,
        )
        self._unsaid: list[int] = []
        """IDs of requests whose responses are waiting for a commit."""
        self._is_leaving = False
        self._refusal: NodeError | None = None
        self._is_followed = False
        self._sampled_s = 0.0
        told.listen(engine.living)

    def resume(self, waiting: Mapping[int, ProcessRow], successors: Mapping[int, int]) -> None:
        """Resubmits the processes recovered from the previous boot.

        Args:
            waiting: the processes, by their previous number.
            successors: the previous purse IDs of those that were running.
        """
        tell_allowed(self._engine)
        self._sponsors.restore(waiting, successors)
        self._submissions.resume(waiting, successors)

    @property
    def processes(self) -> Iterator[ProcessConfig]:
        """Yields the configuration of every running, pending or compiling process."""
        yield from (entry.config for entry in self._engine.living.current.values())
        yield from self._submissions.processes

    @property
    def is_idle(self) -> bool:
        """Whether there are no processes, no sample subscribers and no thermal control."""
        engine = self._engine
        return not engine.living.current and not self._is_followed and engine.climate is None

    def turn(self) -> None:
        """Handles pending requests and compile results, and publishes process events."""
        for question in self._link.read():
            self._tell()  # Reap or restart exited processes before a request sees them.
            answer = self._obey(question)
            if answer is not None:
                self._put(question.number, answer)
        self._grants.turn()
        self._submissions.turn()
        if self._engine.inputs is not None:
            for number in self._engine.inputs.take_answerable():
                self._put(number, verbs.Done())
        self._tell()

    def _put(self, number: int, answer: verbs.Result) -> None:
        """Queues a response until the next commit, or immediately if writes are blocked."""
        if self.trouble is not None and isinstance(answer, verbs.Names):
            answer = _late(self.trouble)  # Compilation finished while writes were blocked.
        self._link.put(verbs.Answer(number, answer), at_once=self.trouble is not None)
        self._unsaid.append(number)

    def suffer(self, trouble: MaxwellError) -> None:
        """Blocks writes after a storage error, and fails requests that await a commit."""
        self.trouble = trouble
        for number in self._unsaid:
            self._link.put(verbs.Answer(number, _late(trouble)), at_once=True)
        self._unsaid.clear()

    def recover(self) -> None:
        """Clears the storage error and the pending request IDs after a successful commit."""
        self.trouble = None
        self._unsaid.clear()

    def epoch(self) -> None:
        """Publishes process events, expires income and sends samples at the end of an epoch."""
        self._tell()
        self._checkpoints.epoch()
        self._accounts.expire_income()
        self._accounts.close_unused(self.processes)
        self._gauges.look()
        if self._is_followed and time.monotonic() - self._sampled_s >= SAMPLE_S:
            self._sampled_s = time.monotonic()
            processes = [process_of(entry) for entry in self._engine.living.current.values()]
            self._link.put(verbs.Sampled(api.Sample(node=self._node(), processes=processes)))

    def drain(self) -> None:
        """Rejects new work and asks running commands to shut down gracefully."""
        self._is_leaving = True
        self._refusal = NodeError(
            "the node is being stopped", hint="submit again when it is back: `maxwell up`"
        )
        for entry in self._engine.living.current.values():
            if entry.config.command and entry.placed:
                self._engine.placing.kill(entry.name, verbs.STOPPED)
        self._engine.placing.end_killed()

    def hang_up(self) -> None:
        """Stops sampling after the API process has died and its subscribers are gone."""
        self._is_followed = False

    def close(self) -> None:
        """Publishes the exits of processes that stopped with the daemon."""
        self._is_leaving = True
        self._tell()

    # Request handling.

    def _obey(self, question: verbs.Question) -> verbs.Result | None:
        """Handles a request. Returns None if the response is deferred."""
        try:
            refusal = self.trouble or self._refusal
            if refusal is not None and not isinstance(question.verb, _READS):
                raise refusal
            if question.grant:
                return self._grants.serve(question, self._find, self._answer)
            return self._answer(question.number, question.verb)
        except MaxwellError as error:
            return verbs.Refused(error.code, error.message, error.hint)

    def _answer(self, number: int, verb: verbs.Verb) -> verbs.Result | None:
        match verb:
            case verbs.Submit():
                return self._submissions.submit(number, verb)
            case verbs.Look(all=also_gone):
                gone = [gone.process for gone in self._gone.values()] if also_gone else []
                living = [process_of(entry) for entry in self._engine.living.current.values()]
                return verbs.Processes(gone + living)
            case verbs.Find(name=name):
                return verbs.Processes([self._find(name)])
            case verbs.Explain(name=name, bill=bill):
                return verbs.Text(self._explain(name, bill=bill))
            case verbs.End(name=name, reason=reason):
                self._end_for_good(self._living(name), reason)
                return verbs.Processes([self._find(name)])
            case verbs.Give(name=name, credits=credits, is_account=True):
                self._accounts.give(name, credits)
                return verbs.AccountList([self._accounts.record(name)])
            case verbs.Give(name=name, credits=credits):
                self._give(name, credits)
                return verbs.Processes([self._find(name)])
            case verbs.Rebid():
                return self._rebid(verb)
            case verbs.Lease(epoch=epoch, until_ms=until_ms):
                self._engine.living.lease(epoch, until_ms)
                return verbs.Done()
            case verbs.Renew(name=name, epoch=epoch):
                self._engine.living.keep(self._living(name), epoch)
                return verbs.Done()
            case verbs.Replicated(pid=pid, version=version):
                self._checkpoints.confirm(pid, version)
                self._engine.turn()  # releases the calls that waited for it
                return verbs.Done()
            case verbs.Accounts():
                return verbs.AccountList(self._accounts.records())
            case verbs.OpenAccount(account=account):
                self._accounts.open([account])
                return verbs.AccountList([self._accounts.record(account.name)])
            case verbs.CloseAccount(name=name):
                return verbs.AccountList([self._accounts.close(name, self.processes)])
            case verbs.Count():
                return verbs.Counted(supply_of(self._engine))
            case verbs.MakeGrant():
                return verbs.GrantMade(self._grants.make(verb))
            case verbs.Grants():
                return verbs.GrantList(self._grants.records())
            case verbs.Revoke(grant=asked):
                return verbs.GrantList([self._grants.revoke(asked)])
            case verbs.Settle(grant=asked, credits=credits):
                return verbs.GrantList(self._grants.settle(asked, credits))
            case verbs.About():
                return verbs.NodeInfo(self._node())
            case verbs.Measure():
                return self._gauges.read(self._node())
            case verbs.Follow(on=on):
                self._is_followed = on
                return verbs.Done()
            case verbs.Input():
                return self._pass_input(number, verb)

    def _end_for_good(self, entry: Entry, reason: str) -> None:
        self._restarts.refrain(entry)
        self._engine.placing.kill(entry.name, reason)
        self._engine.placing.end_killed()

    def _living(self, name: str) -> Entry:
        entry = self._engine.living.by_name.get(name)
        if entry is None or entry.death is not None:
            names = [entry.name for entry in self._engine.living.current.values()]
            known = name in self._gone_names
            raise NodeError(
                f"{name!r} has ended" if known else f"no process {name!r}",
                code="MX2002",
                hint=f"`maxwell why {name}` says why" if known else choices_hint(name, names),
            )
        return entry

    def _find(self, name: str) -> api.Process:
        entry = self._engine.living.by_name.get(name)
        if entry is not None:
            return process_of(entry)
        number = self._gone_names.get(name)
        if number is None:
            self._living(name)
        assert number is not None
        return self._gone[number].process

    def _explain(self, name: str, *, bill: bool) -> str:
        entry = self._engine.living.by_name.get(name)
        gone = self._gone.get(self._gone_names.get(name, 0))
        if bill and gone is not None:
            return bill_of(gone, self._engine.reading)
        if entry is None and gone is not None:
            return explanation_of(gone)
        entry = self._living(name)
        return explanation_of(entry, before=gone if entry.restarts else None)

    def _give(self, name: str, credits: int) -> None:
        entry = self._living(name)
        account = entry.config.account
        if not entry.placed:
            raise ConfigError(f"{name!r} has no purse yet", hint="it is not placed; try again")
        room = headroom(self._engine.economy.ledger, entry)
        if room is not None and credits > room:
            raise InsufficientEnergy(
                f"--energy-max of {name!r} allows {format_energy(max(0, room))} more, "
                f"not {format_energy(credits)}",
                hint="give less, or submit the job again with a higher --energy-max",
            )
        self._accounts.require_funds(account, credits)
        self._engine.economy.ledger.lease(entry.pid, account, credits)
        self._engine.fund(entry, credits)
        if room is None and entry.config.default_budget_uj is not None:
            budget_uj = entry.config.default_budget_uj + credits
            entry.config = replace(entry.config, default_budget_uj=budget_uj)

    def _rebid(self, verb: verbs.Rebid) -> verbs.Result:
        entry = self._living(verb.name)
        entry.rebid(bid_ppm=verb.bid_ppm, urgency_millis=verb.urgency_millis)
        self._books.take_in(entry, now_ns=self._engine.clock.elapsed_ns)
        config = entry.config
        self._engine.tell(
            entry,
            {
                "op": "bid",
                "pid": entry.pid,
                "bid_ppm": config.bid_ppm,
                "urgency_millis": config.urgency_millis,
            },
        )
        return verbs.Processes([process_of(entry)])

    def _pass_input(self, number: int, verb: verbs.Input) -> verbs.Result | None:
        inputs = self._engine.inputs
        assert inputs is not None, "a node that stays up passes input on"
        entry = self._living(verb.name)
        may_go_on = inputs.write(entry, verb.data, is_last=verb.is_last, question=number)
        if may_go_on is None:
            raise ConfigError(f"{verb.name!r} was not submitted with its input open")
        return verbs.Done() if may_go_on else None

    # Process exits.

    def _tell(self) -> None:
        """Publishes start and exit events, then archives and reaps exited processes."""
        living = self._engine.living
        for entry in living.take_began():
            self._tell_of("started", entry)
            self._checkpoints.start(entry)
        for entry in living.take_departed():
            gone = gone_of(entry)
            self._ended += 1
            self._checkpoints.forget(entry)
            self._gauges.end(entry.number, gone.record)
            self._gone[entry.number] = self._books.ended[entry.number] = gone
            self._gone_names[entry.name] = entry.number
            self._link.put(verbs.Changed(api.Change(change="ended", process=gone.process)))
            if self._is_leaving:
                self._leave(entry)
            elif not self._start_again(entry):
                self._books.forget(entry)
                self._sponsors.let_go(entry.config.rewards)
            self._engine.forget(entry)
        while len(self._gone) > KEPT_MAX:
            number, gone = self._gone.popitem(last=False)
            del self._books.ended[number]
            if self._gone_names.get(gone.process.name) == number:
                del self._gone_names[gone.process.name]
            self._told.logs.forget(number)

    def _tell_of(self, change: api.What, entry: Entry) -> None:
        self._link.put(verbs.Changed(api.Change(change=change, process=process_of(entry))))

    def _start_again(self, entry: Entry) -> bool:
        """Schedules a restart if the restart policy requires one; returns whether it did."""
        pause_ns = self._restarts.pause_ns(entry)
        if pause_ns is None:
            return False
        due_ns = self._engine.clock.elapsed_ns + pause_ns
        again = self._engine.add(replace(entry.config, start_after_ns=due_ns), entry.admitted)
        again.restarts = entry.restarts + 1
        again.folder, again.prior = entry.folder, entry.usage
        self._restarts.began(again, pause_ns)
        self._engine.economy.rewards.hand_over(entry.pid, again.pid, entry.config.rewards)
        self._books.forget(entry)
        self._books.take_in(again, now_ns=self._engine.clock.elapsed_ns)
        self._tell_of("restarted", again)
        return True

    def _leave(self, entry: Entry) -> None:
        """Persists a process that exited during shutdown, if the next boot should run it."""
        assert entry.death is not None
        # A process that exited for another reason follows its normal restart policy.
        may_return = self._restarts.pause_ns(entry) is not None
        if entry.death.reason == verbs.STOPPED:
            may_return = entry.config.restart in LATER or not entry.placed
        if entry.is_attached or entry.limit_reached or not may_return:
            self._books.forget(entry)
            return
        entry.restarts += entry.placed
        self._books.take_in(entry, now_ns=self._engine.clock.elapsed_ns)

    # Node status.

    def _node(self) -> api.Node:
        engine = self._engine
        credits = engine.economy.totals({})
        view = self._told.last_view
        return api.Node(
            version=__version__,
            started_at=self._started_at,
            uptime_ms=engine.clock.elapsed_ns // 1_000_000,
            cells=len(engine.crew.open),
            power_cap_mw=engine.config.power_mw,
            power_mw=engine.figures.power_mw,
            price_ppm=engine.figures.price_ppm,
            energy_uj=0 if view is None else view.energy.metered,
            provenance=engine.reading.provenance,
            minted_credits=credits.minted,
            burned_credits=credits.burned,
            processes=len(engine.living.current),
            ended=self._ended,
            state=str(self._state),
        )


def _late(trouble: MaxwellError) -> verbs.Refused:
    """Returns the error for a request that was applied in memory but not committed."""
    text = f"{trouble.message}; what was asked is done when there is room again"
    return verbs.Refused(trouble.code, text, trouble.hint)


def _now_text() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
