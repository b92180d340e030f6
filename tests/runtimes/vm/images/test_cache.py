"""The limit on images evicts only what can come back, and waits only when that can help."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from maxwell.errors import VmError
from maxwell.node.e2b.build_clients import ClientState, SandboxActivity, claim_while_idle
from maxwell.runtimes.vm.images import cache
from maxwell.runtimes.vm.images.cache import make_room_for_snapshot, room_for_image, trim_cache
from maxwell.runtimes.vm.images.cache_limit import LIMIT_VARIABLE, limit_bytes
from maxwell.runtimes.vm.images.importer import import_image
from maxwell.runtimes.vm.images.origins import Origin, cache_mark
from maxwell.runtimes.vm.images.pulls import obtain_image
from maxwell.runtimes.vm.images.removal import remove_image
from maxwell.runtimes.vm.images.store import add_image, held, list_images, resolve_image
from maxwell.runtimes.vm.images.usage import claimed, pin_image
from support.runtimes.vm.images.real_registry import registry, skopeo_copy
from support.runtimes.vm.images.samples import docker_archive, image_file
from support.vm_files import write_tree

__all__ = ["registry"]
SIZE = 64 << 10


@pytest.fixture(autouse=True)
def hold_at_most(store, monkeypatch):
    """Sets the limit to a number of images, at first two."""

    def set_count(count):
        monkeypatch.setenv(LIMIT_VARIABLE, f"{int(count * SIZE)}B")

    monkeypatch.setattr(cache, "START_S", 0)
    monkeypatch.setattr(cache, "POLL_S", 0)
    monkeypatch.setattr(cache, "_logged", set())
    set_count(2)
    return set_count


def stored(name, origin=None):
    path = image_file(Path(name), name.encode().ljust(SIZE - 4096))
    return add_image(path, names=[name], origin=origin)


def cached(name, used_s=1):
    image = stored(name, Origin())
    os.utime(cache_mark(image.path), (used_s, used_s))
    return image


def names():
    return {image.label.removesuffix(":latest") for image in list_images()}


def admit(*, is_build=False, on_report=lambda: None):
    """Adds the image `new`, and returns the first word of each report."""
    words = []

    def report(text):
        assert "--image-cache-max" in text.warning
        words.append(text.split()[0])
        on_report()

    with room_for_image(SIZE, report, is_build=is_build):
        cached("new")
    return words


def test_default_is_a_quarter_of_the_file_system(store, monkeypatch):
    stored("a")
    monkeypatch.delenv(LIMIT_VARIABLE)
    assert limit_bytes() == shutil.disk_usage(store).total // 4


def test_least_recently_used_image_goes():
    cached("a", 1)
    cached("b", 2)
    resolve_image("a")
    assert (admit(), names()) == ([], {"a", "new"})


def test_protected_images_stay(hold_at_most, here):
    hold_at_most(0)
    stored("imported")
    stored("imported", Origin())
    import_image(str(cached("adopted").path))
    pin_image(cached("paused").path, here)
    cached("idle")
    with held(cached("running")):
        trim_cache()
    assert names() == {"imported", "adopted", "paused", "running"}


def test_image_waits_for_a_running_task():
    with held(cached("a")), held(cached("b")) as task:
        assert (admit(on_report=task.close), names()) == (["waiting"], {"a", "new"})


def test_clients_image_is_awaited_unless_the_client_is_idle():
    image, activity = cached("a"), SandboxActivity()
    # One letter for each poll: a command is running, a model was called, or nothing happened.
    events, awaited = "cccccc...m....c", []

    async def observe():
        awaited.append(cache.Survey().expects_room(is_build=True))
        if len(awaited) > len(events):
            raise EOFError
        past = events[: len(awaited)]
        with activity.serving("own" if past[-1] == "c" else "other"):
            is_busy = "own" in await activity.observe(0)
        return ClientState(frozenset(["own"]), frozenset([image.digest]), past.count("m"), is_busy)

    with held(image), pytest.raises(EOFError):
        asyncio.run(claim_while_idle(observe))
    assert awaited == [True] * 14 + [False, True]


@pytest.mark.parametrize(("claim", "is_build"), [("build", True), ("stalled", False)])
def test_image_does_not_wait_for_waiters_or_paused_vms(claim, is_build, here):
    pin_image(cached("paused").path, here)
    with held(base := cached("base")), claimed(base.path, claim):
        assert (admit(is_build=is_build), names()) == (["images"], {"paused", "base", "new"})


def test_pull_leaves_room_for_unfinished_builds():
    with held(base := cached("base")) as build:
        build.enter_context(claimed(base.path, "build"))
        assert admit(on_report=build.close) == ["waiting"]


def test_image_above_the_limit_is_stored_alone(hold_at_most, caplog):
    hold_at_most(0.5)
    cached("a")
    assert (admit(), names()) == (["images"], {"new"})
    assert "raise the limit" in caplog.text


def test_store_that_was_already_too_large_still_has_a_cache(caplog):
    for name in "xyz":
        stored(name)
    cached("idle")
    with held(cached("a")):
        assert (admit(), names()) == ([], {*"xyz", "a", "new"})
    assert "limits only the cached ones" in caplog.text


def test_steps_downloads_and_boot_snapshots_count(store):
    image = stored("a")
    files = ["layers/operator/a", "layers/downloads/b", f"templates/{image.hex_digest}-1/state"]
    write_tree(store, dict.fromkeys(files, "x" * SIZE))
    assert not make_room_for_snapshot(2 * SIZE)
    assert all((store / name).exists() for name in files)
    assert make_room_for_snapshot(SIZE)
    assert not any((store / name).exists() for name in files)


def test_listing_shows_which_images_are_cached(maxwell):
    stored("a")
    cached("b")
    rows = [line.split() for line in maxwell("image", "ls").out.splitlines()[1:]]
    assert {row[0]: row[-1] for row in rows} == {"a:latest": "no", "b:latest": "yes"}


@pytest.mark.slow
def test_evicted_pull_returns_by_digest_until_it_is_removed(registry, here, hold_at_most):
    name = f"{registry}/task:1"

    def push(version):
        archive = docker_archive(here / "a.tar", [[("a", 0o644, b"a")]], env=[f"V={version}"])
        skopeo_copy("--dest-tls-verify=false", f"docker-archive:{archive}", f"docker://{name}")

    def pull_and_evict():
        image, hold = obtain_image(name, print)
        hold.close()
        trim_cache()
        assert not names()
        return image

    hold_at_most(0)
    push(1)
    first = pull_and_evict()
    push(2)
    assert pull_and_evict().digest == first.digest
    assert resolve_image(first.digest).names == (name,)
    trim_cache()
    assert remove_image(name).untagged == (name,)
    with pytest.raises(VmError, match="no such image"):
        resolve_image(name)
    assert pull_and_evict().env["V"] == "2"
