"""`exclude`, `.maxwellignore` and a job's own repository, in each mode that copies files."""

import os
from tempfile import TemporaryFile

import pytest

from maxwell.client.work_directory import pack_directory
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from support.conformance.deployment import cli, deploy
from support.conformance.job import toml_table
from support.conformance.tenant import ALLOW, HTTPS, Tenant
from support.git import COMMIT, ENVIRON, shell
from support.vm_files import write_tree

SCRIPT = f"""set -e; export {" ".join(map("=".join, ENVIRON.items()))}
found=$(ls); echo $found > seen; mkdir target; echo job | tee target/new a.key > .maxwellignore
git init -q r; cd r; {COMMIT}; git config core.fsmonitor 'touch ran'"""
IGNORED = "target/\n.a, b\n"
JOB = ("--exclude", "*.key", "--energy-max", "10kJ", "--", "sh", "script")


@pytest.fixture
def work(tmp_path):
    tree = {".maxwellignore": IGNORED, "target/big": "", "a.key": "host", "script": SCRIPT}
    tree[".a, b"] = ""
    os.truncate(write_tree(tmp_path / "work", tree) / "target/big", 20 << 30)
    return tmp_path / "work"


def check(done, work):
    assert done.code == 0, done.err
    assert shell(work, "cat seen a.key .maxwellignore; ls target") == f"script\nhost{IGNORED}big\n"
    assert not list(work.glob("a.key.*"))
    assert shell(work / "r", "git status -s; git log --format=%s; ls") == "first\nf\n"
    for text in ("matches --exclude", "'a.key'", "'target'", "commented out"):
        assert text in done.err


def test_carried_command(shared_deployment, work):
    submit = ("submit", "--node", shared_deployment("cluster").home.state, "--wait", "--carry")
    check(cli(*submit, "--confine", "--input", "script", *JOB, cwd=work), work)
    shell(work, "rm -r r seen")
    check(cli(*submit, "--input", "script", *JOB, cwd=work), work)
    (work / ".maxwellignore").unlink()
    assert "--exclude /target" in cli(*submit, "--input", "script", *JOB, cwd=work).err


@pytest.mark.parametrize("kind", ["carry", "vm", "upload"])
def test_mistaken_pattern_is_rejected(kind, shared_deployment, tmp_path):
    work = write_tree(tmp_path, {".maxwellignore": "clients.csv # private", "clients.csv": "ada"})
    if kind == "upload":
        with TemporaryFile() as out, pytest.raises(ConfigError, match="ignore:1: pattern"):
            pack_directory(Submission(process={"vm": True}, folder=str(work)), out)
        return
    words = ("run", "--vm")
    if kind == "carry":
        words = ("submit", "--node", shared_deployment("cluster").home.state, "--wait", "--carry")
    done = cli(*words, "--", "cat", "clients.csv", cwd=work)
    assert (done.code, "a comment needs a line of its own" in done.err) == (2, True), done.err


def test_command_that_is_not_copied_is_rejected(shared_deployment, work):
    done = cli("submit", "--node", shared_deployment("node").home.state, "--carry", *JOB, cwd=work)
    assert "exclude: cannot be applied" in done.err


@pytest.mark.usefixtures("vm_environment")
@pytest.mark.parametrize(
    "kind",
    ["command", "fleet", "node", "cluster", "tenant"],
)
def test_vm(kind, work, tmp_path):
    if kind == "command":
        done = cli("run", "--vm", *JOB, cwd=work)
    elif kind == "fleet":
        process = {"name": "job", "command": ["sh", "script"], "vm": True, "folder": "work"}
        process |= {"exclude": ["*.key"], "funds": "10kJ"}
        (tmp_path / "fleet.toml").write_text(toml_table("[[process]]", process))
        done = cli("run", "fleet.toml", cwd=tmp_path)
    else:
        submit = ("submit", "--vm", "--wait", "--input", "script", "--funds", "1kJ")
        with deploy(kind.replace("tenant", "node"), tmp_path, (*HTTPS, ALLOW)) as nodes:
            if kind == "tenant":
                tenant = Tenant.issue(nodes.home)
                done = tenant.cli(*submit, *JOB, cwd=work)
            else:
                submit += ("--node", nodes.home.state)
                done = cli(*submit, "--carry", *JOB, cwd=work)
                plain = cli(*submit, "--", "true", cwd=work).err
                assert "cannot be sent" not in plain
    check(done, work)
