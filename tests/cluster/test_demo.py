"""`maxwell demo --nodes` migrates jobs off an overheating node."""

from __future__ import annotations

import pytest

from support.program import assert_refused, maxwell


@pytest.mark.slow
def test_jobs_migrate_off_overheating_node(tmp_path) -> None:
    result = maxwell("demo", "--nodes", "3", cwd=tmp_path)
    lines = result.out.decode().splitlines()
    assert result.code == 0, (lines[-5:], result.err)
    assert "node-1 migrated its jobs" in lines[-1]
    assert " 0 jobs" in lines[-2].partition("node-2")[0]


def test_nodes_option_conflicts_with_json(tmp_path) -> None:
    assert_refused(maxwell("demo", "--nodes", "3", "--json", cwd=tmp_path), 2, "--nodes")
