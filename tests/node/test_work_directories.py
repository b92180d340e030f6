"""Uploading a VM's working directory, and downloading its results."""

import asyncio
import io
import os
import tarfile
import time
from random import Random
from types import SimpleNamespace

import pytest

from maxwell.client.work_directory import pack_directory, write_results
from maxwell.cluster.jobs.workdir_transfer import JobDirectories
from maxwell.config import ProcessConfig
from maxwell.errors import ConfigError, NodeError
from maxwell.node.http.work_directories import WorkDirectoryService
from maxwell.node.rpc import messages
from maxwell.node.storage import work_directories
from maxwell.node.storage.power_failures import PowerFailureDetector
from maxwell.node.storage.uploads import UploadError, UploadStore
from maxwell.node.storage.work_directories import RETENTION_S, WorkDirectories
from maxwell.records.api.models import Submission
from maxwell.util.clock import SYSTEM_CLOCK
from support.git import COMMIT, shell
from support.vm_files import read_tree, write_tree


@pytest.fixture
def store(tmp_path):
    return WorkDirectories(tmp_path / "workdirs")


def entry(name, data=b"", **fields):
    member = tarfile.TarInfo(name)
    member.size = len(data)
    for key, value in fields.items():
        setattr(member, key, value)
    return member, io.BytesIO(data)


def write_tar(path, *entries):
    with tarfile.open(path, "w", format=tarfile.PAX_FORMAT) as archive:
        for member, content in entries:
            archive.addfile(member, content)
    return path


def pack(directory, archive):
    work = Submission(process={"command": ["true"], "vm": True}, folder=str(directory))
    with archive.open("wb") as out:
        return pack_directory(work, out)[2]


def download(store, directory_id, target, tmp_path):
    with store.archive_changes(directory_id) as file:
        (tmp_path / "results.tar").write_bytes(file.read())
    return write_results(tmp_path / "results.tar", store.manifest(directory_id), target, "job")


def test_run_directory_is_neither_uploaded_nor_carried(tmp_path):
    (local := tmp_path / "local").mkdir()
    (local / "runs/e-1/node").mkdir(parents=True)
    for name in ("batch.json", "runs/e-1/batch.json", "runs/e-1/node/node.db"):
        (local / name).write_text("{}")
    (tmp_path / "state").mkdir()
    pack(local, tmp_path / "upload.tar")
    with tarfile.open(tmp_path / "upload.tar") as archive:
        assert [one.name for one in archive if one.isfile()] == ["./batch.json"]
    directories = JobDirectories(tmp_path / "state/jobs", UploadStore(tmp_path / "state/uploads"))
    carried = directories.unpack(directories.pack(local).digest, "job.1")
    assert [path.name for path in carried.rglob("*") if path.is_file()] == ["batch.json"]


def test_only_changes_are_downloaded_and_local_edits_survive(store, tmp_path):
    (local := tmp_path / "local").mkdir()
    for name in ("same", "changed", "both"):
        (local / name).write_text("old")
    pack(local, tmp_path / "upload.tar")
    directory_id = store.create("alice", tmp_path / "upload.tar")
    remote = store.path(directory_id)
    (remote / "sub").mkdir()
    for name in ("changed", "both", "sub/new"):
        (remote / name).write_text("remote")
    (local / "both").write_text("local")

    warnings, is_complete = download(store, directory_id, local, tmp_path)
    files = {str(p.relative_to(local)): p.read_text() for p in local.rglob("*") if p.is_file()}
    assert files == {
        "same": "old",
        "changed": "remote",
        "both": "local",
        "both.job": "remote",
        "sub/new": "remote",
    }
    assert is_complete
    assert "both.job" in warnings[0]
    with tarfile.open(tmp_path / "results.tar") as results:
        assert "./same" not in results.getnames()


