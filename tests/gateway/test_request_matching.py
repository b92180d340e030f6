"""Requests match if they differ only in what the gateway, a session or a rerun has changed."""

import json
from random import Random
from types import SimpleNamespace
from uuid import UUID

import pytest

from maxwell.gateway.worker.caching.marker_places import CACHE_CONTROL, CACHE_POINT, MarkerPlace
from maxwell.gateway.worker.calls.request_changes import Needs, encode_request
from maxwell.gateway.worker.replay.directories import has_broken_seal
from maxwell.gateway.worker.replay.matching import Shaper
from maxwell.gateway.worker.replay.recorded_replies import difference
from maxwell.gateway.worker.replay.volatile_text import PROMPT, TOOL_OUTPUT, Forms
from maxwell.records.model_bill import RequestChange

OLD = ("/home/ann/project/work/1", "/home/ann/project", "/home/ann")
NEW = ("/srv/agent/work/2", "/srv/agent", "/home/bob")
SHARED = ("$PROJECT/1", "$PROJECT", "~")
REPLY = {"content": [{"type": "text", "text": "Done."}]}


def user(content):
    return {"role": "user", "content": content}


def assistant(content):
    return {"role": "assistant", "content": content}


def chat(*messages, **settings):
    return {"model": "m", "messages": list(messages), **settings}


def with_output(text):
    return chat(user("Fix it."), assistant("Testing."), {"role": "tool", "content": text})


def answer(recorded, asked, reply=REPLY, directories=(OLD, NEW), changes=()):
    """Returns the reply that a request gets, or else how it differs."""
    is_home_moved = tuple(directories[0][2:]) != tuple(directories[1][2:])
    recorded_by = Shaper(*directories, is_home_moved=is_home_moved)
    old = recorded_by.shape(recorded, changes)
    new = Shaper(directories[1], directories[1], is_home_moved=is_home_moved).shape(asked)
    if old.parts != new.parts:
        return difference(old, new)
    return recorded_by.adapted_reply(reply, old, new)


def matches(recorded, asked, **options):
    return answer(recorded, asked, **options) == REPLY


@pytest.mark.parametrize(
    ("body", "needs", "field"),
    [
        (chat(stream=True), Needs(usage=True, tier="default"), ()),
        (chat(stream_options={}, service_tier="auto"), Needs(usage=True, tier="default"), ()),
        (chat(stream_options={"include_usage": False, "other": 1}), Needs(usage=True), ()),
        (chat(), Needs(is_flex=True), ("serviceTier", "type")),
        (chat(max_tokens=900.0), Needs(output_max=50), ("max_tokens",)),
        (chat(max_tokens=None), Needs(output_max=50), ("max_tokens",)),
        (chat(max_tokens=900), Needs(output_max=50), ("max_completion_tokens",)),
        (chat(), Needs(output_max=50), ("options", "num_predict")),
        (chat(options={"seed": 1, "most": -1}), Needs(output_max=50), ("options", "most")),
        (chat(tools=[{}, {"name": "b"}]), Needs(searches_max=2), ("tools", 1, "max_uses")),
        (chat(user("Hi")), Needs(markers=(MarkerPlace(0, 0, CACHE_CONTROL),)), ()),
        (chat(user([{"text": "Hi"}])), Needs(markers=(MarkerPlace(0, 0, CACHE_POINT),)), ()),
    ],
)  # fmt: skip
def test_the_gateways_changes_are_undone(body, needs, field):
    api = SimpleNamespace(
        tier_field=lambda _: field, limit_fields=lambda *_: [field], search_fields=lambda _: [field]
    )
    request = SimpleNamespace(
        body=body,
        history=None,
        earlier_tokens_min=0,
        output_tokens=None,
        chat_keys=body.keys() & {"max_tokens"},
    )
    sent, changes = encode_request(api, needs, request)
    assert changes
    assert matches(json.loads(sent), body, changes=changes)


def test_codex_names_its_messages_and_its_agent():
    def request(number, **message):
        turn = {"internal_chat_message_metadata_passthrough": {"create_time": number}}
        return {"input": [{"id": f"msg_{UUID(int=number)}"} | (message and message | turn)]}

    named = user("You are `/root`.")
    assert matches(request(1, **named), request(2, **named), directories=(("", "", "/root"), NEW))
    shared = user("You are `~`.")
    assert matches(request(1, **shared), request(2, **named), directories=(SHARED, NEW))
    assert not matches(request(1), request(2)), "each refers to another stored message"


def test_labels_markers_and_key_order_do_not_matter():
    marked = [{"text": "Hi", "type": "text", "cache_control": {"type": "ephemeral"}}]
    recorded = chat(user(marked), metadata={"user_id": "a"}, prompt_cache_key="a", seed=1)
    assert matches(recorded, {"seed": 1, "user": "b"} | chat(user("Hi")))


