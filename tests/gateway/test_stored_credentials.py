"""Cloud credentials and agent settings files are named at start-up, and masked in a sandbox."""

import json
import os
import random
import tomllib

import pytest

from maxwell.config import ProcessConfig
from maxwell.engine.drivers.model_calls.warnings import start_warnings
from maxwell.gateway.engine.bypass.agent_settings import PROJECT_FILES
from maxwell.gateway.engine.bypass.stored_credentials import StoredCredentials
from maxwell.runtimes.command.confine.env_secret_masking import mask_env_files, mask_settings
from maxwell.runtimes.command.confine.mounts import MountPlan

SECRET = "sk-s3cret-0123456789"
GATEWAY = {"ANTHROPIC_API_KEY": "KEY", "ANTHROPIC_BASE_URL": "URL", "OPENAI_API_KEY": "KEY"}
CLAUDE = '{"env": {"ANTHROPIC_AUTH_TOKEN": "@", "ANTHROPIC_BASE_URL":\n"@/", "DEBUG": "1"}}'
PROJECT_CASES = [
    (".claude/settings.json", CLAUDE, "ANTHROPIC_AUTH_TOKEN, ANTHROPIC_BASE_URL"),
    (".claude/settings.local.json", '{"apiKeyHelper": "echo \\"@\\"",, // bad', "apiKeyHelper"),
    (".codex/config.toml", '[mcp_servers.a]\nenv = {OPENAI_API_KEY="@"}', "OPENAI_API_KEY"),
    (".gemini/.env", "GEMINI_API_KEY=@", "GEMINI_API_KEY"),
    (".aider.conf.yml", "openai-api-key: @\napi-key:\n- gemini=@2", "gemini, openai-api-key"),
    (".mcp.json", '{"mcpServers": {"a": {"args": ["-e", "OPENAI_API_KEY=@"]}}}', "OPENAI_API_KEY"),
    (".cursor/mcp.json", '{"args": ["--groq-api-key=@"]}', "groq-api-key"),
]


def write(path, text, encoding="utf-8"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text.replace("@", SECRET), encoding)


def search(root, **environ):
    stored = StoredCredentials()
    stored.search({"HOME": f"{root}/home", **environ}, root / "work", ["true"])
    return stored


def warnings_in(root, **environ):
    """Ignores files that the host has outside the test's directory."""
    found = search(root, **environ).warnings()
    assert all("s3cret" not in text and text.isprintable() for text in found)
    return [text for text in found if not text.startswith("/") or str(root) in text]


@pytest.mark.parametrize(
    ("name", "text", "names"),
    [
        *((f"work/{name}", text, names) for name, text, names in PROJECT_CASES),
        (
            ".claude/settings.json",
            '{"env": {"CLAUDE_CODE_USE_VERTEX": 1}}',
            "CLAUDE_CODE_USE_VERTEX",
        ),
        ("home/.claude/settings.json", '{"apiKeyHelper": "@"}', "apiKeyHelper"),
        ("home/.codex/config.toml", "[model_providers.a]\nbase_url = '@'", "base_url"),
        ("home/.codex/auth.json", '{"tokens": {"access_token": "@"}}', "access_token"),
        ("home/.config/mini-swe-agent/.env", "OPENAI_API_KEY='@'", "OPENAI_API_KEY"),
    ],
)
def test_names_the_file_and_its_settings(tmp_path, name, text, names):
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        write(tmp_path / name, text, encoding)
        stored = search(tmp_path)
        if ".claude/" in name:  # Claude Code is told to ignore these.
            assert ", ".join(sorted(stored.settings[tmp_path / name])) == names
            assert "anthropic" in stored.providers
            assert warnings_in(tmp_path) == []
            continue
        (warning,) = warnings_in(tmp_path)
        assert warning.startswith(f"{tmp_path / name} sets {names}: ")
        assert "not counted or limited" in warning


def test_qwens_saved_key_is_overridden_without_a_warning(tmp_path):
    write(tmp_path / "home/.qwen/settings.json", '{"security": {"auth": {"apiKey": "@"}}}')
    assert "openai" in search(tmp_path).providers
    assert warnings_in(tmp_path) == []


@pytest.mark.parametrize(
    ("host", "skipped", "is_overridden"),
    [
        ("localhost:11434", "", False),
        ("127.0.0.1", "", False),
        ("[::1]:8000", "", False),
        ("a.invalid", "qwen", False),
        ("a.invalid", "aider", True),
        ("localhost.invalid", "", True),
    ],
)
def test_qwen_keeps_a_local_or_skipped_server(tmp_path, host, skipped, is_overridden):
    auth = f'{{"apiKey": "@", "baseUrl": "http://{host}/v1"}}'
    write(tmp_path / "home/.qwen/settings.json", f'{{"security": {{"auth": {auth}}}}}')
    assert ("openai" in search(tmp_path, MAXWELL_GATEWAY_SKIP=skipped).providers) == is_overridden


@pytest.mark.parametrize(
    ("key", "is_real"),
    [
        ("sk-no-key-required", False),
        ("YOUR_API_KEY_HERE", False),
        ("${OPENAI_API_KEY}", False),
        ("sk-abcdefghijkl0", True),
        ("abcdefGHIJKLmnop", True),
        ("{file:~/.secrets/key}", True),
    ],
)
def test_placeholder_is_not_a_key_that_an_agent_prefers(tmp_path, key, is_real):
    write(tmp_path / "work/opencode.json", f'{{"apiKey": "{key}"}}')
    assert ("opencode" in search(tmp_path).preferred_files) == is_real


