"""A reused reply reaches each SDK in a form from which it builds the original's result."""

import json
from base64 import b64decode, b64encode
from contextlib import closing

import pytest
from openai.lib.streaming.chat import ChatCompletionStreamState

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared.billing_ipc import Replay
from maxwell.gateway.worker.parsing.stream_parser import event_data, unlabelled_events
from maxwell.gateway.worker.replay.streams import streamed_response
from maxwell.gateway.worker.serving.routes import find_route
from maxwell.gateway.worker.transcripts.streamed_reply import StreamedReply
from maxwell.records.recordings import Recording
from support.gateway.harness import GatewayHarness, ThreadGateway
from support.gateway.reasoning_blocks import QUESTION, text, thinking
from support.gateway.sample_replies import CLAUDE, CONVERSE, EVENTS, TOOLS, sse
from support.gateway.scripted_provider import scripted
from support.gateway.session import SERVICES
from support.gateway.transcripts import Transcript
from support.provider import serving
from support.scripted.bedrock import SONNET, Bedrock, chunk, message

CLAUDE_REQUEST = {"model": "claude-sonnet-4-6", "max_tokens": 500, "messages": QUESTION}
GEMINI = "gemini-2.5-flash"


@pytest.fixture
def twice(tmp_path):
    """Returns the results of a program's first run, and of one that has its transcript."""

    def run_twice(environ, program):
        path, results = tmp_path / "1.log", []
        for recordings in ((), (Recording(str(path)),)):
            transcript = Transcript()
            gateway = ThreadGateway(Purse(None, None), owner=transcript)
            gateway.replay = Replay(recordings=recordings)
            tariff = {"MAXWELL_TARIFF": "/nonexistent"}
            with closing(GatewayHarness(gateway, environ | tariff)) as run:
                results.append(program(run))
            path.write_bytes(b"".join(transcript.frames))
        return results

    return run_twice


def chat(run, tools, model="gpt-4o", **more):
    more |= {"tools": TOOLS["chat"]} if tools else {}
    client = run.openai()
    chunks = client.chat.completions.create(model=model, messages=QUESTION, stream=True, **more)
    state = ChatCompletionStreamState()
    for one in chunks:
        state.handle_chunk(one)
    return state.get_final_completion().model_dump(exclude_none=True)


def chat_with_usage(run, tools):
    return chat(run, tools, n=2, stream_options={"include_usage": True})


def responses(run, tools):
    more = {"tools": TOOLS["responses"]} if tools else {}
    with run.openai().responses.stream(model="gpt-4o", input="hi", **more) as stream:
        deltas = "".join(event.delta for event in stream if event.type.endswith(".delta"))
        return deltas, stream.get_final_response().model_dump()


def messages(run, tools):
    more = {"tools": TOOLS["messages"]} if tools else {}
    with run.anthropic().messages.stream(**CLAUDE_REQUEST, **more) as stream:
        return "".join(stream.text_stream), stream.get_final_message().model_dump()


def gemini(run, tools):
    config = {"tools": TOOLS["gemini"]} if tools else {}
    models = run.google().models
    chunks = list(models.generate_content_stream(model=GEMINI, contents="hi", config=config))
    parts = [part for one in chunks for part in one.candidates[0].content.parts]
    calls = [part.function_call for part in parts if part.function_call]
    ending = chunks[-1].candidates[0].finish_reason, chunks[-1].usage_metadata
    return "".join(part.text or "" for part in parts), calls, ending


def interactions(run, tools):
    more = {"tools": TOOLS["interactions"]} if tools else {}
    events = list(run.google().interactions.create(model=GEMINI, input="hi", stream=True, **more))
    deltas = [event.delta for event in events if event.event_type == "step.delta"]
    texts = "".join(one.text for one in deltas if one.type == "text")
    arguments = [json.loads(one.arguments) for one in deltas if one.type == "arguments_delta"]
    return texts, arguments, events[-1].interaction


def ollama(run, tools):
    body = {"model": "llama3.2", "messages": QUESTION, "tools": TOOLS["ollama"] if tools else []}
    reply = run.http().post("/ollama/api/chat", json=body)
    *lines, last = map(json.loads, reply.iter_lines())
    calls = [call for line in lines for call in line["message"].get("tool_calls", ())]
    said = "".join(line["message"]["content"] for line in lines)
    return reply.headers["content-type"], said, calls, last


