"""A secret is masked however it is encoded and split, and nothing else changes."""

import base64
import html
import json
import random
import re
import shlex
import string
from itertools import pairwise
from types import SimpleNamespace
from urllib.parse import quote, quote_plus

import msgspec
import pytest

from maxwell.batch.private_terms import with_path, with_process, with_variables
from maxwell.batch.publishing.logs import published_output
from maxwell.batch.publishing.masking import Masker, SecretFound
from maxwell.batch.publishing.publication import Publication
from maxwell.batch.publishing.withholding import without_judge_quotes
from maxwell.config.redaction import SECRET_FORMS
from maxwell.records.api.models import Process
from maxwell.records.log_files import NOTE, STDERR, STDOUT
from maxwell.records.private_terms import PrivateTerms
from maxwell.records.transcript import Exchange
from maxwell.records.withheld import Withheld

ESCAPES = [
    lambda text: json.dumps(text)[1:-1],
    lambda text: json.dumps(text, ensure_ascii=False)[1:-1].replace("/", "\\/"),
    lambda text: repr(text.encode())[2:-1],
    lambda text: quote(text, safe=""),
    lambda text: "".join(f"%{byte:02x}" for byte in text.encode()),
    quote_plus,
    html.escape,
]
DIGITS = [
    lambda data: base64.b64encode(data).decode(),
    lambda data: base64.urlsafe_b64encode(data).decode().rstrip("="),
    lambda data: base64.encodebytes(data).decode(),
    bytes.hex,
]
CHARACTERS = string.ascii_letters + string.digits + string.punctuation + " é世😀"


def masker_of(secret):
    terms = with_variables(PrivateTerms(salt=b"fixed"), {"MY_TOKEN": secret})
    return Masker(msgspec.json.decode(msgspec.json.encode(terms), type=PrivateTerms))


@pytest.mark.parametrize(
    ("reply", "is_reusable"),
    [
        ({"text": "cat /srv/alice/project/a.py ***"}, True),
        ({"text": "cat /srv/alice/project/a.py Zq81hunter2"}, False),
        ({"text": "a", "logprobs": {"token": "/srv/alice/project"}}, False),
    ],
)
def test_published_reply_stays_reusable_if_only_its_directories_changed(reply, is_reusable):
    terms = with_variables(PrivateTerms(), {"MY_TOKEN": "Zq81hunter2"})
    terms = with_process(terms, {"folder": "/srv/alice/project"}, {})
    fields = {field.name: 0 for field in msgspec.structs.fields(Process) if field.required}
    texts = dict.fromkeys(("name", "account", "what", "submitted_at"), "")
    status = Process(**fields | texts | {"state": "dead", "kind": "command"})
    exchange = Exchange(reply=reply, is_reusable=True, directories=("/srv/alice/project",))
    published = Publication(status, (), terms, None, with_judge=True).exchange(exchange)
    assert (published.is_reusable, published.directories) == (is_reusable, ("$PROJECT",))
    assert "alice" not in str(published.reply)


def test_key_that_the_gateway_gave_a_job_is_masked():
    pieces = masker_of("another secret").pieces([b"key=sk-max", b"well-0123abcd-4567 and so on"])
    assert b"".join(pieces) == b"key=*** and so on"


KEY_HEADER = "-----BEGIN PRIVATE KEY-----"


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("token ghp_" + "a" * 36, "token ***"),
        ("sk-proj-Zq81-hT4kLm09xQw_e7", "***"),
        ("id=AKIAMADEUPMADEUPMADE;", "id=***;"),
        ("Bearer eyJ0made9Up.c2lnbmF0dXJl", "Bearer ***"),
        ("postgres://ada:Zq81hT4kLm09@db/main", "postgres://***@db/main"),
        (f"{KEY_HEADER}\n{'MIIE' * 16}\n-----END PRIVATE KEY----- ok", "*** ok"),
        (f"grep -- '{KEY_HEADER}' ghp_{'Fake0' * 7}", f"grep -- '{KEY_HEADER}' ***"),
    ],
)
def test_unmistakable_credential_is_masked_although_it_is_unknown(text, masked):
    assert masker_of("another secret").text(text) == masked


