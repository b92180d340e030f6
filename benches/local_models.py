"""Measures the solved tasks and joules of real local models, alone and in an escalation.

Each model runs in its own Ollama server, which `--model-server` meters. The joules are modelled
from CPU time, and the bill is compared with the kernel's account of the servers.

QUESTIONS is a file of WebQuestions (Berant et al., 2013, CC BY 4.0), such as `main/test.json` in
brmson/dataset-factoid-webquestions. List the models from the smallest to the largest.
`tests/support/frameworks/prepare_model.py` makes their files.

The models have 8-bit weights and one thread each, and four tasks run at once. A task is one `curl`
request for at most 8 tokens at temperature 0. The judge accepts a reply that contains a listed
answer as whole words. The questions, prompt and judge were fixed before any score was seen. The
joules include clients, judges and rent, but not loading the models or Maxwell's own processes.

The manual's figures use the first 200 questions at commit 6688908, and HuggingFaceTB's
SmolLM2-135M-Instruct and SmolLM2-360M-Instruct. Install `ollama` and `curl`, and make each model's
file with `build/frameworks/venv/bin/python tests/support/frameworks/prepare_model.py FILE MODEL`.

`python benches/local_models.py QUESTIONS MODEL.gguf MODEL.gguf… [OPTION…]`
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from harness import REPOSITORY, emit, emit_machine, note
from maxwell.units import NS_PER_S

sys.path.append(str(REPOSITORY / "tests"))
from support.model_server import model_server, tree_cpu_ns

if TYPE_CHECKING:
    from collections.abc import Generator

PROMPT: Final = """\
Q: what is the largest planet?
A: Jupiter
Q: who painted the mona lisa?
A: Leonardo da Vinci
Q: {question}
A:"""
AGENT: Final = r"""
set -o pipefail
url=${1^^}_BASE_URL key=${1^^}_API_KEY
curl -sSf "${!url}/completions" -H "Authorization: Bearer ${!key}" --json '{
  "model": "'"$1"'", "prompt": '"$MAXWELL_TASK_PROMPT"',
  "max_tokens": 8, "temperature": 0, "stop": ["\n"]
}' | sed -nE 's/.*"text": ?"(([^"\\]|\\.)*)".*/\1\n/p' || exit 75
"""
"""Prints the answer of the model in its argument. An error leaves the task unscored."""
JUDGE: Final = 'grep -qiwF -e "$MAXWELL_TASK_ANSWERS"'
MODEL_SETTINGS: Final = """\
TEMPLATE "{{ .Prompt }}"
PARAMETER num_thread 1
PARAMETER num_gpu 0
PARAMETER num_ctx 256
PARAMETER repeat_penalty 1
"""
CORE_POWER_W: Final = 5
BILL_ERROR_PERCENT_MAX: Final = 10
START_TIMEOUT_S: Final = 300


class Question(NamedTuple):
    """A prompt and its accepted answers."""

    prompt: str
    answers: list[str]


class Server(NamedTuple):
    """A running server of one model."""

    model: str
    port: int
    pid: int


def read_questions(path: Path, count: int) -> list[Question]:
    """Returns the first questions of a file."""
    rows = json.loads(path.read_bytes())[:count]
    return [Question(PROMPT.format(question=row["qText"]), row["answers"]) for row in rows]


def is_listening(port: int) -> bool:
    """Returns whether a server accepts connections."""
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def ollama_server(model: Path) -> Generator[Server]:
    """Serves a loaded model under the name of its file."""
    name = re.sub(r"[^a-z0-9]", "_", model.stem.lower())
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    with tempfile.TemporaryDirectory(prefix="bench") as home:
        Path(home, "Modelfile").write_text(f"FROM {model.absolute()}\n{MODEL_SETTINGS}")
        environ = {
            "PATH": os.environ["PATH"],
            "HOME": home,
            "OLLAMA_HOST": f"127.0.0.1:{port}",
            "OLLAMA_NO_CLOUD": "1",
            "OLLAMA_KEEP_ALIVE": "-1",
        }
        argv, quiet = ["ollama", "serve"], subprocess.DEVNULL
        with subprocess.Popen(argv, env=environ, stdout=quiet, stderr=quiet) as process:
            try:
                deadline = time.monotonic() + START_TIMEOUT_S
                while not is_listening(port):
                    if process.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError("`ollama serve` did not start")
                    time.sleep(0.2)
                for command in ("create", "run"):  # Without a prompt, `run` only loads the model.
                    argv = ["ollama", command, name]
                    subprocess.run(
                        argv, env=environ, cwd=home, input=b"", capture_output=True, check=True
                    )
                yield Server(name, port, process.pid)
            finally:
                process.terminate()


def kernel_cpu_ns(pid: int) -> int:
    """Returns the CPU time of a process and its descendants, according to `/proc/PID/stat`."""
    total_ns = tree_cpu_ns(pid)
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        total_ns += sum(kernel_cpu_ns(int(child)) for child in children.read_text().split())
    return total_ns


class Quiz:
    """Runs batches of questions in a directory."""

    def __init__(self, directory: Path, questions: list[Question], servers: list[Server]) -> None:
        self._directory = directory
        self._servers = servers
        self._models = ",".join(server.model for server in servers)
        self._environ = {
            "PATH": os.defpath,
            "HOME": str(directory),
            "MAXWELL_CORE_POWER": f"{CORE_POWER_W}W",
            "MAXWELL_GATEWAY_SERVERS": self._models,
        }
        for model, port, _ in servers:
            self._environ[f"{model.upper()}_BASE_URL"] = f"http://127.0.0.1:{port}/v1"
            self._environ[f"{model.upper()}_API_KEY"] = "fake"
        tasks = [
            {"prompt": json.dumps(prompt), "answers": "\n".join(answers)}
            for prompt, answers in questions
        ]
        (directory / "tasks.json").write_text(json.dumps(tasks))
        (directory / "agent.sh").write_text(AGENT)

    def _maxwell(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "maxwell", *words],
            env=self._environ,
            cwd=self._directory,
            capture_output=True,
            text=True,
            check=False,  # A batch with a wrong answer fails.
        )

    def run(self, option: str) -> list[dict[str, str]]:
        """Runs the models with `--vary` or `--escalate`, checks the bill, and returns the rows."""
        terms = ["--tasks", "tasks.json", "--out", option, f"--{option}", f"model={self._models}"]
        terms += ["--judge", JUDGE, "--judge-only", "answers", "--parallel", "4"]
        for server in self._servers:
            terms += ["--model-server", f"127.0.0.1:{server.port}"]
        start_ns = {server: kernel_cpu_ns(server.pid) for server in self._servers}
        note(self._maxwell("run", *terms, "--", "bash", "agent.sh", "{model}").stderr)
        used_ns = {server: kernel_cpu_ns(server.pid) - ns for server, ns in start_ns.items()}
        note(self._maxwell("why", "--run", option).stdout)
        batch = json.loads(self._maxwell("why", "--run", option, "--json").stdout)["process"]
        billed_uj = {bill["model"]: int(bill["energy_uj"]) for bill in batch["models"]}
        for server, cpu_ns in used_ns.items():
            report_bill(option, server.model, billed_uj[server.model], cpu_ns)
        if unscored := batch["batch"]["scores"].get("unscored", {}).get("count"):
            raise RuntimeError(f"{unscored} tasks were not scored")
        with (self._directory / option / "results.csv").open(encoding="utf-8-sig") as file:
            return list(csv.DictReader(file))


def report_bill(option: str, model: str, billed_uj: int, kernel_ns: int) -> None:
    """Reports how far the calls' bill is from their server's CPU time during the whole batch."""
    billed_s = billed_uj / 1e6 / CORE_POWER_W
    kernel_s = kernel_ns / NS_PER_S
    emit(
        f"local_models.{model}.{option}_bill_error",
        100 * abs(billed_s / kernel_s - 1),
        "%",
        what=f"`{model}` with `--{option}`: difference between the bill and the kernel's account",
        target=BILL_ERROR_PERCENT_MAX,
        more={"billed_s": billed_s, "kernel_s": kernel_s},
    )


def report_score(name: str, label: str, rows: list[dict[str, str]]) -> None:
    """Reports the solved tasks among some rows of `results.csv`, and the energy of all of them."""
    solved = sum(row["outcome"] == "succeeded" for row in rows)
    energy_j = sum(int(row["energy_uj"]) for row in rows) / 1e6
    key = f"local_models.{name}"
    emit(f"{key}.solved", solved, "tasks", what=f"{label}: solved, of {len(rows)}")
    emit(f"{key}.energy", energy_j, "J", what=f"{label}: modelled energy")
    if solved:
        emit(f"{key}.per_solved", energy_j / solved, "J", what=f"{label}: per solved task")


def main() -> None:
    """Runs each model alone, and then their escalation."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("questions", nargs="?", type=Path, metavar="QUESTIONS")
    add("models", nargs="*", type=Path, metavar="MODEL")
    add("--count", type=int, default=200, help="the number of questions")
    add("--only", choices=("vary", "escalate"), help="run only one of the two batches")
    add("--keep", type=Path, help="save the runs in this new directory")
    add("--smoke", action="store_true", help="run briefly with fake models, as a smoke test")
    options = parser.parse_args()
    if not options.smoke and len(options.models) < 2:
        parser.error("give the questions and at least two models")
    emit_machine()
    with ExitStack() as stack:
        if options.keep:
            directory = options.keep.absolute()
            directory.mkdir()
        else:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench")))
        if options.smoke:
            questions = [Question("0.1", ["42"])] * 2
            fakes = {name: stack.enter_context(model_server()) for name in ("small", "large")}
            servers = [Server(name, fake.port, fake.process.pid) for name, fake in fakes.items()]
        else:
            questions = read_questions(options.questions, options.count)
            servers = [stack.enter_context(ollama_server(model)) for model in options.models]
        quiz = Quiz(directory, questions, servers)
        if options.only != "escalate":
            rows = quiz.run("vary")
            for model, _, _ in servers:
                own = [row for row in rows if row["model"] == model]
                report_score(model, f"`{model}` alone", own)
        if options.only != "vary":
            report_score("escalation", "escalation", quiz.run("escalate"))


if __name__ == "__main__":
    main()
