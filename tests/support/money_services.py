"""The engine's accounts, grants, reservations and batches, on a real ledger and database."""

from itertools import count
from pathlib import Path
from types import SimpleNamespace

from maxwell.config import AccountConfig, FleetConfig, NodeConfig
from maxwell.engine.core.batch_weights import BatchPatience
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.economy import Economy
from maxwell.engine.drivers.model_calls.call_scheduler import CallScheduler
from maxwell.node.services.accounts import AccountManager
from maxwell.node.services.batches.service import BatchServices
from maxwell.node.services.grants import GrantManager
from maxwell.node.services.remote_calls import RemoteCallManager
from maxwell.node.services.reservations import ReservationManager
from maxwell.node.storage.database import Store
from maxwell.node.storage.state import PersistentState
from maxwell.node.storage.usage import UsageTracker
from maxwell.util.clock import SYSTEM_CLOCK

J = 1_000_000


def _ignore(*_: object, **__: object) -> None:
    pass


class MoneyServices:
    """The services of an engine that runs no processes."""

    def __init__(self, state: Path, funds: int) -> None:
        default = AccountConfig(name="default", funds_uj=funds)
        node = NodeConfig(budget_uj=funds)
        fleet = FleetConfig(node=node, accounts=(default,), processes=(), base_dir=state)
        engine = SimpleNamespace(
            economy=Economy(fleet, idle_power_mw=0),
            processes=SimpleNamespace(by_account={}, current={}, new_pid=count(1).__next__),
            journal=SimpleNamespace(event=_ignore),
            clock=RunClock(SYSTEM_CLOCK),
            preload=None,
            cpu_shares=None,
            batch_weights=SimpleNamespace(pool_of=_ignore, patience=BatchPatience()),
        )
        self.store = Store(state / "node.db")
        persistent = PersistentState(self.store, SimpleNamespace(written_s=0.0))
        usage = UsageTracker(self.store, clock=persistent.clock)
        self.ledger = engine.economy.ledger
        self.accounts = AccountManager(engine, persistent)
        self.grants = GrantManager(
            engine,
            persistent,
            self.accounts,
            state=state,
            processes=list,
            kill=_ignore,
            usage=usage,
        )
        scheduler = CallScheduler(None, SYSTEM_CLOCK)
        calls = RemoteCallManager(
            self.ledger, scheduler, persistent, usage, charges_energy=True, on_charged=_ignore
        )
        self.reservations = ReservationManager(
            engine.economy, self.grants, self.accounts, usage, calls
        )
        sponsors = SimpleNamespace(release=_ignore)
        self.batches = BatchServices(
            engine, persistent, sponsors, publish=_ignore, publish_job=_ignore, kill=_ignore
        )

    @property
    def balance(self) -> int:
        return self.ledger.balance("default")

    def close(self) -> None:
        self.store.close()
