"""Uploads are atomic, checked against limits before transfer, and retained while needed.

HTTP tests use the real API process. Expiry tests set modification times instead of waiting.
"""

from __future__ import annotations

import hashlib
import json
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from maxwell.config import ProcessConfig
from maxwell.engine.job_status import command_line
from maxwell.node.rpc import messages
from maxwell.node.storage.uploads import (
    RETENTION_S,
    InsufficientStorage,
    TooLarge,
    UploadError,
    UploadStore,
)
from support.node.fake_engine import ApiFixture, Client
from support.program import await_true


def sha(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def path_of(data: bytes) -> str:
    return f"/v1/uploads/{sha(data)}"


def folder_of(served: ApiFixture) -> Path:
    return served.path.parent / "uploads"


def test_upload_is_checked_stored_and_used(client: Client, served: ApiFixture) -> None:
    module = b"\0asm and so on" * 100_000
    status, body = client.ask("GET", f"{path_of(module)}?bytes={len(module)}")
    assert (status, json.loads(body)["is_here"]) == (200, False)
    assert client.ask("PUT", path_of(module), module)[0] == 201
    status, body = client.ask("GET", path_of(module))
    assert json.loads(body) == {"digest": sha(module), "bytes": len(module), "is_here": True}
    process = {"module": "../bin/agent.wasm", "stdin": "data.txt", "args": ["x"]}
    files = {"../bin/agent.wasm": sha(module), "data.txt": sha(b"")}
    work = {"process": process, "files": files}
    status, body = client.ask("POST", "/v1/processes", work)
    assert (status, b"'data.txt'" in body, b"PUT" in body) == (400, True, True)
    assert client.ask("PUT", path_of(b""), b"")[0] == 201
    assert client.ask("POST", "/v1/processes", work)[0] == 201
    (submitted,) = [verb for verb in served.engine.requests if isinstance(verb, messages.Submit)]
    (config,) = submitted.processes
    assert config.name == "agent"
    assert Path(config.module).read_bytes() == module
    assert command_line(config, 100)[0] == "agent.wasm x"
    assert config.stdin is not None
    assert config.stdin.read_bytes() == b""
    needed = UploadStore(folder_of(served)).digests_of(submitted.processes)
    assert needed == {sha(module), sha(b"")}


def test_uploaded_fleet_uses_uploaded_modules(client: Client, served: ApiFixture) -> None:
    table = b'[[process]]\nname = "%s"\nmodule = "a.wasm"\n'
    fleet = table % b"a" + table % b"b"
    for data in (fleet, b"\0asm"):
        assert client.ask("PUT", path_of(data), data)[0] == 201
    files = {"my fleet.toml": sha(fleet), "a.wasm": sha(b"\0asm")}
    work = {"fleet": "my fleet.toml", "files": files}
    status, body = client.ask("POST", "/v1/processes", work)
    assert (status, json.loads(body)) == (201, {"processes": ["a", "b"]})
    wrong = fleet.replace(b"module", b"modul", 1)
    client.ask("PUT", path_of(wrong), wrong)
    work["files"]["my fleet.toml"] = sha(wrong)
    status, body = client.ask("POST", "/v1/processes", work)
    assert (status, b"my fleet.toml:3" in body) == (400, True), body


def test_invalid_upload_is_rejected_before_transfer(client: Client, served: ApiFixture) -> None:
    """The body is never sent, so a server that waited for it would hang."""
    size = 2 << 30
    status, body = client.ask("GET", f"{path_of(b'x')}?bytes={size}")
    assert (status, b"1 GiB" in body) == (413, True), body
    for header, expected in ((f"Content-Length: {size}", 413), ("Transfer-Encoding: chunked", 411)):
        with socket.socket(socket.AF_UNIX) as raw:
            raw.settimeout(60)
            raw.connect(str(served.path))
            raw.sendall(f"PUT {path_of(b'x')} HTTP/1.1\r\nHost: x\r\n{header}\r\n\r\n".encode())
            assert raw.recv(99).startswith(f"HTTP/1.1 {expected} ".encode())
    assert client.ask("GET", "/v1/uploads/xyz?bytes=1")[0] == 400


def test_truncated_or_corrupt_upload_is_discarded(client: Client, served: ApiFixture) -> None:
    folder = folder_of(served)
    data = b"x" * (3 << 20)
    head = f"PUT {path_of(data)} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(data)}\r\n\r\n"
    with socket.socket(socket.AF_UNIX) as raw:
        raw.connect(str(served.path))
        raw.sendall(head.encode() + data[:-1])
        await_true("the partial file exists", lambda: list(folder.glob("*.part")))
    await_true("the partial file is deleted", lambda: not list(folder.glob("*.part")))
    status, body = client.ask("PUT", path_of(data), b"y" * len(data))
    assert (status, sha(b"y" * len(data)).encode() in body) == (400, True)
    assert not list(folder.glob("*.part"))
    assert json.loads(client.ask("GET", path_of(data))[1])["is_here"] is False


@seed(15)
@given(st.text(max_size=80), st.integers(-5, 2**70))
def test_arbitrary_digest_and_size_raise_upload_error(digest: str, size: int) -> None:
    uploads = UploadStore(Path("/nonexistent"))
    with pytest.raises(UploadError):
        uploads.check(digest, size)
    assert uploads.find(digest) is None


def receive(uploads: UploadStore, data: bytes) -> str:
    with uploads.receive(sha(data), len(data)) as receiving:
        receiving.write(data)
        receiving.finish()
    return sha(data)


def test_total_quota_is_enforced(tmp_path: Path) -> None:
    uploads = UploadStore(tmp_path / "uploads", file_bytes_max=100, bytes_max=250)
    first = receive(uploads, b"1" * 100)
    with pytest.raises(TooLarge, match="100 bytes"):
        uploads.check(sha(b""), 101)
    with (
        uploads.receive(sha(b"2"), 100),
        pytest.raises(InsufficientStorage, match="stores 2 files"),
    ):
        uploads.check(sha(b"3"), 100)  # The unfinished upload already counts.
    receive(uploads, b"3" * 100)
    assert receive(uploads, b"1" * 50) != first


def test_concurrent_uploads_fill_the_quota_exactly(tmp_path: Path) -> None:
    uploads = UploadStore(tmp_path / "uploads", bytes_max=200 * 3)
    with ThreadPoolExecutor(8) as pool:
        digests = set(pool.map(lambda number: receive(uploads, b"%03d" % number), range(200)))
    assert set(os.listdir(uploads.directory)) == digests
    with pytest.raises(InsufficientStorage, match="stores 200 files"):
        uploads.check(sha(b""), 1)
    os.utime(uploads.directory / digests.pop(), (0, 0))
    UploadStore(uploads.directory).sweep([])  # As the engine's process does.
    receive(uploads, b"new")


def test_upload_does_not_list_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    uploads = UploadStore(tmp_path / "uploads", bytes_max=5)
    uploads.delete(receive(uploads, b"first"))
    with monkeypatch.context() as patched:
        patched.delattr(os, "scandir")
        receive(uploads, b"again")


def test_full_disk_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    uploads = UploadStore(tmp_path / "uploads")
    room = os.statvfs(tmp_path)
    full = os.statvfs_result([*room[:4], 0, *room[5:]])
    with monkeypatch.context() as patched:
        patched.setattr(os, "statvfs", lambda _: full)
        with pytest.raises(InsufficientStorage, match="the disk is full"):
            uploads.check(sha(b"x"), 1)
    with uploads.receive(sha(b"x"), 1) as receiving:
        full_file = os.open("/dev/full", os.O_WRONLY)
        os.dup2(full_file, receiving._file.fileno())
        os.close(full_file)
        with pytest.raises(InsufficientStorage, match="the disk is full"):
            receiving.write(b"x")


def test_needed_and_recent_uploads_are_retained(tmp_path: Path) -> None:
    uploads = UploadStore(tmp_path / "uploads")
    uploads.sweep([])  # The directory does not exist yet.
    needed, old, asked, young = (receive(uploads, bytes([number])) for number in range(4))
    before = time.time() - RETENTION_S - 60
    for digest in (needed, old, asked):
        os.utime(uploads.directory / digest, (before, before))
    assert uploads.find(asked) == 1
    config = ProcessConfig(
        name="a", account="a", funds_uj=1, module=str(uploads.link_as(needed, "a.wasm"))
    )
    os.utime(uploads.directory / needed, (before, before))
    uploads.sweep(uploads.digests_of([config]))
    assert sorted(os.listdir(uploads.directory)) == sorted([needed, asked, young])


def test_linked_directory_is_retained_and_counts_against_quota(tmp_path: Path) -> None:
    uploads = UploadStore(tmp_path / "uploads", bytes_max=150)
    digest = receive(uploads, b"x" * 100)
    folder = uploads.link_directory({"a.txt": digest, "b.txt": digest})
    assert uploads.link_directory({"b.txt": digest, "a.txt": digest}) == folder
    os.utime(uploads.directory / digest, (0, 0))
    uploads.sweep([folder.parent.name])
    assert uploads.find(digest) is None
    assert (folder / "b.txt").read_bytes() == b"x" * 100
    uploads.check(sha(b""), 50)
    with pytest.raises(InsufficientStorage):
        uploads.check(sha(b""), 51)


def test_file_names_cannot_escape_the_store(tmp_path: Path) -> None:
    uploads = UploadStore(tmp_path / "uploads")
    digest = receive(uploads, b"x")
    for name in ("a.wasm", "../../a.wasm", "..", ".", "", "/", "data", "x" * 300, "a\0b", "ü\n"):
        path = uploads.link_as(digest, name)
        assert path.parent == uploads.directory / digest
        assert path.read_bytes() == b"x"
    error = f"{uploads.directory}/{digest}/a.wasm: not a module"
    assert uploads.strip_store_paths(error) == "a.wasm: not a module"
    with pytest.raises(UploadError):
        uploads.link_as("../..", "etc")


def test_sweep_keeps_what_each_grant_needs(tmp_path: Path) -> None:
    uploads = UploadStore(tmp_path / "uploads")
    stores = [uploads, uploads.of_grant("aa"), uploads.of_grant("bb")]
    (digest,) = {receive(store, b"shared") for store in stores}
    config = ProcessConfig(name="a", account="a", module=str(stores[1].link_as(digest, "a.wasm")))
    for store in stores:
        os.utime(store.directory / digest, (0, 0))
    UploadStore(uploads.directory).sweep(uploads.digests_of([config]))
    assert [store.find(digest) for store in stores] == [None, 6, None]
    assert command_line(config, 100)[0] == "a.wasm"


def test_refusal_does_not_list_the_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    uploads = UploadStore(tmp_path / "uploads", bytes_max=5)
    receive(uploads, b"full")
    with monkeypatch.context() as patched:
        patched.delattr(os, "scandir")
        with pytest.raises(InsufficientStorage):
            receive(uploads, b"again")


def test_full_grants_leave_room_on_a_small_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def disk(_path: Path) -> os.statvfs_result:
        free = 4_000 - sum(path.stat().st_size for path in tmp_path.rglob("data"))
        return os.statvfs_result((1, 1, 4_000, free, free, 0, 0, 0, 0, 255))

    monkeypatch.setattr(os, "statvfs", disk)
    uploads = UploadStore(tmp_path / "uploads")
    for number, size in enumerate((1_500, 750, 375)):
        receive(uploads.of_grant(str(number)), bytes(size))
        with pytest.raises(InsufficientStorage, match=f"maximum .* {size:,} bytes, because"):
            receive(uploads.of_grant(str(number)), b"more")
    uploads.check(sha(b""), 1_000)
