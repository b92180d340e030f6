"""A node stores only complete, verified checkpoints, and deletes those that no job needs."""

from __future__ import annotations

import asyncio
import hashlib
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from maxwell.cluster.core.state_schema import JobRow, VmCheckpoint, VmJob
from maxwell.cluster.jobs.vms import download as download_module
from maxwell.cluster.jobs.vms.checkpoint_store import (
    CheckpointFile,
    CheckpointStore,
    check_listing,
    list_files,
    new_id,
)
from maxwell.cluster.jobs.vms.download import download, require_space
from maxwell.cluster.jobs.vms.local_vms import resumed_config, stale_checkpoints
from maxwell.config import ProcessConfig
from maxwell.errors import MaxwellError
from maxwell.runtimes.vm.checkpoint import MANIFEST, write_manifest
from maxwell.runtimes.vm.storage import file_digest
from support.runtimes.vm.sample_snapshot import COMMAND, MACHINE

CHUNKS = [b"memory", bytes(1 << 20), b"state", bytes(4_096)]
CONTENT = b"".join(CHUNKS)
DIGEST = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
ID = "5e8c9902207afaeb.1.a5027d3561062b6a"


def fetch(target: Path, chunks: list[bytes], *, then_stalls: bool = False) -> None:
    async def body() -> AsyncIterator[bytes]:
        for chunk in chunks:
            yield chunk
        if then_stalls:
            await asyncio.Event().wait()

    async def stream(*_: str) -> tuple[None, AsyncIterator[bytes]]:
        return None, body()

    relay = cast("Any", SimpleNamespace(stream=stream))
    asyncio.run(download(relay, "a", "/", target, size_bytes=len(CONTENT), digest=DIGEST))


def test_download_writes_a_private_copy(tmp_path: Path) -> None:
    fetch(tmp_path / "memory", CHUNKS)
    assert (tmp_path / "memory").read_bytes() == CONTENT
    assert stat.S_IMODE((tmp_path / "memory").stat().st_mode) == 0o600


@pytest.mark.parametrize("chunks", [CHUNKS[:-1], [b"Memory", *CHUNKS[1:]], CHUNKS + [b"x"] * 100])
def test_truncated_corrupt_or_oversized_download_fails(tmp_path: Path, chunks: list[bytes]) -> None:
    with pytest.raises(MaxwellError, match="does not match") as raised:
        fetch(tmp_path / "memory", chunks)
    assert raised.value.code == "MX2032"
    assert (tmp_path / "memory").stat().st_size <= len(CONTENT)


def test_stalled_download_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download_module, "STALL_TIMEOUT_S", 0.01)
    with pytest.raises(MaxwellError, match="timed out after") as raised:
        fetch(tmp_path / "memory", CHUNKS[:1], then_stalls=True)
    assert raised.value.code == "MX2031"


def test_checkpoint_larger_than_the_disk_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(MaxwellError, match="not enough disk space"):
        require_space(tmp_path, 1 << 60)


@pytest.mark.parametrize(
    ("checkpoint_id", "files"),
    [
        ("../" + ID, [("memory", 1)]),
        (ID + "\n", [("memory", 1)]),
        (ID, []),
        (ID, [(f"f{number}", 1) for number in range(33)]),
        (ID, [("memory", 1), ("memory", 1)]),
        (ID, [("../memory", 1)]),
        (ID, [("memory", 1_001)]),
        (ID, [("memory", 2_000), ("state", -1_500)]),
    ],
)
def test_invalid_listing_is_rejected(checkpoint_id: str, files: list[tuple[str, int]]) -> None:
    with pytest.raises(MaxwellError, match="the checkpoint has") as raised:
        check_listing(checkpoint_id, [CheckpointFile(*file, DIGEST) for file in files], 1_000)
    assert raised.value.code == "MX2105"


def test_accepted_file_names_stay_inside_the_checkpoint() -> None:
    rng, accepted = Random(1), 0
    for _ in range(2_000):
        name = "".join(rng.choices("a./\\\0\n-", k=rng.randrange(5)))
        try:
            check_listing(ID, [CheckpointFile(name, 1, DIGEST)], 1)
        except MaxwellError:
            continue
        accepted += 1
        assert Path("/checkpoint", name).resolve().parent == Path("/checkpoint")
    assert accepted


def test_store_finds_only_complete_and_unused_checkpoints(tmp_path: Path) -> None:
    store, held = CheckpointStore(tmp_path / "store"), tmp_path / "held"
    held.mkdir()
    (held / "memory").write_bytes(CONTENT)
    write_manifest(held, MACHINE, COMMAND)
    files = list_files(held)
    manifest = CheckpointFile(
        MANIFEST, (held / MANIFEST).stat().st_size, file_digest(held / MANIFEST)
    )
    assert files == [CheckpointFile("memory", len(CONTENT), DIGEST), manifest]
    with pytest.raises(FileNotFoundError):
        store.link(new_id("job", 1), held, [*files, CheckpointFile("missing", 0, "")])
    assert not store.find("job", 1)
    store.link(ID, held, files)
    assert (store.find("job", 1), store.find("job", 11), store.find("other", 1)) == (ID, "", "")
    assert stat.S_IMODE((tmp_path / "store").stat().st_mode) == 0o700
    store.take(ID, tmp_path / "engine" / "incoming")
    assert not store.has(ID)
    for name in store.names():
        store.remove(name)
    assert not store.names()


def test_only_checkpoints_that_a_job_can_resume_are_kept() -> None:
    running = JobRow(name="j", id="job", home="a", work="{}", vm=VmJob(), state="running")
    running = replace(running, node="a", fence=1, pid=7)
    offered = VmJob(checkpoint=VmCheckpoint(id=ID, holders=("b", "a")))
    names = [ID, "pid-7", "pid-6", new_id("job", 0), new_id("other", 1) + ".part"]

    def kept(*rows: JobRow, incoming: tuple[str, ...] = ()) -> set[str]:
        return {*names} - {*stale_checkpoints(names, rows, "a", incoming)}

    assert kept(running) == {ID, "pid-7"}
    assert kept(replace(running, node="b", fence=2, state="waiting", vm=offered)) == {ID}
    assert kept(replace(running, node="b", fence=3)) == set()
    assert kept(replace(running, state="ended", vm=offered)) == set()
    assert kept(incoming=(names[-1].removesuffix(".part"),)) == {names[-1]}


def test_resumed_vm_gets_what_remained_of_its_limits() -> None:
    config = ProcessConfig(
        name="j", account="default", funds_uj=900, deadline_ns=60 * 10**9, start_after_ns=5
    )
    vm = VmJob(checkpoint=VmCheckpoint(id=ID, holders=("a",), funds=300), run_ms=45_000)
    resumed = resumed_config(config, vm)
    assert (resumed.funds_uj, resumed.deadline_ns, resumed.start_after_ns) == (300, 15 * 10**9, 0)
    assert resumed_config(replace(config, top_up=True), vm).funds_uj == 900
    assert resumed_config(config, replace(vm, run_ms=61_000)).deadline_ns == 1
