"""Exports a run's metrics for the Prometheus textfile collector, once per second."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.util.prometheus import HEAT_HELP, metric_lines
from maxwell.util.user_file_io import write_file

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell.records.heat_view import HeatView
    from maxwell.records.run_metrics import ProcessRecord, RunRecord
    from maxwell.records.status_snapshot import NodeView, ProcessView

WRITE_INTERVAL_NS: Final = 1_000_000_000
_J: Final = 1e6
_NO_LABELS: Final[Mapping[str, str]] = {}
_PROCESS: Final = {
    "energy_joules_total": (
        "energy_uj",
        "Metered energy of a process, including host work on its behalf",
    ),
    "inference_joules_total": ("inference_uj", "Energy used for a process's inferences"),
    "proof_joules_total": ("proof_uj", "Energy used to prove and verify a process's inferences"),
    "paid_credits_total": ("paid_credits", "Credits spent by a process (1 credit = 1 microjoule)"),
    "earned_credits_total": ("earned_credits", "Credits earned by a process"),
    "results_total": ("results", "Number of paid results of a process"),
}
"""Source field and help text of each per-process metric. Microjoules are exported as joules."""


def prometheus_lines(view: NodeView, record: RunRecord | None = None) -> list[str]:
    """Formats node and process metrics in the Prometheus text format.

    Energy and results are counters. Proof and inference energy are exported per process, and their
    ratio per node.

    Args:
        view: the most recent node snapshot.
        record: the final record of a finished run, whose totals override those in `view`.
    """
    split = view.energy if record is None else record.energy
    processes = view.processes if record is None else record.processes
    lines = metric_lines(
        "maxwell_energy_joules_total",
        "counter",
        "Metered energy of the node, by consumer",
        [
            ({"part": part}, f"{getattr(split, part) / _J:.6f}")
            for part in ("processes", "idle", "system")
        ],
    )
    lines += _gauge("price_ratio", "Mean price of a microjoule, in credits", view.price_ppm / 1e6)
    lines += _gauge("power_watts", "Mean power of the node", view.power_mw / 1e3, digits=3)
    if view.heat is not None:
        lines += _heat_lines(view.heat)
    for name, (field, text) in _PROCESS.items():
        samples = [({"process": p.name}, _value(p, field)) for p in processes]
        lines += metric_lines(f"maxwell_process_{name}", "counter", text, samples)
    if samples := [({"process": p.name}, _value(p, "gpu_uj")) for p in processes if p.gpu_uj]:
        text = "Energy that a process's GPUs used above idle"
        lines += metric_lines("maxwell_process_gpu_joules_total", "counter", text, samples)
    inference_uj = sum(process.inference_uj for process in processes)
    if inference_uj:
        proof_uj = sum(process.proof_uj for process in processes)
        text = "Ratio of proof energy to inference energy"
        lines += _gauge("proof_inference_ratio", text, proof_uj / inference_uj)
    return lines


def _gauge(
    name: str, text: str, value: float, *, digits: int = 6, labels: Mapping[str, str] | None = None
) -> list[str]:
    return metric_lines(
        f"maxwell_{name}", "gauge", text, [(labels or _NO_LABELS, f"{value:.{digits}f}")]
    )


def _heat_lines(heat: HeatView) -> list[str]:
    """Formats thermal metrics, labelled by source so that alerts can skip simulated ones."""
    labels = {"source": "simulated" if heat.simulated else "sensor"}
    lines: list[str] = []
    for name, value in (("temperature", heat.temperature_mc), ("predicted", heat.predicted_mc)):
        if value is not None:
            text = HEAT_HELP[f"{name}_celsius"]
            lines += _gauge(f"heat_{name}_celsius", text, value / 1e3, digits=3, labels=labels)
    for name, value, text in (
        ("reserve", heat.reserve_ppm, "Minimum accepted bid, in credits per microjoule"),
        ("mint_cap", heat.cap_ppm, "Fraction of the power cap that is minted as credits"),
    ):
        lines += _gauge(f"heat_{name}_ratio", text, value / 1e6, labels=labels)
    return lines


def _value(process: ProcessView | ProcessRecord, field: str) -> str:
    value: int = getattr(process, field)
    return f"{value / _J:.6f}" if field.endswith("_uj") else str(value)


class PrometheusFile:
    """A metrics file that is replaced atomically every second.

    Raises:
        ConfigError: MX1000 if `path` is not writable or its directory is missing. Later write
            errors are ignored.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._next_ns = 0
        self._last: NodeView | None = None
        try:
            self._write("")
        except OSError as error:
            raise ConfigError(
                f"failed to write {path}: {error.strerror}",
                hint="choose a path in a writable directory",
            ) from error

    def on_view(self, view: NodeView) -> None:
        """Rewrites the metrics file if a second has passed or all processes have exited."""
        self._last = view
        all_exited = all(process.outcome is not None for process in view.processes)
        if view.elapsed_ns < self._next_ns and not all_exited:
            return
        self._next_ns = view.elapsed_ns + WRITE_INTERVAL_NS
        self._write_lines(prometheus_lines(view))

    def on_end(self, record: RunRecord) -> None:
        """Writes the final metrics from the run's record."""
        if self._last is not None:
            self._write_lines(prometheus_lines(self._last, record))

    def _write_lines(self, lines: list[str]) -> None:
        # A monitoring failure must not stop the run.
        with suppress(OSError):
            self._write("\n".join(lines) + "\n")

    def _write(self, text: str) -> None:
        write_file(self._path, text.encode(), wait=False)
