"""An unexpected error or a slow step during admission affects only its own submission."""

import threading
from types import SimpleNamespace

import pytest

from maxwell.node.host import DaemonHost
from maxwell.node.services.compile_queue import CompileQueue
from maxwell.util.fdio import wait_readable
from support.program import await_true


class Panic(BaseException):
    """Like PyO3's `PanicException`, this is not an `Exception`."""


@pytest.mark.parametrize(
    ("target", "error"), [("resolve_module", RuntimeError), ("prepare", Panic)]
)
def test_unexpected_error_rejects_the_submission(tmp_path, monkeypatch, target, error):
    def fail(*_):
        raise error("injected \udcff")

    if target != "prepare":
        monkeypatch.setattr(f"maxwell.node.services.compile_queue.{target}", fail)
    process = SimpleNamespace(name="one", module="samples:hello.wasm", command=(), vm=False)
    with CompileQueue(tmp_path, fail, DaemonHost().compile_threads()) as admitting:
        result = admitting.submit(1, [process], tmp_path)
        if result is None:
            wait_readable(admitting, timeout_s=60)
            (result,) = admitting.take_results()
    assert b"injected" in result.error.message.encode()


def test_slow_vm_preparation_delays_no_other_submission(tmp_path):
    image_built = threading.Event()

    def prepare(processes, _directory):
        if processes[0].name == "slow":
            image_built.wait()
        return {}

    def process(name, **keys):
        return SimpleNamespace(**{"name": name, "module": "", "vm": False} | keys)

    with CompileQueue(tmp_path, prepare, DaemonHost().compile_threads()) as queue:
        for number in range(4):
            assert queue.submit(number, [process("slow", vm=True)], tmp_path) is None
        queue.submit(10, [process("cached", vm=True)], tmp_path)
        queue.submit(11, [process("module", module="samples:hello.wasm")], tmp_path)
        results = []
        await_true("both finish", lambda: results.extend(queue.take_results()) or results[1:])
        image_built.set()
    assert {result.number for result in results} == {10, 11}
