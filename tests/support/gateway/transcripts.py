"""Collects the records of a gateway as the frames of a transcript."""

import msgspec

from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.records.log_files import STDOUT, frame
from maxwell.records.transcript_format import Entry
from maxwell.records.transcript_log import read_transcript


def frame_of(record):
    return frame(STDOUT, msgspec.msgpack.encode(Entry(1, False, "", record)))


class Transcript(PurseOwner):
    def __init__(self):
        self.frames = []

    def wants_transcript(self):
        return True

    def on_transcript(self, record):
        self.frames.append(frame_of(record))

    @property
    def size_bytes(self):
        return sum(map(len, self.frames))

    def read(self):
        return list(read_transcript(self.frames))
