"""A fake engine behind the real API process.

Processes are dictionary entries that start, print and exit under the test's control.
"""

from __future__ import annotations

import http.client
import json
import os
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import msgspec

from maxwell.node.http.listeners import Listeners
from maxwell.node.rpc import messages
from maxwell.node.rpc.channel import RpcChannel
from maxwell.records.api import models as api
from maxwell.records.api.call_log import CALLS_STREAM
from maxwell.records.api.daily_usage import Used
from maxwell.records.api.metrics_snapshot import AccountMetrics, CommitMetrics, MetricsSnapshot
from maxwell.records.ledger_types import Credits
from maxwell.records.log_files import STDOUT, LogWriter

TOKEN = "a-token-of-tests"
SUPPLY = api.Supply(
    opening_credits=300_000_000,
    budget_credits=0,
    power_credits=21_000_000,
    cap_uj=40_000_000,
    provenance="modelled",
    held_credits=250_000_000,
    granted_credits=50_000_000,
    leased_credits=1_000_000,
    escrowed_credits=0,
    burned_credits=15_000_000,
    commons_credits=5_000_000,
    expired_credits=0,
)
GRANT = api.Grant(
    id="00aa",
    holder="alice",
    account="default",
    energy_uj=5_000_000,
    left_uj=4_000_000,
    expires_at="2026-12-31T00:00:00+00:00",
)


def process(name: str, pid: int, **fields: object) -> api.Process:
    defaults = {
        "account": "default",
        "state": "running",
        "kind": "module",
        "what": f"{name}.wasm",
        "submitted_at": "2026-01-01T00:00:00Z",
        "age_ms": 1500,
        "balance_credits": 5_000_000,
        "paid_credits": 1_000_000,
        "earned_credits": 0,
        "energy_uj": 900_000,
        "power_mw": 2_500,
        "bid_ppm": 2_000_000,
        "price_ppm": 1_100_000,
        "memory_bytes": 1 << 20,
        "bankrupt_in_ms": 12_000,
    }
    return api.Process(name=name, pid=pid, **defaults | fields)


