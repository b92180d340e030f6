"""Rewrites the output, the calls and the transcript of a process for a shared copy.

A log is a list of *frames*, each a stream and its bytes. A `NOTE` is Maxwell's own, and stands for
missing output. While a log is masked, `(STDOUT, b"")` takes the place of a deleted frame.
"""

from __future__ import annotations

import re
from itertools import islice, product
from typing import TYPE_CHECKING, Any, Final

import msgspec

from maxwell.batch.publishing.withholding import (
    CALLS_WITHHELD,
    OUTPUT_WITHHELD,
    without_judge_frames,
)
from maxwell.config.redaction import REDACTED
from maxwell.records.api.task_outputs import is_judge_start
from maxwell.records.call_list import CallGap
from maxwell.records.log_files import NOTE, STDERR, STDOUT, frame
from maxwell.records.model_bill import total
from maxwell.records.transcript_encoder import TranscriptEncoder
from maxwell.records.transcript_format import Entry, Facts
from maxwell.records.transcript_log import read_transcript

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.batch.publishing.masking import Masker
    from maxwell.batch.publishing.publication import Publication
    from maxwell.batch.publishing.search import Search
    from maxwell.records.api.models import Process
    from maxwell.records.transcript import Exchange

Frame = tuple[int, bytes]
_CALLS_WITHHELD: Final = NOTE, f"{CALLS_WITHHELD}\n".encode()
_UNSEPARATED: Final = NOTE, b"the calls are withheld, because the judge's cannot be told apart\n"
_HISTORY_KEYS: Final = ("messages", "contents", "input")
_ENCODERS_MAX: Final = 64
"""A job's command and its sandboxes each have their own. The oldest then starts afresh."""
_WORD: Final = re.compile(rb"\S+")
_decode_step: Final = msgspec.json.Decoder(tuple[int, dict[str, Any]]).decode


def published_output(
    publication: Publication, frames: Iterable[Frame], *, may_lack_mark: bool, was_stopped: bool
) -> list[Frame]:
    """Masks each stream as one text, and then the text that a terminal would show.

    If the command `was_stopped` instead of exiting, its output may end in the middle of a word.
    """
    log, masker = list(frames), publication.masker
    if publication.withheld.has_judge:
        log = without_judge_frames(log, may_lack_mark=may_lack_mark)
    for places in _texts(log):
        pieces = masker.pieces([log[place][1] for place in places])
        for place, piece in zip(places, pieces, strict=True):
            log[place] = (log[place][0], piece) if piece else (STDOUT, b"")
    # An empty frame of stderr would mark the start of a judge.
    log = [one for one in log if one != (STDOUT, b"")]
    if was_stopped:
        _mask_last_words(log, masker.search)
    return _without_cut_words(log, masker.search.length_max)


def require_clean_output(masker: Masker, frames: Iterable[Frame], place: str) -> None:
    """Raises `SecretFound` if a log has a secret."""
    log = list(frames)
    for places in _texts(log):
        masker.require_clean(b"".join(log[one][1] for one in places), place)


def published_calls(publication: Publication, frames: Iterable[Frame], job: Process) -> list[Frame]:
    """Returns a call log. Up to release 0.6.0, it does not say which calls are the judge's."""
    log: list[Frame] = []
    is_withholding = publication.withheld.has_judge
    for stream, content in frames:
        if stream == NOTE:
            log.append((NOTE, publication.masker.pieces([content])[0]))
            continue
        try:
            pid, call = _decode_step(content)
        except ValueError, RecursionError:
            log.append((NOTE, b"the call log is damaged\n"))
            continue
        if not (is_withholding and call.get("is_judge")):
            log.append((stream, msgspec.json.encode((pid, publication.record(call))) + b"\n"))
        elif log[-1:] != [_CALLS_WITHHELD]:
            log.append(_CALLS_WITHHELD)
    if log and is_withholding and _CALLS_WITHHELD not in log and _has_judge_called(job):
        return [_UNSEPARATED]
    return log


