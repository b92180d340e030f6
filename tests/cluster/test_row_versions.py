"""Rows carry a schema version, and jobs run only on nodes that support it."""

from __future__ import annotations

import json
from random import Random

import pytest

from maxwell.cluster.core import row_versions
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import SCHEMA_VERSION, JobRow, NodeRow


def job(**process: object) -> JobRow:
    work = json.dumps({"process": {"command": ["true"], **process}})
    return JobRow(name="j", id="one", home="a", work=work)


def test_unversioned_rows_are_version_1() -> None:
    assert row_versions.decode_job(b'{"name":"j","id":"1","home":"a","work":"{}"}').schema == 1
    node = row_versions.decode_node(b'{"name":"a","id":"1","epoch":1}')
    assert (node.schema, node.schema_max) == (1, 1)


@pytest.mark.parametrize("schema_max", [5, SCHEMA_VERSION])
def test_job_is_queued_only_if_every_node_can_read_it(schema_max: int) -> None:
    reconciler = Reconciler("a", "id-a", rng=Random(1))
    reconciler.assignment.has_queue = True
    peer = NodeRow(name="b", id="1", epoch=1, cells=1, schema_max=schema_max)
    reconciler.on_node_update(peer, 1, 0)
    row = row_versions.with_required_schema(job(model_wait_max="0"))
    assert reconciler.assignment.is_queued(row) == (schema_max > 5)
    assert bool(reconciler.pick_node(row)) == (schema_max > 5)


def test_job_with_named_servers_is_not_placed_on_a_version_6_node() -> None:
    reconciler = Reconciler("a", "id-a", rng=Random(1))
    reconciler.on_node_update(NodeRow(name="old", id="1", epoch=1, cells=1, schema_max=6), 1, 0)
    assert reconciler.pick_node(job(env={"A": "lab"})) == "old"
    assert reconciler.pick_node(job(env={"MAXWELL_GATEWAY_SERVERS": "lab"})) == ""


def test_older_nodes_skip_jobs_with_wildcard_hosts() -> None:
    assert row_versions.with_required_schema(job(allow_hosts=["a.test"])).schema == 5
    assert row_versions.with_required_schema(job(allow_hosts=["*.a.test"])).schema == 7


@pytest.mark.parametrize("option", [{"on_loop": "refuse"}, {"conversation_spend_max": "1 USD"}])
def test_older_nodes_skip_jobs_that_limit_conversations(option: dict[str, str]) -> None:
    assert 6 < row_versions.with_required_schema(job(**option)).schema <= SCHEMA_VERSION
