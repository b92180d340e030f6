"""Bills a call to a local model server for its share of the server's CPU time and GPU energy.

The cost is unknown in advance, so the reservation starts small and is extended while the call runs.
If an extension is denied, the gateway cancels the call, which makes the server stop.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from maxwell.errors import ConfigError
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.server_processes import ServerProcesses, find_server
from maxwell.gateway.worker.calls.paid_call_lifecycle import PaidCall
from maxwell.gateway.worker.model_servers.call_share import CallShare
from maxwell.gateway.worker.model_servers.server_gpus import ServerGpus, server_gpus
from maxwell.gateway.worker.serving.job_limits import is_disconnected
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.energy_kind import EnergyKind, is_local_server
from maxwell.records.model_bill import labelled_source
from maxwell.util.loopback_address import parse_loopback_address

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from maxwell.gateway.worker.serving.client_response import ClientResponse
    from maxwell.records.model_bill import CallRecord

POLL_INTERVAL_S: Final = 0.05
_MARGIN_S: Final = 2 * POLL_INTERVAL_S
"""A call continues only if its reservation covers this much time at its current power."""
_EXTENSION_S: Final = 0.5
_EXTENSION_DIVISOR: Final = 8
"""Each extension is logged and persisted. Adding at least an eighth keeps their number small."""
_EXTENSION_TIMEOUT_S: Final = 30.0
"""Stops a call that would otherwise run unfunded while the budget's owner is suspended."""


class CpuMeter(Protocol):
    """Measures the CPU time of one call, in nanoseconds."""

    def poll(self) -> int:
        """Returns the time so far, or raises `OSError`."""
        ...

    def close(self) -> int:
        """Ends the call and returns its total time."""
        ...


