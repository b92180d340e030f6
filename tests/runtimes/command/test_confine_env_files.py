"""Confined code reads `.env` files with the provider keys masked."""

import io
import os
import sys

import dotenv
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import KEY_PREFIX, new_key
from maxwell.gateway.shared.providers import PROVIDERS
from maxwell.runtimes.command.confine import env_secret_masking
from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement, GatewayAddress
from maxwell.runtimes.command.confine.env_secret_masking import mask, mask_env_files
from maxwell.runtimes.command.confine.mounts import MountPlan
from support.runtimes.command.sandbox import Workspace, skip_without_sandbox

SECRET = "sk-s3cret-0123456789"
CONTENT = f"COHERE_API_KEY={SECRET}\nDATABASE=hunter2\n"
MASKED = "COHERE_API_KEY=\nDATABASE=hunter2\n"
GATEWAY = {"OPENAI_API_KEY": "KEY", "OPENAI_BASE_URL": "URL"}


@pytest.fixture
def workspace(tmp_path):
    (tmp_path / "home" / "work").mkdir(parents=True)
    return Workspace(tmp_path / "home", tmp_path / "home" / "work")


@pytest.fixture
def any_start(workspace, is_forked):
    return workspace._replace(is_forked=is_forked)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("export OPENAI_API_KEY = '@'  # mine", "export OPENAI_API_KEY = KEY  # mine"),
        ('OPENAI_API_KEY="@"#mine', "OPENAI_API_KEY=KEY #mine"),
        ("OPENAI_BASE_URL=\nOPENAI_API_BASE=x", "OPENAI_BASE_URL=URL\nOPENAI_API_BASE=URL"),
        ("export A=1 OPENAI_API_KEY='@' B=2", "export A=1 OPENAI_API_KEY=KEY B=2"),
        ("A=1; export HF_TOKEN=@ # mine", "A=1; export HF_TOKEN= # mine"),
        ("openai_api_key: @", "openai_api_key: KEY"),
        ("# OPENAI_API_KEY=@", "# OPENAI_API_KEY="),
        ('VERTEX_CREDENTIALS="@\nHF_TOKEN=@\n@"', "VERTEX_CREDENTIALS="),
        ('A="open\nHF_TOKEN="@', 'A="open\nHF_TOKEN='),
        ("MINE=@\nOPENAI_API_KEY=${MINE}", "MINE=KEY\nOPENAI_API_KEY=KEY"),
        ("OPENAI_API_KEY=@\nCOPY=@", "OPENAI_API_KEY=KEY\nCOPY=KEY"),
        ("OPENAI_API_KEY=ollama\nBACKEND=ollama", "OPENAI_API_KEY=KEY\nBACKEND=ollama"),
    ],
)
def test_mask_changes_only_provider_values(before, after):
    rest = '\r\n\r\n# café\r\nOPENAI_MODEL = "gpt-4o" \r\nnot an assignment'
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "latin-1"):
        data = (before.replace("@", SECRET) + rest).encode(encoding)
        assert mask(data, GATEWAY) == (after + rest).encode(encoding)


NOISE = st.lists(st.sampled_from(["A=", "HF_TOKEN=", "export ", *"'\"\\# \n\r\x0c"])).map("".join)


@settings(derandomize=True, max_examples=200)
@given(NOISE, NOISE, NOISE)
def test_key_that_python_dotenv_reads_never_survives(before, inside, after):
    text = f"{before}HF_TOKEN={inside}{SECRET}{after}"
    masked = mask(text.encode(), {}).decode()
    if SECRET in (dotenv.dotenv_values(stream=io.StringIO(text)).get("HF_TOKEN") or ""):
        assert SECRET not in masked


