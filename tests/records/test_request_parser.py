"""The messages that a request repeats are parsed once, with the same result."""

import json
import random
import tracemalloc

import pytest

from maxwell.records import transcript_log
from maxwell.records.transcript_encoder import TranscriptEncoder
from maxwell.records.transcript_format import Facts
from maxwell.records.transcript_log import body_value, read_transcript
from maxwell.views import message_formats
from maxwell.views.transcript_turns import turns
from support.gateway.transcripts import frame_of

FACTS = Facts("openai", "gpt-4o", "/chat/completions")


def frames_of(bodies):
    encoder = TranscriptEncoder()
    differences = (encoder.compare(body, "messages") for body in bodies)
    return [frame_of(encoder.encode(difference, b"{}", FACTS)) for difference in differences]


def agent_steps(count):
    """Yields the requests of an agent that moves a cache marker to its latest message."""
    history = []
    for step in range(count):
        history.append({"role": "user", "content": f"result {step:04} " * 50})
        marked = history[-1] | {"cache_control": {"type": "ephemeral"}}
        yield json.dumps({"model": "m", "messages": [*history[:-1], marked], "seed": step}).encode()
        history.append({"role": "assistant", "content": f"step {step:04}"})


def test_reading_a_conversation_takes_linear_work(monkeypatch):
    def work(count):
        frames = frames_of(agent_steps(count))
        parsed, read = [], []
        with monkeypatch.context() as patch:
            decode, message = transcript_log._decode_json, message_formats._Message
            patch.setattr(transcript_log, "_decode_json", lambda b: parsed.append(b) or decode(b))
            patch.setattr(message_formats, "_Message", lambda: read.append(1) or message())
            assert len(list(turns(read_transcript(frames)))) == 2 * count - 1
        return sum(map(len, parsed)), len(read)

    (short_bytes, short_reads), (long_bytes, long_reads) = work(30), work(300)
    assert long_bytes <= 12 * short_bytes
    assert long_reads <= 12 * short_reads


@pytest.mark.parametrize("seed", range(30))
def test_request_is_parsed_as_it_would_be_alone(seed):
    rng, messages, bodies = random.Random(seed), [], []
    values = [1, 12, 123, "a", '"messages":[', [], {"messages": [1, 2]}, None, "\ud83d", "x" * 300]
    for _ in range(60):
        if rng.random() < 0.3:
            del messages[rng.randrange(len(messages) + 1) :]
        messages += rng.choices(values, k=rng.randrange(4))
        before = rng.choice([{}, {}, {}, {"tools": {"messages": messages}}])
        body = json.dumps(before | {"messages": messages}, indent=seed % 2 or None).encode()
        place = rng.randrange(len(body))
        damaged = body[:place] + rng.choice([b"", b",", b"]", b"1", b'"']) + body[place + 1 :]
        bodies.append(rng.choice([*[body] * 5, damaged, body[:-1] + b',"messages":[7]}']))
    exchanges = read_transcript(frames_of(bodies))
    assert [one.request for one in exchanges] == list(map(body_value, bodies))


def test_next_request_of_a_conversation_is_not_copied():
    *earlier, last = frames_of(agent_steps(1_000))
    decoder = transcript_log.TranscriptDecoder()
    assert sum(1 for frame in earlier for _ in decoder.feed(frame)) == len(earlier)
    tracemalloc.start()
    try:
        (exchange,) = decoder.feed(last)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(json.dumps(exchange.request)) // 2
