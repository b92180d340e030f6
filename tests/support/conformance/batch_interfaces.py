"""Runs one batch of the current directory through the CLI, the Python client or plain HTTP.

Each interface takes options by the names of the Python client, and has these methods:

- `start`, `resume` and `retry` begin a run, and `interrupt` stops it.
- `wait` returns the run's exit code.
- `rows` returns the exported table, and `output` that of a task's job so far.
"""

import csv
import os
from pathlib import Path

from maxwell.errors import NodeError
from maxwell.records.grades import task_grade
from support.conformance.deployment import cli, output_of, spawn, terminate
from support.program import HANG_S, assert_no_traceback


def _table(text):
    return list(csv.DictReader(text.splitlines()))


def _flags(options):
    for key, value in options.items():
        flag = "--workdir" if key == "cwd" else f"--{key.replace('_', '-')}"
        if isinstance(value, dict):
            yield from (f"{flag}={name}={text}" for name, text in value.items())
        elif isinstance(value, list):
            yield from (f"{flag}={item}" for item in value)
        else:
            yield flag if value is True else f"{flag}={value}"


class CommandLine:
    """Uses `daemon`, or a private node if that is None. `printed` has the latest run's messages."""

    def __init__(self, name, daemon, *flags):
        self.name, self._daemon, self._flags = name, daemon, flags
        self._selector = ("--node", daemon.state) if daemon else ("--run", "out")
        self._attached = (*self._selector, "--wait") if daemon else self._selector
        self._terminal = Path.cwd().with_name("terminal")
        self._process, self.printed = None, ""

    def start(self, command, **options):
        words = ("submit", *self._attached) if self._daemon else ("run", "--out=out")
        self._spawn(*words, "--name", self.name, *self._flags, *_flags(options), "--", *command)

    def resume(self, **options):
        self._spawn("resume", self.name, *self._attached, *_flags(options))

    def retry(self, **options):
        self._spawn("retry", self.name, *self._attached, *_flags(options))

    def _spawn(self, *words):
        with self._terminal.open("wb") as terminal:
            self._process = spawn(*words, stdout=terminal, stderr=terminal)

    def interrupt(self):
        self._process.terminate()

    def wait(self):
        code = self._process.wait(HANG_S)
        self.printed = self._terminal.read_text()
        print(self.printed)  # noqa: T201 - pytest shows it if the test fails
        assert_no_traceback(self.printed)
        return code

    def rows(self):
        if self._daemon:
            return _table(output_of("report", self.name, "--csv", *self._selector))
        return _table(Path("out/results.csv").read_text())

    def output(self, index):
        return cli("logs", f"{self.name}-{index}", *self._selector).out

    def errors(self, index):
        return cli("logs", f"{self.name}-{index}", *self._selector).err

    def why(self):
        return " ".join(cli("why", self.name, *self._selector).out.decode().split())

    def close(self):
        if self._process is not None:
            terminate(self._process)


class PythonClient:
    def __init__(self, name, node):
        self.name, self._node = name, node

    def start(self, command, **options):
        self._batch = self._node.submit(command, name=self.name, **options)

    def resume(self, **options):
        self._batch.resume(**options)

    def retry(self, **options):
        self._batch.retry(**options)

    def interrupt(self):
        self._batch.kill()

    def wait(self):
        return self._batch.wait().exit_code

    def rows(self):
        floor = self._batch.info().batch.grade_floor
        return [self._row(task, floor) for task in self._batch.tasks(outputs=True)]

    def _row(self, task, grade_floor):
        result = task.result
        grade = None if grade_floor is None else task_grade(result)
        is_first_try = result.score == "solved" and not result.is_solved_by_extra_try
        return {
            "score": result.score,
            "cause": result.cause,
            "extra_tries": str(len(result.extra_tries)),
            "solved_without_extra_tries": str(int(is_first_try)),
            "grade": "" if grade is None else str(grade.value(grade_floor)),
            "job_output": task.outputs.job.strip(),
            "judge_output": task.outputs.judge.strip(),
        }

    def output(self, index):
        job = self._node.process(f"{self.name}-{index}")
        try:
            return b"".join(data for _, data in job.output(follow=False))
        except NodeError:  # It has not started yet.
            return b""

    def close(self):
        self._node.close()


class PlainHttp:
    """Sends the documented JSON with a generic client."""

    def __init__(self, name, client):
        self.name, self._client = name, client
        self._path = f"/v1/processes/{name}"

    def start(self, command, **options):
        process = {"name": self.name, "command": command, "env": {"PATH": os.environ["PATH"]}}
        self._submit({"process": process, "folder": os.getcwd()}, options)

    def resume(self, **options):
        if options:
            kept = self._ask("GET", f"{self._path}/retry?resume=1").json()
            self._submit(kept | {"has_new_judge": "judge" in options}, options)
        else:
            self._ask("POST", f"{self._path}/resume")

    def retry(self, *, task=(), **options):
        query = "?resume=1" if task else ""
        kept = self._ask("GET", f"{self._path}/retry{query}").json()
        self._submit(kept | {"is_resume": False, "task_ids": task}, options)

    def _submit(self, body, options):
        for key, value in options.items():
            if key == "tasks":
                columns, *rows = csv.reader(Path(value).read_text().splitlines())
                body["tasks"] = {"columns": columns, "rows": rows}
            elif key == "tasks_max":
                body[key] = value
            elif key == "allow_new_agent":
                body["allows_new_agent"] = value
            elif key == "env":
                body["process"].setdefault("env", {}).update(value)
            else:
                body["process"]["folder" if key == "cwd" else key] = value
        self._ask("POST", "/v1/processes", json=body)

    def interrupt(self):
        self._ask("POST", f"{self._path}/kill", json={})

    def wait(self):
        return self._ask("GET", f"{self._path}/wait").json().get("exit_code")

    def rows(self):
        return _table(self._ask("GET", f"{self._path}/tasks?csv=1").text)

    def output(self, index):
        return self._client.get(f"{self._path}-{index}/logs").content

    def _ask(self, method, path, **content):
        response = self._client.request(method, path, **content)
        assert response.is_success, response.text
        return response

    def close(self):
        self._client.close()
