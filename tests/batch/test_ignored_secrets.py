"""A secret that git ignores is copied nowhere unless the user asks for it. Other files are."""

import pytest

from maxwell.client.work_directory import pack_directory
from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from maxwell.runtimes.ignored_secrets import check_ignored_secrets, secrets_to_hide
from support.conformance.deployment import cli
from support.git import shell
from support.vm_files import write_tree

PROVIDER_KEY = "OPENAI_API_KEY=sk-0123456789abcdef\nMODEL=gpt-4.1\n"
SECRETS = {
    ".env": "DB_PASSWORD=hunter2\n",
    "app/.env.local": "DATABASE_URL=postgres://ada:hunter2@db/main\n",
    "old.env": "# GITHUB_TOKEN=made-up\n",
    "chat.env": "SLACK_WEBHOOK=https://hooks.example.test/services/T0/B0/q81Zt\n",
    "private/deploy.pem": "-----BEGIN PRIVATE KEY-----\nMIIE\n-----END PRIVATE KEY-----\n",
    "credentials.json": "{}",
    "secret.txt": "hunter2",
    "secrets/production": "hunter2",
    ".secrets/db/url.txt": "hunter2",
    "hf_token.txt": "hunter2",
    "config.local.yaml": "api_key: sk-0123456789abcdefghijklmn\n",
}


@pytest.mark.parametrize("name", SECRETS)
def test_secret_is_refused_until_it_is_excluded_or_requested(tmp_path, name):
    write_tree(tmp_path, {name: SECRETS[name], ".git/HEAD": ""})
    check_ignored_secrets(tmp_path, ())
    (tmp_path / ".gitignore").write_text(f"# Local\n[\n{name.partition('/')[0]}\n")
    with pytest.raises(ConfigError, match=f"git ignores: '{name}'"):
        check_ignored_secrets(tmp_path, ())
    for pattern in (f"/{name}", f"!/{name}"):
        check_ignored_secrets(tmp_path, (pattern,))


def test_ignore_files_above_and_below_the_directory_apply(tmp_path):
    tree = {".gitignore": ".env", "job/.env": SECRETS[".env"], "job/a/.gitignore": "*.txt"}
    write_tree(tmp_path, tree | {"job/a/secret.txt": "hunter2"})
    with pytest.raises(ConfigError, match=r"'\.env', 'a/secret\.txt'"):
        check_ignored_secrets(tmp_path / "job", ())


@pytest.mark.parametrize("name", [".config/git/ignore", "my ignores"])
def test_users_own_ignore_file_applies(tmp_path, monkeypatch, name):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    write_tree(tmp_path, {name: ".env", "job/.git/HEAD": "", "job/a/.env": SECRETS[".env"]})
    if name == "my ignores":
        (tmp_path / ".gitconfig").write_text('[core]\n\texcludesFile = "~/my ignores" # All\n')
    with pytest.raises(ConfigError, match=r"'a/\.env'"):
        check_ignored_secrets(tmp_path / "job", ())


def test_ignored_data_settings_and_environments_are_accepted(tmp_path):
    tree = {
        ".env": "MODEL=gpt-4.1\nMAX_TOKENS=100\n# Token: see the wiki\nTOKEN_LIMIT=4000\n"
        "KEY_COLUMN=question\nHIDE_SECRETS=true\nAUTH_URL=https://id.example.test/oauth2\n"
        "GOOGLE_APPLICATION_CREDENTIALS=~/keys/project.json\n",
        "data/tasks.json": '{"password": "hunter2"}',
        "data/ca.pem": "-----BEGIN CERTIFICATE-----",
        ".mypy_cache/3.14/secrets.data.json": '{"token_bytes": {"kind": "Gdef"}}',
        "bin/ask-password": "#!/bin/sh",
        "secrets.py": "import os",
        "secrets/vault.py": "import os",
        "model/tokens.txt": "a b",
        ".venv/lib/site-packages/google/credentials.json": "{}",
    }
    write_tree(tmp_path, tree | {".gitignore": "*"})
    check_ignored_secrets(tmp_path, ())
    assert secrets_to_hide(tmp_path, ()) == []


