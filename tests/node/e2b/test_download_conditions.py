"""Ranges and conditional requests for a sandbox's files."""

import random

import pytest

from maxwell.node.e2b.file_transfer import select

FILE = (10, 1_700_000_000_500_000_000)
TAG, DATE = map(select({}, *FILE).headers.get, ("etag", "last-modified"))
EARLIER = "Thu, 01 Jan 2015 00:00:00 GMT"


@pytest.mark.parametrize(
    ("headers", "status", "span"),
    [
        ({"range": "bytes=0-0"}, 206, range(1)),
        ({"range": "bytes=2-99", "if-range": TAG}, 206, range(2, 10)),
        ({"range": "bytes=-3", "if-range": DATE}, 206, range(7, 10)),
        ({"range": "bytes=2-", "if-range": EARLIER}, 200, None),
        ({"range": "bytes=0-1,4-5"}, 200, None),
        ({"range": "bytes=10-"}, 416, range(0)),
        ({"if-none-match": f'"a", W/{TAG}'}, 304, range(0)),
        ({"if-none-match": '"a"', "if-modified-since": DATE}, 200, None),
        ({"if-modified-since": DATE}, 304, range(0)),
        ({"if-unmodified-since": EARLIER}, 412, range(0)),
        ({"if-match": '"a"'}, 412, range(0)),
    ],
)
def test_selection(headers, status, span):
    selection = select(headers, *FILE)
    assert (selection.status, selection.span) == (status, span)


def test_fuzzed_headers():
    generator = random.Random(0)

    def mutate(text):
        noise = ["", " ", "-", ",", ":", "²", "9" * 19]
        return "".join(generator.choice(noise) if generator.random() < 0.1 else x for x in text)

    for _ in range(3_000):
        headers = {"range": mutate("bytes=1-5"), "if-modified-since": mutate(EARLIER)}
        assert set(select(headers, *FILE).span or ()) <= set(range(10))
