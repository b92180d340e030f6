"""`maxwell node ls` shows each node's version, including nodes of earlier releases."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from maxwell.cluster.core.actions import WriteNode
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.row_versions import decode_node, encode_row
from maxwell.cluster.http.nodes import NodeHandlers
from maxwell.cluster.node_list_format import node_lines
from maxwell.version import __version__
from support.node.daemon_process import DaemonProcess
from support.program import assert_refused, maxwell

OLD_HEARTBEATS = [
    # Release 7fbb819.
    b'{"name":"b","id":"8d1af2978d5d67ea72f88889a011c7e2","epoch":1,"beat":1,"cells":1,'
    b'"price_ppm":1000000,"headroom_mw":6000,"version":"0.1.0"}',
    # Release aac8372.
    b'{"name":"c","id":"2703b476d231090a4a36b8644dbe11b7","epoch":1,"schema_max":3,"beat":2,'
    b'"cells":1,"price_ppm":1000000,"headroom_mw":4200,"version":"0.1.0","runs_vms":true}',
    # Either release, before it has read its metrics.
    b'{"name":"d","id":"1","epoch":1,"beat":1}',
]


def first_heartbeat(reconciler: Reconciler) -> bytes:
    (write,) = [action for action in reconciler.reconcile(0) if isinstance(action, WriteNode)]
    return encode_row(write.row)


def test_mixed_cluster_lists_every_version() -> None:
    reconciler = Reconciler("a", "id-a", rng=Random(1))
    for revision, data in enumerate([first_heartbeat(reconciler), *OLD_HEARTBEATS], start=1):
        reconciler.on_node_update(decode_node(data), revision, 0)
    handlers = NodeHandlers(SimpleNamespace(name="a", reconciler=reconciler, now_ms=lambda: 0))
    nodes = [handlers._record(row) for row in reconciler.members.values()]
    rows = [line.split() for line in node_lines(nodes, 80)]
    assert [(row[0], row[1], row[-1]) for row in rows] == [
        ("name", "state", "version"),
        ("a", "up", __version__),
        ("b", "up", "0.1.0"),
        ("c", "up", "0.1.0"),
        ("d", "up", "–"),
    ]


@pytest.mark.slow
def test_standalone_node_lists_itself(tmp_path: Path) -> None:
    def run(*arguments: str):
        return maxwell("node", *arguments, "--node", str(node.state), cwd=tmp_path)

    with DaemonProcess(tmp_path / "node") as node:
        assert node.client.info().version == __version__
        header, row = (line.split() for line in run("ls").out.decode().splitlines())
        assert (header[-1], row[0], row[-1]) == ("version", "standalone", __version__)
        (listed,) = json.loads(run("ls", "--json").out)
        assert (listed["state"], listed["cells"], listed["version"]) == ("up", 1, __version__)
        assert_refused(run("drain", "standalone"), 1, "not part of a cluster")
