"""Starts and supervises a run's gateway process, and handles its budget requests.

    gateway = Gateway(purse)
    environment = without_keys(os.environ) | gateway.start(os.environ)
    ...                          # in a selector: `gateway.poll()` when `fileno()` is readable
    for bill in gateway.close(): ...

`start` only binds the sockets, so it does not delay the command. The server process is spawned on
the first connection (socket activation), or earlier by `launch`.
"""

from __future__ import annotations

import os
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import astuple

from maxwell.gateway.billing_ipc import (
    LINE_BYTES_MAX,
    Extend,
    Granted,
    Join,
    Refused,
    Reserve,
    ServedTransformer,
    Settle,
    Setup,
    Split,
    ToGateway,
    read_by_owner,
    write,
)
from maxwell.gateway.budget_hooks import PurseOwner
from maxwell.gateway.environment import key_variables, new_key, providers, variables
from maxwell.gateway.providers import OPENAI
from maxwell.gateway.tariff_file import read_tariff_file, tariff_file
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import Bill, CallRecord, CallStep
from maxwell.util.fdio import wait_readable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.gateway.budget import Purse, Reservation
    from maxwell.records.model_bill import ModelBill

SUB_BUDGETS_MAX: Final = 1_000
"""Maximum number of open sub-budgets; each uses a few hundred bytes."""
READ_TIMEOUT_S: Final = 600.0
"""Provider read timeout, matching the official SDKs."""
_BACKLOG: Final = 128
_READ_BYTES: Final = 1 << 16
_SEND_S_MAX: Final = 5.0
"""Control socket send timeout; reached only if the gateway was stopped externally."""
_CLOSE_S_MAX: Final = 2.0