SLOW_TO_LOAD = [
    pytest.param(one, marks=pytest.mark.slow) for one in (responses, gemini, interactions)
]


@pytest.mark.parametrize("tools", [False, True])
@pytest.mark.parametrize("program", [chat, chat_with_usage, messages, ollama, *SLOW_TO_LOAD])
def test_sdk_builds_the_same_result_from_a_reused_stream(twice, program, tools):
    with serving() as provider:
        first, second = twice(provider.environ(*SERVICES), lambda run: program(run, tools))
    assert (second, len(provider.requests)) == (first, 1)


def completions(run):
    chunks = list(run.openai().completions.create(model="gpt-4o", prompt="hi", stream=True))
    choices = [one.choices[0] for one in chunks]
    return "".join(one.text for one in choices), choices[-1].finish_reason, chunks[-1].usage


def images(run):
    events = run.openai().images.generate(model="gpt-image-1", prompt="A river.", stream=True)
    return list(events)[-1]


def unstreamed(run):
    return run.anthropic().messages.create(**CLAUDE_REQUEST)


@pytest.mark.parametrize("program", [completions, images, unstreamed])
def test_other_forms_of_reply_are_reused(twice, program):
    with serving() as provider:
        first, second = twice(provider.environ(*SERVICES), program)
    assert (second, len(provider.requests)) == (first, 1)


def gemini_chunk(*parts, **ending):
    return {"candidates": [{"content": {"parts": list(parts)}} | ending]}


def test_gemini_streams_an_array_unless_it_is_asked_for_events(twice):
    path = f"/v1beta/models/{GEMINI}:streamGenerateContent"
    parts = [gemini_chunk({"text": one}) for one in "AB"]

    def program(run):
        return run.http().post(f"/gemini{path}", json={"contents": []}).json()

    parts[-1]["candidates"][0]["finishReason"] = "STOP"
    with scripted() as (provider, _):
        provider.reply(path, [json.dumps(parts).encode()])
        environ = {"GEMINI_API_KEY": "fake-key", "GOOGLE_GEMINI_BASE_URL": provider.url}
        assert twice(environ, program) == [parts, [assembled(parts)]]


@pytest.mark.parametrize("stream_format", ["sse", "audio"])
def test_speech_is_paid_for_again(twice, stream_format):
    def speak(run):
        options = {"input": "hi", "voice": "alloy", "stream_format": stream_format}
        return run.openai().audio.speech.create(model="gpt-4o-mini-tts", **options).content

    with serving() as provider:
        first, second = twice(provider.environ(*SERVICES), speak)
    assert (second, len(provider.requests)) == (first, 2)


def assembled(events):
    reply = StreamedReply()
    for event in events:
        reply.add(event, 0)
    return json.loads(reply.encode())


@pytest.mark.slow
def test_boto3_reads_reused_streams_and_token_counts(twice):
    import boto3
    from botocore.config import Config

    asked = {"messages": [{"role": "user", "content": [{"text": "Name a river."}]}]}
    claude = {"anthropic_version": "bedrock-2023-05-31", "max_tokens": 99, "messages": QUESTION}

    def program(run):
        options = {"aws_access_key_id": run.gateway.key, "aws_secret_access_key": "unused"}
        options["endpoint_url"] = run.variables["AWS_ENDPOINT_URL_BEDROCK_RUNTIME"]
        options["config"] = Config(region_name="us-east-1", defaults_mode="legacy")
        with closing(boto3.Session().client("bedrock-runtime", **options)) as client:
            results = [assembled(client.converse_stream(modelId=SONNET, **asked)["stream"])]
            for model, body in ((SONNET, claude), ("us.amazon.nova-lite-v1:0", asked)):
                request = {"modelId": model, "body": json.dumps(body)}
                events = client.invoke_model_with_response_stream(**request)["body"]
                results.append(assembled(json.loads(one["chunk"]["bytes"]) for one in events))
            whole = client.invoke_model(modelId=SONNET, body=json.dumps(claude))
            results.append((whole["contentType"], json.load(whole["body"])))
            return results, whole["ResponseMetadata"]["HTTPHeaders"]

    with Bedrock() as bedrock:
        (first, _), (second, headers) = twice(bedrock.environ(), program)
    assert (second, len(bedrock.invoice)) == (first, 4)
    for kind in ("input", "output"):
        count = first[-1][1]["usage"][f"{kind}_tokens"]
        assert headers[f"x-amzn-bedrock-{kind}-token-count"] == str(count)


