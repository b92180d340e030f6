"""A held or withheld stream keeps its client alive, and changes nothing in its result."""

import json
import re
from itertools import islice

import anthropic
import msgspec
import openai
import pytest
from openai.lib.streaming.chat import ChatCompletionStreamState

from maxwell.gateway.engine.scheduling import job_calls
from maxwell.gateway.worker.calls import call_wait, stream_signs, waiting_client
from maxwell.gateway.worker.serving.client_stream import ClientStream
from maxwell.gateway.worker.serving.routes import Route
from maxwell.records.model_bill import YIELDED_ERROR
from support.gateway.flex_calls import raw_call
from support.gateway.harness import wait_until
from support.gateway.session import APIS, session
from support.gateway.trials import MODELS, contended
from support.program import HANG_S
from support.provider import ANSWER, directive, openai_api
from support.provider.request import Stream, data_event
from support.provider.server import KEYS, Handler

NO_TRIAL_MICROUSD = 500_000
"""The call in flight holds all of this limit."""
TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {}}}]
LANGCHAIN = {"User-Agent": "AsyncOpenAI/Python 3"}
CODEX = {"User-Agent": "codex_exec/0.173.0", "X-Stainless-Lang": ""}
NODE = {"User-Agent": "OpenAI/JS 6", "X-Stainless-Lang": "js", "x-stainless-timeout": "0.1"}


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(job_calls, "_BACKOFF_NS", 10_000_000)
    for name in ("_SILENCE_S", "_LANGCHAIN_HOLD_S", "_UNKNOWN_HOLD_S"):
        monkeypatch.setattr(waiting_client, name, 0.01)


def client_of(s, headers):
    return s.run.openai(default_headers=headers, timeout=None, max_retries=0)


def prompt(**behavior):
    """Has LangChain's order of keys."""
    return [{"content": f"hi {directive(**behavior)}", "role": "user"}]


def items(**behavior):
    """LangChain's input for the Responses API."""
    return [message | {"type": "message"} for message in prompt(**behavior)]


def read_after_signs(s, stream):
    """Frees the funds only once the client has parsed several events."""
    signs = list(islice(stream, 3))
    s.provider.release.set()
    return [*signs, *stream]


@pytest.mark.parametrize("headers", [LANGCHAIN, NODE])
def test_held_chat_gets_chunks_that_add_nothing(headers):
    with contended(NO_TRIAL_MICROUSD) as (s, _):
        chat = client_of(s, headers).chat.completions
        chunks = read_after_signs(s, chat.create(model="gpt-5", messages=prompt(), stream=True))
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == ANSWER
    assert {chunk.id for chunk in chunks} == {"", chunks[-1].id}
    assert len(s.invoice.lines) == 2
    message = accumulate(chunks).choices[0].message
    assert (message.role, message.content) == ("assistant", ANSWER)


def accumulate(chunks):
    state = ChatCompletionStreamState()
    for chunk in chunks:
        state.handle_chunk(chunk)
    return state.get_final_completion()


@pytest.fixture
def pause_after_first_chunk(monkeypatch):
    """Has the provider wait there until the gateway has sent several signs."""
    signs, send = [], ClientStream.send

    def send_stream(handler, status, reply, headers, **_):
        handler.send_response(status)
        handler.send_header("content-type", reply.content_type)
        handler.send_header("connection", "close")
        handler.end_headers()
        first, *rest = (chunk.encode() for chunk in reply.chunks)
        if b"tool_calls" in first:  # OpenAI sends the role with the call, but others before it.
            chunk = json.loads(first.removeprefix(b"data: "))
            role = {"index": 0, "delta": {"role": chunk["choices"][0]["delta"].pop("role")}}
            rest.insert(0, data_event(chunk).encode())
            first = data_event(chunk | {"choices": [role]}).encode()
        handler.wfile.write(first)
        wait_until(lambda: len(signs) >= 3)
        handler.wfile.writelines(rest)

    def send_sign(stream, data):
        signs.append(data)
        return send(stream, data)

    monkeypatch.setattr(Handler, "_send", send_stream)
    monkeypatch.setattr(ClientStream, "send", send_sign)
    monkeypatch.setattr(waiting_client, "_INTERIM_INTERVAL_S", 0.01)
    monkeypatch.setattr(waiting_client, "_LANGCHAIN_HOLD_S", HANG_S)


@pytest.mark.usefixtures("pause_after_first_chunk")
@pytest.mark.parametrize("tools", [openai.omit, TOOLS], ids=["text", "tool call"])
@pytest.mark.parametrize("headers", [{}, LANGCHAIN], ids=["plain SDK", "like LangChain"])
def test_accumulated_reply_is_the_same_after_a_pause_at_a_flex_tier(headers, tools):
    request = {"model": "gpt-5", "messages": prompt(), "tools": tools, "stream": True}
    with session(gateway={"discounts": ("flex",)}) as s:
        through = accumulate(client_of(s, headers).chat.completions.create(**request))
        with openai.OpenAI(base_url=f"{s.provider.url}/v1", api_key=KEYS["openai"]) as client:
            direct = accumulate(client.chat.completions.create(**request, service_tier="flex"))
    assert through.to_json() == re.sub(r"(chatcmpl-|call_)2", r"\g<1>1", direct.to_json())


