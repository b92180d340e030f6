"""Process names are unique in a cluster."""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from random import Random

from maxwell.cluster.core.assignment import choose_node
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import NodeRow
from maxwell.cluster.http.job_registration import spread_out
from maxwell.cluster.jobs.attempt_journal import AttemptJournal
from maxwell.node.name_generator import NameGenerator

OTHER = NodeRow(name="b", id="id-b", epoch=1, bound=("same",))


def test_generated_name_needs_few_reads():
    names = spread_out(NameGenerator().candidates("j"), {"j", "j-2"})
    numbers = [int(name[2:]) for name in islice(names, 40)]
    assert numbers[:2] == [3, 4]
    assert numbers[-1] > 50_000


def test_fenced_node_releases_names() -> None:
    node = Reconciler("a", "id-a", rng=Random(1))
    node.on_node_update(OTHER, 1, 0)
    assert node.membership.name_claims["same"] == "b"
    node.on_node_update(
        NodeRow(name="b", id="id-b", epoch=1, state="fenced", bound=("same",)), 2, 0
    )
    assert node.membership.name_claims == {}


def test_free_local_core_is_preferred_unless_peer_is_cheaper() -> None:
    local = NodeRow(name="a", id="a", epoch=1, cells=2, headroom_mw=9_000)
    other = NodeRow(name="b", id="b", epoch=1, cells=2, headroom_mw=12_000)
    cheap = NodeRow(name="c", id="c", epoch=1, headroom_mw=9_000, price_ppm=500_000)
    rng = Random(1)
    assert choose_node([local, other], {}, rng, "a") == "a"
    assert choose_node([local, other], {"a": 2}, rng, "a") == "b"
    assert choose_node([local, cheap], {}, rng, "a") == "c"


def test_attempt_journal_survives_restart(tmp_path: Path) -> None:
    path = tmp_path / "lives"
    journal = AttemptJournal(path)
    for name in ("one", "two"):
        journal.record_start(name, f"id-{name}", 3)
    journal.record_exit("one")
    journal.record_exit("never")
    journal.close()
    path.write_bytes(path.read_bytes() + b'["thr')  # Simulate a torn write.
    for _ in range(2):
        journal = AttemptJournal(path)
        journal.close()
        assert journal.active == {"two": ("id-two", 3)}
