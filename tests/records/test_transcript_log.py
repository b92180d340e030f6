"""Transcripts decode to what was encoded, mark every loss, and survive any damage."""

import json
import os
import random
from compression import zstd
from types import SimpleNamespace

import msgspec
import pytest

from maxwell.engine.core.transcript_writer import TranscriptWriter
from maxwell.records import transcript_format
from maxwell.records.call_list import CallGap
from maxwell.records.transcript import Exchange
from maxwell.records.transcript_encoder import TranscriptEncoder
from maxwell.records.transcript_format import Copies, Entry, Facts, Record
from maxwell.records.transcript_log import DAMAGED, body_value, read_transcript
from maxwell.views.transcript_turns import turns
from support.gateway.transcripts import frame_of

FACTS = Facts("openai", "gpt-4o", "/chat/completions")


def records(requests, encoder=None):
    encoder = encoder or TranscriptEncoder()
    bodies = (one if isinstance(one, bytes) else json.dumps(one).encode() for one in requests)
    return [encoder.encode(encoder.compare(body, "messages"), b"{}", FACTS) for body in bodies]


def conversations(count, steps, rng):
    """Yields interleaved steps, in which a field on each side of the messages changes."""
    system, tools = rng.randbytes(2_000).hex(), rng.randbytes(4_000).hex()
    histories = [[] for _ in range(count)]
    for _ in range(count * steps):
        history = rng.choice(histories)
        history.append({"role": "user", "content": rng.randbytes(200).hex()})
        settings = {"max_tokens": rng.randrange(9_999), "system": system}
        yield settings | {"messages": list(history), "tools": tools, "seed": rng.randrange(999)}


def test_interleaved_conversations_are_stored_once():
    requests = list(conversations(20, 15, random.Random(0)))
    frames = list(map(frame_of, records(requests)))
    assert [one.request for one in read_transcript(frames)] == requests
    # The random bytes, and 200 for the framing of each step.
    assert sum(map(len, frames)) < 6_000 + len(requests) * (200 + 200)


@pytest.mark.parametrize("seed", range(10))
def test_any_edits_round_trip_while_bases_are_dropped(seed, monkeypatch):
    monkeypatch.setattr(transcript_format, "BASES_MAX", 4)
    rng, encoder = random.Random(seed), TranscriptEncoder()
    bodies, frames = [b""], []
    for _ in range(200):
        body = rng.choice(bodies[-8:])
        start = rng.randint(0, len(body))
        piece = rng.choice([b'"messages"', b"ab" * rng.randrange(60), rng.randbytes(40)])
        bodies.append(body[:start] + piece + body[start + rng.choice([0, 0, 3, 500]) :])
        frames += map(frame_of, records(bodies[-1:], encoder))
        if rng.random() < 0.1:
            encoder.bases.shrink(rng.randrange(2_000))
    assert [one.request for one in read_transcript(frames)] == list(map(body_value, bodies[1:]))


def test_damage_gives_gaps_and_never_an_exception():
    rng = random.Random(0)
    data = b"".join(map(frame_of, records(conversations(2, 3, rng))))
    gaps = 0
    for _ in range(600):
        damaged = bytearray(data)
        for _ in range(rng.randint(1, 3)):
            # Most of a record is compressed, so half of the changes go near the short ones.
            at = rng.randrange(rng.choice([0, len(damaged) * 4 // 5]), len(damaged))
            damaged[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        items = list(read_transcript([bytes(damaged[:999]), bytes(damaged[999:])]))
        gaps += any(isinstance(item, CallGap) for item in items)
        list(turns(items))
    assert gaps > 100
    assert list(read_transcript([data[:-1]]))[-1] == DAMAGED


@pytest.mark.parametrize(
    ("copies", "content"),
    [
        (Copies(head_bytes=1), b""),
        (Copies(tail_bytes=-1), b""),
        (Copies(), b"not compressed"),
        (Copies(), zstd.compress(b"not a record")),
    ],
)
def test_crafted_record_is_damage(copies, content):
    record = msgspec.msgpack.encode(Record(1, 1, 0, False, copies, content))
    assert list(read_transcript([frame_of(record)])) == [DAMAGED]


def test_expansion_is_bounded():
    frames = list(map(frame_of, records([b"a" * 100_000] * 50)))
    *exchanges, gap = read_transcript(frames, expanded_bytes_max=1_000_000)
    assert (len(exchanges), gap.reason) == (9, "the rest of the transcript is too large to expand")


def test_json_that_could_exhaust_a_reader_stays_text():
    for body in ("[" * 300 + "]" * 300, "[" * 100_000, "[" + "[]," * 2_000_000 + "1]"):
        assert body_value(body.encode()) == body


def written(writer, process, record):
    return writer.write(process, Entry(process.number, False, "", record))


def test_limit_is_marked_once(tmp_path):
    writer = TranscriptWriter(tmp_path, bytes_max=1 << 20)
    process, rng = SimpleNamespace(number=1, warnings=[]), random.Random(0)
    large = records([rng.randbytes(400_000) for _ in range(4)])
    assert [written(writer, process, one) for one in large] == ["written"] * 2 + ["full"] * 2
    *kept, gap = read_transcript(writer.logs.read(1))
    assert [gap.reason] == process.warnings
    assert gap.reason == "the transcript is incomplete: it has reached its limit of 1 MiB"
    assert [type(one) for one in kept] == [Exchange] * 2


@pytest.mark.parametrize("free_mib", [0, 40])
def test_full_disk_is_marked_and_recording_goes_on_later(tmp_path, monkeypatch, free_mib):
    writer, process = TranscriptWriter(tmp_path), SimpleNamespace(number=1, warnings=[])
    first, lost, dependent = records([{"messages": ["a" * 99] * count} for count in (1, 2, 3)])
    assert written(writer, process, first) == "written"
    with monkeypatch.context() as patch:
        disk = SimpleNamespace(f_blocks=100_000, f_frsize=1 << 20, f_bfree=free_mib)
        patch.setattr(os, "fstatvfs", lambda _: disk)
        assert written(writer, process, lost) == "failed"
        assert len(list(read_transcript(writer.logs.read(1)))) == (2 if free_mib else 1)
    for record in (dependent, *records([{"messages": ["later"]}])):
        assert written(writer, process, record) == "written"
    _, note, missing, later = read_transcript(writer.logs.read(1))
    assert [note.reason] == process.warnings
    assert "No space left on device" in note.reason
    assert "a request is missing" in missing.reason
    assert later.request == {"messages": ["later"]}


@pytest.mark.parametrize("field", ["cost_microusd", "energy_uj", "duration_ns"])
@pytest.mark.parametrize("amount", [-1, 1 << 63])
def test_impossible_amount_is_damage(field, amount):
    encoder = TranscriptEncoder()
    facts = Facts("openai", "gpt-4o", "/chat/completions", **{field: amount})
    record = encoder.encode(encoder.compare(b"{}", "messages"), b"{}", facts)
    assert list(read_transcript([frame_of(record)])) == [DAMAGED]