def test_files_are_masked_and_cannot_be_changed_or_moved(any_start):
    names = [".env.local", "prod.env", "a/b/c/.env", "keys.txt", *(f".env.{n}" for n in range(20))]
    (any_start.work / "a/b/c").mkdir(parents=True)
    for name in names:
        (any_start.work / name).write_text(CONTENT)
    (any_start.work / ".env").symlink_to("keys.txt")
    (any_start.home / "private").write_text(CONTENT)
    (any_start.work / ".env.outside").symlink_to(any_start.home / "private")
    (any_start.work / ".env.plain").write_text("A=1\n")
    os.mkfifo(any_start.work / ".env.pipe")
    script = """cat .env "$@" .env.outside .env.pipe
        echo B=2 >>.env.plain; echo x >.env; rm prod.env; mv a z; mv a/b a/z
        grep -a maxwell:files /proc/1/environ"""
    result = any_start.confined("--", "sh", "-c", script, "sh", *names)
    *files, pipe = result.stdout.splitlines(keepends=True)
    assert "".join(files) == MASKED * (len(names) + 1), result.stderr
    assert pipe.startswith("# Hidden by maxwell")
    assert {(any_start.work / name).read_text() for name in names} == {CONTENT}
    assert (any_start.work / ".env.plain").read_text() == "A=1\nB=2\n"


def test_every_routed_key_is_replaced_in_the_environment_and_the_file(any_start):
    keys = {name: SECRET for spec in PROVIDERS.values() if spec.address for name in spec.keys}
    (any_start.work / ".env").write_text("".join(f"{name}={SECRET}\n" for name in keys))
    result = any_start.confined("--budget", "1kJ", "--", "sh", "-c", "env; cat .env", env=keys)
    assert SECRET not in result.stdout
    assert [name for name in keys if result.stdout.count(f"{name}={KEY_PREFIX}") != 2] == []


def test_env_file_does_not_pass_provider_keys_through_the_environment(any_start):
    (any_start.work / "keys").write_text(CONTENT)
    script = 'cat keys; echo "$COHERE_API_KEY,$DATABASE"'
    result = any_start.confined("--env-file", "keys", "--", "sh", "-c", script)
    assert result.stdout == f"{MASKED},hunter2\n"


def test_explicit_files_are_masked_if_visible_or_linked(workspace):
    paths = [workspace.work / "keys.txt", workspace.home / "linked", workspace.home / "unlinked"]
    for path in paths:
        path.write_text(CONTENT)
    (workspace.work / ".env").symlink_to("../linked")
    mounts = MountPlan(workspace.work, {})
    mask_env_files(mounts, [*map(str, paths), "/dev/fd/63"], {})
    assert mounts.files == [MASKED.encode()] * 2
    assert [str(path) in mounts.arguments() for path in paths] == [True, True, False]


@pytest.mark.parametrize(("limit", "content"), [(256, CONTENT), (2_000, "")])
def test_too_many_files_are_rejected(workspace, limit, content):
    for number in range(limit + 1):
        (workspace.work / f".env.{number}").write_text(content)
    with pytest.raises(ConfigError, match=rf"more than {limit:,} \.env files"):
        mask_env_files(MountPlan(workspace.work, {}), (), {})


def test_dotenv_is_found_in_a_directory_too_large_to_list(workspace, monkeypatch):
    monkeypatch.setattr(env_secret_masking, "ENTRIES_MAX", 1)
    (workspace.work / "data").mkdir()
    (workspace.work / "data/.env").write_text(CONTENT)
    mounts = MountPlan(workspace.work, {})
    mask_env_files(mounts, (), {})
    assert mounts.files == [MASKED.encode()]


def test_all_gateway_variables_pass_and_arguments_hold_no_secret(workspace):
    skip_without_sandbox()
    (workspace.work / ".env").write_text(f"{CONTENT}GEMINI_API_KEY={SECRET}\n")
    key, address = new_key(), "http://127.0.0.1:4000"
    routed = {"MAXWELL_GATEWAY": address, "GEMINI_API_KEY": key, "OLLAMA_HOST": f"{address}/ollama"}
    argv, environ, _ = Confinement().wrap(
        [sys.executable],
        environ={**routed, "HF_TOKEN": SECRET, "OTHER": f"{address}1"},
        cwd=workspace.work,
        gateway_address=GatewayAddress(4000, workspace.home / "socket"),
    )
    assert routed.items() <= environ.items()
    assert not {"HF_TOKEN", "OTHER"} & environ.keys()
    assert not [secret for secret in (SECRET, key, "hunter2") if secret in " ".join(argv)]


def test_key_inside_another_value_is_masked():
    key = b"sk-0123456789abcdef0123"
    masked = mask(b'OPENAI_API_KEY=%s\nAUTH="Bearer %s"\n' % (key, key), {"OPENAI_API_KEY": "g"})
    assert masked == b'OPENAI_API_KEY=g\nAUTH="Bearer g"\n'
