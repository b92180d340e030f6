"""Released memory appears on a command's bill in every mode, and is taxed only on request."""

import json
import re
import sys
from contextlib import ExitStack

import pytest

from support.conformance.deployment import cli, deploy, output_of
from support.conformance.job import toml_table
from support.conformance.marks import only
from support.program import await_true, report_of

MIB = 1 << 20
FREE_128_MIB = """
import mmap
for _ in range(64):
    with mmap.mmap(-1, 2 << 20) as memory:
        memory[::4096] = bytes([1]) * 512
"""
COMMAND = (sys.executable, "-IS", "-c", FREE_128_MIB)


def verify_tax(why, *, is_taxed):
    text = " ".join(why.split())
    released_mib = float(re.search(r"It released ([\d.]+) MiB", text)[1])
    assert released_mib == pytest.approx(128, rel=0.2)
    assert "GPU not counted" in text
    tax = re.search(r"It paid ([\d.]+) mJ of erasure tax\.", text)
    assert (float(tax[1]) if tax else 0) == pytest.approx(4.096 * released_mib * is_taxed, rel=0.01)


@only("command", "fleet")
@pytest.mark.parametrize("is_taxed", [False, True])
def test_run(mode_name, is_taxed, tmp_path):
    if mode_name == "command":
        target = (*["--erasure-tax"] * is_taxed, "--budget", "1kJ", "--name", "job", "--", *COMMAND)
    else:
        process = toml_table("[[process]]", {"name": "job", "command": COMMAND, "funds": "1 kJ"})
        node = toml_table("[node]", {"cells": 1, "command_erasure_tax": is_taxed})
        (tmp_path / "fleet.toml").write_text(node + process)
        target = ("fleet.toml",)
    output_of("run", "--out", "out", *target, cwd=tmp_path)
    (record,) = report_of(tmp_path / "out")["processes"]
    assert int(record["erased_bits"]) == pytest.approx(8 * 128 * MIB, rel=0.2)
    verify_tax(output_of("why", "job", "--run", tmp_path / "out"), is_taxed=is_taxed)
    output_of("audit", tmp_path / "out")


@only("node", "cluster")
@pytest.mark.parametrize("is_taxed", [False, True])
def test_submit(mode_name, is_taxed, tmp_path, tmp_path_factory, shared_deployment):
    with ExitStack() as stack:
        if is_taxed:
            root = tmp_path_factory.mktemp(mode_name)
            nodes = stack.enter_context(deploy(mode_name, root, node={"command_erasure_tax": True}))
        else:
            nodes = shared_deployment(mode_name)
        (tmp_path / "empty").touch()
        flags = (
            "--node",
            nodes.home.state,
            "--name",
            "eraser",
            "--funds",
            "1kJ",
            "--input",
            "empty",
        )
        carry = ["--carry"] * (mode_name == "cluster")
        done = cli("submit", *flags, *carry, "--wait", "--", *COMMAND, cwd=tmp_path)
        assert done.code == 0, done.err
        assert re.search(r"1\d\d MiB released", done.err)
        assert ("erasure tax" in done.err) == is_taxed
        assert json.loads(nodes.home.request("wait", "eraser", "--json"))[0]["exit_code"] == 0
        verify_tax(nodes.home.request("why", "eraser"), is_taxed=is_taxed)
    for daemon in nodes.daemons:
        output_of("audit", daemon.state)


def test_tax_pauses_a_job_until_it_is_funded(tmp_path):
    command = (*COMMAND[:-1], FREE_128_MIB.replace("range(64)", "range(1024)"))
    with deploy("node", tmp_path, node={"command_erasure_tax": True}) as nodes:
        node = nodes.home
        flags = ("--node", node.state, "--name", "job", "--funds", "1J", "--on-exhausted", "pause")
        output_of("submit", *flags, "--", *command, cwd=tmp_path)
        await_true("the job is paused", lambda: "paused" in node.request("ps"))
        node.request("fund", "job", "100J")
        assert json.loads(node.request("wait", "job", "--json"))[0]["exit_code"] == 0
        why = " ".join(node.request("why", "job").split())
    assert float(re.search(r"paid ([\d.]+) J of erasure tax\.", why)[1]) == pytest.approx(8.4, 0.2)
    output_of("audit", node.state)


def test_bill_of_a_job_that_exits_before_its_first_sample(tmp_path):
    (tmp_path / "fleet.toml").write_text(
        toml_table("[[process]]", {"name": "job", "command": ["true"], "funds": "1 J"})
    )
    output_of("run", "fleet.toml", "--cells", "1", "--out", "out", cwd=tmp_path)
    why = " ".join(output_of("why", "job", "--run", tmp_path / "out").split())
    assert "peak memory was 0 B" not in why
    output_of("audit", tmp_path / "out")
