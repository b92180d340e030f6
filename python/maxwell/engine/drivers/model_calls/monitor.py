"""Warns, while a command runs, about its loops, its spending and its held or refused calls."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.records.model_bill import OLD_PRICES_LABEL, cost_labels, total
from maxwell.units import NS_PER_S, format_cost, format_energy
from maxwell.views.loop_format import loop_warning, shown_name
from maxwell.views.rate_limit_format import sized_limit_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.engine.core.journal import Journal
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.funds import CallDollars
    from maxwell.records.model_bill import CallRecord, Loop, ModelBill

WARNING_PERCENT: Final = 80
WARNINGS_MAX: Final = 5
"""Limit on the warnings of each kind, because the job chooses its tools and models."""
REASON_LENGTH_MAX: Final = 400
LONG_WAIT_S: Final = 10


class CallMonitor:
    """Gives each warning about one command's model calls once.

    Args:
        publish: receives each warning after it has been added to the command's.

    Attributes:
        loop: the latest loop, until its conversation makes progress again.
        silence: describes the wait for a stalled stream; empty if there is none.
    """

    def __init__(self, entry: ProcessEntry, publish: Callable[[str], None]) -> None:
        self._entry = entry
        self._publish = publish
        self._subjects: dict[str, set[object]] = {}
        self.loop: Loop | None = None
        self.silence = ""
        self._conversation = 0  # The conversation that `loop` is in.
        self._pause_warning: str | None = None
        self._daily_warning = ""
        self._conditional: set[str] = set()  # The warnings that were given with a `holds` test.

    def warn(
        self, kind: str, subject: object, text: str, holds: Callable[[], bool] | None = None
    ) -> None:
        """Gives a warning, unless there has been one of this kind about `subject`.

        A warning about a state that can pass is shown only while it `holds`.
        """
        subjects = self._subjects.setdefault(kind, set())
        if subject not in subjects and len(subjects) < WARNINGS_MAX:
            subjects.add(subject)
            self._add(text, holds)

    def _add(self, text: str, holds: Callable[[], bool] | None) -> None:
        self._entry.warnings.append(text)
        if holds is not None:
            self._entry.funds.warning_conditions[text] = holds
            self._conditional.add(text)
        self._publish(text)

    def warn_of_daily_limit(self, text: str, holds: Callable[[], bool]) -> None:
        """Replaces the warning about the account's daily limit, which a key may get every day."""
        if self._daily_warning:
            self._entry.warnings.remove(self._daily_warning)
            self._conditional.discard(self._daily_warning)
            self._entry.funds.warning_conditions.pop(self._daily_warning, None)
        self._daily_warning = text
        self._add(text, holds)

    def close(self) -> None:
        """Keeps only the warnings that still hold. Call before the command leaves its limits."""
        self.set_pause(None)
        self._daily_warning = ""
        while self._conditional:
            text = self._conditional.pop()
            holds = self._entry.funds.warning_conditions.pop(text)
            if not holds():
                self._entry.warnings.remove(text)

    def set_pause(self, notice: str | None) -> None:
        """Replaces the warning about the current pause; None removes it."""
        text = notice and f"{notice}; `maxwell why` says how long it can wait"
        previous, self._pause_warning = self._pause_warning, text
        if text == previous:
            return
        if previous in self._entry.warnings:
            self._entry.warnings.remove(previous)
        if text:
            self._entry.warnings.append(text)
            if previous is None:
                self._publish(text)

    def check_loop(self, call: CallRecord) -> None:
        """Warns about a loop that will not pause or stop the command."""
        action, loop = self._entry.config.on_loop, call.loop
        if loop is None or action == "ignore":
            if call.conversation == self._conversation:
                self.loop = None
            return
        self.loop, self._conversation = loop, call.conversation
        if action == "warn" or not loop.is_runaway:
            self.warn("loop", frozenset(loop.tools), loop_warning(loop))

    def check_refusal(self, call: CallRecord) -> None:
        """Warns about a call that was refused for a reason other than funds."""
        if call.reason:
            model = shown_name(call.model)
            reason = "".join(filter(str.isprintable, call.reason[:REASON_LENGTH_MAX]))
            if self._conversation == call.conversation:
                self.loop = None
            subject = call.conversation or model
            self.warn("refusal", subject, f"a call{model and ' to '}{model} was refused: {reason}")

    def check_silence(self, model: str, silent_s: int) -> None:
        """Warns about a stream that has stalled. `silent_s` is 0 once it has continued or ended."""
        stream, duration = f"a stream from {shown_name(model)}", f"{max(1, silent_s // 60)} min"
        self.silence = f"waiting for {stream} that has been silent for {duration}" * bool(silent_s)
        if silent_s:
            text = f"{stream} sent nothing for {duration}, during which it held its reservation"
            self.warn("silence", model, text)

    def warn_of_late_reply(self, call: CallRecord) -> None:
        """Warns that the time limit has ended the job while a provider still owed it a reply."""
        model = shown_name(call.model)
        text = (
            f"--timeout expired during a long wait for a reply from {call.provider} ({model}), "
            "which may have stalled"
        )
        self.warn("late_reply", model, text)

    def check_priced(self, call: CallRecord) -> None:
        """Warns about a call under a daily limit that was set after the command started."""
        if not (call.cost_source or call.failed):
            model = shown_name(call.model)
            text = f"{model} has no price, so the account's daily limit does not count its calls"
            self.warn("unpriced", model, f"{text}; such calls are refused after the job restarts")

    def check_bound(self, call: CallRecord) -> None:
        """Warns about a call that may cost more than it has reserved."""
        if call.uncapped:
            text = f"the limit is not guaranteed: the provider has no maximum for {call.uncapped}"
            self.warn("uncapped", None, f"{text}; near the limit, such calls run one at a time")

    def warn_of_uncounted(self, call: CallRecord) -> None:
        """Warns that the job's limits do not apply to a request."""
        text = f"{shown_name(call.model)} is not counted, because Maxwell cannot price it"
        self.warn("uncounted", None, f"{text}; no limit or budget covers what such requests cost")

    def warn_of_energy_budget(self) -> None:
        """Warns that the energy of a job with a soft limit is still reserved."""
        text = (
            "--soft-limit applies only to dollars; an energy budget also pays for its model calls, "
            "and can still change, delay or refuse them"
        )
        self.warn("energy budget", None, text)

    def check_price_age(self, call: CallRecord) -> None:
        """Warns that a dollar limit rests on old prices."""
        if OLD_PRICES_LABEL in cost_labels(call.cost_source):
            text = f"the published prices are {OLD_PRICES_LABEL}, so the invoice may exceed a limit"
            self.warn("prices", None, f"{text}; run `maxwell prices update`")

    def check_spending(self, dollars: CallDollars) -> None:
        """Warns when most of the job's own limit is spent, or else of its grant's."""
        entry, config = self._entry, self._entry.config
        if (limit := config.spend_max_microusd) is None:
            limit, name, models = dollars.grant_ceiling, "its limit of", entry.bill.models
        else:
            name = "the soft --spend-max" if config.has_soft_limit else "--spend-max"
            models = entry.bill.models + entry.job.prior.models
        spent = sum(model.cost_microusd for model in models)
        if limit and spent * 100 >= limit * WARNING_PERCENT and not dollars.is_bound_by_total:
            text = f"its model calls have cost {format_cost(spent)}, {spent * 100 // limit} % of"
            text += f" {name} {format_cost(limit)}"
            holds = partial(self._is_limit_unraised, dollars, limit, spent)
            self.warn("cost", config.spend_max_microusd, text, holds)

    def _is_limit_unraised(self, dollars: CallDollars, limit: int, spent: int) -> bool:
        if (own := self._entry.config.spend_max_microusd) is not None:
            return own == limit
        # A grant's ceiling also moves with the calls of its other jobs.
        ceiling = dollars.grant_ceiling
        return ceiling is not None and spent * 100 >= ceiling * WARNING_PERCENT

    def check_energy(self, budget_uj: int | None) -> None:
        """Warns when most of `energy_max` is used, or else of a budget that pays for calls."""
        limit_uj = self._entry.config.energy_max_uj or budget_uj
        name = "--energy-max" if self._entry.config.energy_max_uj else "its budget of"
        if (
            limit_uj
            and (used_uj := self._entry.bill.usage.used_uj) * 100 >= limit_uj * WARNING_PERCENT
        ):
            text = f"it has used {format_energy(used_uj)}, {used_uj * 100 // limit_uj} % of"
            self.warn("energy", None, f"{text} {name} {format_energy(limit_uj)}")


