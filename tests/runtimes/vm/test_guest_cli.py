"""The requests, exit codes and output of `maxwell guest`, which the agent implements."""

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
from maxwell.runtimes.vm.spec import AGENT_PATH, is_static_program
from support.program import assert_refused, maxwell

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
NUMBERS = [str(number) for number in range(300)]


class Outcome(NamedTuple):
    """The observable result of a call, without the wording of its messages."""

    status: int
    output: object
    error_codes: list[str]
    requests: list[tuple[str, object]]
    datagrams: list[bytes]


def parse(text):
    return json.loads(text or "null")


def packed(layout, *values):
    return base64.b64encode(struct.pack(f"<{len(values)}{layout}", *values)).decode()


def encode(response):
    return msgspec.json.encode(response) + b"\n"


def run_agent(*args, **options):
    return subprocess.run(["maxwell", *args], executable=AGENT_PATH, **options)


class Api(BaseHTTPRequestHandler):
    """Records requests. Responds from `server.script`, and then with `RESPONSES`."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((f"{self.command} {self.path}", parse(body)))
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
def call(server, tmp_path, monkeypatch):
    """Returns a function that runs `maxwell guest` and returns its `Outcome`."""
    monkeypatch.setenv("MAXWELL_GUEST_API", server.server_address)
    monkeypatch.delenv("MAXWELL_GUEST", raising=False)

    def run(line, stdin="", script=()):
        server.requests, server.script, datagrams = [], iter(script), []
        (tmp_path / "input").write_bytes(stdin.encode(errors="surrogateescape"))
        with (tmp_path / "input").open() as file:
            options = {"stdin": file, "cwd": tmp_path, "capture_output": True, "text": True}
            done = run_agent("guest", *shlex.split(line), **options)
        with suppress(BlockingIOError):
            while True:
                datagrams.append(server.datagrams.recv(8_192))
        output = parse(done.stdout) if "--json" in line else done.stdout
        codes = re.findall(r"(?:\((\w+)\) )?\[(MX\d+)\]", done.stderr)
        codes = [api_code or code for api_code, code in codes]
        return Outcome(done.returncode, output, codes, server.requests, datagrams)

    return run


def error(code):
    return {"error": {"code": code, "message": "it failed"}}


@pytest.mark.parametrize("line", ["--help", "-qh", "infer --help"])
def test_usage_names_every_subcommand_and_option(call, line):
    found = call(line)
    assert found.status == 0
    assert set(re.findall(r"^  (\w+) ", found.output, re.MULTILINE)) >= {*RESPONSES, "report"}
    flags = {"--json", "--urgency", "--reward", "--model", "--tier"}
    assert set(re.findall(r"--\w+", found.output)) == flags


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


@pytest.mark.parametrize(
    ("line", "stdin", "body"),
    [
        ("bid 2.5", "", {"bid_ppm": 2_500_000, "urgency": None}),
        ("bid 0.0000025", "", {"bid_ppm": 2, "urgency": None}),
        ("bid 1_000", "", {"bid_ppm": 10**9, "urgency": None}),
        ("bid -- -0", "", {"bid_ppm": 0, "urgency": None}),
        ("bid --urgency 1 --urgency=.5", "", {"bid_ppm": None, "urgency": 0.5}),
        ("bid --urgency -0.5", "", {"bid_ppm": None, "urgency": -0.5}),
        ("believe 1e-7 nan --reward 'µ\"'", "", {"reward": 'µ"', "probabilities": [1e-7, None]}),
        ("believe -- -0.5", "", {"reward": None, "probabilities": [-0.5]}),
        ("observe --reward r", "", {"reward": "r"}),
        ("observe --reward=a=b", "", {"reward": "a=b"}),
        ("observe --reward --", "", {"reward": "--"}),
        ("order", "", {"reward": None}),
        ("infer --model m --tier 3", "[1, -2, -0, 32767]",
         {"model": "m", "input": packed("h", 1, -2, 0, 32_767), "tier": 3, "order": None}),
        ("infer input", '{"order": 4, "tier": 3, "model": "m", "input": [5]}',
         {"model": "m", "input": packed("h", 5), "tier": 3, "order": 4}),
        ("deliver -", '{"order": 4, "output": [1, 2], "claim": "AA==", "proof": null}',
         {"order": 4, "output": packed("h", 1, 2), "claim": "AA==", "proof": None}),
        ("deliver", '{"order": 4, "accumulators": [-9223372036854775808, 2]}',
         {"order": 4, "accumulators": packed("q", -(2**63), 2)}),
        ("report 1 '2 0.9' '' -", "", {"results": ["1", "2 0.9", "", "-"]}),
        ("report -- -5 --help", "", {"results": ["-5", "--help"]}),
    ],
    ids=ascii,
)  # fmt: skip
def test_requests(call, line, stdin, body):
    found = call(line, stdin)
    assert (found.status, found.requests) == (0, [(f"POST /v1/{line.split()[0]}", body)])


@pytest.mark.parametrize("line", ["status", "-q --debug status -vv --no-progress", "-- status"])
def test_status(call, line):
    found = call(line)
    assert (found.status, found.requests) == (0, [("GET /v1/status", None)])
    assert found.output.splitlines()[:3] == [
        "energy   1234567.890 J spent, 1000.000 J remaining",
        "dollars  0.0001 USD spent, no limit",
        "price    1.00 credits/µJ, no auction",
    ]


def test_status_with_limits_and_a_bid(call):
    found = call("status", script=[STATUS | {"remaining_microusd": 5_000, "bid_ppm": 250_000}])
    assert "0.0050 USD remaining\n" in found.output
    assert "bid 0.25\n" in found.output


@pytest.mark.parametrize(
    ("line", "output"),
    [
        ("bid 1", ""),
        ("believe 1", ""),
        ("report 1", ""),
        ("observe", "A\n0"),
        ("order", "order 4: 1 inputs at tier 3 for 0.007 J\n1 -32768 7\n"),
        ("order --json", RESPONSES["order"] | {"input": [1, -32_768, 7]}),
        ("infer", "1 -32768 7\n"),
        ("infer --json", RESPONSES["infer"] | {"output": [1, -32_768, 7]}),
        ("deliver", "earned 12345.679 J\n"),
        ("deliver --json", RESPONSES["deliver"] | {"output": []}),
        ("report 1 --json", {"submitted": 1, "earned_credits": 7, "claims": [{"holds": True}]}),
    ],
)
def test_output(call, line, output):
    assert call(line, '{"model": "m", "input": [1], "output": [1]}')[:2] == (0, output)


@pytest.mark.parametrize(
    ("stdin", "results"),
    [
        ("", []),
        ("a\r\n\n\udcff\udce2\udc82b\nlast", ["a", "", "\ufffd\ufffdb", "last"]),
        ("\n".join(NUMBERS), NUMBERS),
        ("x" * 100_000 + "\ny" * 11, ["x" * 4_097, *"y" * 11]),
    ],
    ids=["empty", "odd", "many", "long"],
)
def test_report_reads_standard_input(call, stdin, results):
    found = call("report --json", stdin)
    assert [result for _, body in found.requests for result in body["results"]] == results
    assert (found.status, found.output["submitted"]) == (0, len(results))


@pytest.mark.parametrize(
    "line",
    [
        "", "-q", "stauts", "xyz", "--json status", "status x", "status x y", "status --jsn",
        "status -x", "status --json=1", "bid", "bid x", "bid -1", "bid -- -1", "bid 2e9", "bid nan",
        "bid 1 --urgency 1", "bid --urgency", "bid --urgency x", "believe", "believe 1 _1",
        "infer missing", "infer .", "infer --tier 1.5", "infer", "infer --model m", "deliver",
    ],
)  # fmt: skip
def test_usage_errors(call, line):
    found = call(line, "{}")
    assert (found.status, found.requests) == (2, [])


@pytest.mark.parametrize("stdin", ["", "[1,", "\udcff", "[" * 9_999, "[32768]", "[0.5]"], ids=len)
def test_invalid_input(call, stdin):
    found = call("infer --model m", stdin)
    assert found.error_codes
    assert not found.requests


@pytest.mark.parametrize(
    ("response", "code"), [(error("no_auction"), "no_auction"), ("close", "unavailable")]
)
@pytest.mark.parametrize("line", ["bid 1", "bid 1 --json", "report 1 --json"])
def test_failed_calls(call, line, response, code):
    found = call(line, script=[response])
    assert (found.status, found.error_codes) == (1, [code])


@pytest.mark.parametrize("path", ["", "missing"])
@pytest.mark.parametrize("line", ["status --json", "report 1"])
def test_unavailable_api(call, monkeypatch, line, path):
    monkeypatch.setenv("MAXWELL_GUEST_API", path)
    found = call(line)
    assert found.status == 1
    assert found.error_codes in (["unavailable"], ["MX2006"])


@pytest.mark.parametrize(
    ("code", "resent"), [("no_reward", NUMBERS[256:260]), ("reward_closed", [])]
)
def test_submitted_results_are_counted_and_not_resent(call, server, monkeypatch, code, resent):
    monkeypatch.setenv("MAXWELL_GUEST", server.datagrams.getsockname())
    found = call(f"report --json {' '.join(NUMBERS[:260])}", script=[None, error(code)])
    assert [line.decode() for line in found.datagrams] == resent
    assert (found.output["submitted"], found.output["earned_credits"]) == (256 + len(resent), 7)


def test_request_without_a_response_is_not_resent(call, server, monkeypatch):
    monkeypatch.setenv("MAXWELL_GUEST", server.datagrams.getsockname())
    found = call("report --json", "1\n" * 260, script=[None, "close"])
    assert (found.status, found.datagrams) == (1, [])


def test_host_passes_arguments_and_status_through(server, tmp_path):
    server.requests, server.script = [], iter([error("no_reward")])
    environ = {"MAXWELL_GUEST_API": server.server_address}
    done = maxwell("guest", "-q", "report", "--", "-5", "--help", cwd=tmp_path, env=environ)
    assert server.requests == [("POST /v1/report", {"results": ["-5", "--help"]})]
    assert_refused(done, 1, "it failed (no_reward)")


def test_missing_agent_is_named(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(guest, "AGENT_PROGRAM", str(tmp_path / "agent"))
    assert main(["guest", "status"]) == 1
    assert "agent: No such file or directory" in capsys.readouterr().err


def test_only_a_static_agent_can_boot_a_vm():
    assert is_static_program(AGENT_PATH)
    assert not is_static_program(Path(sys.executable))


def test_other_subcommands_are_unavailable():
    done = run_agent("ps", capture_output=True, text=True)
    assert done.returncode == 1
    assert "only `maxwell guest` is available" in done.stderr
