"""Tests that msgspec decoders are initialised before worker threads use them.

msgspec 0.22 inspects a struct's fields on first decode and crashes if two threads do so at once. In
a fresh interpreter, decoding the first admission reply must not trigger that step.
"""

from __future__ import annotations

import subprocess
import sys

CODE = """
import sys
from pathlib import Path
from maxwell.errors import MaxwellError
from maxwell.engine.drivers.wasm import module_compiler

called = []
sys.setprofile(lambda frame, event, arg: called.append(frame.f_code.co_name))
try:
    module_compiler._read_reply("p", Path("m.wasm"), 1, b"{}", b"no")
except MaxwellError:
    pass
sys.setprofile(None)
assert "_read_reply" in called
assert "get_class_annotations" not in called
"""


def test_admission_reply_decoder_is_initialised_at_import() -> None:
    result = subprocess.run(
        [sys.executable, "-c", CODE], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")
