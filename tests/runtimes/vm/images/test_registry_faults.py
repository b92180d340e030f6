"""A pull ends stalls and retries temporary failures, and lets other pulls pass meanwhile."""

import os
import queue
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm.images import download, pulls
from maxwell.runtimes.vm.images import registry as retries
from maxwell.runtimes.vm.images.importer import import_image
from maxwell.runtimes.vm.images.pulls import obtain_image
from maxwell.runtimes.vm.images.staging import Notice, no_progress, taking_turn
from support.program import HANG_S, await_true
from support.runtimes.vm.images.fake_registry import BLOB, digest_of, registry
from support.runtimes.vm.images.samples import debris

__all__ = ["registry"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("store")]
LAYER = digest_of(BLOB)
TRIES = 4


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    monkeypatch.setattr(retries, "RETRY_DELAYS_S", (0,) * len(retries.RETRY_DELAYS_S))


def status(code):
    return lambda handler, _body: handler.begin(code, 0)


def close(_handler, _body):
    """Closes the connection without an answer."""


def reset(handler, _body):
    handler.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    os.close(handler.connection.detach())


def cut(handler, body):
    handler.begin(200, len(body))
    handler.wfile.write(body[: len(body) // 2])


def hang(handler, _body):
    handler.rfile.read()


def stall(handler, body):
    cut(handler, body)
    hang(handler, body)


def obtain(reference, progress=no_progress):
    image, hold = obtain_image(reference, progress)
    hold.close()
    return image


def warnings_in(steps):
    return {step.warning for step in steps if isinstance(step, Notice)}


@pytest.mark.parametrize("name", ["a", LAYER], ids=["manifest", "layer"])
def test_temporary_failures_are_retried(registry, name):
    for faults in ([status(500), status(502), status(503)], [close, reset, cut]):
        reference = registry.publish("a")
        registry.faults[name] = faults
        assert import_image(reference).env == {"TAG": "a"}
        assert faults == []
        (retries._cache_directory() / LAYER.removeprefix("sha256:")).unlink()


@pytest.mark.parametrize("name", ["", "a", LAYER], ids=["ping", "manifest", "layer"])
def test_lasting_outage_ends_with_a_hint_about_the_registry(registry, store, name):
    registry.faults = {key: [status(503)] * 10 for key in (name, "_ping")}
    with pytest.raises(VmError, match=rf"(?s)in {TRIES} tries.*503") as error:
        obtain(registry.publish("a"))
    assert registry.requests[name] == TRIES
    assert "try again later" in error.value.hint
    assert "login" not in error.value.hint
    assert debris(store) == []


@pytest.mark.parametrize("code", [401, 403, 404])
def test_refusal_is_not_retried(registry, code):
    registry.faults["503"] = [status(code)] * 10
    with pytest.raises(VmError) as error:
        obtain(registry.publish("503"))
    assert registry.requests["503"] == 1
    assert "check the name" in error.value.hint


@pytest.mark.parametrize(("name", "fault"), [("a", hang), (LAYER, stall)], ids=["head", "body"])
def test_stalled_download_is_ended_and_repeated(registry, monkeypatch, name, fault):
    def impatient(handler, body):
        with monkeypatch.context() as patch:
            patch.setattr(download, "SILENCE_S_MAX", 1)
            fault(handler, body)

    registry.faults[name] = [impatient]
    assert obtain(registry.publish("a")).env == {"TAG": "a"}
    assert registry.requests[name] == 2


def test_lasting_stall_fails_the_pull(registry, monkeypatch, store):
    monkeypatch.setattr(download, "SILENCE_S_MAX", 1)
    registry.faults["a"] = [hang] * 10
    with pytest.raises(VmError, match=f"in {TRIES} tries: the registry sent nothing for 1 s"):
        obtain(registry.publish("a"))
    assert debris(store) == []


def test_slow_download_is_not_ended(registry, monkeypatch, store):
    """Each second of the pull's watch brings one byte, for longer than the longest silence."""
    transfers = queue.SimpleQueue()
    is_done = threading.Event()
    sent = len(BLOB) - 4

    def has_arrived():
        return [path.stat().st_size for path in store.glob("staging/*/*/oci-put-*")] == [sent]

    def trickle(handler, body):
        handler.begin(200, len(body))
        handler.wfile.write(body[:sent])
        await_true("skopeo has written the first part", has_arrived)
        monkeypatch.setattr(download, "SILENCE_S_MAX", 2)
        transfers.put(handler.wfile)
        is_done.wait(HANG_S)

    def progress(_step):
        nonlocal sent
        if transfers.empty():
            return
        output = transfers.get()
        sent += 1
        output.write(BLOB[sent - 1 : sent])
        if sent < len(BLOB):
            await_true("skopeo has written the byte", has_arrived)
            transfers.put(output)
        else:
            monkeypatch.setattr(download, "SILENCE_S_MAX", HANG_S)
            is_done.set()

    registry.faults[LAYER] = [trickle]
    assert obtain(registry.publish("a"), progress).env == {"TAG": "a"}
    assert (sent, registry.requests[LAYER]) == (len(BLOB), 1)


@pytest.mark.parametrize("other", ["a", "b"], ids=["same image", "other image"])
def test_stalled_download_warns_lets_others_pass_and_may_recover(registry, monkeypatch, other):
    may_continue = threading.Event()

    def pause(handler, body):
        cut(handler, body)
        may_continue.wait(HANG_S)
        handler.wfile.write(body[len(body) // 2 :])

    monkeypatch.setattr(download, "STALL_S", 1)
    monkeypatch.setattr(download, "SILENCE_S_MAX", 2 * HANG_S)
    registry.faults[LAYER] = [pause]
    steps = []
    with ThreadPoolExecutor() as pool:
        stalled = pool.submit(obtain, registry.publish("a"), steps.append)
        await_true("the layer is requested", lambda: not registry.faults[LAYER])
        assert obtain(registry.publish(other)).env == {"TAG": other}
        assert not stalled.done()
        may_continue.set()
        assert stalled.result().env == {"TAG": "a"}
    (warning,) = warnings_in(steps)
    assert f"127.0.0.1:{registry.server_port} stalled" in warning
    assert registry.requests[LAYER] == 2


def test_others_pass_while_a_pull_waits_to_retry(registry, monkeypatch):
    def progress(step):
        if isinstance(step, Notice):
            assert obtain(registry.publish("b"), refuse_to_wait).env == {"TAG": "b"}
            raise KeyboardInterrupt

    def refuse_to_wait(step):
        assert not step.startswith("waiting")

    monkeypatch.setattr(retries, "RETRY_DELAYS_S", (1,))
    registry.faults["a"] = [status(503)]
    with pytest.raises(KeyboardInterrupt):
        obtain(registry.publish("a"), progress)


def test_pull_that_let_others_pass_unpacks_in_its_turn(registry):
    def progress(step):
        if step.startswith("unpacking"):
            with taking_turn(f"pull-127.0.0.1:{registry.server_port}", found_taken):
                pytest.fail("the turn was free")

    def found_taken():
        raise EOFError

    registry.faults["a"] = [status(503)]
    with pytest.raises(EOFError):
        obtain(registry.publish("a"), progress)


def test_long_wait_for_a_turn_is_a_warning(registry, monkeypatch):
    def progress(step):
        raise EOFError(step.warning)

    monkeypatch.setattr(pulls, "LONG_PULL_S", 0)
    host = f"127.0.0.1:{registry.server_port}"
    with taking_turn(f"pull-{host}", pytest.fail), pytest.raises(EOFError, match=f"from {host}"):
        obtain(registry.publish("a"), progress)
