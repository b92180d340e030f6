"""The agent's `maxwell guest` has the same requests, exit codes and JSON output as Python's."""

from __future__ import annotations

import base64
import json
import re
import shlex
import socket
import struct
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import UnixStreamServer
from typing import NamedTuple

import msgspec
import pytest

from maxwell.cli import main
from maxwell.cli.commands import guest
from maxwell.runtimes.vm.spec import AGENT_PATH

TENSOR = base64.b64encode(struct.pack("<3h", 1, -32_768, 7)).decode()
STATUS = {
    "name": "µ \U0001f600\n\x7f", "spent_uj": 1_234_567_890_500, "remaining_uj": 999_999_999,
    "spent_microusd": 50, "remaining_microusd": None, "price_ppm": 1_005_000, "bid_ppm": None,
    "earned_credits": 1 << 70, "bits": -0.25, "floats": [1e-7, 1e16, 1e15, 0.1, 0.0001, -0.0],
}  # fmt: skip
RESPONSES = {
    "status": STATUS,
    "bid": {"bid_ppm": 2},
    "believe": {"position": 0, "staked_credits": 3},
    "observe": {"position": 0, "symbols": [65, 10, 48], "bits": 1.5},
    "order": {"order": 4, "tier": 3, "batch": 1, "price_credits": 7_000, "input": TENSOR},
    "infer": {"order": None, "output": TENSOR, "claim": "AA==", "proof": None},
    "deliver": {"paid_credits": 12_345_678_901, "output": ""},
}
MANY = "".join(f"{number}\n" for number in range(300))


class Outcome(NamedTuple):
    """The observable result of a program, without the wording of its messages."""

    status: int
    output: object
    error_codes: list[tuple[str, str]]
    requests: list[tuple[str, object]]
    datagrams: list[bytes]


def parse(text):
    """Reads NaN and infinities as null. The real server rejects them in either form."""
    return json.loads(text or "null", parse_constant=lambda _: None)


def encode(response):
    return msgspec.json.encode(response) + b"\n"


def run_agent(*args, **options):
    return subprocess.run(["maxwell", *args], executable=AGENT_PATH, **options)