def test_follows_variables_that_move_the_files(tmp_path):
    write(tmp_path / "claude/settings.json", CLAUDE)
    write(tmp_path / "xdg/mini-swe-agent/.env", "OPENAI_API_KEY=@")
    write(tmp_path / "home/keys", "[default]\naws_access_key_id = @")
    stored = search(
        tmp_path,
        CLAUDE_CONFIG_DIR=f"{tmp_path}/claude",
        XDG_CONFIG_HOME=f"{tmp_path}/xdg",
        AWS_SHARED_CREDENTIALS_FILE="~/keys",
    )
    assert stored.has_cloud_credentials
    names = ("claude/settings.json", "xdg/mini-swe-agent/.env")
    assert stored.settings.keys() >= {tmp_path / name for name in names}


def test_names_the_env_file_beside_a_configured_mcp_server(tmp_path):
    write(tmp_path / "work/.mcp.json", '{"mcpServers": {"a": {"args": ["tools/server.py"]}}}')
    write(tmp_path / "work/tools/server.py", "")
    write(tmp_path / "work/tools/.env", "OPENAI_API_KEY=@")
    (warning,) = warnings_in(tmp_path)
    assert warning.startswith(f"{tmp_path}/work/tools/.env sets OPENAI_API_KEY: ")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("home/.aws/credentials", "[default]\naws_access_key_id = @"),
        ("home/.config/gcloud/application_default_credentials.json", "{}"),
        ("work/.env", "AWS_ACCESS_KEY_ID=@"),
    ],
)
def test_finds_cloud_credentials(tmp_path, name, text):
    write(tmp_path / "home/.aws/config", "[default]\nregion = us-east-1")
    assert not search(tmp_path, AWS_REGION="us-east-1").has_cloud_credentials
    assert search(tmp_path, AWS_PROFILE="work").has_cloud_credentials
    write(tmp_path / name, text)
    assert search(tmp_path).has_cloud_credentials


def test_harmless_settings_are_neither_named_nor_masked(tmp_path):
    env = {
        "OPENAI_API_KEY": "${OPENAI_API_KEY}",
        "HF_TOKEN": "",
        "XAI_API_KEY": None,
        "API_KEY": "a",
    }
    text = json.dumps({"env": env, "allow": ["Bash(export HF_TOKEN:*)", "HF_TOKEN=", "llm=a"]})
    write(tmp_path / "work/.mcp.json", text)
    write(tmp_path / "work/.aider.conf.yml", "#openai-api-key: xxx\nmodel: gpt-4o\n#api-key: xxx")
    (tmp_path / "work/.claude/settings.json").mkdir(parents=True)
    (tmp_path / "work/mcp.json").symlink_to("mcp.json")
    (tmp_path / "work/opencode.json").symlink_to("/dev/zero")
    assert warnings_in(tmp_path, CODEX_HOME="\0", AWS_CONFIG_FILE="\0", CLOUDSDK_CONFIG="\0") == []
    assert mask_settings(text.encode(), PROJECT_FILES[0], GATEWAY) == text.encode()


def test_pipes_and_huge_files_are_reported_without_being_read(tmp_path):
    write(tmp_path / "work/mcp.json", "")
    os.truncate(tmp_path / "work/mcp.json", 1 << 30)
    os.mkfifo(tmp_path / "work/.mcp.json")
    assert ["was not checked" in text for text in warnings_in(tmp_path)] == [True, True]


def test_only_an_unconfined_command_with_a_dollar_limit_is_warned(tmp_path):
    write(tmp_path / ".mcp.json", CLAUDE)
    environ = {"HOME": str(tmp_path), "OPENAI_API_KEY": SECRET}

    def text(*, is_payer_limited=False, **options):
        config = ProcessConfig(name="a", account="a", command=("true",), folder=tmp_path, **options)
        return "\n".join(start_warnings(config, environ, is_payer_limited=is_payer_limited))

    assert ".mcp.json" in text(spend_max_microusd=1)
    assert ".mcp.json" in text(is_payer_limited=True)
    assert ".mcp.json" not in text() + text(spend_max_microusd=1, confine=True)


@pytest.mark.parametrize("directory", ["", "app"])
def test_a_sandbox_sees_no_key_in_a_project_file(tmp_path, directory):
    for name, text, _ in PROJECT_CASES:
        write(tmp_path / "work" / directory / name, text)
    mounts = MountPlan(tmp_path / "work", {})
    mask_env_files(mounts, (), GATEWAY)
    assert len(mounts.files) == len(PROJECT_CASES)
    assert not any(b"s3cret" in content for content in mounts.files)
    claude = next(content for content in mounts.files if b"DEBUG" in content)
    expected = {"ANTHROPIC_AUTH_TOKEN": "KEY", "ANTHROPIC_BASE_URL": "URL", "DEBUG": "1"}
    assert json.loads(claude) == {"env": expected}
    codex = next(content for content in mounts.files if b"mcp_servers" in content)
    assert tomllib.loads(codex.decode())["mcp_servers"]["a"]["env"] == {"OPENAI_API_KEY": "KEY"}


def test_masked_json_stays_valid_and_any_text_is_accepted():
    rng = random.Random(1)
    pieces = ["HF_TOKEN", "HF_TOKEN=", "apiKeyHelper", "true", "é", "a", *"=:\"'\\ \n{}[],$#"]

    def noise():
        return "".join(rng.choices(pieces, k=rng.randrange(8)))

    for _ in range(2_000):
        value = rng.choice([noise(), [noise(), noise()], {"a": noise()}, 1, -2.5e30, True, None])
        data = json.dumps({noise(): noise(), "HF_TOKEN": value, "XAI_API_KEY": SECRET}).encode()
        assert json.loads(mask_settings(data, PROJECT_FILES[0], GATEWAY))["XAI_API_KEY"] == "", data
        mask_settings(noise().encode() + rng.randbytes(2), rng.choice(PROJECT_FILES), GATEWAY)
