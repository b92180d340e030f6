"""A real Jupyter kernel compares two models with OpenAI's SDK, and its successor resumes the run.

The provider holds its replies to the last task until the first kernel is gone. Its log of calls and
its invoice are the reference for what was paid.
"""

import json
import os
import shutil
import signal
import tempfile
from collections import Counter
from contextlib import ExitStack

import pytest
from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import KernelManager

from support.program import HANG_S, await_true, environment
from support.provider import serving

pytestmark = pytest.mark.slow

TASKS = """id,question,answer
a,<<a>> What is 2 + 2?,four
b,<<b>> What is 2 + 3?,five
c,<<c>> What is 1 + 3? [[hold=1]],four
"""
COMPARE = """\
import maxwell, openai

def ask(row):
    messages = [{"role": "user", "content": row["question"]}]
    reply = openai.OpenAI().chat.completions.create(model=row["model"], messages=messages)
    return reply.choices[0].message.content

maxwell.run_batch(ask, tasks="tasks.csv", judge=lambda row, answer: row["answer"] in answer,
                  vary={"model": ["gpt-4.1", "gpt-4.1-mini"]}, judge_only=["answer"],
                  spend_max="1USD", total_spend_max="5USD", parallel=2, out="sums")
"""
RESUME = "import maxwell; run = maxwell.open_run('sums').resume(); run"
EXPORT = "import pandas; print(pandas.DataFrame(run.rows()).to_json(orient='records'))"


class Notebook:
    """A kernel that has only the mock provider's key."""

    def __init__(self, stack, directory, provider):
        states = tempfile.mkdtemp(dir="/tmp")  # Short enough for a node's socket.
        stack.callback(shutil.rmtree, states, ignore_errors=True)
        kept = ("PATH", "HOME", "LANG", "LC_", "LD_", "SSL_", "PYTHON", "MAXWELL_")
        env = {name: value for name, value in environment().items() if name.startswith(kept)}
        env |= provider.environ("openai")
        env |= {"XDG_STATE_HOME": states, "IPYTHONDIR": str(directory / "ipython")}
        self.manager = KernelManager(kernel_spec_manager=KernelSpecManager(kernel_dirs=[]))
        self.manager.start_kernel(cwd=str(directory), env=env)
        stack.callback(self.manager.shutdown_kernel, now=True)
        self._stack = stack
        self.connect()

    def connect(self):
        self.client = self.manager.client()
        self.client.start_channels()
        self._stack.callback(self.client.stop_channels)
        self.client.wait_for_ready(timeout=HANG_S)

    def start(self, code, until):
        """Starts a cell, which must still be running when the condition is met."""

        def is_met():
            if self.client.shell_channel.msg_ready():
                reply = self.client.get_shell_msg()
                assert reply["msg_type"] != "execute_reply", reply["content"]
            return until()

        self.client.execute(code)
        await_true("the cell's progress", is_met)

    def run(self, code):
        """Returns the contents of a cell's outputs, by type."""
        outputs = {}

        def keep(message):
            outputs.setdefault(message["msg_type"], []).append(message["content"])

        reply = self.client.execute_interactive(code, output_hook=keep, timeout=HANG_S)
        assert reply["content"]["status"] == "ok", outputs
        return outputs


def kill(manager):
    os.kill(manager.provisioner.pid, signal.SIGKILL)
    manager.restart_kernel(now=True)


def kill_group(manager):
    manager.restart_kernel(now=True)


def restart(manager):
    """As the notebook's button does: interrupts the cell, and soon kills the process group."""
    manager.restart_kernel()


@pytest.mark.parametrize("end", [kill, kill_group, restart])
def test_next_kernel_pays_for_no_finished_attempt(tmp_path, end):
    assert len(COMPARE.splitlines()) == 10
    (tmp_path / "tasks.csv").write_text(TASKS)
    with ExitStack() as stack:
        provider = stack.enter_context(serving())
        notebook = Notebook(stack, tmp_path, provider)
        notebook.start(COMPARE, until=lambda: len(provider.invoice.lines) == 6)
        notebook.client.stop_channels()  # The next client has the same identity.
        end(notebook.manager)
        notebook.connect()
        provider.release.set()
        outputs = notebook.run(RESUME)
        rows = json.loads("".join(part["text"] for part in notebook.run(EXPORT)["stream"]))

    # The interrupted attempts at `c` reuse their replies.
    assert Counter(call.marker for call in provider.traffic.log) == {"a": 2, "b": 2, "c": 2}
    assert sum(row["cost_microusd"] for row in rows) == provider.invoice.total_microusd
    assert {(row["id"], row["model"], row["score"]) for row in rows} == {
        (task, model, "unsolved" if task == "b" else "solved")
        for task in "abc"
        for model in ("gpt-4.1", "gpt-4.1-mini")
    }
    assert {row["job_output"] for row in rows} == {"Two plus two is four.\n"}
    (progress,) = outputs["display_data"]
    assert "of 6 done" in progress["data"]["text/plain"]
    page = outputs["execute_result"][0]["data"]["text/html"]
    assert "compared on 3 tasks" in page
    assert "gpt-4.1-mini" in page