class Api(BaseHTTPRequestHandler):
    """Records requests. Responds from `server.script`, and then with `RESPONSES`."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.requestline, parse(body)))
        response = RESPONSES.get(self.path.removeprefix("/v1/"))
        if response is None:
            count = len(json.loads(body)["results"])
            response = {"submitted": count, "earned_credits": 7, "claims": [{"holds": True}]}
        response = next(self.server.script, None) or response
        if response != "close":
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n" + encode(response))

    do_GET = do_POST


@pytest.fixture(scope="module")
def server():
    with tempfile.TemporaryDirectory() as root, UnixStreamServer(f"{root}/api", Api) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server.datagrams:
            server.datagrams.bind(f"{root}/reports")
            server.datagrams.setblocking(False)
            yield server
        server.shutdown()


@pytest.fixture
def both(server, tmp_path, monkeypatch, capfd):
    """Returns a function that runs both programs and returns the `Outcome` of each."""
    monkeypatch.setenv("MAXWELL_GUEST_API", server.server_address)
    monkeypatch.delenv("MAXWELL_GUEST", raising=False)
    monkeypatch.chdir(tmp_path)

    def agent(args):
        return run_agent(*args, stdin=sys.stdin).returncode

    def run(program, line, stdin, script):
        server.requests, server.script, datagrams = [], iter(script), []
        Path("input").write_bytes(stdin.encode(errors="surrogateescape"))
        with Path("input").open() as file:
            monkeypatch.setattr(sys, "stdin", file)
            status = program(["guest", *shlex.split(line)])
        with suppress(BlockingIOError):
            while True:
                datagrams.append(server.datagrams.recv(8_192))
        out, err = capfd.readouterr()
        output = parse(out) if "--json" in line else out
        if isinstance(output, str):
            output = re.sub(r"(?<=\d),(?=\d)", "", output)  # Only Python groups digits.
        elif output and "error" in output:
            assert output["error"].pop("message")
        codes = re.findall(r"\((\w+)\) \[MX2006\]|\[(MX\d+)\]", err)
        return Outcome(status, output, codes, server.requests, datagrams)

    return lambda line, stdin="", script=(): [run(p, line, stdin, script) for p in (agent, main)]


def error(code):
    return {"error": {"code": code, "message": "it failed"}}


@pytest.mark.parametrize("name", ["", *guest.command.commands])
@pytest.mark.parametrize("flag", ["--help", "-qh"])
def test_usage_names_every_subcommand_and_option(name, flag):
    usage = run_agent("guest", *name.split(), flag, capture_output=True, text=True, check=True)
    line = re.search(rf"^  {name} .*", usage.stdout, re.MULTILINE)[0] if name else ""
    described = re.findall(r"[\w-]+", line + usage.stdout.partition("\nOptions:")[2])
    parameters = guest.command.commands.get(name, guest.command).params
    assert {o for p in parameters for o in p.opts if o.startswith("-")} <= set(described)


@pytest.mark.parametrize("line", ["status", "bid 1", "believe 1", "observe"])
def test_json_is_the_unchanged_response(server, line):
    server.requests, server.script = [], iter([STATUS])
    environ = {"MAXWELL_GUEST_API": server.server_address}
    done = run_agent("guest", *line.split(), "--json", env=environ, capture_output=True)
    assert done.stdout == encode(STATUS)


def test_json_error_has_the_servers_message(server):
    server.requests, server.script = [], iter([error("no_auction")])
    environ = {"MAXWELL_GUEST_API": server.server_address}
    done = run_agent("guest", "bid", "1", "--json", env=environ, capture_output=True)
    assert json.loads(done.stdout) == error("no_auction")
    assert b"it failed (no_auction)" in done.stderr


@pytest.mark.parametrize("flag", ["", "--json"])
@pytest.mark.parametrize(
    ("line", "stdin"),
    [
        ("status", ""),
        ("-q --debug status -vv --no-progress", ""),
        ("-- status", ""),
        ("bid 2.5", ""),
        ("bid 0.0000025", ""),
        ("bid 1_000", ""),
        ("bid --urgency 1 --urgency=.5", ""),
        ("believe 0.5 1e-7 nan inf --reward 'µ\"'", ""),
        ("observe --reward r", ""),
        ("observe --reward=a=b", ""),
        ("observe --reward --", ""),
        ("bid --urgency -0.5", ""),
        ("order", ""),
        ("infer --model m --tier 3", "[1, -2, -0, 32767]"),
        ("infer input", '{"order": 4, "tier": 3, "model": "m", "input": [5]}'),
        ("deliver -", '{"order": 4, "output": [1, 2], "claim": "AA==", "proof": null}'),
        ("deliver", '{"order": 4, "accumulators": [-9223372036854775808, 2]}'),
        ("report 1 '2 0.9' '' -", ""),
        ("report", ""),
        ("report", "a\r\n\n\udcff\udce2\udc82b\nlast"),
        pytest.param("report", MANY, id="many"),
        pytest.param("report", "µ" * 50_000 + "\n" + "\udcff" * 5_000 + "\nx" * 11, id="long"),
    ],
    ids=ascii,
)
def test_successful_calls(both, line, stdin, flag):
    agent, python = both(f"{line} {flag}", stdin)
    assert agent == python
    assert agent.status == 0


@pytest.mark.parametrize(
    "line", ["report --json -- -5 --help", "believe --json -- -0.5", "bid -- -0"]
)
def test_arguments_after_a_double_dash_are_not_options(both, line):
    agent, python = both(line)
    assert agent == python
    assert agent.status == 0


def test_status_with_limits_and_a_bid(both):
    agent, python = both("status", script=[STATUS | {"remaining_microusd": 5, "bid_ppm": 125_000}])
    assert agent == python


@pytest.mark.parametrize(
    "line",
    [
        "", "-q", "stauts", "xyz", "--json status", "status x", "status x y", "status --jsn",
        "status -x", "status --json=1", "bid", "bid x", "bid -1", "bid -- -1", "bid 2e9", "bid nan",
        "bid 1 --urgency 1", "bid --urgency", "bid --urgency x", "believe", "believe 1 _1",
        "infer missing", "infer .", "infer --tier 1.5", "infer", "infer --model m", "deliver",
    ],
)  # fmt: skip
def test_usage_errors(both, line):
    agent, python = both(line, "{}")
    assert agent == python
    assert agent.status == 2


@pytest.mark.parametrize("stdin", ["", "[1,", "\udcff", "[" * 9_999, "[32768]", "[0.5]"], ids=len)
def test_invalid_input(both, stdin):
    agent, python = both("infer --model m", stdin)
    assert agent == python
    assert agent.error_codes
    assert not agent.requests


@pytest.mark.parametrize("response", [error("no_auction"), "close"])
@pytest.mark.parametrize("line", ["bid 1", "bid 1 --json", "report 1 --json"])
def test_failed_calls(both, line, response):
    agent, python = both(line, script=[response])
    assert agent == python
    assert agent.status == 1


@pytest.mark.parametrize("path", ["", "missing"])
@pytest.mark.parametrize("line", ["status --json", "report 1"])
def test_unavailable_api(both, monkeypatch, line, path):
    monkeypatch.setenv("MAXWELL_GUEST_API", path)
    agent, python = both(line)
    assert agent == python
    assert agent.status == 1


@pytest.mark.parametrize(
    ("response", "resent"), [(error("no_reward"), 4), (error("reward_closed"), 0), ("close", 0)]
)
def test_report_falls_back_to_datagrams(both, server, monkeypatch, response, resent):
    monkeypatch.setenv("MAXWELL_GUEST", server.datagrams.getsockname())
    agent, python = both("report --json", "1\n" * 260, script=[None, response])
    assert agent == python
    assert len(agent.datagrams) == resent


def test_other_subcommands_are_unavailable():
    done = run_agent("ps", capture_output=True, text=True)
    assert done.returncode == 1
    assert "only `maxwell guest` is available" in done.stderr