class Gateway:
    """Supervises a run's gateway process and pays for its model calls from one budget.

    Args:
        purse: The budget that pays for calls. Charge other costs to it only from the thread that
            calls `poll`.
        tariff: Tariff file path; defaults to `tariff_file`.
        read_timeout_s: Provider read timeout.
        on_step: Called from `poll` for each reservation, settlement and refusal.
        has_socket: Whether the program is sandboxed, with a Unix socket and no real keys.
        owner: Hooks for a shared or persisted budget.
        key: The API key, if the program already has one, as a restored VM does.
        guest_port: The port at which such a program reaches the gateway.

    Attributes:
        port: TCP port on 127.0.0.1.
        socket_path: Unix socket for programs without network access.
        key: API key that is valid only for this budget.
        providers: Names of the configured providers.
        warnings: Tariff entries that conflict or have no effect.
        failure: The error if the process could not be spawned. The listeners are then closed.
    """

    def __init__(
        self,
        purse: Purse,
        *,
        tariff: Path | None = None,
        read_timeout_s: float = READ_TIMEOUT_S,
        on_step: Callable[[CallStep], None] | None = None,
        has_socket: bool = True,
        owner: PurseOwner | None = None,
        key: str = "",
        guest_port: int = 0,
    ) -> None:
        self._purses: dict[int, Purse] = {0: purse}
        self._tariff = tariff
        self._read_timeout_s = read_timeout_s
        self._on_step = on_step
        self._has_socket = has_socket
        self._owner = owner or PurseOwner()
        self._epoll = select.epoll()
        self._listeners: list[socket.socket] = []
        self._socket_directory: Path | None = None
        self._control: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._buffer = bytearray()
        self._held: dict[int, _InFlightCall] = {}
        self._waiting: dict[int, Reserve] = {}
        self._uncommitted: dict[int, Granted] = {}
        """Reservation replies that are delayed until the reservations are durably stored."""
        self._bill = Bill()
        self._last_purse_id = 0
        self._exited_cpu_ns = 0
        self.port = 0
        self.socket_path = Path()
        self._guest_port = guest_port
        self.key = key or new_key()
        self.providers: tuple[str, ...] = ()
        self.warnings: list[str] = []
        self.failure: OSError | None = None

    def start(
        self,
        environ: Mapping[str, str],
        model_servers: Sequence[str] = (),
        core_power_mw: int = 0,
        transformers: Sequence[ServedTransformer] = (),
    ) -> dict[str, str]:
        """Binds the listeners and returns the variables that point SDKs at them.

        The variables contain no real keys; use `without_keys` to remove inherited ones.

        Args:
            environ: the program's environment.
            model_servers: addresses of the local servers whose CPU time calls pay for.
            core_power_mw: the power that converts CPU time to energy.
            transformers: registered models to serve at the OpenAI base URL.

        Raises:
            ConfigError: MX1050 for an invalid variable, MX1001 to MX1008 for the tariff file,
                MX1062 for a model server.
        """
        path = tariff_file(environ) if self._tariff is None else self._tariff
        user_tariff = read_tariff_file(
            path, wanted=self._tariff is not None, warn=self.warnings.append
        )
        granted = self._purses[0]
        known = providers(environ)
        if model_servers:
            from maxwell.gateway.model_servers.selection import with_model_servers

            known = with_model_servers(known, model_servers, core_power_mw)
        limits_energy, limits_cost = (b.ceiling is not None for b in (granted.energy, granted.cost))
        requires_energy = self._owner.requires_energy() or (limits_energy and not limits_cost)
        tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        self._listeners.append(tcp)
        tcp.bind(("127.0.0.1", 0))
        self.port = tcp.getsockname()[1]
        if self._has_socket:
            self._socket_directory = Path(tempfile.mkdtemp(prefix="maxwell-gateway-"))
            self.socket_path = self._socket_directory / "socket"
            unix = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self._listeners.append(unix)
            unix.bind(str(self.socket_path))
        for listener in self._listeners:
            listener.listen(_BACKLOG)
        self._watch_listeners()
        self.providers = tuple(
            name for name in known if known[name].ready or (transformers and name == OPENAI)
        )
        found = variables(self.port, self.key, environ, self.providers)
        if self._has_socket:
            found |= key_variables(self.key, environ, self.providers)
        seen = found
        if self._guest_port:
            seen = found | variables(self._guest_port, self.key, environ, self.providers)
        self._setup = Setup(
            key=self.key,
            variables={name: value for name, value in seen.items() if self.key in value},
            is_confined=self._has_socket,
            requires=(requires_energy, limits_cost),
            providers=known,
            own=user_tariff,
            tariff_file=str(path),
            read_timeout_s=self._read_timeout_s,
            transformers=tuple(transformers),
            core_power_mw=core_power_mw,
        )
        return found

    def launch(self) -> None:
        """Spawns the gateway process early to reduce the latency of the first call."""
        if self._control is None:
            self._launch()

    def fileno(self) -> int:
        """Returns a file descriptor that becomes readable when `poll` should be called."""
        return self._epoll.fileno()

    @property
    def cpu_ns(self) -> int:
        """CPU time of the gateway process, which counts as system overhead."""
        if self._process is None:
            return self._exited_cpu_ns
        # Derive the process's CPU clock ID; see clock_getcpuclockid(3).
        with suppress(OSError):
            return self._exited_cpu_ns + time.clock_gettime_ns((~self._process.pid << 3) | 2)
        return self._exited_cpu_ns

    @property
    def in_flight(self) -> int:
        """Number of reserved calls that are not yet settled."""
        return len(self._held)

    @property
    def is_waiting(self) -> bool:
        """Whether a model call is waiting for funds or for its reservation to be persisted.

        Neither event makes `fileno` readable, so the caller must call `poll` again.
        """
        return bool(self._waiting or self._uncommitted)

    def poll(self) -> None:
        """Handles pending requests from the gateway process without blocking."""
        for descriptor, _ in self._epoll.poll(0):
            if self._control is None:
                self._launch()
            elif descriptor == self._control.fileno():
                self._read()
        self._serve_waiting()

    def close(self) -> list[ModelBill]:
        """Shuts down the gateway and returns per-model bills.

        Calls in flight are aborted and charged their full reservation, since their usage is
        unknown.
        """
        self._close_listeners()
        self._drop_waiting()
        if self._control is not None:
            with suppress(OSError):
                # On EOF the gateway settles its in-flight calls and exits.
                self._control.shutdown(socket.SHUT_WR)
        deadline = time.monotonic() + _CLOSE_S_MAX
        while (control := self._control) is not None:
            left = max(0.0, deadline - time.monotonic()) if self._held else 0.0
            if not wait_readable(control, timeout_s=left):
                self._reap_process()
            else:
                self._read()
        self._epoll.close()
        for number in [number for number in self._purses if number]:
            # Return unspent sub-budgets to the run.
            self._purses.pop(number).close()
        if self._socket_directory is not None:
            shutil.rmtree(self._socket_directory, ignore_errors=True)
            self._socket_directory = None
        return self._bill.models()

    def _close_listeners(self) -> None:
        for listener in self._listeners:
            listener.close()
        self._listeners.clear()

    def bill(self) -> list[ModelBill]:
        """Returns the per-model bills so far."""
        return self._bill.models()

    # Process lifecycle.

    def _watch_listeners(self) -> None:
        for listener in self._listeners:
            self._epoll.register(listener, select.EPOLLIN)

    def _launch(self) -> None:
        if not self._listeners:
            return
        for listener in self._listeners:
            with suppress(OSError):
                self._epoll.unregister(listener)
        control, child_end = socket.socketpair()
        control.settimeout(_SEND_S_MAX)
        descriptors = [child_end.fileno(), *(listener.fileno() for listener in self._listeners)]
        try:
            with child_end:
                self._process = self._spawn(descriptors)
        except OSError as error:
            control.close()
            self.failure = error
            self._close_listeners()
            return
        self._control = control
        self._epoll.register(control, select.EPOLLIN)
        self._send(self._setup)

    def _spawn(self, descriptors: list[int]) -> subprocess.Popen[bytes]:
        # -P stops files in the working directory from shadowing modules. A new session shields the
        # gateway from Ctrl-C so that it can settle the program's last calls.
        return subprocess.Popen(  # noqa: S603 - the arguments are trusted
            [sys.executable, "-P", "-m", "maxwell.gateway.main", *map(str, descriptors)],
            pass_fds=descriptors,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=None if os.environ.get("MAXWELL_DEBUG") else subprocess.DEVNULL,
            start_new_session=True,
        )

    def _reap_process(self) -> None:
        """Kills and reaps the gateway process. Unfinished calls pay their full reservation."""
        assert self._control is not None
        assert self._process is not None
        with suppress(OSError):
            self._epoll.unregister(self._control)
        self._control.close()
        self._control = None
        with suppress(OSError):
            self._exited_cpu_ns = self.cpu_ns
        self._process.kill()
        self._process.wait()
        self._process = None
        self._buffer.clear()
        self._drop_waiting()
        for number, held in list(self._held.items()):
            used = held.funds.amount
            call = msgspec.structs.replace(held.call, used=used, counted=False, failed=True)
            self._settle(number, call)

    def _drop_waiting(self) -> None:
        """Cancels, free of charge, the calls that were never sent to a provider."""
        self._waiting.clear()
        while self._uncommitted:
            number, _ = self._uncommitted.popitem()
            if held := self._held.get(number):  # An extension's call has already been sent.
                self._settle(number, msgspec.structs.replace(held.call, failed=True))

    def _settle(self, number: int, call: CallRecord) -> None:
        held = self._held.pop(number)
        overrun = held.purse.pay(held.funds, call.used)
        self._record_step(
            CallStep("settled", number, held.number, call, call.used, overrun=overrun)
        )

    # Control messages.

    def _send(self, message: ToGateway) -> None:
        assert self._control is not None
        # If the gateway has exited, the next read detects it.
        with suppress(OSError):
            self._control.sendall(write(message))

    def _read(self) -> None:
        assert self._control is not None
        try:
            data = self._control.recv(_READ_BYTES)
        except OSError:
            data = b""
        if not data or len(self._buffer) > LINE_BYTES_MAX:
            self._reap_process()
            if self._listeners:
                self._watch_listeners()
            return
        self._buffer += data
        *lines, rest = self._buffer.split(b"\n")
        self._buffer = rest
        for line in lines:
            self._handle_message(bytes(line))
        self._serve_waiting()

    def _handle_message(self, line: bytes) -> None:
        match read_by_owner(line):
            case Reserve() as request:
                self._waiting[request.id] = request
            case Extend() as request:
                self._extend(request)
            case Settle(id=number, call=call):
                self._settle(number, call)
            case Refused(call=call):
                self._record_step(CallStep("refused", 0, 0, call, NOTHING))
            case Split() as request:
                self._create_sub_budget(request)
            case Join(purse=number):
                # Its calls in flight can still be settled.
                self._purses.pop(number).close()

    def _extend(self, request: Extend) -> None:
        if not self._listeners:
            return  # The gateway is shutting down, and settles the call next.
        number = request.number
        held = self._held[number]
        added = held.purse.extend(held.funds, request.most, least=request.least)
        left = _available(held.purse)
        if added is None:
            self._refuse(request.id, held.number, held.call, request.least, left)
        else:
            total = held.funds.amount
            self._record_step(CallStep("reserved", number, held.number, held.call, total))
            self._uncommitted[request.id] = Granted(request.id, added, left)

    def _refuse(
        self,
        request_id: int,
        purse: int,
        call: CallRecord,
        needed: Amount,
        left: tuple[int | None, int | None],
    ) -> None:
        call = msgspec.structs.replace(call, refused=True)
        step = CallStep("refused", request_id, purse, call, needed, left)
        self._record_step(step)
        self._send(Granted(request_id, None, left, reason=self._owner.explain(step)))

    def _create_sub_budget(self, request: Split) -> None:
        parent = self._purses.get(request.purse)
        sub_budget = None
        if parent is not None and len(self._purses) <= SUB_BUDGETS_MAX:
            sub_budget = parent.part(request.energy_uj, request.cost_microusd)
        if parent is None or sub_budget is None:
            self._send(Granted(request.id, None, _available(parent)))
            return
        self._last_purse_id += 1
        self._purses[self._last_purse_id] = sub_budget
        self._send(Granted(request.id, NOTHING, _available(sub_budget), self._last_purse_id))

    def _serve_waiting(self) -> None:
        """Grants pending reservations in FIFO order and rejects those the budget cannot cover."""
        if not self._listeners or not self._release_committed():
            return
        blocked: set[int] = set()
        for request in list(self._waiting.values()):
            purse = self._purses.get(request.purse)
            # Small requests do not overtake a waiting one, which could otherwise starve.
            must_wait, funds = request.purse in blocked, None
            if purse is not None and not must_wait:
                funds = purse.reserve(request.most)
                # Lower the output limit only if no other call may release funds.
                must_wait = funds is None and self._will_fit(purse, request)
                if funds is None and not must_wait:
                    funds = purse.reserve(_scaled_down(request, purse), least=request.least)
            if must_wait and request.mode != "immediate":
                blocked.add(request.purse)
                continue
            del self._waiting[request.id]
            left = _available(purse)
            if purse is not None and funds is not None:
                self._held[request.id] = _InFlightCall(request.purse, purse, funds, request.call)
                self._record_step(
                    CallStep("reserved", request.id, request.purse, request.call, funds.amount)
                )
                self._uncommitted[request.id] = Granted(request.id, funds.amount, left)
            elif request.mode != "final":
                self._send(Granted(request.id, None, left))
            else:
                self._refuse(request.id, request.purse, request.call, request.least, left)
        self._release_committed()

    def _release_committed(self) -> bool:
        """Sends the replies for persisted reservations; returns whether all have been sent."""
        if self._uncommitted and self._owner.is_committed():
            for granted in self._uncommitted.values():
                self._send(granted)
            self._uncommitted.clear()
        return not self._uncommitted

    def _record_step(self, step: CallStep) -> None:
        """Adds a finished model call to the command's bill, and passes every event to `on_step`."""
        if step.step != "reserved":
            cost = NOTHING if step.step == "refused" else step.amount
            self._bill.add(step.call, cost, step.overrun)
        if self._on_step is not None:
            self._on_step(step)

    def _will_fit(self, purse: Purse, request: Reserve) -> bool:
        """Returns whether a reservation could succeed once in-flight calls release their funds."""
        others, minimum = self._held.values(), request.least
        elsewhere = _worth_waiting_for(self._owner.held_elsewhere(), request, purse)
        energy_uj = elsewhere.energy_uj + sum(
            held.funds.amount.energy_uj
            for held in others
            if held.purse.energy.source is purse.energy.source
        )
        cost_microusd = elsewhere.cost_microusd + sum(
            held.funds.amount.cost_microusd
            for held in others
            if held.purse.cost.source is purse.cost.source
        )
        energy, cost = _available(purse)
        return (energy_uj > 0 or cost_microusd > 0) and (
            (energy is None or minimum.energy_uj <= energy + energy_uj)
            and (cost is None or minimum.cost_microusd <= cost + cost_microusd)
        )


