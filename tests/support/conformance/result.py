"""What the oracles saw of a job, what Maxwell reported, and the checks that compare the two."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Self

from support.conformance.job import Job, millionths
from support.conformance.steps import TARIFF_MODEL
from support.exit_causes import DOCUMENTED
from support.program import CliResult, await_true
from support.provider import Invoice, Provider

if TYPE_CHECKING:
    from support.conformance.modes import CommandMode, NodeMode

EXIT_CODES = {"finished": 0, "bankrupt": 120, "killed": 137}
METERING_TOLERANCE = 0.02
"""SPECIFICATION.md, L9."""
UNJOURNALED_CPU_NS = 250_000_000
"""Allowance for CPU time that the workload cannot see: its launch and its own exit."""
UNJOURNALED_VM_CPU_NS = 600_000_000
"""The allowance for a VM, whose journal includes its start: copying files back, and shutting down.
The CPU time of the start is added once."""
PREEMPTION_CPU_NS = 100_000_000
"""A process may exceed an energy limit by one slice (SPECIFICATION.md, C4)."""


class Run:
    """A job as seen from outside Maxwell: its journal and its part of the provider's invoice."""

    def __init__(self, job: Job, directory: Path, provider: Provider) -> None:
        self.job = job
        self.directory = directory
        self.name = directory.name
        self.target = [job.module] if job.module else ["--", *job.command(directory)]
        self.environ = {} if job.module else provider.environ(*job.services) | job.environ
        self.invoice = provider.invoice = Invoice()

    def events(self, kind: str | None = None) -> list[dict]:
        path = self.directory / self.job.journal(self.directory)
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [json.loads(line) for line in lines if kind is None or f'"event": "{kind}"' in line]

    def await_pause(self, count: int = 1) -> None:
        await_true(f"pause {count}", lambda: len(self.events("pause")) >= count)

    def resume(self) -> None:
        in_directory = Path(self.events("start")[-1]["cwd"], "resume")
        (self.directory.with_suffix(".resume") if self.job.vm else in_directory).touch()

    def cpu_ns(self) -> int:
        """CPU time of all attempts, from the first journal entry of each to its last."""
        last = {event["attempt"]: event["cpu_ns"] for event in self.events()}
        return sum(last.values()) - sum(event["cpu_ns"] for event in self.events("start"))