@pytest.mark.parametrize(
    ("recorded", "asked", "line"),
    [
        (chat(), chat(model="n"), "model had 'm', and now has 'n'"),
        (chat(seed=1), chat(seed=True), "seed had 1, and now has true"),
        (chat(), chat(temperature=0), "temperature had nothing, and now has 0"),
        (chat(tools=[{"n": "a"}]), chat(tools=[{"n": "b"}]), "tools.0.n had 'a', and now has 'b'"),
        (chat(user("a")), chat(user("a"), user("b")), "it had 1 messages, and now has 2"),
        ("a", "b", "the request had 'a', and now has 'b'"),
        (
            with_output("." * 99 + "\n1 failed in 0.12s"),
            with_output("." * 99 + "\n1 passed in 0.34s"),
            "message 3 had '….................\\n1 failed in …', "
            "and now has '….................\\n1 passed in …'",
        ),
    ],
)  # fmt: skip
def test_a_difference_names_its_place_and_both_texts(recorded, asked, line):
    assert answer(recorded, asked) == line


VOLATILE = [
    ("===== 1 failed, 2 passed in 9.99s =====", "==== 1 failed, 2 passed in 61.20s (0:01:01) ===="),
    ("3 passed, 1 warning in 0.12s", "3 passed, 1 warning in 0.34s"),
    ("no tests ran in 0.01s", "no tests ran in 0.02s"),
    ("Ran 4 tests in 0.003s", "Ran 4 tests in 0.120s"),
    tuple(f"== tests finished: 1 passed, in 0.1{n} seconds ==" for n in (1, 2)),
    ("\x1b[32m1 passed\x1b[0m\x1b[32m in 3.66s", "\x1b[32m1 passed\x1b[0m\x1b[32m in 3.77s"),
    tuple(f"tests finished: 1 passed, 2 skipped, \nin 0.1{n} seconds " for n in (1, 2)),
    ("ok  \texample.com/a\t0.003s", "ok  \texample.com/a\t0.014s"),
    ("-rw-r--r-- 1 ann ann  12 Jan  5 22:01 a.py", "-rw-r--r-- 1 ann ann  12 Feb 16 09:30 a.py"),
    ("--- a.py\t2027-01-05 22:01:02.123 +0000", "--- a.py\t2027-01-06 09:30:00.456 +0000"),
    ("E  where <a.B object at 0x7f3a2c1d0e50>", "E  where <a.B object at 0x7f99aa01bc10>"),
    ("E  assert <a.Lo...x7f3a2c1d0e50> == 1", "E  assert <a.Lo...x7f99aa01bc10> == 1"),
    ("<Mock id='140234567890123'>", "<Mock id='139876543210987'>"),
    ("/tmp/pytest-of-ann/pytest-9/test_a0", "/tmp/pytest-of-bob/pytest-10/test_a0"),
    ("<frame at 0x7f3a2c1d0e50, line 1>", "<frame at 0x7f99aa01bc10, line 1>"),
    tuple(f"Chunk ID: 1a2b3{n}\nWall time: 0.05{n} seconds\nOutput:" for n in (1, 2)),
]  # fmt: skip
OUTPUT_FORMS = {
    "chat": with_output,
    "json": lambda text: with_output(json.dumps({"output": text}).replace(">", "\\u003e")),
    "anthropic": lambda text: chat(user([{"type": "tool_result", "content": text}])),
    "responses": lambda text: {"input": [{"type": "function_call_output", "output": text}]},
    "gemini": lambda text: {"contents": [{"parts": [{"functionResponse": {"response": [text]}}]}]},
    "converse": lambda text: chat(user([{"toolResult": {"content": [{"text": text}]}}])),
    "tags": lambda text: chat(assistant("ls"), user(f"<returncode>0</returncode>\n{text}\n")),
    "code": lambda text: chat(assistant("```sh\nls\n```"), user(f"It printed:\n{text}")),
}


