"""A sandbox shows no secret that git ignores, unless the user asks for it."""

import subprocess

import pytest

from support.runtimes.command.sandbox import Workspace, skip_without_sandbox
from support.vm_files import write_tree

pytestmark = pytest.mark.slow

FILES = {
    ".git/HEAD": "",
    ".gitignore": ".env\nsecrets.json\n",
    ".env": "GITHUB_TOKEN=made-up-1\n",
    "app/secrets.json": "made-up-2\n",
}
READ = ("--", "cat", ".env", "app/secrets.json")


@pytest.fixture
def project(tmp_path, is_forked):
    return Workspace(tmp_path, write_tree(tmp_path / "work", FILES), is_forked)


@pytest.mark.tier("ci")
@pytest.mark.parametrize("batch", [(), ("--tasks=tasks.txt", "--out=run")])
def test_job_is_refused(tmp_path, batch):
    skip_without_sandbox()
    project = Workspace(tmp_path, write_tree(tmp_path / "work", FILES | {"tasks.txt": ".env\n"}))
    done = project.confined(*batch, *READ, *["{task}"] * bool(batch))
    assert (done.returncode, done.stdout) == (2, "")
    assert "secrets that git ignores: '.env', 'app/secrets.json'" in done.stderr


def test_user_can_ask_for_the_files(project):
    done = project.confined("--env-file=.env", "--dir=app/secrets.json:ro", *READ)
    assert done.stdout == "GITHUB_TOKEN=made-up-1\nmade-up-2\n", done.stderr


@pytest.mark.tier("ci")
def test_excluded_secrets_are_hidden_and_stay_so(project):
    write_tree(project.work, {".maxwellignore": ".env\n/app\n", "app/data": "data\n"})
    script = "cat .env app/*; echo '!*' >> .maxwellignore; mv app moved; rm .gitignore"
    for _ in range(2):
        done = project.confined("--", "sh", "-c", f"{script}; true")
        assert ("made-up" in done.stdout, "data" in done.stdout) == (False, True), done.stderr


def test_provider_keys_and_settings_are_accepted(project):
    (project.work / "app/secrets.json").unlink()
    write_tree(project.work, {".env": "OPENAI_API_KEY=sk-0123456789abcdef\nTOKEN_LIMIT=4000\n"})
    done = project.confined("--", "cat", ".env")
    assert done.stdout == "OPENAI_API_KEY=\nTOKEN_LIMIT=4000\n", done.stderr


def test_judged_batch_is_refused_only_for_what_its_attempts_see(tmp_path):
    skip_without_sandbox()
    files = {"tasks.txt": "a\n", "agent.py": "import app", "app/__init__.py": ""}
    project = Workspace(tmp_path, write_tree(tmp_path / "work", FILES | files))
    batch = ("--tasks=tasks.txt", "--judge=true", "--", "python3", "agent.py", "{task}")
    assert "ignores: 'secrets.json'" in project.confined("--out=first", *batch).stderr
    (project.work / "app/secrets.json").unlink()
    assert project.confined("--out=second", *batch).returncode == 0


def test_nested_clone_with_a_token_is_refused(tmp_path):
    skip_without_sandbox()
    project = Workspace(tmp_path, write_tree(tmp_path / "work", {"notes": ""}))
    script = """git init -q a; git -C a remote add origin https://ada@example.invalid/a
        git init -q b; git -C b remote add origin https://ada:made-up@example.invalid/b"""
    subprocess.run(["sh", "-ec", script], cwd=project.work, check=True)
    assert "ignores: 'b/.git/config' [MX1060]" in project.confined("--", "true").stderr
    assert project.confined("--dir=b/.git", "--", "true").returncode == 0
