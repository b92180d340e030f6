"""Web search, images and speech are billed as invoiced, within their reservations."""

import io
import random
import wave
from contextlib import suppress

import openai
import pytest

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.model_request import parse_form_request
from maxwell.gateway.worker.protocols.openai_media import Images, Transcription
from support.gateway.hosted_calls import CLAUDE_SEARCH, QUESTION, assert_exact
from support.gateway.session import session
from support.provider.media_api import AUDIO, IMAGE_TOKENS

MEGAJOULE = 10**12


def test_searches_are_billed():
    with session(20_000_000) as s:
        claude, client = s.run.anthropic(), s.run.openai()
        ask = {"model": "claude-sonnet-4-6", "max_tokens": 999, "messages": QUESTION}
        claude.messages.create(**ask, tools=[CLAUDE_SEARCH])
        with claude.messages.stream(**ask, tools=[CLAUDE_SEARCH]) as stream:
            assert stream.get_final_message().usage.server_tool_use.web_search_requests == 3
        assert s.last_body["tools"] == [CLAUDE_SEARCH]
        ask = {"model": "gpt-4.1", "input": "?", "tools": [{"type": "web_search"}]}
        client.responses.create(**ask, max_tool_calls=2)
        assert s.last_body["max_tool_calls"] == 2
        list(client.responses.create(**ask, stream=True))
        assert s.last_body["max_tool_calls"] == 10
        client.chat.completions.create(
            model="gpt-4o-search-preview", messages=QUESTION, web_search_options={}
        )
        for stream in (False, True):
            s.call("gemini", stream=stream, tools=[{"google_search": {}}])
    assert len(s.invoice.lines) == 7
    assert all(line.cost_microusd > 20_000 for line in s.invoice.lines)
    assert_exact(s)


@pytest.mark.parametrize("limit_microusd", [300_000, 1_000_000, 3_000_000])
@pytest.mark.parametrize(
    ("api", "tool"), [("messages", CLAUDE_SEARCH), ("responses", {"type": "web_search"})]
)
def test_a_model_that_keeps_searching_stays_within_the_limit(api, tool, limit_microusd):
    with session(limit_microusd, searches=99, result_tokens=32_000) as s:
        while (reply := s.call(api, maximum=16_000, tools=[tool])).status_code == 200:
            pass
    assert reply.status_code == 402
    assert s.invoice.lines
    assert_exact(s)


def test_the_tariff_file_sets_the_search_fee(tmp_path):
    tariff = tmp_path / "tariff.toml"
    tariff.write_text('"gpt-4o" = { input = "0 USD", output = "0 USD", web_search = "0.02 USD" }')
    with session(tariff=tariff) as s:
        s.call("responses", tools=[{"type": "web_search"}])
    assert s.billed_microusd == 3 * 20_000


def test_an_energy_budget_alone_leaves_hosted_tools_unchanged():
    with session(None, MEGAJOULE, searches=12) as s:
        tools = [{"type": "web_search"}, {"type": "code_interpreter"}]
        assert s.call("responses", tools=tools).status_code == 200
        assert "max_tool_calls" not in s.last_body
    assert s.billed_microusd == s.invoice.total_microusd > 120_000


def test_searches_without_a_maximum_are_rejected_only_under_a_limit():
    ask = {"model": "gemini-3-flash-preview", "tools": [{"googleSearch": {}}]}
    with session() as s:
        assert "'googleSearch' is not served under a hard limit" in s.call("gemini", **ask).text
    with session(None) as s:
        s.call("gemini", **ask)
    assert s.billed_microusd == s.invoice.total_microusd > 3 * 14_000


def test_images_are_billed():
    with session(20_000_000) as s:
        images = s.run.openai().images
        for quality, sizes in IMAGE_TOKENS.items():
            for size in sizes:
                images.generate(model="gpt-image-1", prompt="heron", quality=quality, size=size)
        assert len(images.generate(model="gpt-image-1.5", prompt="heron", n=4).data) == 4
        list(images.generate(model="gpt-image-1", prompt="heron", stream=True))
    assert_exact(s)