def test_anthropics_sdk_gets_signatures_citations_and_server_tools(twice):
    citation = {"type": "web_search_result_location", "url": "u", "encrypted_index": "ZQ=="}
    search = {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {}}
    blocks = [
        (
            {"type": "thinking", "thinking": "", "signature": ""},
            {"type": "thinking_delta", "thinking": "Hm."},
            {"type": "signature_delta", "signature": "c2ln"},
        ),
        ({"type": "redacted_thinking", "data": "ZGF0YQ=="},),
        (search, {"type": "input_json_delta", "partial_json": '{"query": "Nile"}'}),
        ({"type": "web_search_tool_result", "tool_use_id": "s", "content": []},),
        (
            text("") | {"citations": []},
            *[{"type": "citations_delta", "citation": citation}] * 2,
            {"type": "text_delta", "text": "The Nile."},
        ),
    ]
    usage = {"input_tokens": 9, "output_tokens": 2}
    started = {"id": "m", "type": "message", "role": "assistant", "content": [], "usage": usage}
    events = [{"type": "message_start", "message": started}]
    for index, (block, *deltas) in enumerate(blocks):
        events.append({"type": "content_block_start", "index": index, "content_block": block})
        events += [{"type": "content_block_delta", "index": index, "delta": d} for d in deltas]
        events.append({"type": "content_block_stop", "index": index})
    events.append({"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage})
    events.append({"type": "message_stop"})
    chunks = [f"event: {one['type']}\n".encode() + sse(one)[0] for one in events]
    with scripted() as (provider, _):
        provider.reply("/v1/messages", chunks, headers=EVENTS)
        environ = {"ANTHROPIC_API_KEY": "fake-key", "ANTHROPIC_BASE_URL": provider.url}
        first, second = twice(environ, lambda run: messages(run, tools=False))
    assert (second, len(provider.seen)) == (first, 1)


@pytest.mark.parametrize("item", [{"type": "reasoning"}, {"type": "compaction", "id": "cmp_1"}])
def test_next_turn_matches_although_openai_encrypts_an_item_anew_for_each_event(twice, item):
    done, last = (item | {"encrypted_content": data} for data in ("b25l", "dHdv"))
    usage = {"input_tokens": 9, "output_tokens": 2}
    response = {"id": "r", "status": "completed", "output": [last], "usage": usage}
    stream = sse(
        {"type": "response.output_item.done", "output_index": 0, "item": done},
        {"type": "response.completed", "response": response},
    )

    def program(run):
        history = list(QUESTION)
        for _ in range(2):
            events = run.openai().responses.create(model="gpt-5", input=history, stream=True)
            history += [one.item.to_dict() for one in events if one.type.endswith("item.done")]

    with scripted() as (provider, _):
        provider.reply("/v1/responses", stream, headers=EVENTS)
        twice({"OPENAI_API_KEY": "fake-key", "OPENAI_BASE_URL": f"{provider.url}/v1"}, program)
    assert len(provider.seen) == 2


def restored(path, reply):
    return streamed_response(find_route("POST", path), {}, reply, is_sse=True, sends_usage=True)


def restored_events(path, events):
    body = restored(path, assembled(events)).body
    return list(filter(None, map(event_data, unlabelled_events(body))))


def chat_stream(*deltas, **last):
    choices = [{"index": 0, "delta": delta} for delta in deltas]
    ending = {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]} | last
    return sse(*({"choices": [choice]} for choice in choices), ending)


def converse_deltas(*deltas):
    return [message("contentBlockDelta", {"contentBlockIndex": 2, "delta": d}) for d in deltas]


DETAILS = [
    {"type": "reasoning.text", "index": 0, "text": "Hm.", "signature": "c2ln"},
    *({"type": "reasoning.encrypted", "index": 0, "data": data} for data in ("b25l", "dHdv")),
]
USAGE = {"prompt_tokens": 9, "completion_tokens": 2}
CONVERSE_PATH = f"/bedrock/model/{SONNET}/converse-stream"
INVOKE_PATH = f"/bedrock/model/{SONNET}/invoke-with-response-stream"
CITATIONS = [{"title": "A"}, {"title": "B"}]
CITED = converse_deltas({"text": "So."}, *({"citation": one} for one in CITATIONS))
REASONED = converse_deltas(*({"reasoningContent": {key: "c2ln"}} for key in ("text", "signature")))


@pytest.mark.parametrize(
    ("path", "stream"),
    [
        (CONVERSE_PATH, CONVERSE),
        (CONVERSE_PATH, CONVERSE + CITED),
        (CONVERSE_PATH, CONVERSE + REASONED),
        (INVOKE_PATH, list(map(chunk, CLAUDE))),
        (INVOKE_PATH, [chunk({"generation": "The "}), chunk({"generation": "Nile."})]),
        (
            "/openrouter/v1/chat/completions",
            chat_stream(*({"reasoning_details": [one]} for one in DETAILS), usage=USAGE),
        ),
        (
            "/mistral/v1/chat/completions",
            chat_stream({"content": [thinking("Hm.")]}, {"content": "42"}, usage=USAGE),
        ),
    ],
)
def test_restored_events_add_up_to_the_recorded_reply(path, stream):
    events = list(map(event_data, stream))
    assert assembled(restored_events(path, events)) == assembled(events)


def test_gemini_has_a_chunk_for_each_kind_of_part():
    """Gemini CLI skips a chunk that begins with a thought, and ADK reads only its first text."""
    calls = [{"functionCall": {"name": name, "args": {}}} for name in ("ls", "pwd")]
    chunks = [
        gemini_chunk({"text": "Hm.", "thought": True}),
        gemini_chunk({"text": "Let me look."}),
        gemini_chunk(*calls, finishReason="STOP") | {"usageMetadata": {"promptTokenCount": 9}},
    ]
    chunks = [one | {"responseId": "r"} for one in chunks]
    path = f"/gemini/v1beta/models/{GEMINI}:streamGenerateContent"
    assert restored_events(path, chunks) == chunks


@pytest.mark.parametrize("has_outputs", [False, True])
def test_bedrocks_text_comes_before_the_chunk_that_stops(has_outputs):
    """LangChain reads only the metrics of that chunk."""
    pieces = ("The Nile.", None), ("", "stop")
    events = [{"generation": text, "stop_reason": reason} for text, reason in pieces]
    if has_outputs:
        events = [{"outputs": [{"text": text, "stop_reason": reason}]} for text, reason in pieces]
    assert restored_events(INVOKE_PATH, events) == events


def test_each_delta_of_audio_decodes_by_itself():
    pieces = [b"a", b"bcd", b"ef", b"ghi"]
    stream = chat_stream(*({"audio": {"data": b64encode(one).decode()}} for one in pieces))
    events = restored_events("/openai/v1/chat/completions", map(event_data, stream))
    deltas = [event["choices"][0]["delta"].get("audio", {}) for event in events]
    decoded = (b64decode(delta.get("data", ""), validate=True) for delta in deltas)
    assert b"".join(decoded) == b"".join(pieces)


def test_usage_that_a_provider_sends_unasked_stays_beside_the_last_choice(twice):
    def program(run):
        body = {"model": "mistral-small-latest", "messages": QUESTION, "stream": True}
        reply = run.http().post("/mistral/v1/chat/completions", json=body)
        return list(filter(None, map(event_data, unlabelled_events(reply.content))))[-1]

    stream = chat_stream({"content": "42"}, usage=USAGE)
    with scripted() as (provider, _):
        provider.reply("/v1/chat/completions", stream, headers=EVENTS)
        environ = {"MISTRAL_API_KEY": "fake-key", "MISTRAL_BASE_URL": f"{provider.url}/v1"}
        assert twice(environ, program) == [event_data(stream[-1])] * 2
    assert len(provider.seen) == 1


def test_converse_stream_keeps_every_citation():
    (block,) = assembled(map(event_data, CITED))["output"]["message"]["content"]
    assert block == {"text": "So.", "citations": CITATIONS}


def test_reply_with_a_block_that_has_no_known_events_is_not_restored():
    reply = assembled(map(event_data, CONVERSE + converse_deltas({"hologram": {"size": 1}})))
    assert restored(CONVERSE_PATH, reply) is None