class FakeEngine:
    """A fake engine that handles RPC requests and test actions on its own thread."""

    def __init__(self, link: socket.socket, folder: Path) -> None:
        self.link = RpcChannel(link, messages.RpcRequest)
        self.logs = LogWriter(folder)
        self.calls = LogWriter(folder / CALLS_STREAM)
        self._pids = count(1)
        self.reset()
        self._calls: list[Callable[[], object]] = []
        self._wakeup_read, self._wakeup_write = socket.socketpair()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def reset(self) -> None:
        """Resets all state except the PID counter."""
        self.processes: dict[str, api.Process] = {}
        default = api.Account(name="default", balance_credits=9, share_ppm=10**6, processes=0)
        self.accounts = {"default": default}
        self.requests: list[messages.Operation] = []
        self.held: list[int] = []
        """IDs of unanswered requests."""
        self.holds: type[object] | None = None
        """A request type to leave unanswered."""

    def do(self, call: Callable[[], object]) -> None:
        """Runs `call` on the engine thread and waits until its messages are flushed."""
        done = threading.Event()
        self._calls += [call, done.set]
        self._wakeup_write.send(b"x")
        assert done.wait(60)

    def add(self, name: str, **fields: object) -> api.Process:
        new = process(name, next(self._pids), **fields)
        self.do(lambda: self._change("submitted", new))
        return new

    def write(self, name: str, data: bytes, stream: int = STDOUT) -> None:
        pid = self.processes[name].pid

        def write() -> None:
            length = self.logs.write(pid, stream, data)
            if length is not None:
                self.link.put(messages.LogAppended(pid, length))

        self.do(write)

    def end(self, name: str, outcome: str = "finished", **fields: object) -> None:
        fields = {"state": "dead", "outcome": outcome, "reason": f"it {outcome}"} | fields
        self.do(lambda: self._end(name, **fields))

    def disconnect(self) -> None:
        self.do(self.link.close)

    def close(self) -> None:
        if self.link.is_open:
            self.disconnect()
        self._thread.join(60)
        self._wakeup_read.close()
        self._wakeup_write.close()

    def _change(self, change: str, process: api.Process) -> None:
        self.processes[process.name] = process
        self.link.put(messages.ProcessChanged(api.Change(change=change, process=process)))

    def _end(self, name: str, **fields: object) -> None:
        self._change("ended", msgspec.structs.replace(self.processes[name], **fields))

    def _run(self) -> None:
        while self.link.is_open:
            poll = select.poll()
            poll.register(self.link, select.POLLIN | select.POLLOUT * self.link.wants_write)
            poll.register(self._wakeup_read, select.POLLIN)
            ready = dict(poll.poll(1_000))
            # Drain before running the calls, or the wakeup of the next call would be lost.
            if self._wakeup_read.fileno() in ready:
                self._wakeup_read.recv(100)
            for request in self.link.read():
                if request.operation != messages.GetNode():  # The API samples it at any time.
                    self.requests.append(request.operation)
                if self.holds is not None and isinstance(request.operation, self.holds):
                    self.held.append(request.number)
                else:
                    self.respond(request.number, self._dispatch(request.operation))
            calls, self._calls = self._calls, []
            for call in calls:
                call()
                if self.link.is_open:
                    self.link.flush()
            if self.link.is_open:
                self.link.flush()

    def respond(self, number: int, result: messages.Result) -> None:
        self.link.put(messages.RpcResponse(number, result))

    def _dispatch(self, operation: messages.Operation) -> messages.Result:
        known = self.processes
        name = getattr(operation, "name", None)
        is_account = getattr(
            operation,
            "is_account",
            isinstance(operation, messages.CloseAccount | messages.LimitAccount),
        )
        if name is not None and not is_account and name not in known:
            return messages.ErrorResult("MX2002", f"no process {name!r}", "`maxwell ps --all`")
        match operation:
            case messages.ListProcesses():
                return messages.ProcessList(
                    [p for p in known.values() if operation.all or p.outcome is None]
                )
            case messages.GetProcess():
                return messages.ProcessList([known[operation.name]])
            case messages.Explain(bill=True):
                return messages.Text(f"the bill of {operation.name}\n")
            case messages.Explain():
                return messages.Text(f"{operation.name} lives\n")
            case messages.Submit():
                taken = [p.name for p in operation.processes if p.name in known]
                if taken:
                    return messages.ErrorResult(
                        "MX2005", f"{taken[0]!r} lives", "take another --name"
                    )
                for config in operation.processes:
                    new = process(config.name, next(self._pids), account=config.account)
                    self._change("submitted", new)
                return messages.SubmitResult([p.name for p in operation.processes])
            case messages.Kill():
                self._end(operation.name, state="dead", outcome="killed", reason=operation.reason)
            case messages.Give(is_account=True):
                account = self.accounts[operation.name]
                balance = account.balance_credits + operation.credits
                self.accounts[operation.name] = msgspec.structs.replace(
                    account, balance_credits=balance
                )
                return messages.AccountList([self.accounts[operation.name]])
            case messages.Give():
                if operation.credits > 10**9:
                    return messages.ErrorResult("MX1301", "the account holds less")
                balance = known[operation.name].balance_credits + operation.credits
                known[operation.name] = msgspec.structs.replace(
                    known[operation.name], balance_credits=balance
                )
            case messages.Rebid(bid_ppm=int(bid)):
                known[operation.name] = msgspec.structs.replace(known[operation.name], bid_ppm=bid)
            case messages.Rebid():
                pass
            case messages.ListAccounts():
                return messages.AccountList(list(self.accounts.values()))
            case messages.GetSupply():
                return messages.SupplyResult(SUPPLY)
            case messages.MakeGrant():
                return messages.GrantMade(api.MadeGrant(token="grant", grant=GRANT))
            case messages.ListGrants() | messages.LimitGrant() | messages.Revoke():
                return messages.GrantList([GRANT])
            case messages.CloseAccount(name=name) | messages.LimitAccount(name=name):
                return messages.AccountList([self.accounts[name]])
            case messages.OpenAccount(account=account):
                self.accounts[account.name] = api.Account(
                    name=account.name,
                    balance_credits=account.funds_uj,
                    share_ppm=account.income_share_ppm,
                    processes=0,
                )
                return messages.AccountList([self.accounts[account.name]])
            case messages.GetMetrics():
                return self.measured()
            case messages.GetNode():
                return messages.NodeInfo(self.node())
            case _:
                return messages.Done()
        return messages.ProcessList([known[operation.name]])

    def measured(self) -> MetricsSnapshot:
        active = [p for p in self.processes.values() if p.outcome is None]
        return MetricsSnapshot(
            node=self.node(),
            parts_uj={"processes": 4_000_000, "idle": 2_000_000, "system": 500_000},
            unattributed_uj=-3,
            metered_uj={"silicon": 6_000_000, "modelled": 1_000_000},
            hours=720,
            modelled_hours=1,
            credits=Credits(
                minted=21, held=1, leased=2, escrowed=3, burned=4, commons=5, expired=6
            ),
            states={"ready": len(active), "broke": 0},
            endings={"finished": len(self.processes) - len(active), "bankrupt": 0},
            cells_lost=1,
            warnings=4,
            commits=CommitMetrics(count=7, total_ns=12_500_000, by_ms={1: 4, 2: 2, 8192: 1}),
            accounts=[
                AccountMetrics(
                    name=account.name,
                    balance_credits=account.balance_credits,
                    used=Used(energy_uj=1_500_000),
                )
                for account in self.accounts.values()
            ],
            processes=active,
        )

    def node(self) -> api.Node:
        active = [p for p in self.processes.values() if p.outcome is None]
        return api.Node(
            version="0.1.0",
            started_at="2026-01-01T00:00:00Z",
            uptime_ms=60_000,
            cells=2,
            power_cap_mw=12_000,
            power_mw=sum(p.power_mw for p in active),
            price_ppm=1_200_000,
            energy_uj=7_000_000,
            provenance="modelled",
            minted_credits=20_000_000,
            burned_credits=6_000_000,
            processes=len(active),
            ended=len(self.processes) - len(active),
            state="/tmp",
        )