class _InFlightCall(NamedTuple):
    """The reservation and provisional record of an in-flight call."""

    number: int
    """ID of the budget that pays for the call; 0 is the run's root budget."""
    purse: Purse
    funds: Reservation
    call: CallRecord


def _worth_waiting_for(elsewhere: Amount, request: Reserve, purse: Purse) -> Amount:
    """Returns the funds reserved by other processes that a call should wait for.

    Other processes may always have calls in flight. To avoid starvation, a call waits in only two
    cases: the free funds are below the call's minimum, or they are below both the call's maximum
    and the amount that other processes have reserved.
    """
    columns = astuple(elsewhere), _available(purse), astuple(request.least), astuple(request.most)
    return Amount(
        *(
            held if available is not None and available < max(minimum, min(maximum, held)) else 0
            for held, available, minimum, maximum in zip(*columns, strict=True)
        )
    )


def _scaled_down(request: Reserve, purse: Purse) -> Amount:
    """Scales a reservation's energy and dollars by the same factor to fit available funds."""
    minimum, spans = astuple(request.least), astuple(request.most - request.least)
    energy_uj, cost_microusd = _available(purse)
    # Leave 1 % of the energy so that the program can process the response.
    available_funds = energy_uj and energy_uj * 99 // 100, cost_microusd
    numerator, denominator = 1, 1
    for available, floor, span in zip(available_funds, minimum, spans, strict=True):
        if available is not None and span and (available - floor) * denominator < numerator * span:
            numerator, denominator = max(0, available - floor), span
    # The extra units make up for rounding in both bounds.
    return request.least + Amount(
        *(min(span, span * numerator // denominator + 2) for span in spans)
    )


def _available(purse: Purse | None) -> tuple[int | None, int | None]:
    return (0, 0) if purse is None else (purse.energy.room, purse.cost.room)
