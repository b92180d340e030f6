"""An unexpected error during admission rejects one submission and nothing else."""

import select
from types import SimpleNamespace

import pytest

from maxwell.daemon.services.compile_queue import CompileQueue


class Panic(BaseException):
    """Like PyO3's `PanicException`, this is not an `Exception`."""


@pytest.mark.parametrize(
    ("target", "error"), [("resolve_module", RuntimeError), ("prepare", Panic)]
)
def test_unexpected_error_rejects_the_submission(tmp_path, monkeypatch, target, error):
    def fail(*_):
        raise error("injected \udcff")

    if target != "prepare":
        monkeypatch.setattr(f"maxwell.daemon.services.compile_queue.{target}", fail)
    process = SimpleNamespace(name="one", module="samples:hello.wasm", command=())
    with CompileQueue(tmp_path, fail) as admitting:
        result = admitting.submit(1, [process], tmp_path)
        if result is None:
            select.select([admitting], [], [], 60)
            (result,) = admitting.take_results()
    assert b"injected" in result.error.message.encode()