def test_files_missing_from_another_directory_were_not_deleted(store, tmp_path):
    (local := tmp_path / "local/sub").mkdir(parents=True)
    (local / "file").write_text("old")
    pack(local.parent, tmp_path / "upload.tar")
    directory_id = store.create("alice", tmp_path / "upload.tar")
    (store.path(directory_id) / "sub/file").write_text("remote")
    assert download(store, directory_id, tmp_path / "other", tmp_path) == ([], True)
    assert (tmp_path / "other/sub/file").read_text() == "remote"


def test_secrets_and_host_specific_files_are_not_uploaded(store, tmp_path):
    local = tmp_path / "local"
    for name in (".env", ".env.local", ".git/config", "venv/pyvenv.cfg", "agent.py"):
        (local / name).parent.mkdir(parents=True, exist_ok=True)
        (local / name).touch()
    (local / "outside").symlink_to(tmp_path)
    (local / "inside").symlink_to("agent.py")
    warnings = " ".join(pack(local, tmp_path / "upload.tar"))
    remote = store.path(store.create("alice", tmp_path / "upload.tar"))
    assert sorted(os.listdir(remote)) == ["agent.py", "inside"]
    assert all(f"'{name}'" in warnings for name in (".env", ".git", "venv", "outside"))


def test_home_directory_is_not_uploaded(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    with pytest.raises(ConfigError, match="contains your home directory"):
        pack(tmp_path, tmp_path / "upload.tar")


def test_refused_bytecode_is_not_a_missing_result(tmp_path):
    archive = write_tar(tmp_path / "results.tar", entry(".venv/lib/__pycache__/m.pyc", b"x"))
    assert write_results(archive, b"{}", tmp_path / "local", "job") == ([], True)
    assert not os.listdir(tmp_path / "local")


def test_results_cannot_write_outside_the_directory_or_into_git(tmp_path):
    hostile = [entry(name, b"x") for name in ("../escaped", ".git/hooks/pre-commit", "kept")]
    archive = write_tar(tmp_path / "results.tar", *hostile)
    _, is_complete = write_results(archive, b"{}", tmp_path / "local", "job")
    assert (os.listdir(tmp_path / "local"), is_complete) == (["kept"], False)
    assert not (tmp_path / "escaped").exists()


@pytest.mark.parametrize(
    "member",
    [
        entry("../escaped"),
        entry("/absolute"),
        entry(".env", type=tarfile.SYMTYPE, linkname="/absolute"),
        entry("a/link", type=tarfile.SYMTYPE, linkname="../../outside"),
        entry("hard", type=tarfile.LNKTYPE, linkname="first"),
        entry("fifo", type=tarfile.FIFOTYPE),
        entry("device", type=tarfile.CHRTYPE),
        entry("sparse", pax_headers={"GNU.sparse.map": "0,0", "GNU.sparse.size": str(1 << 40)}),
        entry("resized", pax_headers={"size": str(1 << 40)}),
        entry("comment", pax_headers={"comment": "x" * 100_000}),
        entry("time", pax_headers={"mtime": "nan"}),
        entry("a/" * 300 + "deep"),
        entry("first/below-a-file"),
    ],
    ids=lambda member: member[0].name[:12],
)
def test_unsafe_archive_is_rejected_and_leaves_nothing(store, tmp_path, member):
    archive = write_tar(tmp_path / "upload.tar", entry("first", b"x"), member)
    with pytest.raises(UploadError, match="cannot extract the archive"):
        store.create("alice", archive)
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["upload.tar", "workdirs"]


def test_corrupted_archives_are_extracted_or_rejected(store, tmp_path):
    link = entry("link", type=tarfile.SYMTYPE, linkname="d/" + "n" * 120)
    entries = (entry("d", type=tarfile.DIRTYPE), entry("d/" + "n" * 120, b"data", mtime=1.5), link)
    valid = write_tar(tmp_path / "upload.tar", *entries).read_bytes().rstrip(b"\0") + bytes(2_048)
    random = Random(31)
    for _ in range(300):
        data = bytearray(valid)
        start = 512 * random.randrange(len(data) // 512 - 4)
        for _ in range(random.randint(1, 3)):
            offset = random.choice([random.randrange(40), random.randrange(100, 160)])
            data[start + offset] = random.choice(b"\0\xff\x80/.-0179gxLKS")
        if data[start + 257 : start + 262] == b"ustar":  # Repair the checksum of a header.
            data[start + 148 : start + 156] = b" " * 8
            data[start + 148 : start + 155] = b"%06o\0" % sum(data[start : start + 512])
        (tmp_path / "upload.tar").write_bytes(data[: random.choice([None, None, start + 600])])
        try:
            store.remove(store.create("alice", tmp_path / "upload.tar"))
        except UploadError:
            continue
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["upload.tar", "workdirs"]


def test_implicit_directories_count_towards_the_size_limit(store, tmp_path, monkeypatch):
    monkeypatch.setattr(work_directories, "DIRECTORY_BYTES_MAX", 1 << 20)
    archive = write_tar(tmp_path / "upload.tar", *(entry(f"{n}/" * 200 + "f") for n in "ab"))
    with pytest.raises(UploadError, match="needs more than 1 MiB"):
        store.create("alice", archive)


def test_quota_is_per_owner_and_includes_results(store, monkeypatch):
    monkeypatch.setattr(work_directories, "QUOTA_BYTES", 3 << 20)
    first = store.create("alice", None)
    (store.path(first) / "result").write_bytes(bytes(2 << 20))
    with pytest.raises(UploadError, match="quota exceeded"):
        store.create("alice", None)
    store.create("bob", None)
    store.remove(first)
    store.create("alice", None)


def test_unchanged_directories_are_measured_once(store, monkeypatch):
    measured, measure = [], work_directories.measure
    monkeypatch.setattr(work_directories, "measure", lambda p: measured.append(p) or measure(p))
    created = [store.path(store.create("alice", None)).parent for _ in range(5)]
    assert measured == created[:-1]


def test_open_download_counts_against_the_quota(store, monkeypatch):
    monkeypatch.setattr(work_directories, "QUOTA_BYTES", 3 << 20)
    first = store.create("alice", None)
    (store.path(first) / "result").write_bytes(b"x" * (2 << 20))
    with store.archive_changes(first):
        store.remove(first)
        with pytest.raises(UploadError, match="quota exceeded"):
            store.create("alice", None)
    store.create("alice", None)


def test_directory_expires_a_day_after_its_last_use(store):
    used, unused, recent = (store.create("alice", None) for _ in range(3))
    for directory_id in (used, unused):
        os.utime(store.path(directory_id).parent, (0, time.time() - RETENTION_S - 1))
    store.sweep({used})
    store.sweep(set())
    assert [store.path(one).exists() for one in (used, unused, recent)] == [True, False, True]
    with pytest.raises(NodeError, match="no longer exists"):
        store.archive_changes(unused)


def test_retried_submission_leaves_one_directory(tmp_path):
    accepted = []

    async def request(operation, _kind):
        if isinstance(operation, messages.GetProcess):
            return messages.ProcessList(accepted)
        if not accepted:  # The engine recognises the idempotency key of a retry.
            accepted.extend(operation.processes)
        return messages.SubmitResult(["job"])

    uploads = SimpleNamespace(clock=SYSTEM_CLOCK, directory=tmp_path / "uploads")
    service = WorkDirectoryService(SimpleNamespace(request=request), uploads)
    process = ProcessConfig(name="job", account="a", funds_uj=1, vm=True, is_tenant=True)
    for _ in range(2):
        asyncio.run(service.submit(Submission(id="key"), messages.Submit("key", (process,))))
    assert [path.name for path in (tmp_path / "workdirs").iterdir()] == [accepted[0].directory_id]


def test_download_applies_the_exclusions_of_the_job(store, tmp_path):
    local = write_tree(tmp_path / "local", {".maxwellignore": "*.log"})
    directory_id = store.create("alice", None, ("!keep.log", "*.key"))
    write_tree(store.path(directory_id), {"keep.log": "job"})
    assert download(store, directory_id, local, tmp_path) == ([], True)
    write_tree(store.path(directory_id), {"a.key": "job"})
    download(store, directory_id, local, tmp_path)
    assert read_tree(local).keys() == {".maxwellignore", "keep.log"}


def test_download_that_omits_a_result_is_incomplete(store, tmp_path):
    directory_id = store.create("alice", None)
    write_tree(store.path(directory_id), {"a.log": "job"})
    local = write_tree(tmp_path / "local", {".maxwellignore": "*.log"})
    (warning,), is_complete = download(store, directory_id, local, tmp_path)
    assert ".maxwellignore" in warning
    assert not is_complete


def test_repeated_download_completes_only_its_own_repository(store, tmp_path):
    local, directory_id = tmp_path / "local", store.create("alice", None)
    shell(store.path(directory_id), f"git init -q r; cd r; {COMMIT}")
    for damage in (":", "rm -r r/.git/refs r/.git/config", ":"):
        assert download(store, directory_id, local, tmp_path)[1]
        shell(local, damage)
    assert shell(local / "r", "git log --format=%s; git tag mine") == "first\n"
    assert not download(store, directory_id, local, tmp_path)[1]
    assert not list(local.rglob("*.job"))


@pytest.mark.parametrize(("pattern", "sent"), [("*.log", None), (".*", [".*"])])
def test_ignore_file_becomes_an_option_only_if_it_is_not_uploaded(tmp_path, pattern, sent):
    local = write_tree(tmp_path / "local", {".maxwellignore": pattern})
    with (tmp_path / "upload.tar").open("wb") as out:
        work, _, _ = pack_directory(Submission(process={"vm": True}, folder=str(local)), out)
    assert work.process.get("exclude") == sent


def restart(tmp_path, *, is_orderly):
    """Ends a boot of the node and of its machine, and starts the next ones."""
    detector = PowerFailureDetector(tmp_path, "first")
    detector.begin()
    detector.is_shutting_down = is_orderly
    detector.close()
    PowerFailureDetector(tmp_path, "second").begin()


@pytest.mark.parametrize("case", ["reboot", "power failure", "empty manifest", "older client"])
def test_download_keeps_originals_after_a_power_failure(store, tmp_path, monkeypatch, case):
    (local := tmp_path / "local").mkdir()
    (local / "input").write_text("original")
    pack(local, tmp_path / "upload.tar")
    directory_id = store.create("owner", tmp_path / "upload.tar")
    (store.path(directory_id) / "input").write_text("")
    if case == "empty manifest":
        store.path(directory_id).with_name("manifest.json").write_text("")
    if case == "older client":
        monkeypatch.setattr("maxwell.client.work_directory.DAMAGED", "/unknown")
    restart(tmp_path, is_orderly=case == "reboot")
    warnings, is_complete = download(store, directory_id, local, tmp_path)
    expected = {"input": ""} if case == "reboot" else {"input": "original", "input.job": ""}
    assert {path.name: path.read_text() for path in local.iterdir()} == expected
    assert is_complete
    assert ("may be incomplete" in str(warnings)) == (case in ("power failure", "empty manifest"))


def test_directories_are_flushed_only_at_shutdown(store, tmp_path, monkeypatch):
    calls = []
    libc = SimpleNamespace(syncfs=lambda _: calls.append(list(tmp_path.glob("unflushed*"))) or 0)
    monkeypatch.setattr("maxwell.util.syscalls._libc", lambda: libc)
    restart(tmp_path, is_orderly=True)
    for _ in range(2):
        store.create("owner", write_tar(tmp_path / "upload.tar", entry("input", b"original")))
    assert not calls
    restart(tmp_path, is_orderly=True)
    assert calls == [[tmp_path / "unflushed-first"]]