@pytest.mark.usefixtures("pause_after_first_chunk")
def test_other_clients_get_the_role_once_and_in_the_first_chunk():
    with session(gateway={"discounts": ("flex",)}) as s:
        chat = client_of(s, NODE).chat.completions
        first, *rest = chat.create(model="gpt-5", messages=prompt(), stream=True)
    assert (first.id, first.choices[0].delta.role) == ("", "assistant")
    assert not any(chunk.choices[0].delta.role for chunk in rest)


@pytest.mark.parametrize("ending", [b"\n\n", b"\r\n\r\n"])
def test_only_the_first_choice_loses_its_role(ending):
    def stream(*deltas):
        chunks = ({"choices": [{"index": index, "delta": delta}]} for index, delta in deltas)
        events = (b"data: " + msgspec.json.encode(chunk) for chunk in chunks)
        return ending.join([b': "role"', b'data: {"role": broken', *events, b""])

    role, text = {"role": "assistant"}, {"content": 'a "role"'}
    without = stream_signs.without_role(stream((1, role), (0, role | text), (0, text)))
    assert without == stream((1, role), (0, text), (0, text))


def test_helper_for_responses_is_not_taken_for_langchain():
    with contended(NO_TRIAL_MICROUSD) as (s, pool):

        def final_text():
            with client_of(s, LANGCHAIN).responses.stream(model="gpt-5", input=prompt()) as stream:
                return stream.get_final_response().output_text

        reply = pool.submit(final_text)
        wait_until(lambda: s.run.gateway.calls.needs_retry)
        # A later call has waited long enough to get its events.
        later = client_of(s, LANGCHAIN).responses.create(model="gpt-5", input=items(), stream=True)
        read_after_signs(s, later)
    assert reply.result() == ANSWER


def test_held_completion_gets_chunks_that_add_nothing():
    with contended(NO_TRIAL_MICROUSD) as (s, _):
        completions = client_of(s, NODE).completions
        stream = completions.create(model="gpt-4o", prompt="hi", max_tokens=300, stream=True)
        assert "".join(chunk.choices[0].text for chunk in read_after_signs(s, stream)) == ANSWER


def test_response_has_the_id_of_the_attempt_after_a_cut_trial():
    with contended() as (s, _):
        responses = client_of(s, LANGCHAIN).responses
        stream = responses.create(model="gpt-5", input=items(output_tokens=30_000), stream=True)
        wait_until(s.records)
        events = [event for event in read_after_signs(s, stream) if event.type != "keepalive"]
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert events[0].response.id == events[-1].response.id
    assert (events[-1].response.usage.output_tokens, len(s.invoice.lines)) == (30_000, 3)


def test_accumulating_helpers_keep_their_ids():
    with (
        contended(NO_TRIAL_MICROUSD) as (s, _),
        client_of(s, NODE).chat.completions.stream(model="gpt-5", messages=prompt()) as chat,
        client_of(s, NODE).responses.stream(model="gpt-5", input="hi") as response,
        s.run.anthropic(timeout=None).messages.stream(
            model="claude-sonnet-4-6", messages=prompt(), max_tokens=300, extra_headers=NODE
        ) as message,
    ):
        s.provider.release.set()
        assert chat.get_final_completion().id.startswith("chatcmpl-")
        assert response.get_final_response().id in s.provider.stored_tokens
        assert message.get_final_text() == ANSWER


@pytest.mark.parametrize("headers", [CODEX, LANGCHAIN], ids=["codex", "plain SDK"])
def test_client_that_needs_no_sign_keeps_the_true_status(headers):
    with contended(NO_TRIAL_MICROUSD) as (s, pool):
        create = client_of(s, headers).responses.create
        reply = pool.submit(create, model="gpt-5", input=directive(status=400), stream=True)
        # A later call has waited long enough to get its headers.
        client_of(s, NODE).responses.create(model="gpt-5", input="hi", stream=True).close()
    assert isinstance(reply.exception(), openai.BadRequestError)


@pytest.mark.parametrize(("status", "attempts"), [(400, 1), (500, 3)])
def test_late_error_is_raised_after_the_retries_of_an_sdk(status, attempts):
    with contended(NO_TRIAL_MICROUSD) as (s, _):
        chat = client_of(s, LANGCHAIN).chat.completions
        stream = chat.create(model="gpt-5", messages=prompt(status=status), stream=True)
        with pytest.raises(openai.APIError) as raised:
            read_after_signs(s, stream)
    assert raised.value.type == ("server_error" if status == 500 else "invalid_request_error")
    assert sum(record.failed for record in s.records()) == attempts