@pytest.mark.parametrize(
    "name",
    [*SECRETS, ".netrc", ".pgpass", ".npmrc", ".pypirc", "id_rsa", "a.p12", "a.pfx", "a.tfvars",
     "a.key", "API-KEY", "passwords", "token.json", "ServiceAccount.json", ".flaskenv"],
)  # fmt: skip
def test_sandbox_follows_the_same_rule(tmp_path, name):
    write_tree(tmp_path, {name: SECRETS.get(name, "password=hunter2"), ".git/HEAD": ""})
    assert secrets_to_hide(tmp_path, ()) == []
    (tmp_path / ".gitignore").write_text("*")
    with pytest.raises(ConfigError, match=f"git ignores: '{name}'"):
        secrets_to_hide(tmp_path, ())
    assert secrets_to_hide(tmp_path, [tmp_path / name]) == []
    for pattern, hidden in ((f"/{name}", [tmp_path / name]), (f"!/{name}", [])):
        (tmp_path / ".maxwellignore").write_text(pattern)
        assert secrets_to_hide(tmp_path, ()) == hidden


@pytest.mark.parametrize("directory", ["main", "linked"])
def test_tracked_file_is_not_ignored(tmp_path, directory):
    tree = {".gitignore": ".env*\n*.pem", ".env.example": "SEARCH_API_KEY=your-key-here"}
    main = write_tree(tmp_path / "main", tree | {"tests/a.pem": SECRETS["private/deploy.pem"]})
    shell(main, "git init -q; git add -f .; git commit -qm first; git worktree add -q ../linked")
    root = tmp_path / directory
    check_ignored_secrets(root, ())
    assert secrets_to_hide(root, ()) == secrets_to_hide(root / "tests", ()) == []
    write_tree(root, {".env": SECRETS[".env"], "a.pem": SECRETS["private/deploy.pem"]})
    with pytest.raises(ConfigError, match=r"ignores: '\.env', 'a\.pem'") as caught:
        secrets_to_hide(root, ())
    assert f"--env-file {root}/.env" in caught.value.hint


def test_provider_key_in_an_agents_settings_counts_only_if_it_is_not_masked(tmp_path):
    name, key = ".claude/settings.local.json", "sk-ant-0123456789abcdef"
    write_tree(tmp_path, {".gitignore": name, name: f'{{"env": {{"ANTHROPIC_API_KEY": "{key}"}}}}'})
    assert secrets_to_hide(tmp_path, ()) == []
    with pytest.raises(ConfigError):
        check_ignored_secrets(tmp_path, ())
    write_tree(tmp_path, {name: '{"env": {"DB_PASSWORD": "hunter2"}}'})
    with pytest.raises(ConfigError):
        secrets_to_hide(tmp_path, ())


def test_sandbox_hides_maxwells_own_key(tmp_path):
    write_tree(tmp_path, {".gitignore": "data", "data/node.key": SECRETS["private/deploy.pem"]})
    assert secrets_to_hide(tmp_path, ()) == [tmp_path / "data/node.key"]


def test_vm_may_have_masked_keys_and_the_variables_that_it_is_given(tmp_path):
    write_tree(tmp_path, {".gitignore": "*env", ".env": PROVIDER_KEY, "db.env": SECRETS[".env"]})
    check_ignored_secrets(tmp_path, (), masked_files=[str(tmp_path / "db.env")])
    with pytest.raises(ConfigError, match=r"ignores: 'db\.env'"):
        check_ignored_secrets(tmp_path, (), masked_files=[])
    with pytest.raises(ConfigError, match=r"ignores: '\.env', 'db\.env'"):
        check_ignored_secrets(tmp_path, ())


def test_upload_is_refused(tmp_path):
    write_tree(tmp_path / "job", SECRETS | {".gitignore": ".env*\nsecret.txt"})
    work = Submission(process={"vm": True}, folder=str(tmp_path / "job"))
    with (tmp_path / "tar").open("wb") as out, pytest.raises(ConfigError, match=": 'secret"):
        pack_directory(work, out)


@pytest.mark.slow
def test_vm_is_refused_before_it_needs_an_image(tmp_path, monkeypatch):
    monkeypatch.chdir(write_tree(tmp_path / "job", SECRETS | {".gitignore": ".env"}))
    monkeypatch.setenv("MAXWELL_VM_DIR", str(tmp_path / "vm"))
    assert "secrets that git ignores: '.env'" in cli("run", "--vm", "--", "cat", ".env").err
