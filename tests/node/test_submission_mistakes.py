"""A submission that could be misread is rejected or gets a warning."""

import asyncio

import pytest

from maxwell.errors import ConfigError
from maxwell.node.http.validation import read_submission
from maxwell.node.storage.uploads import UploadStore
from maxwell.records.api.models import Submission


@pytest.fixture
def uploads(tmp_path):
    return UploadStore(tmp_path / "uploads")


@pytest.mark.parametrize("is_default", [False, True])
@pytest.mark.parametrize("umask", [0, 0o002, 0o022, 0o026, 0o027, 0o066, 0o077, 0o777, 77, 177])
def test_integer_umask_is_kept_with_a_warning_if_it_looks_decimal(uploads, umask, is_default):
    process = {"command": ["true"]} | ({} if is_default else {"umask": umask})
    body = Submission(process=process, umask=umask if is_default else 77)
    request = asyncio.run(read_submission(body, uploads))
    assert request.processes[0].umask == umask
    assert [f"write 0o{umask:03}" in text for text in request.warnings] == (
        [True] if umask in (77, 177) else []
    )


def test_umask_33_warns_only_if_the_process_sets_it(uploads):
    inherited = Submission(process={"command": ["true"]}, umask=0o033)
    assert not asyncio.run(read_submission(inherited, uploads)).warnings
    written = Submission(process={"command": ["true"], "umask": 27})
    assert "0o027" in asyncio.run(read_submission(written, uploads)).warnings[0]


def test_octal_umask_in_the_query_is_rejected(client):
    body = {"process": {"command": ["true"]}}
    status, answer = client.ask("POST", "/v1/processes?umask=077", body)
    assert status == 400
    assert b"63 in JSON or a URL" in answer


def test_inputs_cannot_share_a_guest_path(uploads, tmp_path):
    files = {}
    for name in "ab":
        (tmp_path / name).write_text(name)
        files[name] = uploads.add_pinned(tmp_path / name)
    body = Submission(process={"module": "m.wasm"}, files=files, inputs={"x": "a", "/x": "b"})
    with pytest.raises(ConfigError, match="two different files have the guest path '/x'"):
        asyncio.run(read_submission(body, uploads))
