"""Tests which IDs a holder may name, which become its own, and how long their records last."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from maxwell.gateway.shared import object_owners
from maxwell.gateway.shared.billing_ipc import ObjectOwner
from maxwell.gateway.shared.object_owners import DAY_S, DELETED, FOREVER, OwnerFile, Record, digest
from maxwell.gateway.worker.objects.owners import shared_owners
from support.gateway.scripted_provider import scripted

RESPONSES = "/openai/v1/responses"
CHAT = "/openai/v1/chat/completions"
CONVERSATIONS = "/openai/v1/conversations"
MESSAGES = "/anthropic/v1/messages"
GEMINI = "/gemini/v1beta/models/gemini-2.5-flash:generateContent"
INTERACTIONS = "/gemini/v1/interactions"
GEMINI_FILES = "https://generativelanguage.googleapis.com/v1beta/files"


def user(part):
    return [{"role": "user", "content": [part]}]


def gemini(part):
    return {"contents": [{"parts": [part]}]}


def function_result(result):
    return {"input": [{"type": "function_result", "result": result}]}


LOADING = [
    (f"{RESPONSES}/$ID", None),
    (f"{RESPONSES}/$ID/input_items", None),
    (f"{RESPONSES}?previous_response_id=$ID", {}),
    (f"{CONVERSATIONS}/$ID/items/msg_1", None),
    (f"{CONVERSATIONS}/$ID", {}),
    (CONVERSATIONS, {"items": [{"type": "item_reference", "id": "$ID"}]}),
    (RESPONSES, {"previous_response_id": "$ID"}),
    (f"{RESPONSES}/compact", {"previous_response_id": "$ID"}),
    (f"{RESPONSES}/input_tokens", {"conversation": "$ID"}),
    (RESPONSES, {"conversation": {"id": "$ID"}}),
    (RESPONSES, {"prompt": {"id": "$ID"}}),
    (RESPONSES, {"input": [{"id": "$ID"}]}),
    (RESPONSES, {"input": [{"type": "message", "role": "assistant", "id": "$ID"}]}),
    (RESPONSES, {"input": [{"type": "reasoning", "id": "$ID", "summary": []}]}),
    (RESPONSES, {"input": [{"type": "image_generation_call", "id": "$ID", "result": ""}]}),
    (RESPONSES, {"input": user({"type": "input_file", "file_id": "$ID"})}),
    (RESPONSES, {"tools": [{"type": "code_interpreter", "container": "$ID"}]}),
    (RESPONSES, {"tools": [{"type": "code_interpreter", "container": {"file_ids": ["$ID"]}}]}),
    (RESPONSES, {"tools": [{"type": "file_search", "vector_store_ids": ["own", "$ID"]}]}),
    (CHAT, {"messages": user({"type": "file", "file": {"file_id": "$ID"}})}),
    (CHAT, {"messages": [{"role": "assistant", "audio": {"id": "$ID"}}]}),
    (MESSAGES, {"container": "$ID"}),
    (MESSAGES, {"thread": {"previous_message_id": "$ID"}}),
    (MESSAGES, {"messages": user({"type": "document", "source": {"file_id": "$ID"}})}),
    (GEMINI, {"cachedContent": "$ID"}),
    (GEMINI, gemini({"fileData": {"fileUri": f"{GEMINI_FILES}/$ID"}})),
    (GEMINI, gemini({"file_data": {"file_uri": "files/$ID"}})),
    ("/gemini/v1beta/files/$ID", None),
    (f"{INTERACTIONS}/$ID", None),
    (INTERACTIONS, {"previous_interaction_id": "$ID"}),
    (INTERACTIONS, {"cached_content": "$ID"}),
    (INTERACTIONS, {"input": {"type": "document", "uri": f"{GEMINI_FILES}/$ID"}}),
    (INTERACTIONS, {"input": user({"type": "audio", "uri": "files/$ID"})}),
    (INTERACTIONS, function_result([{"type": "image", "uri": "files/$ID"}])),
    (INTERACTIONS, function_result({"items": [{"type": "image", "uri": "files/$ID"}]})),
    ("/gemini/v1beta/decisions", {"input": [{"type": "video", "uri": "files/$ID"}]}),
]
ECHOED = [
    {"id": "$ID", "role": "assistant", "content": "hi"},
    {"id": "$ID", "type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"},
    {"id": "$ID", "type": "reasoning", "summary": [], "encrypted_content": "abc"},
]
USER_DATA = [
    (RESPONSES, {"metadata": {"conversation": "$ID"}, "input": '{"file_id": "$ID"}'}),
    (RESPONSES, {"tools": [{"type": "function", "parameters": {"default": {"file_id": "$ID"}}}]}),
    (MESSAGES, {"messages": user({"type": "tool_use", "id": "t", "input": {"file_id": "$ID"}})}),
    (GEMINI, gemini({"functionResponse": {"response": {"container": "$ID"}}})),
    (GEMINI, gemini({"fileData": {"fileUri": "https://example.com/files/$ID"}})),
    (INTERACTIONS, function_result({"file_id": "$ID"})),
    (INTERACTIONS, function_result({"items": [{"file_id": "$ID"}]})),
    (MESSAGES, {"messages": user({"type": "resource", "uri": "$ID"})}),
]


class Holder:
    def __init__(self, provider, run):
        self.provider, self.http = provider, run.http()

    def status(self, path, body, name):
        """Sends a request with an ID, and checks that the provider sees none that is refused."""
        before, path = len(self.provider.seen), path.replace("$ID", name)
        if body is None:
            reply = self.http.get(path)
        else:
            text = json.dumps({"model": "gpt-4o", "max_tokens": 9} | body)
            reply = self.http.post(path, content=text.replace("$ID", name))
        assert (len(self.provider.seen) > before) == reply.is_success, reply.text
        return reply.status_code

    def statuses(self, path, body):
        return [self.status(path, body, name) for name in ("own", "foreign", "unknown")]

    def upload_to_gemini(self, name):
        self.provider.reply("/upload/v1beta/files", {"file": {"name": f"files/{name}"}})
        self.http.post("/gemini/upload/v1beta/files", content=b"x").raise_for_status()

    def owns(self, name):
        return self.status(f"{RESPONSES}/$ID", None, name) == 200


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    with closing(OwnerFile(tmp_path_factory.mktemp("owners") / "file")) as file:
        for name, holder in ("own", "ada"), ("foreign", "bob"):
            file.add([Record(digest(name), digest(holder), FOREVER)], 1)
    return ObjectOwner(str(file.path), "ada")


@pytest.fixture(scope="module")
def ada(owner):
    with scripted(is_confined=True, object_owner=owner) as parts:
        yield Holder(*parts)


@pytest.mark.parametrize(("path", "body"), LOADING)
def test_only_own_objects_are_loaded(ada, path, body):
    assert ada.statuses(path, body) == [200, 400, 400]


@pytest.mark.parametrize("item", ECHOED)
def test_an_item_with_its_content_needs_no_owner(ada, item):
    assert ada.statuses(RESPONSES, {"input": [item]}) == [200, 400, 200]


@pytest.mark.parametrize(("path", "body"), USER_DATA)
def test_a_programs_own_data_names_no_object(ada, path, body):
    assert ada.statuses(path, body) == [200, 200, 200]


@pytest.mark.parametrize(
    "content",
    [
        rb'{"model": "m", "\u0063ontainer": "unknown"}',
        b'{"model": "m", "container": "unknown", "container": "own"}',
        b'{"model": "m", "Container": "unknown", "container": "own"}',
        b'{"model": "m", "container": "own",}',
        '{"model": "m", "container": "unknown"}'.encode("utf-16"),
    ],
)
@pytest.mark.parametrize("path", [MESSAGES, f"{MESSAGES}/count_tokens"])
def test_unusual_json_is_checked_or_refused(ada, path, content):
    assert ada.http.post(path, content=content).status_code == 400


@pytest.mark.parametrize(("name", "status"), [("own", 200), ("unknown", 400)])
def test_a_form_is_checked(ada, name, status):
    form = {"data": {"model": "gpt-image-1", "mask[file_id]": name}, "files": {"image": b"x"}}
    assert ada.http.post("/openai/v1/images/edits", **form).status_code == status


def test_a_holder_gets_what_the_provider_made_but_not_what_the_model_wrote(ada):
    content = [
        {"type": "tool_use", "input": {"file_id": "written"}},
        {"type": "code_execution_tool_result", "content": {"content": [{"file_id": "plot"}]}},
    ]
    reply = {"type": "message", "id": "reply", "container": {"id": "box"}, "content": content}
    ada.provider.reply("/v1/messages", reply)
    ada.status(MESSAGES, {}, "")
    assert all(map(ada.owns, ["reply", "box", "plot"]))
    assert not ada.owns("written")


@pytest.mark.parametrize("name", ["whole", "streamed"])
def test_a_holder_can_continue_and_delete_its_interaction(ada, name):
    reply, headers = {"id": name, "steps": [{"type": "function_call", "id": "chosen"}]}, {}
    if name == "streamed":
        event = {"event_type": "interaction.completed", "interaction": {"id": name}}
        reply = [f"data: {json.dumps(event)}\n\n".encode()]
        headers["content-type"] = "text/event-stream"
    ada.provider.reply("/v1/interactions", reply, headers=headers)
    ada.status(INTERACTIONS, {}, "")
    assert ada.status(INTERACTIONS, {"previous_interaction_id": "$ID"}, name) == 200
    assert not ada.owns("chosen")
    assert ada.http.delete(f"{INTERACTIONS}/foreign").status_code == 400
    assert ada.http.delete(f"{INTERACTIONS}/{name}").status_code == 200


def test_a_holder_gets_listed_items_but_not_the_ids_that_it_chose(ada):
    ada.provider.reply("/v1/responses/compact", {"output": [{"id": "chosen"}, {"id": "summary"}]})
    ada.status(f"{RESPONSES}/compact", {"input": ECHOED[:1]}, "chosen")
    others = ["chosen", "foreign", "file-1"]
    listing = {"data": [{"id": name} for name in ["assigned", *others]]}
    ada.provider.reply("/v1/conversations/own/items", listing)
    ada.status(f"{CONVERSATIONS}/$ID/items", None, "own")
    assert all(map(ada.owns, ["summary", "assigned"]))
    assert not any(map(ada.owns, others))


def test_a_later_compaction_does_not_give_a_holder_the_ids_that_it_chose(ada):
    ada.provider.reply("/v1/responses", {"id": "earlier", "output": []})
    ada.status(RESPONSES, {"input": ECHOED[:1]}, "planted")
    others = ["planted", "foreign", "file-2"]
    reply = {"id": "resp_c", "object": "response.compaction", "output": [{"id": x} for x in others]}
    ada.provider.reply("/v1/responses/compact", reply)
    assert ada.status(f"{RESPONSES}/compact", {"previous_response_id": "$ID"}, "earlier") == 200
    assert ada.owns("resp_c")
    assert not any(map(ada.owns, others))


def test_a_holder_does_not_get_the_ids_in_its_repeated_data(ada):
    items = user({"type": "input_text", "text": "hi", "response": {"file_id": "repeated"}})
    ada.provider.reply("/v1/responses/compact", {"output": items})
    assert ada.status(f"{RESPONSES}/compact", {"input": items}, "") == 200
    assert not ada.owns("repeated")


def test_json_before_an_empty_form_is_refused(ada):
    content = b'{"items": [{"id": "foreign"}]}\r\n--b--'
    headers = {"Content-Type": "multipart/form-data; boundary=b"}
    assert ada.http.post(CONVERSATIONS, content=content, headers=headers).status_code == 400


def test_a_gemini_files_name_gives_no_object_of_another_provider(ada):
    ada.upload_to_gemini("file-3")
    assert ada.status("/gemini/v1beta/files/$ID", None, "file-3") == 200
    assert not ada.owns("file-3")


def test_a_reused_gemini_name_belongs_to_its_latest_uploader(ada, owner):
    body = gemini({"fileData": {"fileUri": f"{GEMINI_FILES}/$ID"}})
    with scripted(is_confined=True, object_owner=owner._replace(holder="bob")) as parts:
        bob = Holder(*parts)
        for latest, other in (ada, bob), (bob, ada), (ada, bob):
            latest.upload_to_gemini("report")
            assert [one.status(GEMINI, body, "report") for one in (latest, other)] == [200, 400]


def test_a_record_lasts_as_long_as_its_object(ada, owner):
    def last_day(name):
        with closing(OwnerFile(Path(owner.file))) as file:
            return file.find([digest(name)])[0].last_day

    requests = {"unstored": {"store": False}, "stored": {}, "attached": {"conversation": "own"}}
    for name, body in requests.items():
        ada.provider.reply("/v1/responses", {"id": name, "output": []})
        ada.status(RESPONSES, body, "")
    assert last_day("unstored") + 30 < last_day("stored") < last_day("attached") == FOREVER
    assert ada.owns("unstored")
    assert last_day("unstored") >= last_day("stored")
    ada.http.delete(f"{RESPONSES}/attached")
    assert last_day("attached") == DELETED


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"is_operator": True}, [200, 400, 200]),
        ({"node_socket": "/nonexistent/socket"}, [200, 400, 502]),
        ({"file": "/nonexistent/file"}, [502, 502, 502]),
    ],
)
def test_the_operator_and_failed_lookups(owner, change, expected):
    with scripted(is_confined=True, object_owner=owner._replace(**change)) as parts:
        holder = Holder(*parts)
        assert holder.statuses(f"{RESPONSES}/$ID", None) == expected
        assert holder.statuses(CHAT, {}) == [200, 200, 200]


def test_only_expired_records_make_room(tmp_path, monkeypatch):
    monkeypatch.setattr(object_owners, "RECORDS_KEPT", 4)
    live = [Record(1, 1, FOREVER), Record(2, 1, 10)]
    new = [Record(number, 1, 40) for number in range(5, 20)]
    with closing(OwnerFile(tmp_path / "file")) as file:
        file.add([*live, Record(3, 1, 9), Record(4, 1, DELETED), Record(4, 1, 99)], 10 * DAY_S)
        records, position = file.changes(0)
        assert len(records) == 4
        file.add(live + new, 10 * DAY_S)
        assert file.find(range(20)) == live + new
        assert file.changes(position)[0] == new


def test_the_work_of_a_page_does_not_grow_with_the_file(tmp_path):
    def steps_after_adding(numbers):
        file.add([Record(number, 1, FOREVER) for number in numbers], 1)
        steps = []
        file._database.set_progress_handler(lambda: steps.append(1), 100)
        file.changes(0)
        return len(steps)

    with closing(OwnerFile(tmp_path / "file")) as file:
        small = steps_after_adding(range(3_000))
        assert steps_after_adding(range(3_000, 9_000)) <= small + 1


def test_records_wait_in_memory_while_the_file_takes_none(tmp_path):
    owners = shared_owners(str(tmp_path / "file"), "")
    records = [Record(number, 1, FOREVER) for number in range(3)]
    owners.add(records[:1])
    with closing(sqlite3.connect(tmp_path / "file")) as other:
        other.execute("CREATE TRIGGER fail INSERT ON records BEGIN SELECT raise(FAIL, ''); END")
        owners.add(records[1:2])
        assert owners.find(range(3)) == records[:2]
        other.execute("DROP TRIGGER fail")
        owners.add(records[2:])
        assert other.execute("SELECT id, holder, last_day FROM records").fetchall() == records
