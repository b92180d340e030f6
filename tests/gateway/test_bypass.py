"""Tests of the warnings about keys and `.env` files that bypass the gateway."""

import os

import pytest

from maxwell.gateway.engine.bypass.bypass_detection import bypass_warnings, is_provider_key
from maxwell.gateway.shared.environment import GATEWAY_VARIABLE, new_key, variables, without_keys
from maxwell.gateway.shared.providers import PROVIDERS


def file_warnings(root, cwd, *argv):
    """Ignores `.env` files that the host has above the test's directory."""
    return [text for text in bypass_warnings({}, cwd, argv) if str(root) in text]


def test_recognises_provider_keys_by_name():
    keys = """GROQ_API_KEY HF_TOKEN TOGETHERAI_API_KEY CO_API_KEY AWS_BEARER_TOKEN_BEDROCK FAL_KEY
        VITE_OPENAI_API_KEY OPENAI_API_KEY_2 openai_api_key REPLICATE_API_TOKEN"""
    others = """GITHUB_TOKEN HF_HOME OPENAI_MODEL OPENAI_MAX_TOKENS SPARK_API_KEY SECRET_KEY
        AZURE_STORAGE_KEY GOOGLE_MAPS_API_KEY HF_HUB_DISABLE_IMPLICIT_TOKEN LLM_MAX_TOKEN"""
    assert list(filter(is_provider_key, f"{keys} {others}".split())) == keys.split()


def test_names_only_keys_that_the_gateway_did_not_replace(tmp_path):
    environ = {
        GATEWAY_VARIABLE: "http://127.0.0.1:1",
        "OPENAI_API_KEY": new_key(),
        "COHERE_API_KEY": "s3cret",
        "HF_TOKEN": "s3cret",
        "XAI_API_KEY": "",
    }
    warning = bypass_warnings(environ, tmp_path, ["true"])[0]
    assert "with COHERE_API_KEY, HF_TOKEN bypass" in warning
    assert "--confine" in warning
    assert "s3cret" not in warning


def test_every_key_is_replaced_or_warned_about(tmp_path):
    for provider, spec in PROVIDERS.items():
        for name in spec.credentials:
            assert is_provider_key(name)
            environ = {name: "s3cret"}
            if not spec.address:
                environ |= dict.fromkeys(spec.addresses, "http://127.0.0.1:2")
            warnings = bypass_warnings(without_keys(environ), tmp_path, [])
            environ = without_keys(environ) | variables(1, new_key(), environ, [provider])
            assert bypass_warnings(environ, tmp_path, []) == warnings
            is_warned = any(f"{name} are not counted if" in text for text in warnings)
            assert is_warned == (environ.get(name) == "s3cret")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("name", "argv"),
    [
        ("work/.env", ["true"]),
        ("work/.env.staging", ["true"]),
        (".env.local", ["true"]),
        ("work/app/.env", ["python", "-u", "app/bot/agent.py"]),
        ("work/app/bot/.env", ["python", "-m", "app.bot.agent"]),
        ("work/app/bot/.env", ["sh", "-c", "python app/bot/agent.py"]),
    ],
)
def test_names_the_file_and_its_provider_variables(tmp_path, name, argv, encoding):
    (tmp_path / "work/app/bot").mkdir(parents=True)
    (tmp_path / "work/app/bot/agent.py").touch()
    text = "OPENAI_API_KEY=s3cret\r\nbad line\r\nexport OPENAI_BASE_URL='s3cret'\r\nDEBUG=1\r\n"
    (tmp_path / name).write_text(text, encoding)
    (warning,) = file_warnings(tmp_path, tmp_path / "work", *argv)
    assert warning.startswith(f"{tmp_path / name} sets OPENAI_API_KEY, OPENAI_BASE_URL: ")
    assert "even with --env-file" in warning
    assert "MCP server" in warning
    assert "--confine" in warning
    assert "s3cret" not in warning


def test_harmless_files_and_odd_arguments_give_no_warning(tmp_path):
    (tmp_path / ".env").mkdir()
    (tmp_path / ".env.local").write_text("# OPENAI_API_KEY=old\nGROQ_API_KEY=''\nDEBUG=1\n")
    (tmp_path / ".env.example").write_text("OPENAI_API_KEY=your-key\n")
    (tmp_path / ".env.loop").symlink_to(".env.loop")
    (tmp_path / ".env.zero").symlink_to("/dev/zero")
    (tmp_path / ".env.binary").write_bytes(b"\xff\xfe" + bytes(range(255)))
    assert file_warnings(tmp_path, tmp_path, "", "\0", "\ud800", "x" * 100_000, "-m", "-c") == []
    assert file_warnings(tmp_path, tmp_path / "missing") == []


def test_pipes_and_huge_files_are_reported_without_being_read(tmp_path):
    os.mkfifo(tmp_path / ".env")
    with (tmp_path / ".env.two\nlines").open("wb") as file:
        file.truncate(1 << 30)
    warnings = file_warnings(tmp_path, tmp_path)
    assert len(warnings) == 2
    assert all("was not checked" in text and "\n" not in text for text in warnings)
