"""Labels are bounded, printable and distinct, and never change a request."""

import json
import random

import msgspec
import pytest
from multidict import CIMultiDict

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.labels import (
    LABELS_MAX,
    VALUE_BYTES_MAX,
    body_labels,
    call_labels,
)
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.serving.routes import CHAT


@pytest.mark.parametrize("field", ["metadata", "requestMetadata", "labels"])
def test_labels_of_each_source(field):
    body = {"safety_identifier": "s", "user": None, field: {"a": True, "prompt": ["secret"]}}
    headers = CIMultiDict({"X-LiteLLM-Trace-Id": "t", "x-litellm-tags": "b, a,,b"})
    headers["x-litellm-spend-logs-metadata"] = '{"team": 7}'
    assert call_labels(headers, body_labels(body), 2) == {
        "sub_budget": "2",
        "trace": "t",
        "tags": "a,b",
        "safety_identifier": "s",
        "metadata.a": "true",
        "metadata.team": "7",
    }


def test_distinct_values_stay_distinct():
    values = ["é" * 500 + "a", "é" * 500 + "b", "a\x1b", "a\n", "a?", "a\udc80", "a\udc81"]
    assert len({body_labels({"user": value})["user"] for value in values}) == len(values)


def test_a_label_that_cannot_be_forwarded_unchanged_is_rejected():
    with pytest.raises(Refusal, match="surrogate"):
        parse_request(CHAT, json.dumps({"model": "m", "user": "\ud83d"}).encode())


def test_random_labels_are_bounded_text():
    rng = random.Random(1)

    def text():
        return "".join(rng.choices('a,"{\\\x1b\u202e😀\ud83d\udc80', k=rng.choice([0, 3, 150])))

    def value():
        return rng.choice([text(), text(), None, 1.5, 10**30, False, [text()], {text(): 1}])

    for _ in range(60):
        body = {"model": "m", "user": value(), "labels": value()}
        body["metadata"] = {text(): value() for _ in range(rng.choice([1, 80]))}
        names = ("tags", "session-id", "spend-logs-metadata")
        headers = CIMultiDict({f"x-litellm-{name}": text() for name in names})
        labels = call_labels(headers, body_labels(body), 1)
        assert len(labels) <= LABELS_MAX
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(labels))["sub_budget"] == "1"
        for one in (*labels, *labels.values()):
            assert one.isprintable()
            assert len(one.encode()) <= VALUE_BYTES_MAX
