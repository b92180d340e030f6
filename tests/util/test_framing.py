"""Frames survive any fragmentation, and an oversized frame is rejected early."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.util.framing import FrameSplitter, frame


@settings(derandomize=True)
@given(st.lists(st.binary(max_size=40)), st.integers(1, 50))
def test_bodies_survive_fragmentation(bodies, step):
    stream, splitter = b"".join(map(frame, bodies)), FrameSplitter(40)
    chunks = [stream[start : start + step] for start in range(0, len(stream), step)]
    assert [body for chunk in chunks for body in splitter.feed(chunk)] == bodies


def test_oversized_frame_is_rejected_from_its_header():
    with pytest.raises(ValueError, match="41 bytes"):
        FrameSplitter(40).feed(frame(bytes(41))[:4])
