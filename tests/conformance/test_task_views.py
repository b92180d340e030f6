"""One command describes a whole batch: its table, its failures, its progress and its calls."""

import csv
import io
import json

import pytest

from maxwell import connect_sync
from maxwell.client import requests
from maxwell.records.task_results import TaskList


@pytest.fixture(params=["node", "cluster"])
def deployment(request, shared_deployment):
    return shared_deployment(request.param)


def test_export_has_a_row_of_text_per_task(deployment, tmp_path):
    home = deployment.home
    tasks = TaskList(["name", "code"], [["=1+1", "0"], ['é,"\x1b[2J\n', "3"]])
    with connect_sync(home.state) as node:
        command = ["sh", "-c", "exit $0", "{code}"]
        node.submit(command, name="table", tasks=tasks, cwd=tmp_path, carry=True).wait()
        served = b"".join(node.chunks(requests.tasks_path("table") + "?csv=1"))
    assert home.cli("report", "table", "--csv").out == served
    rows = list(csv.DictReader(io.StringIO(served.decode("utf-8-sig"), newline="")))
    assert [(row["name"], row["task_name"], row["reason"]) for row in rows] == [
        ("table-1", "'=1+1", ""),
        ("table-2", tasks.rows[1][0], "exit code 3"),
    ]
    first, second = json.loads(home.request("report", "table", "--json"))
    assert (first["task_name"], first["outcome"], second["exit_code"]) == ("=1+1", "succeeded", 3)
    text = home.request("report", "table")
    assert (len(text.splitlines()), "\x1b" in text) == (3, False)
    assert "is not a batch" in home.cli("report", "table-1").err
    assert "does not apply" in home.cli("report", "table", "--since", "7d").err