@pytest.mark.parametrize(
    "text",
    [
        "sk-learn, sk-learn-classification-tutorial-2024 and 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",
        f"sk-your-api-key-here, ghp_{'x' * 36} or AKIAIOSFODNN7EXAMPLE",
        "Bearer authentication, with Bearer YOUR_ACCESS_TOKEN",
        "postgres://postgres:mysecretpassword@localhost ssh://git@host redis://:password123@cache",
        '{"url":"https://example.test","id":"a1b2c3d4e5f6","mail":"ada@example.test"}',
    ],
)
def test_text_that_only_resembles_a_credential_stays(text):
    assert masker_of("another secret").text(text) == text


@pytest.mark.parametrize(
    "start",
    [*re.findall(r"(?<=[:|])(\w+-?)(?=[|)])", SECRET_FORMS.pattern), "xoxb-", "gho_", "ghr_"],
)
def test_every_form_of_key_is_masked(start):
    assert masker_of("another secret").text(f"task-{start}{'Zq81' * 5}") == "task-***"


def random_secret(rng):
    return "".join(["k", *rng.choices(CHARACTERS, k=rng.randint(7, 60)), "z"])


def split(rng, data):
    cuts = sorted(rng.choices(range(len(data) + 1), k=rng.choice([0, 1, 5, len(data)])))
    return [data[start:end] for start, end in pairwise([0, *cuts, len(data)]) if start < end]


def output(masker, frames):
    publication = SimpleNamespace(masker=masker, withheld=Withheld())
    return published_output(publication, frames, may_lack_mark=False, was_stopped=False)


@pytest.mark.parametrize("seed", range(4))
def test_escaped_secret_in_any_pieces_becomes_one_mask(seed):
    rng = random.Random(seed)
    for _ in range(25):
        encoded = secret = random_secret(rng)
        for escape in rng.choices(ESCAPES, k=rng.randint(0, 2)):
            encoded = escape(encoded)
        pieces = split(rng, f"before: {encoded}, after %41\\n".encode())
        masked = masker_of(secret).pieces(pieces)
        assert b"".join(masked) == b"before: ***, after %41\\n", (secret, encoded)
        assert len(masked) == len(pieces)


@pytest.mark.parametrize("seed", range(4))
def test_secret_inside_digits_is_masked_at_any_offset(seed):
    rng = random.Random(seed)
    for _ in range(25):
        secret = random_secret(rng)
        before, after = (rng.randbytes(rng.randint(0, 9)) for _ in range(2))
        digits = rng.choice(DIGITS)(before + secret.encode() + after)
        encoded = rng.choice([str, ESCAPES[0], ESCAPES[3]])(digits)
        masked = b"".join(masker_of(secret).pieces(split(rng, f"<{encoded}>".encode()))).decode()
        start, mask, end = masked.partition("***")
        assert mask, (secret, encoded)
        assert f"<{encoded}".startswith(start)
        assert f"{encoded}>".endswith(end)
        assert len(start + end) <= 2 + 4 * (len(before + after) + 3)


@pytest.mark.parametrize("seed", range(4))
def test_streams_are_masked_apart_and_no_frame_becomes_a_judges_mark(seed):
    rng = random.Random(seed)
    secret = random_secret(rng)
    waiting = {one: split(rng, f"({secret})".encode()) for one in (STDOUT, STDERR)}
    frames = []
    while streams := [stream for stream, pieces in waiting.items() if pieces]:
        stream = rng.choice(streams)
        frames.append((stream, waiting[stream].pop(0)))
    masked = output(masker_of(secret), frames)
    for wanted in (STDOUT, STDERR):
        assert b"".join(data for stream, data in masked if stream == wanted) == b"(***)"
    assert all(data for _, data in masked)


@pytest.mark.parametrize("seed", range(4))
def test_other_bytes_stay_as_they_are(seed):
    rng = random.Random(seed)
    parts = [
        b"\\u",
        b"\\ud83d",
        b"\\x",
        b"%",
        b"&#",
        b"&#55357;",
        b"\x1b[",
        b";",
        b"\xff",
        b"\n",
        b"4f",
    ]
    pieces = [rng.choice([*parts, rng.randbytes(3)]) for _ in range(3_000)]
    assert masker_of("correct horse").pieces(pieces) == pieces


@pytest.mark.parametrize("encode", [bytes.decode, *DIGITS, lambda data: data.hex("\n")])
def test_secret_that_is_the_whole_text_is_found_before_and_after_masking(encode):
    masker, text = masker_of("Zq81hunter22"), encode(b"Zq81hunter22")
    for _ in range(2):
        with pytest.raises(SecretFound):
            masker.require_clean(text.encode(), "a log")
        with pytest.raises(SecretFound):
            masker.require_clean_record({"labels": {text: 0}}, "a record")
        assert masker.text(text).strip() == "***"


