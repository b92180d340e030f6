"""VMs without `--carry`: which ones are pinned, and which files travel with the others."""

from __future__ import annotations

import asyncio
import json
import tarfile
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from maxwell.client.submission import submission
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import JobRow, NodeRow, VmJob
from maxwell.cluster.http.forwarding import HomeForwarder
from maxwell.cluster.http.submit import SubmissionRouter
from maxwell.cluster.jobs import workdir_transfer
from maxwell.cluster.jobs.env_encryption import EnvEncryption
from maxwell.cluster.jobs.vms.portability import PINNED_WARNING
from maxwell.errors import ConfigError
from maxwell.runtimes.command.confine.env_secret_masking import mask
from maxwell.util.clock import SYSTEM_CLOCK
from support.cluster.carried_job import Job, sh

KEY = "sk-0123456789abcdefghij"


class Router(SubmissionRouter):
    """Returns a job's row, or a pinned process's warnings, instead of starting it."""

    def __init__(self, job: Job) -> None:
        async def returning(value):
            return value

        self.reconciler = Reconciler("a", "id", rng=Random(0))
        node = NodeRow(name="a", id="id", epoch=1, cells=1, schema_max=9, runs_vms=True)
        self.reconciler.metrics = self.reconciler.nodes["a"] = node
        self._engine = self._locator = None
        self._uploads = job.uploads
        self._member = SimpleNamespace(
            clock=SYSTEM_CLOCK,
            name="a",
            jobs={},
            relay=SimpleNamespace(payload_bytes_max=1 << 20),
            reconciler=self.reconciler,
            directories=job.directories,
            env=EnvEncryption(self.reconciler, ""),
            files=SimpleNamespace(replicate=returning),
            rewards=SimpleNamespace(streams_of=lambda names: returning(None if names else ())),
            billing=SimpleNamespace(
                has_daily_limit=lambda account: returning(False),
                check_account=returning,
                share_credits=lambda job: returning(job.funds_uj),
                balance=lambda _: returning(150_000_000),
            ),
        )

    async def _submit_pinned(self, submission, batch_template=None, *, warnings=()):
        assert not submission.carry
        return warnings

    async def _start(self, job, submission, directory):
        return job.row


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "vm"))
    return Job(tmp_path)


def submit(job, router=None, **terms):
    work = submission(["true"], {"vm": True, "cwd": job.home, "funds": "100 J", **terms})
    return asyncio.run((router or Router(job)).submit(work))


def test_plain_vm_becomes_a_cluster_job(job):
    row = submit(job, allow_hosts=["example.org"], env={"MODE": "fast"})
    assert (row.folder_at, row.vm.is_implicit) == (str(job.home), True)


@pytest.mark.parametrize(
    ("terms", "reason"),
    [
        ({"dirs": ["{outside}:/data"]}, "--dir"),
        ({"stdin": -1}, "standard input"),
        ({"env": {"OPENAI_API_KEY": KEY}}, "provider settings"),
        ({"model_servers": ["127.0.0.1:11434"]}, "--model-server"),
        ({"allow_hosts": ["localhost:8080"]}, "loopback"),
        ({"count": 2}, "batch"),
        ({"restart": "always"}, "restarts forever"),
        ({"on_broke": "pause"}, "--on-exhausted pause"),
        ({"restart": "lost"}, "cannot reserve --funds"),
        ({"rewards": ["primes"]}, "reward"),
        ({"env": {f"V{n}": "x" * 60_000 for n in range(5)}}, "exceed 256 KiB"),
    ],
)
def test_vm_is_pinned_with_a_reason(job, terms, reason):
    if "dirs" in terms:
        terms = {"dirs": [terms["dirs"][0].format(outside=job.outside)]}
    (warning,) = submit(job, **terms)
    assert warning.startswith(PINNED_WARNING)
    assert reason in warning


def test_vm_is_pinned_if_no_node_accepts_jobs(job):
    router = Router(job)
    router.reconciler.leases.is_draining = True
    assert "no node can accept it" in submit(job, router)[0]


def test_size_limit_pins_a_plain_vm_and_rejects_carry(job, monkeypatch):
    monkeypatch.setattr(workdir_transfer, "FILE_BYTES_MAX", 50_000)
    sh(job.home, "mkdir .git; head -c 100000 /dev/zero > .git/pack")
    assert isinstance(submit(job), JobRow)
    sh(job.home, "mv .git/pack .")
    assert "limit" in submit(job)[0]
    with pytest.raises(ConfigError) as raised:
        submit(job, carry=True)
    assert raised.value.code == "MX2022"


