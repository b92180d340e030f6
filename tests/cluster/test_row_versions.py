"""The rows of every release are read in the current form."""

from __future__ import annotations

import json

import pytest

from maxwell.cluster.core import row_versions

JOB = {"name": "j", "id": "1", "home": "a", "work": "{}"}


def stored(schema: int, **fields: object) -> bytes:
    if schema == 1:
        return json.dumps(JOB | fields).encode()
    return json.dumps({"schema": schema, "row": JOB | fields | {"schema": schema}}).encode()


def test_node_row_without_a_version_is_outdated() -> None:
    assert row_versions.decode_node(b'{"name":"a","id":"1","epoch":1}').is_outdated


@pytest.mark.parametrize("schema", range(1, 10))
def test_job_row_of_any_release_is_written_back_as_version_9(schema: int) -> None:
    fields = {"state": "running", "lives": [{"node": "b", "fence": 1, "grant": "g.0"}]}
    row = row_versions.decode_job(stored(schema, **fields))
    assert json.loads(row_versions.encode_row(row)) == json.loads(stored(9, **fields))


def test_vm_of_release_0_2_still_requires_its_providers() -> None:
    vm = {"providers": ["openai"]}
    assert row_versions.decode_job(stored(5, vm=vm)).providers == ("openai",)
    assert row_versions.decode_bare_job(json.dumps(JOB | {"vm": vm})).providers == ("openai",)