class MeteredCall(PaidCall):
    """A call that pays for the CPU time that `_meter` measures. Subclasses set the meter."""

    _meter: CpuMeter | None = None
    _watcher: asyncio.Task[None] | None = None
    _interruption: Refusal | None = None

    @property
    def _is_metered(self) -> bool:
        return is_local_server(self._record.energy_kind)

    async def _run_metered(self, work: Callable[[], Awaitable[ClientResponse]]) -> ClientResponse:
        """Runs `work`, and cancels it if the client disconnects or cannot pay."""
        assert self._meter is not None
        try:
            async with asyncio.timeout(None) as scope:
                self._watcher = asyncio.create_task(self._watch(self._meter, scope))
                return await work()
        except TimeoutError:
            if self._interruption is None:
                raise
            if not self._is_settled:
                # Settling stops the work, so it must not wait for a stalled client.
                self._settle_unknown(failed=True)
            if self._client is None:
                raise self._interruption from None
            return await self._client.fail(self._interruption.stream_event(self._protocol))
        finally:
            self._stop_watching()

    async def _watch(self, meter: CpuMeter, scope: asyncio.Timeout) -> None:
        try:
            await self._fund(meter)
        except Refusal as refusal:
            self._interruption = refusal
        except OSError as error:
            self._interruption = self._metering_failure(error)
        scope.reschedule(0)

    async def _fund(self, meter: CpuMeter) -> None:
        """Keeps the reservation ahead of the call's cost until cancelled.

        Raises:
            Refusal: the call must stop.
            OSError: the meter could not be read.
        """
        reserved_uj = self._reserved.bound.amount(0).energy_uj
        used_uj, polled_at = 0, time.monotonic()
        while not is_disconnected(self._request):
            await asyncio.sleep(POLL_INTERVAL_S)
            previous_uj, used_uj = used_uj, self._energy_uj(meter.poll())
            previous_at, polled_at = polled_at, time.monotonic()
            uj_per_s = (used_uj - previous_uj) / (polled_at - previous_at)
            needed_uj = used_uj + int(uj_per_s * _MARGIN_S) - reserved_uj
            if needed_uj > 0:
                extra_uj = max(int(uj_per_s * _EXTENSION_S), used_uj // _EXTENSION_DIVISOR)
                reserved_uj += await self._extend(needed_uj + extra_uj, needed_uj)
        raise Refusal("unreachable", "the client disconnected")

    async def _extend(self, most_uj: int, least_uj: int) -> int:
        try:
            async with asyncio.timeout(_EXTENSION_TIMEOUT_S):
                granted = await self._budget_client.extend(
                    self._reserved.number, Amount(most_uj), Amount(least_uj)
                )
        except TimeoutError:
            raise Refusal("silent", "timed out reserving more energy for the call") from None
        if granted.outcome == "refused":
            raise Refusal("purse", granted.reason)
        return granted.amount.energy_uj

    def _settle(self, record: CallRecord) -> None:
        self._stop_watching()
        meter, self._meter = self._meter, None  # A retry opens another.
        cpu_ns = 0 if meter is None else meter.close()
        if self._is_metered:
            is_cut_off = self._interruption is not None and self._interruption.kind == "purse"
            is_interrupted = self._interruption is not None or record.failed
            record = replace(
                record,
                used=Amount(self._energy_uj(cpu_ns), record.used.cost_microusd),
                prepaid_uj=self._prepaid_uj(cpu_ns),
                energy_source=self._energy_source(),
                energy_kind=self._energy_kind(),
                # Only a price depends on the token counts that the server reports.
                counted=record.counted or not record.used.cost_microusd,
                failed=is_interrupted and not is_cut_off,
                truncated=record.truncated or is_cut_off,
            )
        super()._settle(record)

    def _stop_watching(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()

    def _energy_source(self) -> str:
        return self._record.energy_source

    def _energy_kind(self) -> EnergyKind:
        return self._record.energy_kind

    def _energy_uj(self, cpu_ns: int) -> int:
        """Converts CPU time to energy, rounding down."""
        assert self._upstream.core_power_mw is not None
        return cpu_ns * self._upstream.core_power_mw // 1_000_000

    def _prepaid_uj(self, cpu_ns: int) -> int:
        """Returns the part of the call's energy that the server's own job pays for."""
        return 0

    def _metering_failure(self, error: ConfigError | OSError) -> Refusal:
        if isinstance(error, ConfigError):
            return Refusal("unreachable", error.message)
        text = f"cannot meter model server {self._upstream.address}: {error.strerror}"
        return Refusal("unreachable", text)


class ModelServerCall(MeteredCall):
    """A call to a server that the user named with `--model-server`.

    A call with a tariff or a published price is billed as usual. It still takes its share of the
    usage, so that concurrent metered calls do not pay for its work.
    """

    _server: ServerProcesses | None = None
    _gpus: ServerGpus | None = None
    _share: CallShare | None = None

    async def _forward(self) -> ClientResponse:
        self._is_sent = False
        async with AsyncExitStack() as stack:
            try:
                server = self._server = find_server(parse_loopback_address(self._upstream.address))
                self._gpus = await stack.enter_async_context(server_gpus(server))
                if self._gpus is not None:
                    self._gpus.check()
                self._meter = self._share = CallShare(server, self._gpus)
            except (ConfigError, OSError) as error:
                if self._is_metered:
                    self._settle_unbilled()
                    raise self._metering_failure(error) from error
            if self._meter is None or not self._is_metered:
                return await super()._forward()
            return await self._run_metered(super()._forward)

    async def _on_response_complete(self) -> None:
        if self._gpus is None or self._share is None or self._is_settled or not self._is_metered:
            return
        self._stop_watching()  # A complete response is not cut off.
        await self._gpus.wait_for_final_reading()

    def _settle(self, record: CallRecord) -> None:
        super()._settle(record)
        self._share = None

    def _energy_source(self) -> str:
        labels = [] if self._share is None else self._share.gpu_labels()
        return labelled_source(super()._energy_source(), labels)

    def _energy_kind(self) -> EnergyKind:
        if self._share is not None and self._share.includes_gpu:
            return "server_cpu_gpu"
        return super()._energy_kind()

    def _energy_uj(self, cpu_ns: int) -> int:
        return super()._energy_uj(cpu_ns) + (0 if self._share is None else self._share.gpu_uj)

    def _prepaid_uj(self, cpu_ns: int) -> int:
        if self._server is None or not self._server.is_job:
            return 0
        if self._server.holds_gpus:
            return self._energy_uj(cpu_ns)
        return super()._energy_uj(cpu_ns)