def test_vm_starts_at_home_and_moves_only_to_nodes_with_its_providers(job):
    router = Router(job)
    reconciler = router.reconciler
    peer = replace(reconciler.metrics, name="b", cells=8, headroom_mw=100_000)
    home = replace(reconciler.metrics, price_ppm=9_000_000, providers=("openai",))
    reconciler.metrics = reconciler.nodes["a"] = home
    row = submit(job, router)
    reconciler.on_node_update(replace(peer, providers=("openai",)), 1, 0)
    assert reconciler.pick_node(row) == "a"
    reconciler.leases.is_draining = True
    assert reconciler.pick_node(row) == "b"
    reconciler.on_node_update(peer, 2, 0)
    assert reconciler.pick_node(row) == ""


def test_archive_has_only_what_a_vm_receives(job):
    settings = f"OPENAI_API_KEY={KEY}\nHEADER='Bearer {KEY}'\nMODE=fast\n"
    for name in (".env", "keys"):
        (job.home / name).write_text(settings)
    sh(job.home, "mkdir -p .git sub/.git env; touch .git/a env/pyvenv.cfg sub/file; mkfifo fifo")
    row = submit(job, masked_files=[str(job.home / "keys")])
    assert '"masked_files":["keys"]' in row.work
    path = job.uploads.link_as(row.folder, "")
    assert KEY.encode() not in path.read_bytes()
    with tarfile.open(path) as archive:
        assert archive.getnames() == ["./.env", "./keys", "./sub", "./sub/file"]
        sent = archive.extractfile("./.env").read()
    gateway = {"OPENAI_API_KEY": "sk-maxwell-key"}
    assert mask(sent, gateway) == mask(settings.encode(), gateway)


def run(job: Job, setup: str, script: str, meanwhile: str = ":", **fields) -> list[str]:
    """Runs `script` in a copy of a VM's directory, and writes the results back."""
    sh(job.home, setup)
    row = submit(job)
    sh(job.directories.unpack(row.sent, "j.1"), script)
    sh(job.home, meanwhile)
    digest = job.directories.save("j.1", row.sent).digest
    vm: VmJob = replace(row.vm, **fields)
    delivery = job.directories.write_back(digest, row.sent, job.home, "j", vm)
    assert not delivery.error, "protected paths and conflicts do not fail a job"
    return delivery.warnings


def names(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def test_deletions_and_symlinks_are_written_back(job):
    setup = f"mkdir a b; touch a/old b/edited; echo OPENAI_API_KEY={KEY} > .env"
    warnings = run(job, setup, "rm -r a b .env; ln -s /usr/bin link", "echo new > b/edited")
    assert warnings == [
        "not deleted (also changed locally or by another job): 'b/edited', '.env'",
        "not deleted (contains files that the job does not have): 'b'",
    ]
    assert names(job.home) == [".env", "b", "b/edited", "link"]
    assert (job.home / "link").readlink() == Path("/usr/bin")


def test_nothing_is_deleted_if_results_are_incomplete(job):
    run(job, "touch kept", "rm kept", has_unsaved_files=True)
    assert names(job.home) == ["kept"]


def test_results_never_replace_environments_or_keys(job):
    setup = f"mkdir env; touch env/pyvenv.cfg; echo OPENAI_API_KEY={KEY} > .env"
    warnings = run(job, setup, "mkdir env; touch env/evil.pth; echo > .env")
    assert "the path is protected" in "".join(warnings)
    assert names(job.home / "env") == ["pyvenv.cfg"]
    assert KEY in (job.home / ".env").read_text()


def test_ignore_file_is_forwarded_with_the_directory(job):
    (job.home / ".maxwellignore").write_text("data")
    sent, router = {}, Router(job)
    proxy = SimpleNamespace(to=lambda _node, **request: sent.update(request))
    handlers = SimpleNamespace(
        router=router, tasks=None, retry_submission=None, batch_copy=None, private_terms=None
    )
    forwarder = HomeForwarder(router._member, handlers, None, proxy, job.uploads, locator=None)
    work = submission(["true"], {"cwd": job.home, "carry": True})
    asyncio.run(forwarder._forward(work, "lab", "b"))
    assert json.loads(sent["body"])["directory"]["patterns"] == ["data"]


def test_ignore_file_adds_no_option_to_a_carried_module(job):
    (job.home / ".maxwellignore").write_text("data")
    (job.home / "m.wat").write_text('(module (func (export "_start")))')
    work = replace(submission(job.home / "m.wat", {}), carry=True, folder=str(job.home))
    assert "exclude" not in json.loads(asyncio.run(Router(job).submit(work)).work)["process"]
