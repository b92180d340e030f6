"""The four ways to run a job, behind one interface."""

from __future__ import annotations

import itertools
import json
import math
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from support.conformance.deployment import CORE_POWER_MW, Deployment, cli, output_of
from support.conformance.job import Job, toml_table
from support.conformance.result import Result, Run
from support.conformance.vm_journal import JournalServer
from support.program import CliResult, report_of
from support.provider import Provider

MODES = ("command", "fleet", "node", "cluster")
DAEMON_MODES = ("node", "cluster")
RESTARTS_MAX = 8
"""No scenario restarts a job this often unless its limit is being renewed."""
VM_SCALE_MIN = 12
"""On a fast processor, an emulated VM needs 8 to 15 J to start the workload; a command, 0.3 J."""

_job_numbers = itertools.count(1)


def unwrapped(text: str) -> str:
    """Joins the lines of `why`, whose breaks depend on measured amounts."""
    return " ".join(text.split())


class Mode:
    forwards_exit_code = True

    def __init__(
        self, root: Path, provider: Provider, vm_journal: JournalServer | None = None
    ) -> None:
        self.root = root
        self.provider = provider
        self.vm_journal = vm_journal
        self.is_vm = vm_journal is not None

    @cached_property
    def scale(self) -> int:
        """A VM's start is paid from its funds, and its cost depends on the processor and load."""
        if not self.is_vm:
            return 1
        empty = CommandMode(self.root, self.provider, self.vm_journal).run(Job(services=()))
        return max(VM_SCALE_MIN, math.ceil(int(empty.record["energy_uj"]) / 1_000_000))

    def joules(self, amount: float) -> str:
        """Scales a small amount of energy, so that a VM can start on a part of it."""
        return f"{amount * self.scale:g}J"

    def prepare(self, job: Job) -> Run:
        if self.vm_journal is not None and not job.module:
            address = self.vm_journal.address
            hosts = (*job.allow_hosts, address)
            job = replace(job, vm=True, journal_server=address, allow_hosts=hosts)
        directory = self.root / f"job{next(_job_numbers)}"
        job.write(directory)
        return Run(job, directory, self.provider)

    def close(self) -> None:
        """Stops the jobs that a scenario left running."""


class CommandMode(Mode):
    """`maxwell run -- COMMAND`"""

    def run(self, job: Job, *flags: str) -> Result:
        run = self.prepare(job)
        return self._execute(run, "--name", run.name, *run.job.flags(), *flags, *run.target)

    def _execute(self, run: Run, *arguments: str) -> Result:
        out = self._records(run)
        done = cli("run", "--out", out, *arguments, cwd=run.directory, environ=run.environ)
        assert (out / "report.json").exists(), done.err
        report = report_of(out)
        (record,) = report["processes"]
        return Result(self, run, done, record, int(report["model"]["core_power_mw"]))

    def _records(self, run: Run) -> Path:
        return run.directory.with_suffix(".run")

    def audit(self, run: Run) -> str:
        return output_of("audit", self._records(run))

    def why(self, run: Run) -> str:
        return unwrapped(output_of("why", run.name, "--run", self._records(run)))


class FleetMode(CommandMode):
    """`maxwell run fleet.toml`"""

    forwards_exit_code = False

    def run(self, job: Job, tables: str = "", **keys: object) -> Result:
        """Runs a fleet of one process, with further `[[process]]` keys and further tables."""
        run = self.prepare(job)
        job = run.job
        target = {"module": job.module} if job.module else {"command": job.command(run.directory)}
        process = toml_table("[[process]]", {"name": run.name, **target, **job.options(), **keys})
        (run.directory / "fleet.toml").write_text(process + tables)
        return self._execute(
            run, "fleet.toml", "--cells", "2" if job.cores == 2 else "1", "--no-progress"
        )


class NodeMode(Mode):
    """`maxwell submit` to a daemon"""

    def __init__(
        self,
        root: Path,
        provider: Provider,
        deployment: Deployment,
        vm_journal: JournalServer | None = None,
    ) -> None:
        super().__init__(root, provider, vm_journal)
        self.deployment = deployment
        self.home, self.worker = deployment.home, deployment.worker
        self._unfinished: set[str] = set()

    def run(self, job: Job) -> Result:
        if job.restart == "always":  # `submit --wait` rejects this policy.
            return self.wait(self.start(job))
        run = self.prepare(job)
        return self.wait(run, self._submit(run, "--wait"))

    def start(self, job: Job) -> Run:
        run = self.prepare(job)
        done = self._submit(run)
        assert done.code == 0, done.err
        return run

    def wait(self, run: Run, attached: CliResult | None = None) -> Result:
        def is_not_restarted_forever() -> None:
            assert len(run.events("start")) <= RESTARTS_MAX, run.invoice.total_microusd

        arguments = ("wait", run.name, "--json", "--node", self.home.state)
        waited = cli(*arguments, invariant=is_not_restarted_forever)
        # `wait` may return after each attempt. Only the last one is reported twice.
        while run.job.restart:
            previous, waited = waited, cli(*arguments, invariant=is_not_restarted_forever)
            if waited == previous:
                break
            assert all(job["restarts"] <= RESTARTS_MAX for job in json.loads(waited.out))
        done = attached or waited
        records = json.loads(waited.out or "[]")
        assert records, done.err
        assert waited.code == done.code, done.err
        self._unfinished.discard(run.name)
        return Result(self, run, done, records[0], CORE_POWER_MW)

    def _submit(self, run: Run, *flags: str) -> CliResult:
        self._unfinished.add(run.name)
        if run.job.vm and not (run.job.spend_max or run.job.energy_max):
            # Without a limit, `submit` sends a sandbox only the variables that are named.
            flags += tuple(f"--env={name}" for name in run.environ)
        arguments = (
            "--node",
            self.home.state,
            "--name",
            run.name,
            *run.job.flags("submit"),
            *flags,
        )
        return cli("submit", *arguments, *run.target, cwd=run.directory, environ=run.environ)

    def audit(self, run: Run) -> str:
        return "".join(output_of("audit", daemon.state) for daemon in self.deployment.daemons)

    def why(self, run: Run) -> str:
        return unwrapped(self.home.request("why", run.name))

    def close(self) -> None:
        if self._unfinished:
            cli("kill", *self._unfinished, "--node", self.home.state)


class ClusterMode(NodeMode):
    """`maxwell submit --carry` to a drained node, so that another node runs the job"""

    def run(self, job: Job) -> Result:
        result = super().run(job)
        assert set(self.placements(result.run)) <= {self.worker.name}
        return result

    def placements(self, run: Run) -> list[str]:
        """Returns the node of each attempt, judging by its working directory."""
        root = self.home.state.parent
        paths = (start.get("host_cwd", start["cwd"]) for start in run.events("start"))
        return [Path(path).relative_to(root).parts[0] for path in paths]

    def _submit(self, run: Run, *flags: str) -> CliResult:
        if not run.job.module:
            flags += ("--carry", *(f"--env={name}" for name in run.environ))
        # A job that reads the client's standard input stays on the home node.
        return super()._submit(run, *flags, "--input", "plan.json")
