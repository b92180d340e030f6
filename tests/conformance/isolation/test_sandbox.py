"""The sandbox's home, directories and allowed hosts behave the same in every mode."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import urlsplit

import pytest

from support.conformance.deployment import cli
from support.conformance.job import Job, toml_table
from support.conformance.marks import also_in_vm
from support.conformance.steps import one_cent_call
from support.package_index import package_index
from support.runtimes.command.sandbox import skip_without_sandbox


@dataclass(frozen=True)
class SandboxJob(Job):
    """Runs Python code and then the workload, in one process."""

    confine: bool = True
    script: str = "pass"

    def command(self, directory):
        python, flags, workload, *arguments = super().command(directory)
        return [python, flags, "-c", f"{self.script}; exec(open({workload!r}).read())", *arguments]


@pytest.mark.tier("test", cases=["command"])
@pytest.mark.tier("ci", cases=["fleet-vm"])
@also_in_vm
def test_allowed_host_is_reachable_and_model_calls_are_billed(mode):
    skip_without_sandbox()
    with package_index() as host, package_index() as private:
        fetch = f"import urllib.request as r; r.urlopen('http://{host}')"
        fetch += f"\ntry: r.urlopen('http://{private}')\nexcept OSError: pass\npass"
        job = SandboxJob(
            [one_cent_call()],
            script=f"import os; os.mkdir(os.path.expanduser('~/.cache')); {fetch}",
            allow_hosts=(host, f"*:{private.split(':')[1]}"),
            spend_max="1USD",
        )
        result = mode.run(job).verify("finished")
    assert result.run.invoice.total_microusd == 10_000
    assert "allowed hosts" in result.summary
    assert f"private address; add --allow-host {private}" in result.summary


@also_in_vm
def test_directory_is_mounted(mode, mode_name, tmp_path):
    skip_without_sandbox()
    (tmp_path / "results").mkdir()
    job = SandboxJob(
        script="open('/results/file', 'w')", dirs=("../results:/results",), services=()
    )
    if mode_name == "cluster":
        with pytest.raises(AssertionError, match=r"error: .*dirs: .*--carry"):
            mode.run(job)
    else:
        mode.run(job).verify("finished")
        assert (tmp_path / "results/file").exists()


@also_in_vm
def test_model_provider_cannot_be_allowed(mode, provider):
    host = urlsplit(provider.environ("openai")["OPENAI_BASE_URL"]).netloc
    with pytest.raises(AssertionError, match=r"error: .*allow_hosts: .* is a model provider"):
        mode.run(SandboxJob(allow_hosts=(host,), spend_max="1USD"))


def test_confined_fleet_command_cannot_write_to_the_run_directory(tmp_path):
    skip_without_sandbox()
    command = ["sh", "-c", "touch allowed out/planted"]
    process = toml_table("[[process]]", {"name": "p", "command": command, "confine": True})
    (tmp_path / "fleet.toml").write_text(process)
    assert cli("run", "fleet.toml", "--out", "out", cwd=tmp_path).code == 0
    assert (tmp_path / "allowed").exists()
    assert not (tmp_path / "out/planted").exists()