class WaitMonitor:
    """Says once per limit that it holds a run's calls, so that the run does not look hung.

    The warning is not added to a command's, because its bill reports the waits.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._reported: set[tuple[str, str]] = set()
        self._has_reported_funds = False
        self._check_at_ns = 0

    def on_wait_for_funds(self, name: str, now_ns: int) -> None:
        """Announces long waits under a hard limit. The bill has the advice."""
        if not self._has_reported_funds:
            self._has_reported_funds = True
            self._journal.warn_about(now_ns, name, "model calls wait for room under a hard limit")

    def check(self, entries: Iterable[ProcessEntry], now_ns: int) -> None:
        """Looks for calls that have waited for long, at most once a second."""
        if now_ns < self._check_at_ns:
            return
        self._check_at_ns = now_ns + NS_PER_S
        for entry in entries:
            wait = entry.calls.wait if entry.call_status.wait and entry.calls is not None else None
            if wait is None or wait.waited_ms < LONG_WAIT_S * 1_000:
                continue
            key = wait.limit.provider, wait.limit.model
            if key not in self._reported and len(self._reported) < WARNINGS_MAX:
                self._reported.add(key)
                limit = sized_limit_text(wait.limit)
                text = f"a model call has waited {wait.waited_ms // 1_000} s for {limit}"
                self._journal.warn_about(now_ns, entry.name, f"{text}; see --model-wait-max")


def success_warning(models: Iterable[ModelBill]) -> str | None:
    """Returns the warning for a command that has exited with 0, if any calls were refused."""
    if not (refused := total(models).refused):
        return None
    calls = "1 model call was" if refused == 1 else f"{refused:,} model calls were"
    return f"it exited with 0, but {calls} refused, so its work may be incomplete"