def published_transcript(publication: Publication, frames: Iterable[Frame]) -> Iterator[Frame]:
    """Decodes a transcript, and encodes what is published of it, with the same IDs."""
    encoders: dict[int, TranscriptEncoder] = {}
    has_withheld = False
    for item in read_transcript(frame(*part) for part in frames):
        if isinstance(item, CallGap):
            yield NOTE, f"{publication.masker.text(item.reason)}\n".encode()
        elif (exchange := publication.exchange(item)) is not None:
            yield STDOUT, _encoded(exchange, encoders)
        elif not has_withheld:
            has_withheld = True
            yield _CALLS_WITHHELD


def may_be_judged(job: Process) -> bool:
    """Returns whether a judge may have run. Without `is_in_batch`, a record may lack `judging`."""
    return bool(job.judging or not job.is_in_batch)


def _has_judge_called(job: Process) -> bool:
    if not job.judging:
        return may_be_judged(job)
    return total(job.models).calls_or_reuses > total(job.judging.command_models).calls_or_reuses


def _encoded(exchange: Exchange, encoders: dict[int, TranscriptEncoder]) -> bytes:
    name, _, sequence = exchange.id.partition(".")
    writer = int(name, 16)
    encoder = encoders[writer] = encoders.pop(writer, None) or TranscriptEncoder(writer)
    if len(encoders) > _ENCODERS_MAX:
        del encoders[next(iter(encoders))]
    encoder.sequence = max(encoder.sequence, int(sequence) - 1)
    request = _body(exchange.request)
    key = next((key for key in _HISTORY_KEYS if f'"{key}"'.encode() in request), "")
    facts = Facts(**{field: getattr(exchange, field) for field in Facts.__struct_fields__})
    record = encoder.encode(encoder.compare(request, key), _body(exchange.reply), facts)
    return msgspec.msgpack.encode(Entry(exchange.pid, exchange.is_judge, exchange.sandbox, record))


def _body(value: object) -> bytes:
    return b"" if value is None else msgspec.json.encode(value)


def _texts(log: list[Frame]) -> Iterator[list[int]]:
    """Yields the frames' positions for stdout, stderr, the notes, and both streams interleaved."""
    content = [place for place, one in enumerate(log) if not is_judge_start(*one)]
    streams = [[place for place in content if log[place][0] == one] for one in (STDOUT, STDERR)]
    notes = [place for place in content if log[place][0] == NOTE]
    yield from filter(None, [*streams, notes])
    if all(streams):
        yield sorted(streams[0] + streams[1])


def _mask_last_words(log: list[Frame], search: Search) -> None:
    """Masks the last word of each of the command's streams, if it may begin a secret or a path."""
    end = next((place for place, one in enumerate(log) if is_judge_start(*one)), len(log))
    for stream in (STDOUT, STDERR):
        places = range(end - 1, -1, -1)
        parts = (log[place][1][-search.length_max :] for place in places if log[place][0] == stream)
        backwards = b"".join(part[::-1] for part in islice(parts, search.length_max))
        word = _WORD.match(backwards, 0, search.length_max)
        if word and search.may_begin_in(word[0][::-1]):
            _mask_word(log, places, stream, search.length_max)


def _without_cut_words(log: list[Frame], length_max: int) -> list[Frame]:
    """Masks the words beside each gap, which may be the ends of a secret or a path."""
    withheld = f"{OUTPUT_WITHHELD}\n".encode()
    gaps = [place for place, one in enumerate(log) if one[0] == NOTE and one[1] != withheld]
    for gap in gaps if length_max else ():
        for stream, step in product((STDOUT, STDERR), (1, -1)):
            _mask_word(log, range(gap, len(log) if step > 0 else -1, step), stream, length_max)
    return [one for one in log if one != (STDOUT, b"")]


def _mask_word(log: list[Frame], places: range, stream: int, length_max: int) -> None:
    """Masks the first word of a stream, reading in the direction of `places`."""
    mask = REDACTED.encode()
    for place in (place for place in places if log[place][0] == stream):
        data = log[place][1][:: places.step]  # A step of -1 reverses it, to match its last word.
        if is_judge_start(*log[place]) or not (word := _WORD.match(data, 0, length_max)):
            return
        rest = (mask + data[word.end() :])[:: places.step]
        log[place] = (stream, rest) if rest else (STDOUT, b"")
        mask, length_max = b"", length_max - word.end()  # The word may go on in the next frame.
        if word.end() < len(data):
            return
