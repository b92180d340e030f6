"""The summary, `why`, `report --by` and the API show one comparison of a batch's values."""

import csv
import json
import re
from contextlib import ExitStack

import msgspec
import pytest

from maxwell import connect_sync
from maxwell.errors import MaxwellError
from support.conformance.deployment import cli, deploy, output_of

BATCH = ("--name=sizes", "--tasks=tasks.csv", "--vary=limit=1,2")
COMMAND = ("--", "test", "{size}", "-le", "{limit}")


@pytest.fixture(autouse=True)
def tasks(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tasks.csv").write_text("size,kind\n1,small\n2,small\n3,large\n")


def assert_same_table(summary, *selector):
    table = output_of("report", "sizes", "--by=limit", *selector)
    assert "2/3  66.7 % (20.8 to 93.9)" in table
    assert table in output_of("why", "sizes", *selector)
    assert table in summary.replace("maxwell: ", "")


@pytest.mark.tier("test", cases=["node"])
@pytest.mark.parametrize("kind", ["node", "cluster"])
def test_every_interface_of_a_node_agrees(kind, tmp_path_factory):
    with deploy(kind, tmp_path_factory.mktemp("compare")) as deployment:
        runner = deployment.daemons[-1]
        summary = cli("submit", "--node", runner.state, "--wait", *BATCH, *COMMAND).err
        home = deployment.home
        assert_same_table(summary, "--node", home.state)
        with connect_sync(home.state) as node:
            batch = node.process("sizes")
            comparison = batch.compare()
            assert sum(group.energy_uj for group in comparison.groups) == batch.info().used_uj
            with pytest.raises(MaxwellError, match="has no column 'limt'"):
                batch.compare("limt")
        expected = json.loads(msgspec.json.encode(comparison))
        assert json.loads(home.request("report", "sizes", "--by=limit", "--json")) == expected
        assert json.loads(home.request("why", "sizes", "--json"))["comparison"] == expected
        rows = csv.DictReader(home.request("report", "sizes", "--by=kind", "--csv").splitlines())
        assert [(row["share"], row["is_paired"]) for row in rows] == [("0.75", "0"), ("0.0", "0")]


def test_saved_run_agrees_with_its_summary():
    assert_same_table(cli("run", "--out=out", *BATCH, *COMMAND).err, "--run=out")


@pytest.mark.parametrize("selector", ["run", "node"])
def test_summary_gives_the_mean_grade_and_pass_at_k(selector, tmp_path_factory):
    batch = (
        "--name=sizes",
        "--tasks=tasks.csv",
        "--repeat=2",
        "--judge=echo grade {size}; test {size} -le {repetition}",
        r"--grade=grade (\d+)",
    )
    with ExitStack() as stack:
        if selector == "run":
            where = ("--run=out",)
            summary = cli("run", "--out=out", *batch, "--", "true").err
        else:
            home = stack.enter_context(deploy("node", tmp_path_factory.mktemp("grades"))).home
            where = ("--node", home.state)
            summary = cli("submit", *where, "--wait", *batch, "--", "true").err
        for shown in (
            summary,
            output_of("why", "sizes", *where),
            cli("report", "sizes", *where).err,
        ):
            assert re.search(r"3/6 +50.0 % \(.*\) +2.00 \(", shown)
            assert re.search(r"pass@2 +solved every time\n.* 50.0 % +66.7 % +33.3 %", shown)
        (group,) = json.loads(output_of("why", "sizes", "--json", *where))["comparison"]["groups"]
        assert (group["grade"]["value"], group["pass_at_k"]["1"]) == (2, 0.5)