@dataclass(frozen=True, repr=False)
class Result:
    mode: CommandMode | NodeMode
    run: Run
    done: CliResult
    record: dict
    """The process in report.json or in `maxwell wait --json`."""
    core_power_mw: int

    @property
    def invoice(self) -> Invoice:
        return self.run.invoice

    @property
    def summary(self) -> str:
        """Everything that the CLI printed, with line wrapping undone."""
        return " ".join(f"{self.done.out.decode()} {self.done.err}".split())

    @property
    def statuses(self) -> list[int]:
        return [event["status"] for event in self.run.events("call")]

    @property
    def warnings(self) -> str:
        return "\n".join(self.record.get("warnings", []))

    @property
    def drawn_uj(self) -> int:
        """The energy of the job's CPU time and model calls."""
        cpu_ns = self.run.cpu_ns()
        local_uj = int(self.record["energy_uj"]) if self.run.job.module else self.cpu_uj(cpu_ns)
        return local_uj + self.billed("energy_uj")

    @property
    def slice_uj(self) -> int:
        return self.cpu_uj(PREEMPTION_CPU_NS)

    def cpu_uj(self, cpu_ns: int) -> int:
        return cpu_ns * self.core_power_mw // 1_000_000

    def billed(self, field: str) -> int:
        """Sums a field of the bill over all models."""
        return sum(int(model.get(field, 0)) for model in self.record.get("models", []))

    def verify(
        self,
        outcome: str,
        cause: str | None = None,
        *,
        exit_code: int | None = None,
        overrun: bool = False,
        crashed: bool = False,
    ) -> Self:
        """Checks the limits, the bill, the outcome, the exit code and the audit.

        Args:
            outcome: the expected outcome.
            cause: the expected cause, if only one of the outcome's causes is possible.
            exit_code: the program's own exit code, if it is not 0.
            overrun: the provider ignored a request's maximum, so a limit cannot hold.
            crashed: a daemon stopped mid-job, so reported usage may be billed as unconfirmed.
        """
        try:
            if not overrun:
                self._verify_limits()
            assert self.record["outcome"] == outcome
            assert outcome in DOCUMENTED[self.record["cause"]]
            assert cause in (None, self.record["cause"])
            expected = exit_code or EXIT_CODES[outcome]
            assert self.done.code == (expected if self.mode.forwards_exit_code else 0)
            if outcome == "finished":
                assert self.record["exit_code"] == expected
            self._verify_model_bill(crashed=crashed)
            self._verify_cpu_bill(crashed=crashed)
            self.mode.audit(self.run)
        except AssertionError as error:
            errors = {call["text"] for call in self.run.events("call") if call["status"] != 200}
            error.add_note(f"{self.summary}\nstatuses: {self.statuses}\nerrors: {errors}")
            raise
        return self

    def _verify_limits(self) -> None:
        job = self.run.job
        assert self.billed("overrun_microusd") == self.billed("overrun_uj") == 0
        if job.spend_max:
            limit_microusd = millionths(job.spend_max)
            assert self.invoice.total_microusd <= limit_microusd
            assert self.billed("cost_microusd") <= limit_microusd
            assert int(self.record.get("spend_max_microusd", -1)) == limit_microusd
        if job.energy_max:
            limit_uj = millionths(job.energy_max)
            assert self.billed("energy_uj") <= limit_uj
            assert self.drawn_uj <= limit_uj + self.slice_uj
            assert int(self.record.get("energy_max_uj", -1)) == limit_uj

    def _verify_model_bill(self, *, crashed: bool) -> None:
        lines = self.invoice.lines
        confirmed_microusd = self.billed("cost_microusd") - self.billed("unconfirmed_microusd")
        assert confirmed_microusd <= self.invoice.total_microusd <= self.billed("cost_microusd")
        tariff_lines = [line for line in lines if line.passes[0].model == TARIFF_MODEL]
        tariff_uj = 1_000_000 * sum(line.output_tokens for line in tariff_lines)
        assert tariff_uj <= self.billed("energy_uj")
        if crashed:
            return
        assert confirmed_microusd == self.invoice.reported_microusd
        unknown = self.invoice.unanswered + sum(not line.usage_reported for line in lines)
        assert self.billed("reserve_charged") == unknown
        assert self.billed("calls") - self.billed("failed") <= len(lines) <= self.billed("calls")
        if unknown:
            return
        assert self.billed("unconfirmed_microusd") == 0
        assert self.billed("input_tokens") == sum(line.input_tokens for line in lines)
        assert self.billed("output_tokens") == sum(line.output_tokens for line in lines)
        if tariff_lines == lines:
            assert self.billed("energy_uj") == tariff_uj

    def _verify_cpu_bill(self, *, crashed: bool) -> None:
        """A record's `energy_uj` covers the last attempt; `used_uj` covers the whole job."""
        low_uj = self.cpu_uj(self.run.cpu_ns()) * (1 - METERING_TOLERANCE)
        if self.run.job.module:
            return
        if self.run.job.restart:
            cpu_uj = self.record["used_uj"] - self.billed("energy_uj")
            assert crashed or cpu_uj >= low_uj
            return
        if self.run.job.vm and self.record["outcome"] == "bankrupt" and not self.run.events():
            return  # A slow processor has used up the funds before the first journal entry.
        assert len(self.run.events("start")) == 1
        total_ns = self.run.events()[-1]["cpu_ns"]
        start_ns = self.run.events("start")[0]["cpu_ns"]
        allowance_ns = UNJOURNALED_CPU_NS
        if self.run.job.vm:
            allowance_ns = UNJOURNALED_VM_CPU_NS + start_ns
            low_uj = self.cpu_uj(total_ns) * (1 - METERING_TOLERANCE)
        high_uj = self.cpu_uj(total_ns + allowance_ns) * (1 + METERING_TOLERANCE)
        assert low_uj <= int(self.record["energy_uj"]) <= high_uj