def test_late_refusal_for_funds_is_raised():
    with contended(NO_TRIAL_MICROUSD, output_tokens=128_000) as (s, _):
        stream = s.run.anthropic(timeout=None).messages.create(
            model="claude-sonnet-4-6",
            messages=prompt(),
            max_tokens=300,
            stream=True,
            extra_headers=NODE,
        )
        s.provider.release.set()
        with pytest.raises(anthropic.APIStatusError) as raised:
            list(stream)
    assert raised.value.body["error"]["type"] == "billing_error"


def test_comments_of_a_stalled_provider_become_no_events(monkeypatch):
    path = next(path for path in openai_api.ROUTES if path.endswith("/responses"))
    monkeypatch.setitem(openai_api.ROUTES, path, lambda _: Stream([": busy\n\n"] * 10))
    with session(wait_max_s=HANG_S, stream_ms=200) as s:
        s.http.headers.update(CODEX)
        text = s.call("responses", maximum=300, stream=True).text
    assert (text.count(": busy"), text.count("data:")) == (10, 0)


@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
@pytest.mark.parametrize(
    ("limit", "maximum"), [(NO_TRIAL_MICROUSD, 300), (1_400_000, 64_000)], ids=["held", "cut trial"]
)
def test_hand_written_client_gets_events_once_its_stream_is_open(api, limit, maximum):
    variable, path, _, limit_key = APIS[api]
    body = {"model": MODELS[api], "stream": True, limit_key: maximum}
    body["input" if api == "responses" else "messages"] = prompt(output_tokens=30_000)
    with contended(limit) as (s, _):
        s.http.headers["User-Agent"] = "Python-urllib/3.11"
        with s.http.stream("POST", s.run.variables[variable] + path, json=body) as reply:
            lines = filter(None, reply.iter_lines())
            assert any(line.startswith("data:") for line in islice(lines, 20))


@pytest.mark.parametrize(
    ("api", "agent"),
    [
        ("gemini", "Faraday v2"),
        ("responses", "OpenAI/JS 6"),
        ("messages", "Anthropic/JS 1"),
        ("chat", "ai-sdk/openai/3 node"),
    ],
)
def test_stream_without_a_harmless_event_is_no_trial(api, agent):
    with contended() as (s, pool):
        s.http.headers["User-Agent"] = agent
        reply = pool.submit(s.call, api, maximum=64_000, model=MODELS[api], stream=True)
        wait_until(lambda: reply.done() or s.run.gateway.calls.needs_retry)
        assert len(s.invoice.lines) == 1
    assert reply.result().status_code == 200


@pytest.mark.parametrize("may_soften", [False, True])
def test_429_names_the_soft_limit_only_if_the_job_may_have_one(may_soften):
    with contended(NO_TRIAL_MICROUSD, gateway={"may_soften": may_soften}) as (s, _):
        s.http.headers.update(NODE)
        reply = s.call("chat", model="gpt-5")
    assert (reply.status_code, "--soft-limit" in reply.text) == (429, may_soften)


def test_held_call_of_urllib_is_kept_alive_while_better_batches_may_delay_it(monkeypatch):
    monkeypatch.setattr(waiting_client, "_INTERIM_INTERVAL_S", 0.01)
    monkeypatch.setattr(call_wait, "UNKNOWN_PATIENCE_MS", HANG_S * 1_000)
    with (
        contended(NO_TRIAL_MICROUSD) as (s, _),
        raw_call(s, "x-unknown", stream=False, agent="Python-urllib/3.12") as lines,
    ):
        assert lines.readline() == b"HTTP/1.1 100 Continue\r\n"
        s.provider.release.set()
        assert b"four." in lines.read()


@pytest.mark.parametrize("has_yielded", [False, True])
@pytest.mark.parametrize("has_left", [False, True])
def test_reply_is_too_late_if_its_call_has_yielded_and_its_client_has_left(has_yielded, has_left):
    with session(None, wait_max_s=HANG_S, hold=True) as s:
        with raw_call(s, "x-unknown", stream=False) as lines:
            wait_until(lambda: s.invoice.lines)
            (call,) = s.run.gateway.calls.in_flight.values()
            call.has_yielded = has_yielded
            if not has_left:
                s.provider.release.set()
                assert b"four." in lines.read()
        # The worker has seen the disconnection once it has answered a later request.
        s.http.get(s.run.variables["OPENAI_BASE_URL"] + "/unknown")
        s.provider.release.set()
        wait_until(s.records)
        (bill,) = (bill for bill in s.run.close() if bill.calls)
    assert bill.last_error == (YIELDED_ERROR if has_yielded and has_left else "")


def test_error_page_becomes_an_error_event():
    event = stream_signs.error_event(Route("openai", "openai", "", ""), {}, 502, b"<p>\n\n\xff")
    assert "status 502" in json.loads(event.removeprefix(b"data: "))["error"]["message"]
