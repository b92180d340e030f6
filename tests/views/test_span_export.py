"""The attributes of a call's span, and the export's behaviour when something goes wrong."""

import os
import sys

import pytest
from opentelemetry.semconv._incubating.attributes import gen_ai_attributes

from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import CallRecord, CallStep, Loop
from maxwell.views.call_spans import PROVIDER_NAMES, Caller, call_span
from maxwell.views.span_export import QUEUE_SPANS_MAX, SpanExport, is_export_on
from support.collector import attributes_of, collecting
from support.program import HANG_S, await_true

CALLER = Caller("agent", "research", "north", trace_id=7)
ENDPOINT = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector.invalid"}


def span_of(step="settled", **fields):
    call = CallRecord(provider="gemini", model="m", operation="chat", **fields)
    return call_span(CALLER, CallStep(step, 1, 0, call, Amount(30, 40)), 9_000)


@pytest.fixture
def collector(monkeypatch):
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        monkeypatch.delenv(name)
    with collecting() as server:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", server.url)
        yield server


def warning_after(*spans):
    export = SpanExport(os.environ)
    for span in spans:
        export.add(span)
    export.close(HANG_S)
    warning = export.take_warning()
    assert export.take_warning() is None
    return warning


def test_every_attribute_arrives(collector, monkeypatch):
    monkeypatch.setenv("OTEL_TRACES_SAMPLER", "always_off")
    monkeypatch.setenv("OTEL_SERVICE_NAME", "lab")
    span = span_of(
        input_tokens=10,
        cached_tokens=4,
        output_tokens=5,
        status=200,
        started_unix_ns=1_000,
        delay_ns=200,
        duration_ns=500,
        tools=("read", "edit"),
        conversation=3,
        novelty_bits=0,
        loop=Loop(tools=("read",), steps=6, cost=NOTHING, is_runaway=True),
        estimated=True,
        truncated=True,
    )
    assert warning_after(span) is None
    (sent,) = collector.spans
    assert (sent.start_time_unix_nano, sent.end_time_unix_nano) == (1_000, 1_500)
    assert sent.trace_id == (7).to_bytes(16)
    assert attributes_of(collector.requests[0].resource_spans[0].resource)["service.name"] == "lab"
    assert attributes_of(sent) == {
        gen_ai_attributes.GEN_AI_OPERATION_NAME: "chat",
        gen_ai_attributes.GEN_AI_PROVIDER_NAME: "gcp.gemini",
        gen_ai_attributes.GEN_AI_REQUEST_MODEL: "m",
        gen_ai_attributes.GEN_AI_CONVERSATION_ID: "agent/3",
        gen_ai_attributes.GEN_AI_USAGE_INPUT_TOKENS: 10,
        gen_ai_attributes.GEN_AI_USAGE_CACHE_READ_INPUT_TOKENS: 4,
        gen_ai_attributes.GEN_AI_USAGE_OUTPUT_TOKENS: 5,
        "http.response.status_code": 200,
        "maxwell.job": "agent",
        "maxwell.account": "research",
        "maxwell.node": "north",
        "maxwell.energy_uj": 30,
        "maxwell.cost_microusd": 40,
        "maxwell.delay_ns": 200,
        "maxwell.tools": ["read", "edit"],
        "maxwell.novelty_bits": 0,
        "maxwell.loop_steps": 6,
        "maxwell.estimated": True,
        "maxwell.truncated": True,
    }


def test_provider_names_are_those_of_the_conventions():
    known = {name.value for name in gen_ai_attributes.GenAiProviderNameValues}
    assert set(PROVIDER_NAMES.values()) <= known


@pytest.mark.parametrize(
    ("span", "error", "cost_microusd"),
    [
        (span_of("refused", refused=True), "out_of_funds", 0),
        (span_of("refused", refused=True, reason="private"), "refused", 0),
        (span_of(failed=True, status=429), "429", 40),
        (span_of(failed=True, counted=False), "incomplete_response", 40),
    ],
)
def test_errors_have_a_type_and_no_usage(span, error, cost_microusd):
    assert span.attributes["error.type"] == error
    assert span.attributes["maxwell.cost_microusd"] == cost_microusd
    assert (span.start_unix_ns, span.end_unix_ns) == (9_000, 9_000)
    assert "gen_ai.usage" not in str(span)
    assert "private" not in str(span)


@pytest.mark.parametrize(
    ("environ", "is_on"),
    [
        ({}, False),
        ({"OTEL_TRACES_EXPORTER": "otlp", "OTEL_EXPORTER_OTLP_ENDPOINT": ""}, False),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://collector.invalid/v1/traces"}, True),
        (ENDPOINT | {"OTEL_TRACES_EXPORTER": "console, otlp"}, True),
        (ENDPOINT | {"OTEL_TRACES_EXPORTER": "none"}, False),
        (ENDPOINT | {"OTEL_SDK_DISABLED": "TRUE"}, False),
    ],
)
def test_export_needs_an_endpoint(environ, is_on):
    assert is_export_on(environ) == is_on


def test_rejection_is_reported_without_the_sdks_log(collector, monkeypatch, caplog):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "a malformed secret")
    collector.status = 401
    assert warning_after(span_of(), span_of()) == (
        "2 model calls were not exported to OpenTelemetry: the collector answered with HTTP "
        "status 401"
    )
    assert not caplog.records


def test_full_queue_drops_and_counts(collector, monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
    collector.is_answering.clear()
    export, span = SpanExport(os.environ), span_of()
    for _ in range(QUEUE_SPANS_MAX + 5):
        export.add(span)
    await_true("a request is under way", lambda: collector.requests)
    assert export.take_warning().startswith("5 model calls were not exported")
    export.close(0)
    assert export.take_warning().startswith(f"{QUEUE_SPANS_MAX:,} model calls were not exported")


@pytest.mark.usefixtures("collector")
def test_missing_extra_is_named_once(monkeypatch):
    monkeypatch.delitem(sys.modules, "maxwell.views.otlp_sender", raising=False)
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.trace", None)
    assert "the `otel` extra is missing; install it with" in warning_after(span_of(), span_of())


def test_protocol_for_traces_takes_precedence(collector, monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
    assert "OTEL_EXPORTER_OTLP_PROTOCOL is 'grpc'" in warning_after(span_of())
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/protobuf")
    assert warning_after(span_of()) is None
    assert len(collector.spans) == 1