@pytest.mark.parametrize(("old", "new"), VOLATILE)
def test_volatile_text_may_differ_only_in_tool_output(old, new):
    for name, form in OUTPUT_FORMS.items():
        assert matches(form(old), form(new)), name
    for form in (
        lambda text: chat(user(text)),
        lambda text: chat(system=text),
        lambda text: chat(user("Hi"), assistant("Hello."), user(text)),
        lambda text: chat(user("Hi"), assistant(text)),
    ):
        assert not matches(form(old), form(new))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("E  assert '09:30' == '10:30'", "E  assert '09:30' == '11:30'"),
        ("1 failed in 0.12s", "2 failed in 0.12s"),
        ("E  assert '1 passed in 0.12s' == ''", "E  assert '1 passed in 0.13s' == ''"),
        ("The train leaves in 12.5s", "The train leaves in 13.5s"),
        ("2027-01-05 09:30:00", "2027-01-05 10:30:00"),
        ("2027-01-05 09:30:00,000 - ERROR - failed", "2027-01-05 23:45:00,000 - ERROR - failed"),
        ("Modify: 2027-01-05 09:30:00.0 +0000", "Modify: 2026-01-05 09:30:00.0 +0000"),
        ("Tue Jan  5 22:00:50 UTC 2027", "Wed Jan  6 22:00:50 UTC 2027"),
        ("Today's date is 2027-01-05.", "Today's date is 2027-01-06."),
        ("real\t0m0.003s", "real\t0m1.250s"),
        ("0.51s call     test_a.py::test_b", "0.62s call     test_a.py::test_b"),
        ("Sorted\nin 0.11 seconds ", "Sorted\nin 0.12 seconds "),
        ("Wall time: 1.2 seconds", "Wall time: 9.2 seconds"),
        ("Chunk ID: 1a", "Chunk ID: 2b"),
        ('{"chunk_id": "1a"}', '{"chunk_id": "2b"}'),
        ('{"duration_seconds": 60}', '{"duration_seconds": 90}'),
        ("fault at 0x00401000 in main", "fault at 0x00402000 in main"),
        ("checksum 0x7f3a2c1d0e50", "checksum 0x7f99aa01bc10"),
        ("-rw-r--r-- 1 a a 12 Jan  5 22:01 a.py", "-rw-r--r-- 1 a a 13 Jan  5 22:01 a.py"),
        ("/home/anna/a", "/home/boba/a"),
        ("/mnt/home/ann/a", "/mnt/home/bob/a"),
    ],
)
def test_other_output_is_exact(old, new):
    for name, form in OUTPUT_FORMS.items():
        assert not matches(form(old), form(new)), name


@pytest.mark.parametrize(
    "line",
    [
        "x-anthropic-billing-header: cc_version=2.1.{0}; cch={0};",
        "<system-reminder>\nToday's date is 2027-01-0{0}.",
        "You have been invoked in the following environment:\n - OS Version: Linux 6.{0}",
        "<environment_context>\n  <current_date>2027-01-0{0}</current_date>",
        "<system_information>\nLinux 6.{0} #1 SMP x86_64\n</system_information>",
    ],
)
def test_a_harness_may_state_another_date_or_host(line):
    assert matches(*(chat(user(f"Hello.\n{line.format(number)}\nFix it.")) for number in (5, 6)))


@pytest.mark.parametrize(
    "line", ["Today's date is 2027-01-0{}.", "OS Version: {}", "<timezone>UTC+{}</timezone>"]
)
def test_a_task_that_states_another_date_or_host_differs(line):
    assert not matches(*(chat(user(line.format(number))) for number in (5, 6)))


def test_an_empty_setting_and_the_order_of_a_schema_matter():
    assert not matches(chat(), chat(web_search_options={}))
    schemas = (
        {"type": "object", "properties": dict.fromkeys(names, True)} for names in ("ab", "ba")
    )
    assert not matches(*(chat(response_format=schema) for schema in schemas))


def test_homes_differ_for_the_same_user():
    assert not matches(chat(user("rm /root/a")), chat(user("rm ~/a")), directories=(NEW, NEW))


@pytest.mark.parametrize(
    ("text", "is_reused"),
    [
        ("It took 0.12s.", False),
        ("It took 0.12 seconds.", False),
        ("grep 0x7f3a2c1d0e50 log", False),
        ("approx(abs=0.12), 10.12s", True),
        ("Look at 22:01.", True),
    ],
)
def test_a_reply_that_quotes_what_differs_is_not_reused(text, is_reused):
    output = "-rw-r--r-- 1 a a 1 Jan  5 22:01 a\n<A at {}>\n1 passed in {}"
    old = with_output(output.format("0x7f3a2c1d0e50", "0.12s"))
    new = with_output(output.format("0x7f99aa01bc10", "0.34s"))
    assert answer(old, new, {"text": text}) == ({"text": text} if is_reused else None)
    assert answer(old, old, {"text": text}) == {"text": text}


def test_a_reply_may_quote_the_task_even_if_a_clock_showed_the_same():
    output = "-rw-r--r-- 1 a a 1 Jan  5 {} a\nassert '09:30' == '10:30'"
    requests = (with_output(output.format(clock)) for clock in ("10:30", "10:31"))
    assert answer(*requests, {"text": "echo 10:30"}) == {"text": "echo 10:30"}


