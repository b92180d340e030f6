"""Tests the HTTP API against docs/reference/node-api.md, using a fake engine."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPResponse
from pathlib import Path

import msgspec
import pytest

from maxwell.config import AccountConfig
from maxwell.node.rpc import messages
from maxwell.records.api import models as api
from maxwell.records.api.log_reader import READ_BYTES
from maxwell.records.log_files import STDERR, STDOUT, FrameDecoder, frame
from support.node.fake_engine import ApiFixture, Client, serving


def until(served: ApiFixture, happens: Callable[[], object]) -> None:
    """Sends requests to the API process until `happens` returns true."""
    client = served.client()
    while not happens():
        client.get("/v1/node")


PROCESS = {"name": "a", "module": "a.wasm", "funds": "3 J"}


def assert_error(response: tuple[int, bytes], status: int, code: str) -> api.Error:
    assert response[0] == status, response
    error = msgspec.json.decode(response[1], type=api.Error)
    assert error.code == code, error
    return error


def last_submission(served: ApiFixture) -> messages.Submit:
    return [verb for verb in served.engine.requests if isinstance(verb, messages.Submit)][-1]


def test_submission_is_forwarded_to_engine(
    served: ApiFixture, client: Client, tmp_path: Path
) -> None:
    payload = {"id": "1", "process": PROCESS, "folder": str(tmp_path)}
    assert client.ask("POST", "/v1/processes", payload) == (201, b'{"processes":["a"]}')
    submit = last_submission(served)
    assert isinstance(submit, messages.Submit)
    assert (submit.id, submit.folder, submit.is_named) == ("1", str(tmp_path), True)
    (config,) = submit.processes
    assert (config.module, config.funds_uj, config.account) == ("a.wasm", 3_000_000, "default")
    assert_error(client.ask("POST", "/v1/processes", payload), 409, "MX2005")

    nameless = {"process": {"module": "some/agent.wasm", "account": "alice"}}
    assert client.ask("POST", "/v1/processes", nameless)[0] == 201
    submit = last_submission(served)
    assert isinstance(submit, messages.Submit)
    assert (submit.processes[0].name, submit.is_named) == ("agent", False)
    assert submit.processes[0].account == "alice"


def test_fleet_file_submits_all_processes(
    served: ApiFixture, client: Client, tmp_path: Path
) -> None:
    """The default account pays for processes that specify no account."""
    (tmp_path / "fleet.toml").write_text(
        '[[account]]\nname = "team"\nfunds = "9 J"\n'
        '[[process]]\nname = "x"\nmodule = "x.wasm"\naccount = "team"\n'
        '[[process]]\nname = "y"\nmodule = "y.wasm"\nfunds = "2 J"\ncount = 2\n'
    )
    payload = {"fleet": "fleet.toml", "folder": str(tmp_path)}
    status, body = client.ask("POST", "/v1/processes", payload)
    assert (status, body) == (201, b'{"processes":["x","y-1","y-2"]}')
    submit = last_submission(served)
    assert isinstance(submit, messages.Submit)
    assert submit.accounts == (AccountConfig(name="team", funds_uj=9_000_000),)
    assert [p.account for p in submit.processes] == ["team", "default", "default"]


def test_invalid_submissions_do_not_reach_engine(
    served: ApiFixture, client: Client, tmp_path: Path
) -> None:
    (tmp_path / "bad.toml").write_text('[[process]]\nname = "x"\nmodul = "x"\nfunds = "3"\n')
    (tmp_path / "warm.toml").write_text(
        '[heat]\nsensor = "auto"\n[[process]]\nname = "x"\nmodule = "x.wasm"\n'
    )
    folder = str(tmp_path)
    for payload, code in (
        ({}, "MX1003"),
        ({"process": PROCESS, "fleet": "x"}, "MX1003"),
        ({"proces": PROCESS}, "MX1004"),
        ({"process": PROCESS, "id": "x" * 65}, "MX1006"),
        ({"process": PROCESS, "folder": "here"}, "MX1006"),
        ({"process": {"name": "a"}}, "MX1003"),
        ({"process": {**PROCESS, "account": 7}}, "MX1004"),
        ({"process": {**PROCESS, "stdin": "none"}, "folder": folder}, "MX1015"),
        ({"process": {**PROCESS, "count": 2}, "attach": True}, "MX1009"),
        ({"fleet": "none.toml", "folder": folder}, "MX1002"),
        ({"fleet": "warm.toml", "folder": folder}, "MX1000"),
        (b"{", "MX1004"),
        (b"[]", "MX1004"),
    ):
        assert_error(client.ask("POST", "/v1/processes", payload), 400, code)
    error = assert_error(
        client.ask("POST", "/v1/processes", {"fleet": "bad.toml", "folder": folder}), 400, "MX1001"
    )
    assert "bad.toml:3" in error.message
    assert error.hint == "did you mean 'module'?"
    assert [other.code for other in error.more] == ["MX1005"]
    # The API process samples the node's status on its own.
    assert served.engine.requests == []


def test_oversized_request_is_rejected(client: Client) -> None:
    payload = {"process": {**PROCESS, "args": ["x" * 60_000] * 80}}
    assert_error(client.ask("POST", "/v1/processes", payload), 413, "MX1006")


def test_list_fund_bid_and_kill(served: ApiFixture, client: Client) -> None:
    served.engine.add("a.b-c_1")
    served.engine.add("dead")
    served.engine.end("dead", "bankrupt")
    living = client.get("/v1/processes", list[api.Process])
    assert [p.name for p in living] == ["a.b-c_1"]
    assert len(client.get("/v1/processes?all=1", list[api.Process])) == 2
    path = "/v1/processes/%61.b-c_1"
    for verb, body, field, value in (
        ("fund", {"energy": "2 J"}, "balance_credits", 7_000_000),
        ("bid", {"price": 1.5}, "bid_ppm", 1_500_000),
        ("kill", {"reason": "<b>"}, "reason", "<b>"),
        ("kill", None, "reason", "requested by the user"),
    ):
        status, response = client.ask("POST", f"{path}/{verb}", body)
        assert status == 200, response
        assert getattr(msgspec.json.decode(response, type=api.Process), field) == value
    assert client.get(f"{path}/why") == b"a.b-c_1 lives\n"
    for verb, body, status, code in (
        ("fund", {"energy": "2"}, 400, "MX1005"),
        ("fund", {"energy": "0 J"}, 400, "MX1006"),
        ("fund", {"energy": "2 kJ"}, 402, "MX1301"),
        ("fund", {}, 400, "MX1004"),
        ("bid", {}, 400, "MX1009"),
        ("bid", {"price": 1, "urgency": 1}, 400, "MX1009"),
        ("bid", {"price": 0}, 400, "MX1006"),
        ("bid", {"urgency": 1.1}, 400, "MX1006"),
        ("kil", {}, 404, "MX1001"),
    ):
        assert_error(client.ask("POST", f"{path}/{verb}", body), status, code)
    assert_error(client.ask("POST", "/v1/processes/none/kill"), 404, "MX2002")
    assert_error(client.ask("GET", "/v1/processes/none/logs"), 404, "MX2002")
    assert_error(client.ask("GET", "/v1/processes?all=maybe"), 400, "MX1006")
    assert_error(client.ask("PUT", "/v1/processes"), 405, "MX1001")


@pytest.mark.parametrize(("share", "ppm"), [("20 %", 200_000), ("0.5", 500_000), ("7.5%", 75_000)])
def test_account_is_opened_and_funded(client: Client, share: str, ppm: int) -> None:
    status, body = client.ask("POST", "/v1/accounts", {"name": "alice", "share": share})
    opened = msgspec.json.decode(body, type=api.Account)
    assert (status, opened.share_ppm) == (201, ppm)
    status, body = client.ask("POST", "/v1/accounts/alice/fund", {"energy": "1 J"})
    assert msgspec.json.decode(body, type=api.Account).balance_credits == 1_000_000
    assert len(client.get("/v1/accounts", list[api.Account])) == 2
    for wrong in ({"share": "120 %"}, {"share": "a lot"}, {"name": "a b"}, {"funds": "-1 J"}):
        assert client.ask("POST", "/v1/accounts", {"name": "b", **wrong})[0] == 400


def test_wait_returns_when_process_exits(served: ApiFixture, client: Client) -> None:
    served.engine.add("a")
    client.request("GET", "/v1/processes/a/wait")
    other = served.client()
    other.request("GET", "/v1/processes/a/wait")
    other.close()  # A disconnected client must not affect other waiters.
    response = client.getresponse()
    served.engine.end("a", "trapped", exit_code=3)
    ended = msgspec.json.decode(response.read(), type=api.Process)
    assert (ended.outcome, ended.exit_code) == ("trapped", 3)
    assert client.get("/v1/processes/a/wait", api.Process) == ended


def test_logs_support_offset_text_and_stream_filters(served: ApiFixture, client: Client) -> None:
    served.engine.add("a")
    assert client.get("/v1/processes/a/logs") == b""
    written = [(STDOUT, b"one\n"), (STDERR, b"<two>\n"), (STDOUT, b"x" * READ_BYTES), (0, b"!")]
    for stream, data in written:
        served.engine.write("a", data, stream)
    full_log = b"".join(frame(*part) for part in written)
    logs = "/v1/processes/a/logs"
    assert client.get(logs) == full_log
    assert client.get(f"{logs}?from=7") == full_log[7:]
    assert client.get(f"{logs}?from=999999") == b""
    text = b"".join(data for _, data in written)
    assert client.get(f"{logs}?text=1") == text
    assert client.get(f"{logs}?text=1&from=6") == text[6:]
    assert client.get(f"{logs}?text=1&stream=stderr") == b"<two>\n"
    errors = client.get(f"{logs}?stream=stderr")
    assert list(FrameDecoder().feed(errors)) == [(STDERR, b"<two>\n")]
    assert_error(client.ask("GET", f"{logs}?stream=stdin"), 400, "MX1006")
    assert_error(client.ask("GET", f"{logs}?from=-1"), 400, "MX1006")


def test_slow_log_followers_receive_all_output(served: ApiFixture) -> None:
    """Slow readers lose no output, because the log file is their buffer."""
    served.engine.add("a")
    readers = [served.client() for _ in range(20)]
    for reader in readers:
        reader.request("GET", "/v1/processes/a/logs?follow=1&text=1")
    answers = [reader.getresponse() for reader in readers]
    lines = [b"%d" % number + b"." * 100_000 + b"\n" for number in range(50)]
    for line in lines:
        served.engine.write("a", line)
        assert answers[0].readline() == line  # Output arrives before the process exits.
    served.engine.end("a")
    for response in answers[1:]:
        assert response.read() == b"".join(lines)
    assert answers[0].read() == b""


def test_stdin_applies_backpressure(served: ApiFixture, client: Client) -> None:
    served.engine.add("a")
    served.engine.holds = messages.WriteStdin
    data = bytes(range(256)) * 4096
    client.putrequest("POST", "/v1/processes/a/stdin")
    client.putheader("Transfer-Encoding", "chunked")
    client.endheaders()
    client.sock.settimeout(0.5)
    sent = 0
    with suppress(TimeoutError):  # Backpressure blocks the sender instead of using memory.
        while sent < 200:
            client.send(b"%x\r\n%b\r\n" % (len(data), data))
            sent += 1
    assert sent < 200
    until(served, lambda: served.engine.held)
    assert len(served.engine.held) == 1


def test_stdin_arrives_in_order_with_eof(served: ApiFixture, client: Client) -> None:
    served.engine.add("a")
    data = bytes(range(256)) * 4096
    assert client.ask("POST", "/v1/processes/a/stdin", data) == (204, b"")
    inputs = [verb for verb in served.engine.requests if isinstance(verb, messages.WriteStdin)]
    assert b"".join(verb.data for verb in inputs) == data
    assert [verb.is_last for verb in inputs] == [False] * (len(inputs) - 1) + [True]


def test_client_disconnect_closes_stdin(served: ApiFixture, client: Client) -> None:
    served.engine.add("a")
    client.putrequest("POST", "/v1/processes/a/stdin")
    client.putheader("Content-Length", "1000")
    client.endheaders(b"half")
    client.close()
    until(served, lambda: any(getattr(verb, "is_last", False) for verb in served.engine.requests))
    data = [verb.data for verb in served.engine.requests if isinstance(verb, messages.WriteStdin)]
    assert b"".join(data) in (b"half", b"")


def test_event_samples_are_opt_in(served: ApiFixture) -> None:
    plain, sampled = served.client(), served.client()
    plain.request("GET", "/v1/events")
    lines = plain.getresponse()
    assert messages.SetSampling(on=True) not in served.engine.requests
    sampled.request("GET", "/v1/events?samples=1")
    samples = sampled.getresponse()
    new = served.engine.add("a")
    sample = api.Sample(node=served.engine.node(), processes=[new])
    served.engine.do(lambda: served.engine.link.put(messages.Sampled(sample)))
    served.engine.end("a")
    changes = [msgspec.json.decode(lines.readline(), type=api.Change) for _ in range(2)]
    assert [(c.change, c.process.name) for c in changes] == [("submitted", "a"), ("ended", "a")]
    seen = [samples.readline() for _ in range(3)]
    assert msgspec.json.encode(sample) + b"\n" in seen
    sampled.close()
    samples.close()
    until(served, lambda: messages.SetSampling(on=False) in served.engine.requests)


def test_pending_requests_fail_when_engine_stops(tmp_path: Path) -> None:
    with serving(tmp_path) as served:
        check_engine_disconnect(served)


def check_engine_disconnect(served: ApiFixture) -> None:
    served.engine.add("a")
    client = served.client()
    waiting = served.client()
    waiting.request("GET", "/v1/processes/a/logs?follow=1")
    response = waiting.getresponse()
    served.engine.holds = messages.Submit
    client.request("POST", "/v1/processes", msgspec.json.encode({"process": PROCESS}))
    until(served, lambda: served.engine.held)
    served.engine.disconnect()
    got = client.getresponse()
    error = assert_error((got.status, got.read()), 500, "MX2000")
    assert error.message == "the node has stopped"
    with pytest.raises(Exception, match=r"(?i)incomplete|reset"):
        response.read()
    assert served.child.wait(60) == 0
    served.reset()


def test_request_that_offers_http_2_keeps_its_body(client: Client) -> None:
    offer = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": ""}
    client.close()
    client.request("POST", "/v1/processes", msgspec.json.encode({"process": PROCESS}), offer)
    response = client.getresponse()
    assert response.status == 201, response.read()


@pytest.mark.parametrize(
    "head", [b"GET /v1/events HTTP/1.0\r\n\r\n", b"GET /v1/node HTTP/1.1\nHost: node\n\n"]
)
def test_hand_written_request_gets_a_plain_response(served: ApiFixture, head: bytes) -> None:
    with socket.socket(socket.AF_UNIX) as raw:
        raw.connect(str(served.path))
        raw.sendall(head)
        with HTTPResponse(raw) as response:
            response.begin()
            assert (response.status, response.getheader("Transfer-Encoding")) == (200, None)


def test_partial_request_does_not_affect_other_clients(served: ApiFixture, client: Client) -> None:
    for text in (b"GET", b"\0\0\0", b"POST /v1/processes HTTP/1.1\r\nContent-Length: 5\r\n\r\n{"):
        with socket.socket(socket.AF_UNIX) as raw:
            raw.connect(str(served.path))
            raw.sendall(text)
    assert client.get("/v1/node", api.Node).cells == 2


@pytest.mark.parametrize(
    ("keys", "name"),
    [
        ({"command": ["/usr/bin/gzip", "-k", "x"]}, "gzip"),
        ({"command": ["python3", "agent.py"], "confine": True}, "agent"),
        ({"module": "samples:sieve.wasm"}, "sieve"),
    ],
)
def test_default_name_is_derived_from_program(
    client: Client, keys: dict[str, object], name: str
) -> None:
    status, body = client.ask("POST", "/v1/processes", {"process": keys})
    assert (status, body) == (201, b'{"processes":["%b"]}' % name.encode())
