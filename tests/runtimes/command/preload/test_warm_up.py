"""An SDK's deferred work is done in advance, and does not show in a task's own types."""

import os
import subprocess
import sys

import pytest

from support.program import HANG_S

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, typing
from maxwell.runtimes.command.preload.interpreter.warm_up import warm_up
__import__(sys.argv[1])
model = getattr(sys.modules[sys.argv[1]], sys.argv[2])
assert not model.__pydantic_complete__
warm_up(())
assert model.__pydantic_complete__
hint = typing.Optional[typing.List[typing.Literal["audio", "text"]]]
assert "'audio', 'text'" in repr(hint), hint
"""


@pytest.mark.parametrize(
    ("module", "model"),
    [
        ("openai.resources.chat.completions.completions", "ChatCompletion"),
        ("openai.resources.responses.responses", "Response"),
        ("anthropic.resources.messages.messages", "Message"),
    ],
)
def test_schemas_are_built_and_unions_keep_their_order(module, model):
    argv = [sys.executable, "-c", PROGRAM, module, model]
    subprocess.run(argv, env={"PATH": os.defpath}, timeout=HANG_S, check=True)