@pytest.mark.parametrize("recorded", [OLD, SHARED, (f"{OLD[0]}/", *OLD[1:])])
def test_directories_are_translated_except_in_signed_reasoning(recorded):
    def reply(working):
        thinking = {"type": "thinking", "thinking": f"I am in {OLD[0]}.", "signature": "s"}
        call = {"type": "tool_use", "input": {"path": f"{working.rstrip('/')}/a.py"}}
        return assistant([thinking, call])

    def prompt(working, project, home):
        text = f"In {working.rstrip('/')}. See {project}/docs, {home}/.cache and ~/.claude."
        return user([text, json.dumps(f"\n{project}")])

    first = chat(prompt(*recorded)), chat(prompt(*NEW))
    assert answer(*first, reply(recorded[0]), (recorded, NEW)) == reply(NEW[0])
    second = chat(prompt(*recorded), reply(recorded[0])), chat(prompt(*NEW), reply(NEW[0]))
    assert matches(*second, directories=(recorded, NEW))


@pytest.mark.parametrize("recorded", [(), ("", "", ""), ("/", "/", "/"), NEW])
def test_equal_requests_match_without_directories(recorded):
    request = chat(user(" ".join(NEW)))
    assert matches(request, request, directories=(recorded, NEW))


def test_masking_breaks_only_the_seal_of_reasoning_with_a_path():
    def reply(thinking):
        return assistant([{"type": "thinking", "thinking": thinking}, {"text": "$PROJECT/a"}])

    assert has_broken_seal(reply("See $PROJECT/a."), SHARED)
    assert not has_broken_seal(reply("See a."), SHARED)
    assert not has_broken_seal(reply("See ~/a."), OLD)


def test_a_path_that_the_model_has_guessed_stays():
    reply = {"text": "ls /home/ann/.cache"}
    assert answer(chat(), chat(), reply) == reply


def test_a_path_that_needs_quoting_is_not_put_into_a_reply():
    requests = chat(user("In /a/b")), chat(user("In /a/b c"))
    assert answer(*requests, {"text": "rm -r /a/b/d"}, (["/a/b"], ["/a/b c"])) is None


def test_a_stored_history_is_not_moved():
    first = ({"input": f"In {place[0]}", "previous_response_id": "r"} for place in (OLD, NEW))
    assert answer(*first) is None


def test_only_new_messages_are_searched(monkeypatch):
    searched = []
    monkeypatch.setattr(Forms, "masked", lambda _, text, __: searched.append(text) or text)
    shaper = Shaper(OLD, NEW, is_home_moved=True)
    for count in range(50):
        shaper.shape(chat(*(user(f"step {number}") for number in range(count))))
    assert sum(text.startswith("step") for text in searched) == 49


@pytest.mark.parametrize(
    "piece",
    ["=", " ", "1", "1.", "1 passed, ", "\\n ", '":"', "a-", "...", "/pytest-of-", "--- ", "<a "],
)
def test_repetitive_text_is_searched_to_its_end(piece):
    """A pattern that backtracks would take hours."""
    text = piece * (100_000 // len(piece))
    assert TOOL_OUTPUT.masked(text, set()) == PROMPT.masked(text, set()) == text


KEYS = (
    "messages", "input", "content", "system", "role", "type", "text", "cache_control", "cachePoint",
    "toolResult", "thought", "0", "", "\x1b\n",
)  # fmt: skip
LEAVES = (
    None, True, 0, 1.0, 1e300, 1 << 70, "", "user", "assistant", "tool", "text", "thinking", "```",
    "ephemeral", "\x1b\n", "/", *OLD, *SHARED, *VOLATILE[1],
)  # fmt: skip


def any_json(random, depth=4):
    sizes = range(random.randrange(4))
    match random.randrange(4) if depth else 0:
        case 0:
            return random.choice(LEAVES)
        case 1:
            return [any_json(random, depth - 1) for _ in sizes]
        case _:
            return {random.choice(KEYS): any_json(random, depth - 1) for _ in sizes}


def test_any_json_is_survived():
    random = Random(126)
    for _ in range(400):
        old, new, reply = (any_json(random) for _ in range(3))
        if random.randrange(2):
            old, new = chat(old, reply, new), chat(old, reply, any_json(random))
        field = ".".join(random.choices(KEYS, k=random.randrange(12)))
        changes = [RequestChange("tier", field, random.choice([None, 1]), None)]
        directories = random.choice([OLD, SHARED, ("", "(", "/")]), NEW
        before = json.dumps([old, new, reply])
        answer(old, old, reply, directories)
        has_broken_seal(reply, SHARED)
        line = answer(old, new, None, directories, changes)
        assert line is None or (line.isprintable() and len(line) < 500)
        assert answer(old, old, reply, (NEW, NEW)) == reply
        assert json.dumps([old, new, reply]) == before
