"""The four ways to run a job, behind one interface."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

from conformance.deployment import CORE_POWER_MW, Deployment, cli, output_of
from conformance.job import Job, toml_table
from conformance.result import Result, Run
from support.program import CliResult, report_of
from support.provider import Provider

MODES = ("command", "fleet", "node", "cluster")
DAEMON_MODES = ("node", "cluster")
RESTARTS_MAX = 8
"""No scenario restarts a job this often unless its limit is being renewed."""

_job_numbers = itertools.count(1)


class Mode:
    forwards_exit_code = True

    def __init__(self, root: Path, provider: Provider) -> None:
        self.root = root
        self.provider = provider

    def prepare(self, job: Job) -> Run:
        directory = self.root / f"job{next(_job_numbers)}"
        job.write(directory)
        return Run(job, directory, self.provider)

    def close(self) -> None:
        """Stops the jobs that a scenario left running."""


class CommandMode(Mode):
    """`maxwell run -- COMMAND`"""

    def run(self, job: Job) -> Result:
        run = self.prepare(job)
        return self._execute(run, "--name", run.name, *job.flags(), *run.target)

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
        return output_of("why", run.name, "--run", self._records(run))


class FleetMode(CommandMode):
    """`maxwell run fleet.toml`"""

    forwards_exit_code = False

    def run(self, job: Job, tables: str = "", **keys: object) -> Result:
        """Runs a fleet of one process, with further `[[process]]` keys and further tables."""
        run = self.prepare(job)
        target = {"module": job.module} if job.module else {"command": job.command(run.directory)}
        process = toml_table("[[process]]", {"name": run.name, **target, **job.options(), **keys})
        (run.directory / "fleet.toml").write_text(process + tables)
        return self._execute(run, "fleet.toml", "--cells", "1", "--no-progress")


class NodeMode(Mode):
    """`maxwell submit` to a daemon"""

    def __init__(self, root: Path, provider: Provider, deployment: Deployment) -> None:
        super().__init__(root, provider)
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
        arguments = ("--node", self.home.state, "--name", run.name, *run.job.flags(), *flags)
        return cli("submit", *arguments, *run.target, cwd=run.directory, environ=run.environ)

    def audit(self, run: Run) -> str:
        return "".join(output_of("audit", daemon.state) for daemon in self.deployment.daemons)

    def why(self, run: Run) -> str:
        return self.home.request("why", run.name)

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
        return [Path(start["cwd"]).relative_to(root).parts[0] for start in run.events("start")]

    def _submit(self, run: Run, *flags: str) -> CliResult:
        if not run.job.module:
            flags += ("--carry", *(f"--env={name}" for name in run.environ))
        # A job that reads the client's standard input stays on the home node.
        return super()._submit(run, *flags, "--input", "plan.json")