class Client(http.client.HTTPConnection):
    """An HTTP client for the daemon's Unix socket or loopback port."""

    def __init__(self, path: Path | None = None, port: int = 0) -> None:
        super().__init__("localhost", port or None, timeout=60)
        self._path = path

    def connect(self) -> None:
        if self._path is None:
            self.sock = socket.create_connection(("127.0.0.1", self.port), 60)
            return
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(60)
        self.sock.connect(str(self._path))

    def ask(self, method: str, path: str, body: object = None, **headers: str) -> tuple[int, bytes]:
        data = body if isinstance(body, bytes | None) else json.dumps(body)
        self.request(method, path, data, {k.replace("_", "-"): v for k, v in headers.items()})
        answer = self.getresponse()
        return answer.status, answer.read()

    def get(self, path: str, kind: type | None = None) -> object:
        status, body = self.ask("GET", path)
        assert status == 200, body
        return body if kind is None else msgspec.json.decode(body, type=kind)


class ApiFixture:
    """A running API process with its fake engine and its addresses."""

    def __init__(self, engine: FakeEngine, path: Path, port: int, child: subprocess.Popen) -> None:
        self.engine = engine
        self.path = path
        self.port = port
        self.child = child
        self.clients: list[Client] = []

    def reset(self) -> None:
        """Closes all clients and resets the engine for the next test."""
        for client in self.clients:
            client.close()
        self.clients.clear()
        self.engine.reset()

    def client(self) -> Client:
        """Returns a new connection, which is closed at the end of the test."""
        self.clients.append(Client(self.path))
        return self.clients[-1]


@contextmanager
def serving(folder: Path, doors: Listeners | None = None) -> Iterator[ApiFixture]:
    """Starts an API process. `doors` replaces the default loopback listener."""
    ours, theirs = socket.socketpair()
    path = folder / "node.sock"
    unix_listener = socket.socket(socket.AF_UNIX)
    unix_listener.bind(str(path))
    unix_listener.listen(512)
    doors = doors or Listeners(0)
    doors.open(folder)
    listeners = [at for at in (doors.loopback, doors.remote) if at is not None]
    port = listeners[0].getsockname()[1]
    setup = {
        "link": theirs.fileno(),
        "socket": unix_listener.fileno(),
        "tcp": doors.loopback and doors.loopback.fileno(),
        "outside": doors.remote_config,
        "logs": str(folder / "logs"),
    }
    engine = FakeEngine(ours, folder / "logs")
    child = subprocess.Popen(
        [sys.executable, "-m", "maxwell.cli.api_server_main", msgspec.json.encode(setup)],
        pass_fds=[theirs.fileno(), unix_listener.fileno(), *(at.fileno() for at in listeners)],
        env={**os.environ, "MAXWELL_TOKEN": TOKEN},
    )
    for descriptor in (theirs, unix_listener, doors):
        descriptor.close()
    try:
        yield ApiFixture(engine, path, port, child)
    finally:
        engine.close()
        assert child.wait(60) == 0
