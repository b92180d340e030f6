"""`maxwell demo --nodes` migrates jobs off an overheating node."""

from __future__ import annotations

import pytest

from support.program import assert_refused, maxwell


@pytest.mark.slow
def test_the_load_leaves_a_hot_node(tmp_path) -> None:
    done = maxwell("demo", "--nodes", "3", cwd=tmp_path)
    lines = done.out.decode().splitlines()
    assert done.code == 0, (lines[-5:], done.err)
    assert "node-1 has handed its load over" in lines[-1]
    assert " 0 jobs" in lines[-2].partition("node-2")[0]


def test_nodes_option_conflicts_with_json(tmp_path) -> None:
    assert_refused(maxwell("demo", "--nodes", "3", "--json", cwd=tmp_path), 2, "--nodes")
