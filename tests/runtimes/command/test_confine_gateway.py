"""A sandboxed OpenAI client reaches its provider only through the model gateway."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.runtimes.command.sandbox import Workspace
from support.scripted.constant_usage import ConstantUsage

pytestmark = pytest.mark.slow

CALLS = """
import socket, sys, openai
done = openai.OpenAI().chat.completions.create(
    model="gpt-4o-mini", max_tokens=10, messages=[{"role": "user", "content": "hello"}]
)
print(done.choices[0].message.content)
try:
    socket.create_connection(("127.0.0.1", int(sys.argv[1])), 5)
except ConnectionRefusedError:
    print("no way past")
"""


@pytest.fixture
def workspace(tmp_path: Path, is_forked: bool) -> Workspace:
    (tmp_path / "home" / "work").mkdir(parents=True)
    return Workspace(tmp_path / "home", tmp_path / "home" / "work", is_forked)


@pytest.fixture
def provider() -> Iterator[ConstantUsage]:
    with ConstantUsage() as server:
        yield server


def test_a_confined_program_reaches_its_provider_through_the_gateway(
    workspace: Workspace, provider: ConstantUsage
) -> None:
    port = str(provider.server_address[1])
    args = ("--budget", "10 kJ", "--", sys.executable, "-c", CALLS, port)
    result = workspace.confined(*args, env=provider.environ)
    assert result.returncode == 0, result.stderr
    answer, bypass = result.stdout.splitlines()
    assert answer
    assert bypass == "no way past"
    assert len(provider.seen) == 1


def test_load_dotenv_with_override_still_uses_the_gateway(
    workspace: Workspace, provider: ConstantUsage
) -> None:
    lines = [f"{name}={value}\n" for name, value in provider.environ.items()]
    (workspace.work / ".env").write_text("".join(lines))
    script = "import dotenv; assert dotenv.load_dotenv(override=True)" + CALLS
    port = str(provider.server_address[1])
    args = ("--budget", "10 kJ", "--", sys.executable, "-c", script, port)
    result = workspace.confined(*args, env=provider.environ)
    assert result.returncode == 0, result.stderr
    assert len(provider.seen) == 1
    assert "on 1 model call" in result.stderr