def test_secret_across_the_chunks_of_a_long_text_is_masked():
    start = b"." * ((1 << 20) - 4)
    assert masker_of("correct-horse").pieces([start + b"correct-horse."]) == [start + b"***."]


def test_parts_of_a_secret_beside_a_gap_or_a_cut_are_masked():
    masker = masker_of("correct-horse")
    frames = [(STDOUT, b"a "), (STDOUT, b"corr"), (STDOUT, b"ect-ho"), (NOTE, b"skipped\n")]
    frames += [(STDOUT, b"ct-"), (STDOUT, b"horse b")]
    assert b"".join(data for _, data in output(masker, frames)) == b"a ***skipped\n*** b"
    assert masker.record({"reason": "got correct-ho…"}) == {"reason": "got …"}
    assert masker.record(["it fails with: …ct-horse b"]) == ["it fails with: … b"]


@pytest.mark.parametrize(
    ("name", "value", "masked"),
    [
        ("DB_PASSWORD", "admin", "*** xadminx %3D*** ***="),
        ("A_SECRET", "4821", "*** x4821x %3D*** ***=="),
        ("SORT_KEY", "k7x2", "*** x***x %3D*** ***=="),
        ("SORT_KEY", "name", None),
        ("TOKEN_LIMIT", "4096", None),
        ("HAS_TOKEN", "False", None),
        ("OPENAI_API_KEY", "ollama", None),
        ("DB_PASSWORD", "1", None),
    ],
)
def test_short_value_is_masked_unless_it_is_a_setting(name, value, masked):
    masker = Masker(with_variables(PrivateTerms(), {name: value}))
    text = f"{value} x{value}x %3D{value} {base64.b64encode(value.encode()).decode()}"
    assert masker.text(text) == (masked or text)


@pytest.mark.parametrize("cause", ["wrong_answer", "judge_failed", "failures_max"])
def test_reason_that_may_quote_a_judge_is_withheld_however_it_is_worded(cause):
    record = {"history": [{"cause": cause, "reason": "the grader said heldout", "exit_code": 1}]}
    assert "heldout" not in str(without_judge_quotes(record))
    own = {"cause": "exited", "reason": "the judge keeps failing: so says the agent"}
    assert without_judge_quotes(own) == own


def test_parts_and_tokens_of_a_reply_are_masked_as_one_text():
    texts = ["it is corr", "ect-ho", "rse."]
    tokens = [{"token": text, "bytes": list(text.encode())} for text in texts]
    reply = {"parts": [{"text": text} for text in texts], "logprobs": {"content": tokens}}
    parts = [{"text": "it is ***"}, {"text": ""}, {"text": "."}]
    assert masker_of("correct-horse").body(reply) == {"parts": parts, "logprobs": None}


def test_password_of_a_url_is_also_a_secret_as_a_program_decodes_it():
    process = {"env": {"DATABASE_URL": "postgres://me:p%40ss%2Fw0rd@db/x"}}
    masker = Masker(with_process(PrivateTerms(), process, {}))
    assert masker.text("p%40ss%2Fw0rd, p@ss/w0rd") == "***, ***"


def test_credentials_inside_a_value_or_an_option_are_secrets_by_themselves():
    process = {
        "env": {"DATABASE_URL": "postgres://me:url-password@db/x"},
        "command": shlex.split("agent --api-key flag-secret --model ordinary"),
        "judge": "TOKEN=judge-secret check",
    }
    masker = Masker(with_process(PrivateTerms(), process, {}))
    assert (
        masker.text("url-password, flag-secret, judge-secret, ordinary")
        == "***, ***, ***, ordinary"
    )
    with pytest.raises(SecretFound, match="the value of DATABASE_URL cannot be masked in here"):
        masker.require_clean(b"url-password", "here")


def test_paths_become_labels_unless_they_only_begin_alike():
    terms = with_path(with_path(PrivateTerms(), "/home/al", "~"), "/home/al/my work", "$PROJECT")
    text = "/home/al/x, /home/alice, /home/al/my work/y, %2Fhome%2Fal."
    assert Masker(terms).text(text) == "~/x, /home/alice, $PROJECT/y, ~."


def test_token_is_masked_although_its_label_ends_another_key():
    key = "Zq81" * 5
    assert masker_of("another secret").text(f"sk-{key}Bearer {key}") == "*** ***"
