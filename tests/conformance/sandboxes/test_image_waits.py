"""`maxwell run` reports a long wait for images once, however many tasks share it."""

import signal
import sys

import pytest

from support.cli.invocation import here
from support.conformance.image_store import empty_store
from support.program import HANG_S, await_true, started
from support.runtimes.vm.images.fake_registry import registry

__all__ = ["here", "registry"]
BUILD = "import sys; from e2b import Template as T; T.build(T().from_image(sys.argv[1]), 'a')"


@pytest.mark.parametrize(
    "words",
    [
        ("--image={image}", "--", "true"),
        ("--sandboxes", "--", sys.executable, "-c", BUILD, "{image}"),
    ],
    ids=["job", "build"],
)
def test_rate_limit_is_one_warning(vm_environment, registry, here, tmp_path_factory, words):
    env = empty_store(vm_environment, tmp_path_factory.mktemp("vm"))
    env["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("s"))
    registry.refusals |= {tag: ["7200"] for tag in "ab"}
    (here / "tasks.csv").write_text("\n".join(["image", *map(registry.publish, "ab")]))
    output = (here / "stderr").read_text
    with started("run", "--tasks=tasks.csv", *words, cwd=here, env=env) as run:
        await_true("it warns", lambda: "rate limit" in output(), while_runs=run)
        run.send_signal(signal.SIGINT)
        run.wait(HANG_S)
    assert output().count("rate limit") == 1, output()
    assert output().count("waiting for") <= 1, output()
