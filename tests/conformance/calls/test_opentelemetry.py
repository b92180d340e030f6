"""Model calls reach the operator's collector as spans that the official decoder accepts."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from support.collector import attributes_of, collecting
from support.conformance.deployment import cli
from support.conformance.job import Job
from support.conformance.marks import only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import (
    INSPECT,
    PAUSE,
    chat,
    exit_with,
    ignore_refusal,
    one_cent_call,
    user,
)
from support.program import await_true
from support.runtimes.command.sandbox import skip_without_sandbox

SECRET = "fake-collector-token"
PRIVATE = "a private prompt"


@pytest.fixture
def collector():
    with collecting() as server:
        server.environ["OTEL_EXPORTER_OTLP_HEADERS"] = f"x-token={SECRET}"
        yield server


def run_until(is_done, mode, job, root):
    """Runs a job, and pauses it at its end until `is_done`, because an exit waits only briefly."""
    with ThreadPoolExecutor() as pool:
        running = pool.submit(mode.run, replace(job, steps=[*job.steps, PAUSE]))
        try:
            await_true("the spans have arrived", lambda: is_done() or running.done())
        finally:
            for journal in root.rglob("*.jsonl"):
                for line in journal.read_text().split("\n")[:-1]:
                    if (event := json.loads(line)).get("event") == "start":
                        directory = journal.parent if job.confine else root / event["cwd"]
                        (directory / "resume").touch()
        return running.result()


@pytest.mark.tier("test", cases=["command"])
@pytest.mark.parametrize(
    "mode_name",
    [
        "command",
        "node",
        "fleet",
        "cluster",
    ],
)
def test_settled_and_refused_calls_are_exported(private_mode, mode_name, collector, tmp_path):
    mode, is_daemon = private_mode(environ=collector.environ), mode_name in DAEMON_MODES
    steps = [one_cent_call(), ignore_refusal(chat(PRIVATE * 4_000))]
    with collecting() as other:
        # The job's own variables name another collector, which only its own SDK would use.
        files = {"own.env": f"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT={other.url}/v1/traces\n"}
        environ = other.environ if is_daemon else collector.environ
        job = Job(steps, environ=environ, files=files, env_file="own.env", spend_max="0.02USD")
        before_ns = time.time_ns()
        result = run_until(lambda: len(collector.spans) >= 2, mode, job, tmp_path)
        assert not other.requests
    assert result.statuses == [200, 402]

    settled, refused = collector.spans
    paid = attributes_of(settled)
    expected = {
        "gen_ai.operation.name": "chat",
        "gen_ai.provider.name": "openai",
        "gen_ai.request.model": "gpt-4o",
        "gen_ai.usage.input_tokens": 400,
        "gen_ai.usage.output_tokens": 900,
        "http.response.status_code": 200,
        "maxwell.cost_microusd": result.invoice.total_microusd,
        "maxwell.energy_uj": result.billed("energy_uj"),
        "maxwell.delay_ns": 0,
        "maxwell.account": result.record["account"],
    }
    assert {key: paid.get(key) for key in expected} == expected
    assert result.run.name in paid["maxwell.job"]
    assert paid["maxwell.node"] == "worker" if mode_name == "cluster" else paid["maxwell.node"]
    assert (settled.name, settled.kind) == ("chat gpt-4o", Span.SPAN_KIND_CLIENT)
    assert settled.status.code == Status.STATUS_CODE_UNSET
    assert before_ns < settled.start_time_unix_nano < settled.end_time_unix_nano < time.time_ns()
    assert refused.status.code == Status.STATUS_CODE_ERROR
    assert attributes_of(refused)["error.type"] == "out_of_funds"
    assert attributes_of(refused)["maxwell.cost_microusd"] == 0
    assert settled.trace_id == refused.trace_id != bytes(16)
    assert settled.span_id != refused.span_id
    (request, *_), (headers, *_) = collector.requests, collector.headers
    assert attributes_of(request.resource_spans[0].resource)["service.name"] == "maxwell"
    assert headers["x-token"] == SECRET
    assert PRIVATE not in str(collector.requests)


@only("command")
def test_spans_name_tools_and_follow_the_conversation(mode, collector, tmp_path):
    tools = [{"type": "function", "function": {"name": "read", "parameters": {}}}]
    use = {"id": "1", "type": "function", "function": {"name": "read", "arguments": PRIVATE}}
    history = [
        *user(PRIVATE),
        {"role": "assistant", "tool_calls": [use]},
        {"role": "tool", "tool_call_id": "1", "content": PRIVATE},
    ]
    steps = [chat(PRIVATE, tools=tools), chat(messages=history, tools=tools)]
    job = Job(steps, environ=collector.environ)
    run_until(lambda: len(collector.spans) >= 2, mode, job, tmp_path)
    first, second = map(attributes_of, collector.spans)
    assert (first["maxwell.tools"], second.get("maxwell.tools")) == (["read"], None)
    assert first["gen_ai.conversation.id"] == second["gen_ai.conversation.id"]
    assert second["maxwell.novelty_bits"] > 0
    assert PRIVATE not in str(collector.requests)


@pytest.mark.parametrize(
    "mode_name",
    [
        "command",
        "fleet",
        "node",
        "cluster",
    ],
)
def test_span_joins_the_callers_trace(private_mode, mode_name, collector, tmp_path):
    mode, trace, parent = private_mode(environ=collector.environ), "ab" * 16, "cd" * 8
    files = {"own.env": f"TEST_TRACEPARENT=00-{trace}-{parent}-00\n"}
    steps = [chat(), chat(model="unpriced")]
    job = Job(steps, environ=collector.environ, files=files, env_file="own.env", spend_max="1USD")
    assert run_until(lambda: len(collector.spans) >= 2, mode, job, tmp_path).statuses == [200, 400]
    parents = [(span.trace_id.hex(), span.parent_span_id.hex()) for span in collector.spans]
    assert parents == [(trace, parent)] * 2


@only("node")
def test_a_job_keeps_its_trace_when_it_restarts(private_mode, collector):
    mode = private_mode(environ=collector.environ)
    mode.run(Job([chat()], [[chat(), exit_with(1)]], restart="on-failure"))
    mode.run(Job([chat()]))
    await_true("the spans have arrived", lambda: len(collector.spans) == 3)
    first, second, other = (span.trace_id for span in collector.spans)
    assert first == second != other


@pytest.mark.parametrize(
    "mode_name",
    [
        "command",
        "fleet",
        "node",
        "cluster",
    ],
)
def test_confined_job_does_not_see_the_collector(private_mode, mode_name, collector):
    skip_without_sandbox()
    mode = private_mode(environ=collector.environ)
    environ = {} if mode_name in DAEMON_MODES else collector.environ
    result = mode.run(Job([INSPECT, chat()], environ=environ, confine=True, spend_max="1USD"))
    seen = str(result.verify("finished").run.events("inspect")[0]["environ"])
    assert "OTEL" not in seen
    assert SECRET not in seen


@pytest.mark.parametrize(
    "mode_name",
    [
        "command",
        "fleet",
    ],
)
def test_run_ends_without_an_answer_from_the_collector(mode, collector):
    collector.is_answering.clear()
    environ = collector.environ | {"OTEL_EXPORTER_OTLP_TIMEOUT": "3600"}
    result = mode.run(Job([chat(), chat()], environ=environ)).verify("finished")
    assert result.summary.count("2 model calls were not exported to OpenTelemetry") == 1


@only("node")
def test_node_reports_lost_spans_when_it_stops(private_mode, collector):
    collector.is_answering.clear()
    mode = private_mode(environ=collector.environ | {"OTEL_EXPORTER_OTLP_TIMEOUT": "3600"})
    mode.run(Job([chat()])).verify("finished")
    mode.worker.stop()
    assert "1 model call was not exported to OpenTelemetry" in mode.worker.log.read_text()


def test_unsupported_protocol_causes_one_warning(private_mode, mode_name, collector):
    environ = collector.environ | {"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}
    mode, is_daemon = private_mode(environ=environ), mode_name in DAEMON_MODES
    result = mode.run(Job([chat(), chat()], environ={} if is_daemon else environ))
    result.verify("finished")
    text = mode.worker.log.read_text() if is_daemon else result.summary
    assert text.count("OTEL_EXPORTER_OTLP_PROTOCOL is 'grpc', but only http/protobuf") == 1
    assert not collector.requests


@only("command")
def test_env_option_does_not_turn_the_export_on(mode, collector):
    run = mode.prepare(Job([chat(), INSPECT]))
    option = f"--env=OTEL_EXPORTER_OTLP_ENDPOINT={collector.url}"
    done = cli("run", option, *run.job.flags(), *run.target, cwd=run.directory, environ=run.environ)
    assert done.code == 0, done.err
    assert run.events("inspect")[0]["environ"]["OTEL_EXPORTER_OTLP_ENDPOINT"] == collector.url
    assert "OpenTelemetry" not in done.err
    assert not collector.requests