def test_images_that_exceed_the_limit_are_refused():
    with session() as s, pytest.raises(openai.APIStatusError, match="402"):
        s.run.openai().images.generate(model="gpt-image-1", prompt="heron", n=10)
    assert not s.invoice.lines


def test_speech_is_billed():
    with session() as s:
        speech, ask = s.run.openai().audio.speech, {"input": "Héllo", "voice": "alloy"}
        assert speech.create(model="tts-1", **ask).content == b"".join(AUDIO)
        events = speech.create(model="gpt-4o-mini-tts", stream_format="sse", **ask).text
        assert "speech.audio.done" in events
        with speech.with_streaming_response.create(model="gpt-4o-mini-tts", **ask) as reply:
            assert reply.headers["content-type"] == "audio/mpeg"
            assert reply.read() == b"".join(AUDIO)
    billed = [record.used.cost_microusd for record in s.records()]
    invoiced = [line.cost_microusd for line in s.invoice.lines]
    assert billed[:2] == invoiced[:2]
    assert billed[2] >= invoiced[2]
    assert [record.counted for record in s.records()] == [True, True, False]


def test_uploads_are_billed():
    recording = io.BytesIO()
    with wave.open(recording, "wb") as file:
        file.setparams((1, 2, 8_000, 0, "NONE", ""))
        file.writeframes(bytes(16_000 * 200))
    with session(5_000_000) as s:
        client = s.run.openai()
        image = ("héron.png", b"\x89PNG\r\n--\r\n\r\n")
        client.images.edit(model="gpt-image-1", image=image, prompt="Add a fish", n=2)
        transcribe, audio = client.audio.transcriptions.create, ("a.wav", recording.getvalue())
        assert transcribe(model="whisper-1", file=audio).text == "Hi"
        transcribe(model="whisper-1", file=("a.mp3", b"x" * 32_000))
        transcribe(model="gpt-4o-transcribe", file=audio)
        list(transcribe(model="gpt-4o-transcribe", file=audio, stream=True))
    assert_exact(s)
    reserved = [step.amount.cost_microusd for step in s.steps if step.step == "reserved"]
    assert reserved[1] < 1.5 * s.invoice.lines[1].cost_microusd


def form(*fields):
    part = b'--b0\r\nContent-Disposition: form-data; name="%b"\r\n\r\n%b\r\n'
    return b"".join(part % field for field in fields) + b"--b0--\r\n"


def test_ambiguous_forms_are_refused():
    model = (b"model", b"gpt-image-1")
    cases = [
        ("images/edits", form(model, (b"n", b"1"), (b"n", b"9")), "more than one 'n'"),
        ("images/edits", form(model, (b"prompt", b"a\n--b0\n")), "does not end"),
        ("images/edits", form(model)[:-8], "does not end"),
        ("audio/transcriptions", form((b"model", b"whisper-1")), "without an uploaded file"),
        ("chat/completions", form((b"model", b"gpt-4o")), "not a JSON object"),
    ]
    headers = {"Content-Type": "multipart/form-data; boundary=b0"}
    with session() as s:
        for path, data, text in cases:
            assert text in s.http.post(f"/openai/v1/{path}", content=data, headers=headers).text
    assert len(s.records("refused")) == len(cases)


def test_fuzzed_forms_are_parsed_or_refused():
    rng = random.Random(1)
    valid = form((b"model", b"m"), (b"n", b"2"), (b'file"; filename="a', b"RIFF" + bytes(40)))
    for _ in range(2_000):
        data, start = bytearray(valid), rng.randrange(len(valid))
        data[start : start + rng.randrange(9)] = rng.choice([b"", b"\r\n", b"--b0", b"\xff", b'"'])
        for api in (Images(), Transcription()):
            with suppress(Refusal):
                parse_form_request(api, "multipart/form-data; boundary=b0", bytes(data), None)
