"""End-to-end tests of access control and billing for guest requests to a loopback server."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from maxwell.config import RequestConfig
from maxwell.engine.cells.handle import batches_of
from maxwell.engine.core.worker_protocol import Message, encode_frame
from maxwell.errors import ConfigError
from maxwell.runtimes.outbound.request_executor import Broker, RequestResult
from maxwell.util.fdio import wait_readable
from support.fleets import Run, process, run
from support.guests import REPOSITORY, wasm, write
from support.program import await_true
from support.runtimes.outbound.recording_server import DRIP_BYTES, Server

pytestmark = pytest.mark.native

EACCES, ECONNREFUSED, EDQUOT, EFAULT, EFBIG, EINVAL = 2, 14, 19, 21, 22, 28
EMSGSIZE, EPROTO, ETIMEDOUT = 35, 65, 73
FUNDS = 20_000_000


def request_guest(
    request: bytes, *, length: int | None = None, room: int = 60_000, at: int = 0
) -> bytes:
    """Builds a guest that sends one request and prints the response or exits with the errno."""
    text = "".join(f"\\{byte:02x}" for byte in request)
    size = len(request) if length is None else length
    return wasm(
        f"""(module
        (import "maxwell" "request" (func $ask (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_write"
          (func $write (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
        (memory (export "memory") 2)
        (data (i32.const 0) "{text}")
        (func (export "_start") (local $n i32)
          (local.set $n (call $ask (i32.const {at}) (i32.const {size})
                                   (i32.const 65536) (i32.const {room})))
          (if (i32.lt_s (local.get $n) (i32.const 0))
            (then (call $exit (i32.sub (i32.const 0) (local.get $n)))))
          (i32.store (i32.const 60000) (i32.const 65536))
          (i32.store (i32.const 60004) (local.get $n))
          (drop (call $write (i32.const 1) (i32.const 60000) (i32.const 1) (i32.const 60008)))))"""
    )


def run_request_guest(
    tmp_path: Path,
    module: bytes,
    url: str,
    rule: Mapping[str, object] | None = None,
) -> Run:
    rule_config = {
        "name": "api",
        "url": url + "/v1/",
        "local": True,
        "price": "1 mJ",
        **(rule or {}),
    }
    return run(
        [
            process(
                "agent",
                write(tmp_path, "agent", module),
                funds="20 J",
                memory_max="1 MiB",
                requests=["api"],
            )
        ],
        requests=[rule_config],
        deterministic=False,
        duration="200 s",
        out=tmp_path / "run",
    )


def test_response_is_delivered_and_billed(tmp_path: Path, server: Server) -> None:
    request = f"POST {server.url}/v1/chat?key=1\nx-own: 7\n\nhello".encode()
    result = run_request_guest(
        tmp_path, request_guest(request), server.url, {"price_per_kib": "1 uJ"}
    )
    agent = result["agent"]
    assert (agent.outcome, agent.exit_code) == ("finished", 0)
    stdout = result.output["agent", "stdout"]
    assert stdout.startswith(b"200 OK\n")
    assert stdout.endswith(b"\n\necho:hello")
    ((method, path, headers, body),) = server.seen
    assert (method, path, body) == ("POST", "/v1/chat?key=1", b"hello")
    assert headers["x-own"] == "7"
    assert headers["host"] == server.url.removeprefix("http://")
    assert agent.requests == 1
    assert agent.request_credits == 1_000 + 1
    assert agent.paid_credits + agent.returned_credits == FUNDS
    (event,) = [e for e in result.events() if e.name == "request"]
    assert event.fields["url"] == f"{server.url}/v1/chat", "the query may hold secrets"
    assert event.fields["status"] == 200
    assert event.fields["paid_credits"] == "1001"


@pytest.mark.parametrize(
    ("path", "errno", "reached", "rule"),
    [
        ("/v1/hang", ETIMEDOUT, True, {"timeout": "1 s"}),
        pytest.param("/v1/drip", ETIMEDOUT, True, {"timeout": "1 s"}, marks=pytest.mark.slow),
        pytest.param(
            "/v1/drip-and-close", ETIMEDOUT, True, {"timeout": "1 s"}, marks=pytest.mark.slow
        ),
        pytest.param("/v1/long", EFBIG, True, {}, marks=pytest.mark.slow),
        pytest.param("/v1/garbage", EPROTO, True, {}, marks=pytest.mark.slow),
        ("/secret", EACCES, False, {}),
        pytest.param("/v1/chat", EACCES, False, {"local": False}, marks=pytest.mark.slow),
        pytest.param("/v1/chat", EACCES, False, {"methods": ["POST"]}, marks=pytest.mark.slow),
    ],
)
def test_failures_return_errno(
    tmp_path: Path,
    server: Server,
    path: str,
    errno: int,
    reached: bool,
    rule: dict[str, object],
) -> None:
    result = run_request_guest(
        tmp_path, request_guest(f"GET {server.url}{path}".encode()), server.url, rule
    )
    agent = result["agent"]
    assert agent.exit_code == errno
    await_true("the server has read the request", lambda: server.seen or not reached)
    assert bool(server.seen) == reached
    assert agent.request_credits == (1_000 if reached else 0)
    assert agent.paid_credits + agent.returned_credits == FUNDS


def test_redirect_is_not_followed(tmp_path: Path, server: Server) -> None:
    result = run_request_guest(
        tmp_path, request_guest(f"GET {server.url}/v1/elsewhere".encode()), server.url
    )
    assert result.output["agent", "stdout"].startswith(b"302 Found\n")
    assert [path for _, path, _, _ in server.seen] == ["/v1/elsewhere"]


def test_refused_connection_is_not_billed(tmp_path: Path, server: Server) -> None:
    url = server.url
    server.server_close()
    result = run_request_guest(tmp_path, request_guest(f"GET {url}/v1/chat".encode()), url)
    assert result["agent"].exit_code == ECONNREFUSED
    assert result["agent"].request_credits == 0


def test_bad_calls(tmp_path: Path, server: Server) -> None:
    request = f"GET {server.url}/v1/chat".encode()
    cases = {
        "ungranted": (request_guest(request), EACCES),
        "malformed": (request_guest(b"nonsense"), EINVAL),
        "too-long": (request_guest(b"", length=65_537), EMSGSIZE),
        "negative-length": (request_guest(b"", length=-1), EMSGSIZE),
        "out-of-bounds": (request_guest(b"GET", at=131_070, length=3), EFAULT),
        "negative-room": (request_guest(request, room=-1), EFAULT),
    }
    processes = [
        process(
            name,
            write(tmp_path, name, module),
            funds="20 J",
            memory_max="1 MiB",
            requests=[] if name == "ungranted" else ["api"],
        )
        for name, (module, _) in cases.items()
    ]
    rule = {"name": "api", "url": server.url + "/v1/", "local": True, "price": "1 mJ"}
    result = run(processes, requests=[rule], deterministic=False, duration="200 s")
    for name, (_, errno) in cases.items():
        assert result[name].exit_code == errno, name


def test_request_is_not_sent_without_funds_for_maximum_cost(tmp_path: Path, server: Server) -> None:
    module = request_guest(f"GET {server.url}/v1/chat".encode())
    result = run_request_guest(
        tmp_path, module, server.url, {"price": "19 J", "price_per_kib": "10 mJ"}
    )
    assert result["agent"].exit_code == EDQUOT
    assert not server.seen


def test_process_exiting_mid_request_is_billed(tmp_path: Path, server: Server) -> None:
    result = run(
        [
            process(
                "agent",
                write(tmp_path, "agent", request_guest(f"GET {server.url}/v1/hang".encode())),
                funds="20 J",
                requests=["api"],
                deadline="1500 ms",
            )
        ],
        requests=[{"name": "api", "url": server.url, "local": True, "price": "1 mJ"}],
        deterministic=False,
        duration="60 s",
    )
    agent = result["agent"]
    assert agent.outcome == "deadline"
    assert agent.request_credits == 1_000
    assert agent.paid_credits + agent.returned_credits == FUNDS


def test_secret_headers_are_injected_and_not_leaked(
    tmp_path: Path, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("API_KEY", "Bearer s3cret")
    rule = {"secret_headers": {"authorization": "API_KEY"}}
    request = f"GET {server.url}/v1/chat\nauthorization: mine".encode()
    result = run_request_guest(tmp_path, request_guest(request), server.url, rule)
    assert server.seen[0][2]["authorization"] == "Bearer s3cret"
    everything = result.output["agent", "stdout"] + b"".join(
        path.read_bytes() for path in (tmp_path / "run").iterdir() if path.is_file()
    )
    assert b"s3cret" not in everything
    monkeypatch.delenv("API_KEY")
    with pytest.raises(ConfigError, match="API_KEY") as error:
        run_request_guest(tmp_path, request_guest(request), server.url, rule)
    assert error.value.code == "MX1016"


def test_requests_are_rejected_in_deterministic_mode(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="deterministic"):
        run(
            [process("agent", write(tmp_path, "agent", request_guest(b"")), requests=["api"])],
            requests=[{"name": "api", "url": "http://x.example"}],
        )


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"url": "ftp://x.example/"}, "http or https"),
        ({"url": "http://x.example/?q"}, "query"),
        ({"methods": ["get"]}, "unsupported HTTP method"),
        ({"methods": ["CONNECT"]}, "unsupported HTTP method"),
        ({"timeout": "1 h"}, "timeout"),
        ({"answer_max": "1 GiB"}, "answer_max"),
        ({"urll": "x"}, "urll"),
        ({"price": "-1 J"}, "price"),
    ],
)
def test_invalid_rules_are_rejected(tmp_path: Path, keys: dict[str, object], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        run(
            [process("agent", write(tmp_path, "agent", request_guest(b"")), requests=["api"])],
            requests=[{"name": "api", "url": "http://x.example", **keys}],
            deterministic=False,
        )


def test_the_sample_program(tmp_path: Path, server: Server) -> None:
    module = REPOSITORY / "build/guests/fetch.wasm"
    if not module.exists():
        pytest.fail("build the guests first: make guests")
    result = run(
        [
            process(
                "agent",
                str(module),
                args=[f"{server.url}/v1/chat", '{"prompt": "hello"}'],
                funds="20 J",
                requests=["model"],
            )
        ],
        requests=[{"name": "model", "url": f"{server.url}/v1/chat", "local": True}],
        deterministic=False,
        duration="200 s",
    )
    assert result["agent"].exit_code == 0
    assert result.output["agent", "stdout"].endswith(b'\n\necho:{"prompt": "hello"}')


def test_slow_response_is_aborted_at_deadline(server: Server) -> None:
    """The deadline applies even after urllib3 drops its socket on `Connection: close`."""
    rule = RequestConfig(name="api", url=server.url, local=True, timeout_ns=1_000_000_000)
    broker = Broker({})
    broker.submit(1, 1, [rule], f"GET {server.url}/v1/drip-and-close".encode())
    (answer,) = wait_for(broker)
    assert answer.errno == ETIMEDOUT
    assert answer.bytes_in < DRIP_BYTES / 2, "it was cut long before the server was done"


def test_request_that_times_out_in_queue_is_not_sent(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guest has already timed out, so sending its request would only waste credits."""
    monkeypatch.setattr("maxwell.runtimes.outbound.request_executor.THREADS", 1)
    slow = RequestConfig(name="slow", url=server.url, local=True, timeout_ns=1_000_000_000)
    hasty = RequestConfig(name="hasty", url=server.url, local=True, timeout_ns=1_000_000)
    broker = Broker({})
    broker.submit(1, 1, [slow], f"GET {server.url}/v1/hang".encode())
    broker.submit(2, 1, [hasty], f"GET {server.url}/v1/chat".encode())
    answers = wait_for(broker)
    while len(answers) < 2:
        answers += wait_for(broker)
    assert [(answer.pid, answer.errno) for answer in answers] == [(1, ETIMEDOUT), (2, ETIMEDOUT)]
    assert answers[1].credits == 0
    await_true("the server has read the request", lambda: server.seen)
    assert [path for _, path, _, _ in server.seen] == ["/v1/hang"]


def test_invalid_secret_header_is_rejected_without_leaking(
    tmp_path: Path, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    rule = {"secret_headers": {"authorization": "API_KEY"}}
    request = f"GET {server.url}/v1/chat".encode()
    monkeypatch.setenv("API_KEY", "s3cr\net")
    with pytest.raises(ConfigError) as error:
        run_request_guest(tmp_path, request_guest(request), server.url, rule)
    assert error.value.code == "MX1016"
    assert "s3cr" not in str(error.value)
    monkeypatch.setenv("API_KEY", "s3cret\n")
    assert (
        run_request_guest(tmp_path, request_guest(request), server.url, rule)["agent"].exit_code
        == 0
    )
    assert server.seen[0][2]["authorization"] == "s3cret"


def test_large_responses_are_split_across_frames() -> None:
    """Batches are also split by size, since sixteen 4 MiB responses exceed the frame limit."""
    messages: list[Message] = [
        {"op": "answer", "pid": 1, "id": n, "errno": 0, "data": bytes(4 << 20)} for n in range(16)
    ]
    batches = list(batches_of(messages))
    assert [message for batch in batches for message in batch] == messages
    assert max(len(encode_frame(batch)) for batch in batches) < 16 << 20


def wait_for(broker: Broker) -> list[RequestResult]:
    wait_readable(broker, timeout_s=30)
    return broker.take_results()
