"""Runs the model gateway that the engine's commands share.

`start` gives a command its `billing.ModelCalls`, as `entry.calls`, and `before_exit` closes it. The
manager is also the `context` of those objects, through which they reach the ledger and schedulers.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import closing
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from maxwell.config.schema import ALL_CORES
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import Withdrawn
from maxwell.engine.drivers.model_calls.aws_credentials import (
    UNROUTED_TOKEN_WARNING,
    unrouted_credentials,
)
from maxwell.engine.drivers.model_calls.call_scheduler import CallScheduler
from maxwell.engine.drivers.model_calls.held_time import HeldTime
from maxwell.engine.drivers.model_calls.last_replies import LastReplies
from maxwell.engine.drivers.model_calls.limited_environment import withholding_of
from maxwell.engine.drivers.model_calls.monitor import WaitMonitor
from maxwell.engine.drivers.model_calls.tracing import CallTracing
from maxwell.engine.drivers.process.launch_setup import needs_gateway
from maxwell.errors import InternalError
from maxwell.gateway.engine.bypass.bypass_detection import join_names
from maxwell.gateway.engine.scheduling.bidder_tree import AuctionTerms
from maxwell.gateway.engine.scheduling.rate_scheduler import RateScheduler
from maxwell.gateway.shared.aws_settings import TOKEN_VARIABLE
from maxwell.gateway.shared.environment import GATEWAY_VARIABLE, KEY_PREFIX, gateway_key, job_prefix
from maxwell.records.energy_cost_pair import NOTHING

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from maxwell.engine.core.batch_weights import BatchWeights
    from maxwell.engine.core.model_call_interface import CallAccount
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent
    from maxwell.engine.drivers.model_calls.refusals import Mode
    from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
    from maxwell.gateway.shared.billing_ipc import ServedTransformer
    from maxwell.records.rate_limits import RateLimit

CALLERS_MAX: Final = 1_000
"""Number of exited commands whose original environment is remembered."""
_NO_GATEWAY: Final = "http://127.0.0.1:0"


class GatewayManager(Subsystem):
    """Polls the gateway process, and adds and removes its commands.

    Args:
        process: the gateway process, which this object closes.
        processes: returns the engine's jobs.
        has_budget: whether the energy budget is fixed, in which case call energy is charged.
        mode: whether the engine runs a standalone command, a fleet or a node.
        find_transformer: returns the store directory of a command's model, given its name, or None
            if the model is not a transformer.
        standalone_cores: the number of cores of a standalone command.
        worker_slots: a directory for the lock files that limit the node's transformer workers.
        weights: weighs judged batches; None if the engine runs none.
    """

    event_types = (Withdrawn,)

    def __init__(
        self,
        engine: EngineContext,
        process: GatewayProcess,
        processes: Callable[[], ProcessTable],
        *,
        has_budget: bool,
        mode: Mode,
        find_transformer: Callable[[ProcessEntry, str], Path | None],
        standalone_cores: int | None = None,
        worker_slots: Path | None = None,
        weights: BatchWeights | None = None,
    ) -> None:
        self.weights: Final = weights
        self._worker_slots = worker_slots
        self.engine: Final = engine
        self._find_transformer = find_transformer
        self._standalone_cores = standalone_cores
        self.ledger = engine.economy.ledger
        self.journal = engine.journal
        self.billed = NOTHING
        """The total of all calls that have ended since the engine started."""
        self.has_budget = has_budget
        self.mode: Mode = mode
        self.gateway_process = process
        self.economy = engine.economy
        node = engine.config
        seed = sha256(f"maxwell model calls {node.seed}".encode()).digest()[:16]
        terms = AuctionTerms(node.temperature_log2, node.reserve_ppm, seed)
        rates = RateScheduler(terms, node.model_power_mw, weights)
        self.scheduler = CallScheduler(rates, process.clock)
        self.tracing = CallTracing(engine.clock.source, engine.warn)
        self.held_time = HeldTime(processes, has_auction=mode != "command")
        self.last_replies: Final = LastReplies(process)
        self.wait_monitor = WaitMonitor(self.journal)
        self._open: dict[int, tuple[ProcessEntry, CallAccount]] = {}
        """The commands that use the gateway, by their number in it."""
        self._callers: dict[str, Mapping[str, str]] = {}
        """The original environment of each command, by the prefix of its gateway keys."""
        self._exited_callers: OrderedDict[str, None] = OrderedDict()

    @property
    def poll_fd(self) -> int:
        """Readable when the gateway has sent a message or must be started."""
        return self.gateway_process.fileno()

    def transformers_of(self, entry: ProcessEntry) -> dict[str, Path]:
        """Returns the store directories of the transformers that a command names."""
        found = {name: self._find_transformer(entry, name) for name in entry.config.models}
        return {name: path for name, path in found.items() if path is not None}

    def start(self, entry: ProcessEntry, environ: Mapping[str, str]) -> dict[str, str]:
        """Adds a command to the gateway if it needs one, and returns its environment.

        The gateway replaces the real keys of the providers that it routes. Under a dollar limit,
        other keys are *withheld*, because their calls could not be counted. `kept` has the AWS
        credentials that the gateway does not route, which pass unchanged.

        Raises:
            ConfigError: the command has a limit that could not be enforced.
        """
        kept = unrouted_credentials(entry.config, self.ledger, environ)
        if TOKEN_VARIABLE in kept:
            entry.warnings[:] = dict.fromkeys([*entry.warnings, UNROUTED_TOKEN_WARNING])
        routed = {name: value for name, value in environ.items() if name not in kept}
        if withholding := withholding_of(entry, self.ledger, environ):
            routed = withholding.for_gateway(routed)
            entry.launch.withheld_keys = join_names(withholding.names)
            entry.launch.reads_unusual_key = withholding.reads_unusual_key
        blocks_calls = withholding is not None and withholding.needs_gateway
        directories = self.transformers_of(entry)
        if not (needs_gateway(entry.config, routed) or directories or blocks_calls):
            return dict(environ)

        from maxwell.engine.drivers.model_calls.billing import open_calls

        transformers: list[ServedTransformer] = []
        if directories:
            from maxwell.engine.drivers.model_calls import served_transformers as served

            cells, cores = self.engine.config.cells, self._standalone_cores or entry.config.cores
            threads = cells if cores == ALL_CORES else cores
            transformers = served.describe_transformers(directories, environ, threads=threads)
            if self._worker_slots is not None:
                transformers = served.with_node_limit(transformers, self._worker_slots, cells)
        changed = open_calls(self, entry, routed, transformers, blocks_calls=blocks_calls)
        if withholding is not None and entry.calls is None:
            changed = withholding.applied_to(changed, _NO_GATEWAY, KEY_PREFIX)
        elif withholding is not None and entry.calls is not None:
            key = entry.calls.gateway.key
            changed = withholding.applied_to(changed, changed[GATEWAY_VARIABLE], key)
        if entry.calls is not None:
            gateway = entry.calls.gateway
            self._open[gateway.number] = entry, entry.calls
            if not gateway.is_key_restored:
                self._callers[job_prefix(gateway.key)] = environ
            if entry.is_batch_job and entry.config.expects_model_calls:
                self.gateway_process.launch()  # It starts while the first tasks import their SDK.
        return changed | kept

    def caller_of(self, environ: Mapping[str, str]) -> Mapping[str, str] | None:
        """Returns a command's environment as it was before being rewritten to use the gateway.

        `environ` is the rewritten environment. A job that the command submits must call the model
        provider directly, because the gateway would bill each call a second time.
        """
        return self._callers.get(job_prefix(gateway_key(environ)))

    def paced_starts(self, batch: str, active: int, *, expects_calls: bool) -> int | None:
        """Returns how many more of a batch's jobs the providers have room for on this node."""
        now_ns = self.gateway_process.clock.monotonic_ns()
        return self.scheduler.rates.starts(batch, active, now_ns, expects_calls=expects_calls)

    def weighted_starts(self, batch: str, active: int) -> int | None:
        """Returns how many more jobs a batch's weight lets it start; None if it sets no limit."""
        contests = self.scheduler.rates.contests
        return None if contests is None else contests.starts_max(batch, active)

    def refused_batches(self) -> list[str]:
        """Returns the batches that must start no job, because their credit may be exhausted."""
        return self.scheduler.rates.refused_batches(self.gateway_process.clock.monotonic_ns())

    def rate_limits(self) -> list[RateLimit]:
        """Describes the limits that hold calls, or did so recently."""
        return self.scheduler.rates.statuses(self.gateway_process.clock.monotonic_ns())

    def poll(self) -> None:
        """Handles the gateway's messages, then retries the calls that were waiting."""
        self.gateway_process.poll()
        self.last_replies.poll()
        self.scheduler.run(now_ns := self.now_ns)
        self.held_time.poll(now_ns)
        if self.mode == "node":  # A run reports once, at its end.
            self.tracing.report(now_ns)
        elif self.scheduler.rates.has_calls:  # A node's clients report waits themselves.
            self.wait_monitor.check((entry for entry, _ in self._open.values()), now_ns)

    def retry(self) -> None:
        """Lets the calls go whose funds are free and whose reservations can be committed."""
        self.scheduler.run(self.now_ns)

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Records the credits that a worker debited from a process's balance for a model call."""
        if not isinstance(event, Withdrawn) or entry.calls is None:
            raise InternalError(f"unexpected event for model calls: {event!r}")
        entry.calls.energy.withdrawn(event.requested, event.credits)

    def before_exit(self, entry: ProcessEntry) -> None:
        """Settles the calls of an exiting command and removes it from the gateway."""
        if entry.calls is None:
            return
        gateway = entry.calls.gateway
        del self._open[gateway.number]
        entry.calls.close()
        if not gateway.is_key_restored:
            self._exited_callers[job_prefix(gateway.key)] = None
            if len(self._exited_callers) > CALLERS_MAX:
                del self._callers[self._exited_callers.popitem(last=False)[0]]

    def before_report(self) -> None:
        self.tracing.finish()

    def close(self) -> None:
        """Settles the remaining calls and stops the gateway."""
        with closing(self.tracing), closing(self.gateway_process):
            for _, calls in self._open.values():
                calls.close()

    @property
    def now_ns(self) -> int:
        return self.engine.clock.elapsed_ns

    # BalanceAccess.

    def settle(self, entry: ProcessEntry) -> None:
        self.engine.settle(entry)

    def withdraw(self, entry: ProcessEntry, credits: int) -> None:
        self.engine.send(entry, {"op": "withdraw", "pid": entry.pid, "credits": credits})

    def fund(self, entry: ProcessEntry, credits: int) -> None:
        self.engine.fund(entry, credits)
