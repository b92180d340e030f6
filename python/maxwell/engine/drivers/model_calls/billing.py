"""Bills a command's model API calls, enforces its spending limits and logs each call.

The gateway reserves and charges through `energy` and `dollars`, and reports each step of a call to
`on_step`. `context.mode` is `command`, `fleet` or `node`. Other terms:

- The *payer* is the account or grant. If a `home_account` is set, it is on another node.
- A *hard* limit reserves each call's worst case. A *soft* one only stops new calls.
- A *blocker* is a shared limit, or a provider's error, that has stopped a call.
- Calls that wait for a limit that jobs share stand in its *queue*, which a job must first join.
- An `UNCOUNTED` request has no price. An *unconfirmed* call (not `counted`) has reported no usage.
- A *hindered* call was refused, cut short or delayed by a hard limit, which the bill reports.
- A sandbox can pass from one job to another. `_entry` is the caller, and `_job` has the limits.

`open_calls` starts the gateway and calls `join_limits`. For each call, the gateway asks
`hold_if_needed`, reserves funds, reports the step `reserved`, and lets the call be sent once
`is_committed`. It reports another step when the call ends. `close` follows the command's exit.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.job_names import unqualified_name
from maxwell.engine.core.spending_limits import has_daily_limit, may_soften
from maxwell.engine.drivers.model_calls.bids import CallBids
from maxwell.engine.drivers.model_calls.conversation_bills import ConversationBills
from maxwell.engine.drivers.model_calls.exhaustion import Exhaustion
from maxwell.engine.drivers.model_calls.funds import CallDollars, CallEnergy
from maxwell.engine.drivers.model_calls.hindered_calls import HinderedCalls
from maxwell.engine.drivers.model_calls.hold import CallHold
from maxwell.engine.drivers.model_calls.monitor import CallMonitor, success_warning
from maxwell.engine.drivers.model_calls.remote_payer import RemotePayer
from maxwell.engine.drivers.model_calls.reuse import admit_reuse, replay_of
from maxwell.engine.drivers.model_calls.runaway_calls import WAITING_AS_RUNAWAY, RunawayCalls
from maxwell.engine.drivers.model_calls.takeover_gate import GatedCalls
from maxwell.engine.drivers.model_calls.warnings import exit_warnings
from maxwell.errors import ConfigError
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.funds.concurrent_shares import fits
from maxwell.gateway.engine.handle import Gateway
from maxwell.gateway.shared.environment import without_keys, without_replaced
from maxwell.market.daily_limits import DAY_S
from maxwell.market.payer_limits import LedgerLimits, PayerLimits, RemoteLimits
from maxwell.records.call_event import CallEvent
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.limit_pairs import mismatch_warnings
from maxwell.records.model_bill import OLD_PRICES_LABEL, UNCOUNTED, total, with_blocker, worst_case
from maxwell.units import NS_PER_S
from maxwell.views.limit_advice import SOFT_LIMIT_REMEDY
from maxwell.views.status_text import AWAITING_REPLIES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.model_calls.gateway_manager import GatewayManager
    from maxwell.engine.drivers.model_calls.refusals import RefusedCall
    from maxwell.engine.drivers.model_calls.refused_loop import RefusedLoop
    from maxwell.gateway.engine.call_state import Call
    from maxwell.gateway.engine.funds.concurrent_shares import Funds
    from maxwell.gateway.shared.billing_ipc import Reserve, Reuse, ServedTransformer
    from maxwell.records.exit_status import ExitStatus
    from maxwell.records.model_bill import CallRecord, CallStep, Loop, ModelBill
    from maxwell.records.rate_limits import CallWait
    from maxwell.records.run_metrics import ProcessRecord
    from maxwell.runtimes.command.confine.bubblewrap_sandbox import GatewayAddress

GATEWAY_START_DELAY_NS: Final = 200_000_000
"""Delay before starting the gateway. SDK imports take longer, and short commands exit sooner."""
_HARDENED: Final = "--soft-limit has no effect while the job's account has a daily limit"
AWAITING_CLUSTER: Final = "waiting to send model calls until this node reaches the cluster"
_AWAITING_FLEX: Final = "waiting for a flex tier"
_LONG_REPLY_NS: Final = 120_000_000_000
"""As long as the silence after which a stream counts as stalled."""
_FINISHING: Final = (
    "waiting for some conversations to finish before others continue, because the remaining funds "
    "may not cover them all"
)


class ModelCalls(PurseOwner):
    """Connects one command to the model gateway, bills its calls and enforces its spending limits.

    It delegates each decision. `hold` pauses calls for the operator, `_exhaustion` stops the
    command at a limit, and `_monitor` warns. In a cluster, `_payer` asks the account's node for
    funds, and `_gated` delays a large call until the cluster has stored its reservation.

    Args:
        context: provides the ledger, the event log and the command's balance.
        entry: the command, which has already been funded.
        runs_models: whether the gateway runs registered transformers. They use this machine's
            cores, so the command's calls are charged even under a power cap.
    """

    retries_calls = True

    def __init__(
        self, context: GatewayManager, entry: ProcessEntry, *, runs_models: bool = False
    ) -> None:
        config, ledger = entry.config, context.ledger
        self._context = context
        self._entry = entry
        self._is_granted = config.account in ledger.grants
        if config.account in ledger.dollar_payers:  # Recovery reads the stored flag.
            config = entry.config = msgspec.structs.replace(config, has_unpaid_calls=True)
        self._has_energy_grant = self._is_granted and config.account not in ledger.dollar_payers
        has_budget = context.has_budget and not config.has_unpaid_calls
        self.energy: Final = CallEnergy(
            ledger,
            entry,
            context,
            is_paid=self._has_energy_grant or has_budget or runs_models,
            uses_account=context.mode != "command",
        )
        self.dollars: Final = CallDollars(ledger, entry, self._payer_limits())
        self._job_number = (entry.owner or entry).number
        self._has_stale_queues = False  # Whether a sandbox is still in its last owner's queues.
        self._payer: RemotePayer | None = None
        self._requires_price = self.dollars.ceiling is not None
        """Whether the gateway refuses unpriced models, which is decided when the command starts."""
        self._purse = Purse(None, energy_from=self.energy, cost_from=self.dollars)
        self.gateway: Final = Gateway(
            context.gateway_process,
            self._purse,
            has_socket=config.confine,
            owner=self,
            key="" if entry.vm is None else entry.vm.gateway_key,
            guest_port=0 if entry.vm is None else entry.vm.gateway_port,
            wait_max_s=config.model_wait_max_ns / NS_PER_S,
            conversation_spend_max_microusd=config.conversation_spend_max_microusd,
            is_soft=config.has_soft_limit,
            may_soften=self._may_soften(),
            caps_energy=self._caps_energy(),
            refuses_loops=config.on_loop == "refuse",
            discounts=config.discounts,
            urgency_millis=(entry.owner or entry).config.urgency_millis,
        )
        saved = entry.job.conversations or self.gateway.conversations
        prior = total(entry.job.prior.models)
        # New conversations must not reuse the numbers of earlier attempts.
        if not saved.start_id:
            saved.last_number = max(
                saved.last_number, prior.calls_or_reuses + prior.refused + prior.retries
            )
        self.gateway.conversations = saved
        entry.job = msgspec.structs.replace(entry.job, conversations=saved)
        if config.holder or config.is_key or config.is_tenant:
            self.gateway.object_owner = context.engine.usage_store.object_owner(config)
        in_flight = self.gateway.calls.in_flight
        self._exhaustion = Exhaustion(
            entry, context.mode, self._purse, self.energy, self.dollars, in_flight
        )
        self.hold: Final = CallHold(entry, self._announce_hold)
        self._monitor = CallMonitor(entry, self._publish_warning)
        self._conversation_bills = ConversationBills()
        self._hindered = HinderedCalls(self.energy, self.dollars, self._may_soften)
        gate = context.scheduler.takeover_gate
        self.cluster = self._gated = None if gate is None else GatedCalls(gate, entry, self.energy)
        self._runaway_calls = RunawayCalls()
        self._blocker = ""
        self._largest_call_microusd = 0
        self._launches_early = config.expects_model_calls or runs_models
        self._is_closed = False
        self._is_transcript_full = False

    @property
    def _job(self) -> ProcessEntry:
        """The command itself, or the job that owns it if it is a sandbox."""
        return self._entry.owner or self._entry

    def _payer_limits(self) -> PayerLimits:
        config = self._job.config
        if config.home_account:
            return RemoteLimits(is_limited=config.has_home_limit, is_soft=config.has_soft_limit)
        return LedgerLimits(self._context.ledger, config.account, config.batch_name)

    @property
    def borrowed_microusd(self) -> int:
        """What others have paid for the replies that the job has reused."""
        return self.dollars.borrowed

    @property
    def committed_microusd(self) -> int:
        """The dollars that calls have spent or reserved."""
        billed = sum(model.cost_microusd for model in self._entry.bill.models)
        return self.dollars.reserved + max(self.dollars.spent, billed)

    @property
    def reserved_microusd(self) -> int:
        return self.dollars.reserved

    @property
    def remaining_microusd(self) -> int | None:
        """The room for calls under every dollar limit; None if there is no limit."""
        return self.dollars.rooms().usable

    @property
    def address(self) -> GatewayAddress:
        """The gateway's address for a confined command."""
        from maxwell.runtimes.command.confine.bubblewrap_sandbox import GatewayAddress

        return GatewayAddress(self.gateway.port, self.gateway.socket_path)

    @property
    def wait(self) -> CallWait | None:
        """The calls that are waiting for a rate limit, if any are."""
        turns = self.gateway.calls.funding.turns
        return None if turns is None else turns.wait(self.gateway.process.clock.monotonic_ns())

    @property
    def provider_wait(self) -> str:
        """Describes an unusual wait for a provider or for funds, if there is one."""
        if self.gateway.calls.postponed and not self._monitor.silence:
            return _FINISHING
        if self._runaway_calls.has_calls or (self._payer is not None and self._payer.delayed):
            return WAITING_AS_RUNAWAY
        has_unsent_calls = self.gateway.calls.waiting or self.gateway.awaits_commit
        if has_unsent_calls and self._gated is not None and self._gated.is_cut_off:
            return AWAITING_CLUSTER
        if self.gateway.flex_waits and not (self._entry.is_stopping or self._monitor.silence):
            return _AWAITING_FLEX
        if not self.gateway.in_flight:
            return ""
        return AWAITING_REPLIES if self._entry.is_stopping else self._monitor.silence

    @property
    def loop(self) -> Loop | None:
        """The latest loop, until its conversation makes progress again."""
        return self._monitor.loop

    def join_limits(self) -> None:
        """Starts sharing the limits of the command's providers and payers, until `close`."""
        context, scheduler = self._context, self._context.scheduler
        reserve_ppm, wake = (
            scheduler.rates.terms.reserve_ppm,
            partial(context.engine.wake, self._entry),
        )
        bids = CallBids(
            self._entry, context.economy, self.energy, reserve_ppm, wake, context.weights
        )
        self.gateway.schedule(scheduler.rates, bids)
        self._join_queues()
        self._join_payer()

    def accept_owner_key(self) -> None:
        """Lets a sandbox's programs use its job's key, once the job has started and has one."""
        owner, keys = self._entry.owner, self.gateway.owner_keys
        if owner is not None and owner.calls is not None and owner.calls.gateway.key not in keys:
            # A program that got the command's key may still run when the judge starts.
            self.gateway.set_owner_keys((*keys[-1:], owner.calls.gateway.key))

    def on_owner_changed(self) -> None:
        """Moves a sandbox, which has no call in flight, to the limits of another job or of none."""
        if (number := self._job.number) == self._job_number:
            return  # A judge continues its job.
        self._job_number, self._has_stale_queues = number, True
        self.gateway.set_owner_keys(())
        self._is_transcript_full = False
        self.gateway.restart_transcript()
        self.dollars.limits.reserve(-self.dollars.reserved)
        self.dollars.limits = self._payer_limits()
        self.dollars.limits.reserve(self.dollars.reserved)
        if self._payer is not None:
            self.gateway.calls.set_payer(None)
            self._payer.close()
            self._payer = None
        self._join_payer()
        self.on_served()

    def _join_queues(self) -> None:
        self._leave_queues()
        scheduler = self._context.scheduler
        self.shared_limits = self.energy.join_limits(scheduler) + self.dollars.join_limits(
            scheduler
        )

    def _leave_queues(self) -> None:
        for member in self.shared_limits:
            member.close()
            self._context.scheduler.forget_if_unused(member.limit)
        self.shared_limits, self._has_stale_queues = (), False

    def _join_payer(self) -> None:
        if self._entry.config.sandbox and self._entry.owner is None:
            return
        if self._entry.config.home_share and isinstance(
            limits := self.dollars.limits, RemoteLimits
        ):
            funds = self.energy, self.dollars, limits
            self._payer = RemotePayer(
                self._context.scheduler.reports,
                self._entry,
                self.gateway,
                funds,
                self._warn_of_daily_limit,
            )

    def prepare(self, now_ns: int) -> None:
        """Starts the gateway's process early for a command that is expected to make calls."""
        if self._launches_early and now_ns >= GATEWAY_START_DELAY_NS:
            self._launches_early = False
            self.gateway.process.launch()

    # Hooks of the gateway.

    def wants_transcript(self) -> bool:
        """Returns whether the job has `transcripts`, and room for more."""
        return self._job.config.has_transcripts and not self._is_transcript_full

    def on_transcript(self, record: bytes | None) -> None:
        """Appends a record to the transcript of the job whose bill has the call."""
        if not self.wants_transcript():
            return
        from maxwell.records.transcript_format import Entry

        job = self._job
        sandbox = unqualified_name(self._entry.name) if self._entry.owner else ""
        is_judge = job.job.is_judge
        entry = None if record is None else Entry(job.number, is_judge, sandbox, record)
        if (outcome := self._context.journal.transcript(job, entry)) != "written":
            self._is_transcript_full = outcome == "full"
            self.gateway.restart_transcript()

    def requires_bounds(self) -> bool:
        """Returns whether calls must reserve their worst case even under a soft limit.

        They must under a daily limit, and in a soft job's sandbox that a hard job has taken over.
        """
        is_hardened = self._entry.config.has_soft_limit and not self._job.config.has_soft_limit
        return is_hardened or self.dollars.has_daily_limit

    def excess_microusd(self, call: CallRecord) -> int:
        """Returns how far `spend_max` or the batch's total is exceeded, including a paid call."""
        return self.dollars.excess_microusd(call.used.cost_microusd)

    def own_room(self) -> Funds:
        """Returns what `energy_max` and `spend_max` still allow."""
        return self.energy.rooms().limit, self.dollars.own_room

    def on_sub_budget(self, energy_uj: int | None, cost_microusd: int | None) -> None:
        """Warns once about sub-budgets whose energy would end long before their dollars."""
        for text in mismatch_warnings('a sub-budget\'s "budget"', energy_uj, cost_microusd):
            self._monitor.warn("sub-budget", None, text)

    def on_prepaid(self, energy_uj: int) -> None:
        """Counts energy against the command's limits without charging for it."""
        self.energy.waive(energy_uj)

    def on_served(self) -> None:
        """Has the scheduler retry the calls that wait, and pauses or resumes the time limit."""
        context, entry, calls = self._context, self._entry, self.gateway.calls
        context.scheduler.track(self.gateway)
        if self._has_stale_queues and not (calls.is_waiting or calls.in_flight):
            self._join_queues()
        if entry.time_limit_ns is not None or context.mode != "node":
            flex_waits = self.gateway.flex_waits
            is_waiting = bool(calls.is_waiting or entry.call_status.wait or flex_waits)
            # The time limit stands still while all calls wait for Maxwell or for a flex tier.
            is_held = is_waiting and calls.in_flight.keys() <= flex_waits
            context.held_time.track(entry, context.now_ns, is_held=is_held and not self._is_closed)

    def on_silence(self, model: str, silent_s: int) -> None:
        self._monitor.check_silence(model, silent_s)

    def hold_if_needed(self, request: Reserve) -> bool:
        """Pauses or stops the command if a call requires it; returns whether the call must wait."""
        if self.hold.cause is not None or self._entry.awaits_resume:
            return True
        self._monitor.check_loop(request.call)
        if not request.is_optional:
            wanted_microusd = request.most.cost_microusd
            self._largest_call_microusd = max(self._largest_call_microusd, wanted_microusd)
        return self.hold.begin_if_needed(request)

    def holds_runaway(self, call: Call, now_ns: int) -> bool:
        """Returns whether a call waits because other batches need the account's daily dollars."""
        turns, batch = self.gateway.calls.funding.turns, self._entry.config.batch_name
        if not batch or turns is None or self._payer is not None:  # A remote payer decides itself.
            return False
        is_runaway = self._context.ledger.batch_totals.is_runaway(batch, self.dollars.spent)
        return self._runaway_calls.holds(call, turns.bidder, now_ns, is_runaway=is_runaway)

    def admit_reuse(self, request: Reuse, counted: Amount) -> int | None:
        """Applies the job's own limits to a recorded reply."""
        if self.hold.cause is not None:
            return None
        return admit_reuse(self._entry, request, counted, self.energy, self.dollars)

    def is_committed(self) -> bool:
        """Returns whether call reservations are debited from the balance and persisted."""
        context = self._context
        if self.energy.pending or not context.scheduler.may_commit:
            return False
        is_stored = context.engine.usage_store.is_committed(self._entry)
        return is_stored and (self._gated is None or self._gated.try_to_pass())

    def explain(self, refused: CallStep) -> str:
        """Returns the error message for the client of a refused call."""
        if overrun := self.overrun_status:
            return f"the run's budget allows no further calls after an {overrun.reason}"
        if self.dollars.lacks_job:
            return "the sandbox's job has ended; connect to it from a job that has its providers"
        if refused.purse or self.refusal is None:
            text = super().explain(refused)
        else:
            from maxwell.engine.drivers.model_calls.refusals import describe_withheld

            text = self.refusal.message + describe_withheld(self._context.ledger, self._entry)
        if self._hindered.is_avoidable_refusal(refused, self._entry.config.spend_max_microusd):
            text += f"; {SOFT_LIMIT_REMEDY}"
        return text

    # The bill.

    @property
    def overrun_status(self) -> ExitStatus | None:
        """The exit status if a call's actual cost exceeded a hard limit."""
        return self._exhaustion.overrun_status

    @property
    def refusal(self) -> RefusedCall | None:
        """The last call refused for lack of funds, until another call is allowed."""
        return self._exhaustion.refusal

    @property
    def is_exhausted(self) -> bool:
        """Whether a call exceeded a limit, or was refused repeatedly or with at most 10% left."""
        return self._exhaustion.finishing is not None

    @property
    def refused_loop(self) -> RefusedLoop:
        """Decides whether the command ends because a looping conversation was refused."""
        return self._exhaustion.loop

    def stop_status(self, now_ns: int) -> ExitStatus | None:
        if self.hold.cause is not None:
            return None if self.hold.is_waiting else self.hold.status
        return self._exhaustion.stop_status(now_ns)

    def worst_case(self) -> tuple[ModelBill, ...]:
        """Returns the bill with each unfinished call charged its full reservation."""
        return worst_case(self._entry.bill.models, self.reservations())

    def reservations(self) -> list[CallStep]:
        """Returns the latest step of each call in flight."""
        return [call.step for call in self.gateway.calls.in_flight.values() if call.step]

    @property
    def is_conserved(self) -> bool:
        """Whether the bill matches the budget's recorded costs and no reservation is open."""
        billed, purse = total(self._entry.bill.models), self._purse
        cost = Amount(billed.energy_uj, billed.cost_microusd)
        return cost == purse.spent + purse.overrun and purse.reserved == NOTHING

    def annotate(self, process: ProcessRecord) -> ProcessRecord:
        """Adds the conversations, the grant's limit, and a loop or the remedy for a refusal."""
        if conversations := self._conversation_bills.summary():
            process = msgspec.structs.replace(process, conversations=conversations)
        shows_grant = process.spend_max_microusd is None and self._purse.overrun == NOTHING
        if shows_grant and (ceiling := self.dollars.grant_ceiling) is not None:
            # The bill spans all attempts.
            ceiling += total(self._entry.job.prior.models).cost_microusd
            process = msgspec.structs.replace(process, spend_max_microusd=ceiling)
        if self._monitor.loop is not None:
            return msgspec.structs.replace(process, loop=self._monitor.loop)
        if self.refusal is None or self.overrun_status:
            return process
        return msgspec.structs.replace(process, larger_purse=self.refusal.options)

    def on_time_limit(self) -> None:
        """Notes that the time ran out, and names the provider of a call that took much of it."""
        self._entry.call_status.has_timed_out = True
        now_ns = self._context.now_ns - self._entry.call_status.held_ns
        long_wait_ns = min((self._entry.time_limit_ns or 0) // 2, _LONG_REPLY_NS)
        for call in self.gateway.calls.in_flight.values():
            if call.step is None or call.reserved_at_ns is None:
                continue
            if now_ns - call.reserved_at_ns >= long_wait_ns:
                self._monitor.warn_of_late_reply(call.step.call)
                return

    def on_limit_raised(self) -> None:
        """Lets the command continue after its `spend_max` has been raised."""
        self.hold.release("spend_max")
        self._exhaustion.on_limit_raised()

    def on_prior_corrected(self) -> None:
        """Gives the command the part of its `spend_max` that a crash had seemed to use."""
        self.dollars.reload_prior()
        self.on_limit_raised()

    def on_success(self) -> None:
        """Warns if a command that has exited with 0 had calls refused."""
        if text := success_warning(self._entry.bill.models + self._entry.sandboxes.bill().models):
            self._entry.warnings.append(text)
            if self._context.mode == "command":  # Its other warnings are already in the report.
                self._context.journal.warn(self._context.now_ns, text)

    def close(self) -> None:
        """Closes the gateway; a call in flight is charged its whole reservation."""
        if self._is_closed:
            return
        self._is_closed = True
        self.gateway.close(may_wait=self._context.mode == "command")
        self._publish_bill()
        self._conversation_bills.close()
        self._monitor.close()
        self._leave_queues()
        if self._payer is not None:
            self._payer.close()
        entry = self._entry
        if entry.bill.requests:  # A settlement must not wait until the process has exited.
            self._context.engine.usage_store.save(entry, is_reservation=False)
        if self.gateway.failure is not None:
            entry.warnings.append(f"no model call could be served: {self.gateway.failure.strerror}")
        else:
            entry.warnings += exit_warnings(
                entry.config,
                entry.bill.usage.models,
                is_killed=entry.kill_status is not None,
                has_whole_bill=_has_whole_bill(entry),
                withheld_keys=entry.launch.withheld_keys,
            )

    def on_step(self, step: CallStep, call: Call | None) -> None:
        """Bills, logs and stores a reservation, a settlement or a refusal.

        A reservation only causes warnings, and any other step updates the bill. Then `_exhaustion`
        sees the step, the journal logs it, and the usage store saves it unless it is a refusal.
        """
        entry = self._entry
        self._context.engine.wake(entry)
        if call is not None:
            if self._payer is not None and call.reserved_at_ns is not None:
                self._payer.on_change()  # The payer knows only the amount that it approved.
            self._track_lost_time(step, call)
        is_refund = False
        if step.step == "reserved":
            if self._gated is not None:
                self._gated.on_reserved()
            self._monitor.check_bound(step.call)
            if entry.config.has_soft_limit and self.energy.is_paid:
                self._monitor.warn_of_energy_budget()
            if step.call.operation == UNCOUNTED:
                if entry.config.limits_cost or self._has_limit():
                    self._monitor.warn_of_uncounted(step.call)
            elif step.amount.cost_microusd and self._context.mode != "node":
                self._warn_if_unlimited()
        else:
            if call is not None:
                is_refund = fits(step.amount, msgspec.structs.astuple(call.funds.amount))
            elif step.call.is_borrowed:
                self.dollars.borrowed += step.call.reused_microusd
            if not self.gateway.calls.in_flight:
                self._monitor.silence = ""
            self._update_blocker(step, call)
            self._count_if_hindered(step)
            if not step.call.counted:
                self._mark_unconfirmed(step)
            self._publish_bill()
        is_looping = self._monitor.loop is not None
        self._exhaustion.on_step(step, call, self._context.now_ns, is_looping=is_looping)
        self._conversation_bills.add(step)
        saved, unix_ns = self.gateway.conversations, self.gateway.process.clock.wall_ns()
        if saved.on_step is not None:
            saved.on_step(step.call)
        # `start_id` is the time of the first step, in microseconds so that JavaScript can hold it.
        saved.start_id = saved.start_id or unix_ns // 1_000
        grant = entry.config.account if self._is_granted else ""
        event = CallEvent(
            entry.name, entry.number, unix_ns, step, saved.start_id, grant, self.energy.is_paid
        )
        if (owner := entry.owner) is not None:
            event = msgspec.structs.replace(event, owner=owner.name, owner_number=owner.number)
        if (owner or entry).job.is_judge:
            event = msgspec.structs.replace(event, is_judge=True)
        self._context.journal.model_call(self._context.now_ns, event)
        if step.step not in {"reserved", "refused"}:
            self._context.billed += step.amount
        if step.step == "refused" or not (step.call.is_deferred or step.call.is_reused):
            self._context.tracing.record(entry, step, saved.start_id)
        if step.step == "refused":
            self._monitor.check_refusal(step.call)
        elif step.step == "settled" and step.call.operation != UNCOUNTED:
            self._check_limits(step.call)
        if step.step != "refused":
            self._context.engine.usage_store.save(
                entry, is_reservation=step.step == "reserved", is_refund=is_refund
            )

    def _publish_bill(self) -> None:
        if models := self.gateway.bill():
            bill = self._entry.bill
            bill.models = with_blocker(map(self._with_need, models), self._blocker)
            bill.requests = sum(model.calls for model in models)

    def _track_lost_time(self, step: CallStep, call: Call) -> None:
        """Keeps the time spent on a reply that the gateway discarded out of the time limit."""
        # This clock omits excused time, so the overlap of two such replies is excused only once.
        now_ns = self._context.now_ns - self._entry.call_status.held_ns
        if call.reserved_at_ns is None:
            call.reserved_at_ns = now_ns
        lost_ns = now_ns - call.reserved_at_ns
        if step.call.is_discarded and lost_ns > 0:
            self._context.held_time.excuse(self._entry, lost_ns)

    def _mark_unconfirmed(self, step: CallStep) -> None:
        """Tells the grants above the job that they have paid an assumed amount."""
        credits = (step.amount - step.overrun).energy_uj if self.energy.is_paid else 0
        account = self._job.config.account
        assumed = Amount(credits, step.amount.cost_microusd)
        self._context.ledger.grants.add_unconfirmed(account, assumed)

    def _count_if_hindered(self, step: CallStep) -> None:
        context = self._context
        self._hindered.add(step, self._entry.config.spend_max_microusd)
        # The bill reports the waits, so this only keeps a run from looking hung.
        if context.mode != "node" and self._hindered.has_waited_long:
            context.wait_monitor.on_wait_for_funds(self._entry.name, context.now_ns)

    def _with_need(self, bill: ModelBill) -> ModelBill:
        """Adds the hindered calls and, after a cut or a refusal, the largest worst case."""
        bill = self._hindered.annotate(bill)
        if not (bill.truncated or bill.refused):
            return bill
        return msgspec.structs.replace(bill, wanted_microusd=self._largest_call_microusd)

    def _update_blocker(self, step: CallStep, call: Call | None) -> None:
        """Keeps a blocker until the provider answers a call that was sent after it."""
        if step.step == "settled" and step.call.operation == UNCOUNTED:
            return
        blocker = step.call.blocker
        if step.step == "refused" and step.number and not step.purse:  # The job lacked funds.
            blocker = self.dollars.blocker(step.amount.cost_microusd)
        if blocker:
            self._blocker = blocker
            for other in self.gateway.calls.in_flight.values():
                other.predates_blocker = True
        elif call is not None and not call.predates_blocker:
            self._blocker = ""

    def _check_limits(self, call: CallRecord) -> None:
        config = self._entry.config
        if not self._requires_price and self.dollars.has_daily_limit:
            self._monitor.check_priced(call)
        if config.has_soft_limit and self.dollars.has_daily_limit:
            self._monitor.warn("hardened", None, _HARDENED, lambda: self.dollars.has_daily_limit)
        if OLD_PRICES_LABEL in call.cost_source and self.dollars.ceiling is not None:
            self._monitor.check_price_age(call)
        self._monitor.check_spending(self.dollars)
        self.hold.update()
        self._monitor.set_pause(self.hold.notice)
        if warning := self.dollars.limits.take_warning():
            self._warn_of_daily_limit(warning)
        is_only_payer = self._context.mode == "command" and self.energy.is_paid
        self._monitor.check_energy(config.funds_uj if is_only_payer else None)

    def _caps_energy(self) -> bool:
        """Returns whether `energy_max` or a grant limits the energy of calls."""
        return self._has_energy_grant or self._job.config.energy_max_uj is not None

    def _may_soften(self) -> bool:
        return may_soften(self._context.ledger, self._job.config)

    def _has_limit(self) -> bool:
        """Returns whether a limit or a budget applies to the calls of the whole job."""
        return self.energy.is_paid or self._caps_energy() or self.dollars.ceiling is not None

    def _warn_if_unlimited(self) -> None:
        if self._has_limit():
            return
        context, text = self._context, "the cost of model calls is not limited; set "
        if self._entry.config.limits_cost:
            text = "the number of conversations, and so their total cost, is not limited; set "
        if context.mode == "command":
            self._monitor.warn("unlimited", None, text + "--spend-max")
        elif (text := text + "spend_max for each command") not in context.journal.warnings:
            context.journal.warn(context.now_ns, text)

    def _announce_hold(self) -> None:
        self._context.engine.wake(self._entry)
        self._monitor.set_pause(self.hold.notice)

    def _warn_of_daily_limit(self, text: str) -> None:
        """Shows the payer's warning until the day ends or the limit changes."""
        terms = self._daily_terms()
        self._monitor.warn_of_daily_limit(text, lambda: self._daily_terms() == terms)

    def _daily_terms(self) -> tuple[int, int | None]:
        """Returns the day, and the account's daily limit."""
        config, ledger = self._job.config, self._context.ledger
        day = int(ledger.daily_limits.clock()) // DAY_S
        if self._payer is not None:
            return day, self._payer.daily_microusd
        return day, ledger.daily_limits.limit_microusd(ledger.grants.payer_of(config.account))

    def _publish_warning(self, text: str) -> None:
        self._context.journal.warn_about(self._context.now_ns, self._entry.name, text)


def open_calls(
    context: GatewayManager,
    entry: ProcessEntry,
    environ: Mapping[str, str],
    transformers: Sequence[ServedTransformer] = (),
    *,
    blocks_calls: bool = False,
) -> dict[str, str]:
    """Opens a command's gateway as `entry.calls`, and returns the command's environment.

    If the gateway cannot be opened, a command without a limit, a discount, a model server or a
    transformer runs with a warning instead. With `blocks_calls`, the gateway also opens without a
    provider, to refuse the calls that a payer's limit could not count.

    Raises:
        ConfigError: the command has a limit that could not be enforced. MX1050 for a missing or
            invalid key, MX1001 to MX1006 for the tariff file, MX1062 for a model server.
    """
    if entry.config.has_transcripts:
        context.journal.open_transcript(context.now_ns, entry)
    replay = replay_of(context.journal, entry, environ)
    config, calls = entry.config, ModelCalls(context, entry, runs_models=bool(transformers))
    calls.gateway.replay = replay
    try:
        variables = calls.gateway.start(
            environ,
            config.model_servers,
            context.engine.model.core_power_mw,
            transformers,
            config.fallback_price_microusd,
        )
        if not calls.gateway.providers and (config.expects_model_calls or not blocks_calls):
            effect = "--spend-max would count nothing"
            if config.discounts and not config.limits_cost:
                effect = "--discount would save nothing"
            raise ConfigError(
                f"no provider's key is set in the environment of the job, so {effect}; "
                "pass one with --env or --env-file",
                code="MX1050",
                hint="set a key such as OPENAI_API_KEY or ANTHROPIC_API_KEY, or set "
                "OLLAMA_HOST=127.0.0.1 for a local Ollama server; a saved login cannot be limited",
            )
    except OSError:
        calls.gateway.close()
        raise
    except ConfigError as error:
        calls.gateway.close()
        if config.has_lifetime_limit or config.expects_model_calls or transformers:
            raise
        entry.warnings.append(f"its model calls are not counted: {error.message}")
        # A grant or daily limit must not allow uncounted calls, nor a sandbox see real keys.
        is_restricted = config.confine or config.account in context.ledger.grants
        is_restricted |= has_daily_limit(context.ledger, config)
        return without_keys(environ) if is_restricted else dict(environ)
    entry.warnings += [text for text in calls.gateway.warnings if text not in entry.warnings]
    entry.calls = calls
    calls.join_limits()
    for process in (entry, *entry.sandboxes.active):
        if process.calls is not None:
            process.calls.accept_owner_key()
    visible = without_keys(environ) if config.confine else without_replaced(environ)
    return visible | variables


def _has_whole_bill(entry: ProcessEntry) -> bool:
    """Returns False if a judge has yet to run, or runs without the bill of the judged command."""
    if not entry.config.judge:
        return True
    return entry.job.is_judge and entry.job.kept is None
