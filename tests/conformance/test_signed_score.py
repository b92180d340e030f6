"""Another user can read and verify the score of a run, or of its shared copy, but not alter it."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from maxwell.audit.run import audit_folder
from maxwell.batch.audit.signed_files import describe_file
from maxwell.batch.runs.reading import read_run
from maxwell.errors import ConfigError
from maxwell.market.receipts.key import node_signer, read_public_key
from maxwell.market.receipts.score_statement import read_score, sign_score
from maxwell.records.run_directory import STATUS_FILE, TASKS_FILE
from maxwell.records.run_files import RunFiles
from support.market.receipts import reference_verifier
from support.program import assert_no_traceback, assert_refused, await_true, maxwell, started
from support.provider import KEYS, serving

SECRETS = ("flag-Zq81hunter2", "variable-Zq81hunter2", "judge-Zq81hunter2", KEYS["openai"])
AGENT = """
import json, os, sys, urllib.request

word, style = sys.argv[1:3]
body = {"model": "gpt-4.1", "messages": [{"role": "user", "content": word}]}
headers = {"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}
headers["Content-Type"] = "application/json"
url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)).read()
print(word.upper() if style == "loud" else word)
"""
FIRST_RUN = (
    "run --name=quiz --out=run --tasks=tasks.csv --vary=style=loud,plain --tasks-max=2 "
    f"--transcripts --judge-only=answer --judge='TOKEN={SECRETS[2]} grep -qx {{answer}}' "
    f"--env=MY_TOKEN={SECRETS[1]} -- {sys.executable} -S agent.py {{id}} {{style}} "
    f"--api-key {SECRETS[0]} {SECRETS[1]}"
)


class User:
    """Runs commands with a key and a state of its own."""

    def __init__(self, directory, name, variables=None):
        self.directory = directory
        self.key_file = directory / name / "node.key"
        self.env = {"MAXWELL_DATA_DIR": str(self.key_file.parent), **(variables or {})}

    def cli(self, line):
        done = maxwell(*shlex.split(line), cwd=self.directory, env=self.env)
        assert_no_traceback(done.err)
        return done

    def text(self, line):
        done = self.cli(line)
        assert done.code == 0, done.err
        return done.out.decode()

    @property
    def key(self):
        return node_signer(self.key_file).public_key


@pytest.fixture(scope="module")
def owner(tmp_path_factory):
    """Has saved a pilot in `pilot`, and in `run` after a new judge and an extra try."""
    directory = tmp_path_factory.mktemp("signed")
    (directory / "agent.py").write_text(AGENT)
    (directory / "tasks.csv").write_text("id,answer\na,a\nb,c\nd,d\n")
    with serving() as provider:
        user = User(directory, "owner", provider.environ("openai") | {"MY_TOKEN": SECRETS[1]})
        user.cli(FIRST_RUN)
        shutil.copytree(directory / "run", directory / "pilot")
        (directory / "run/results.csv").write_text("A resume must not sign this.")
        (directory / "run/history.json").write_text("Nor this.")
        user.cli("resume --run=run --tasks-max=2 --judge='grep -qix {answer}'")
        user.cli("retry --run=run --task=quiz-3")
        user.paid_microusd = provider.invoice.total_microusd
    user.shared = user.cli("report --run=run --share=shared")
    assert user.shared.code == 0, user.shared.err
    user.text("report --run=run --share=whole --with-judge")
    return user


@pytest.fixture
def reader(owner):
    return User(owner.directory, "reader")


@pytest.fixture
def copy(owner, tmp_path):
    return Path(shutil.copytree(owner.directory / "shared", tmp_path / "copy"))


@pytest.fixture
def original(owner, tmp_path):
    """A copy of the run itself, which has its node's records."""
    return Path(shutil.copytree(owner.directory / "run", tmp_path / "original"))


def counts(tally):
    return tally["solved"], tally["unsolved"], tally["unscored"]


@pytest.mark.tier("ci", cases=["shared"])
@pytest.mark.parametrize("name", ["run", "shared"])
def test_another_user_gets_the_recomputed_score(owner, reader, name):
    audit = json.loads(reader.text(f"audit {name} --key={owner.key.hex()} --json"))
    score, total = audit["score"], audit["score"]["total"]
    assert counts(total) == reference_verifier.verify_score(owner.directory / name, owner.key)
    assert counts(total) == (2, 2, 2)
    assert [(one["values"], counts(one)) for one in score["variants"]] == [
        ({"style": "loud"}, (1, 1, 1)),
        ({"style": "plain"}, (1, 1, 1)),
    ]
    assert total["cost_microusd"] == score["billed_microusd"] == owner.paid_microusd > 0
    assert (total["extra_tries"], total["replaced_verdicts"]) == (1, 4)
    assert (total["outside_pilot"], total["unscored_names"]) == (2, [])
    assert score["judges"] == ["TOKEN=*** grep -qx {answer}", "grep -qix {answer}"]
    history = json.loads((owner.directory / name / "history.json").read_text())
    assert score["tasks_sha256"] == history["runs"][0]["tasks"]["sha256"]
    assert ("node/node.db" in audit["unchecked"]) == (name == "run")
    assert "must not" not in (owner.directory / name / "results.csv").read_text()


def test_text_shows_the_score_and_its_limits(owner, reader):
    text = " ".join(reader.text(f"audit run --key={owner.key.hex()}").split())
    for part in (
        "quiz: 2 solved, 2 unsolved, 0 unscored",
        "style=loud: 1 solved, 1 unsolved, 0 unscored",
        "pilot the score covers 4 of 6 runs; the pilot left out the other 2, which never started",
        "tasks 3 tasks × 2 variants, with",
        "1 extra try",
        "replaced: TOKEN=***",
        "not checked .gitignore, batch.json",
        "neither an honest operator nor a right judge",
    ):
        assert part in text
    assert_refused(reader.cli(f"audit run --key={reader.key.hex()}"), 1, "MX1605")


def test_only_exports_list_the_rows_that_a_pilot_left_out(reader):
    done = reader.cli("report --run=shared")
    names = [line.split()[1] for line in done.out.decode().splitlines()[1:]]
    assert names == ["quiz-1", "quiz-2", "quiz-3", "quiz-4"]
    assert "not listed: 2 runs that the pilot left out; --csv and --json have them" in done.err
    assert len(json.loads(reader.text("report --run=shared --json"))) == 6
    assert "quiz-6" in reader.text("report --run=shared --csv")


@pytest.mark.tier("ci")
def test_changing_or_removing_any_file_fails_by_its_name(owner, copy):
    files = [path for path in copy.rglob("[!.]*") if path.is_file()]
    assert {"transcripts", "calls", "logs", "saved"} <= {path.parent.name for path in files}
    for path in files:
        content = path.read_bytes()
        for damage in (lambda: path.write_bytes(content[:-2] + b"!\n"), path.unlink):  # noqa: B023
            damage()
            audit = audit_folder(copy, key=owner.key)
            assert audit.violation, path
            assert audit.score is None
            if path.name != "seal.cbor":  # A segment without one is named instead.
                assert path.name in audit.violation.message
        path.write_bytes(content)
    assert audit_folder(copy, key=owner.key).holds


def swap(copy):
    first, *_, second = sorted((copy / "node/logs").glob("*.log"), key=Path.read_bytes)
    assert first.read_bytes() != second.read_bytes()
    first.rename(copy / "spare")
    second.rename(first)
    (copy / "spare").rename(second)


def link(copy):
    (copy / "results.csv").rename(copy / "elsewhere")
    (copy / "results.csv").symlink_to("elsewhere")


def disguise_as_node(copy):
    (copy / "score.cbor").unlink()
    (copy / "node/records").rename(copy / "records")


def rename(copy):
    (copy / "batch.json").write_text('{"schema":"maxwell.batch/1","name":"quiz-1"}')


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (swap, "has changed since the score was signed (a log of 'quiz-"),
        (link, "results.csv is not a regular file"),
        (rename, "batch.json names 'quiz-1'"),
        (lambda copy: (copy / "node/logs/999.log").touch(), "node/logs/999.log was added"),
        (lambda copy: os.mkfifo(copy / "saved/pipe"), "saved/pipe is not a regular file"),
        (lambda copy: os.truncate(copy / "solved.svg", 1 << 40), "solved.svg has changed"),
    ],
)
def test_other_edits_fail(owner, copy, edit, message):
    edit(copy)
    assert message in audit_folder(copy, key=owner.key).violation.message


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (disguise_as_node, "score.cbor is missing"),
        (lambda run: shutil.rmtree(run / "node/records/000003"), "score.cbor belongs to another"),
    ],
)
def test_edits_of_the_records_fail(owner, original, edit, message):
    edit(original)
    assert message in audit_folder(original, key=owner.key).violation.message


def test_score_of_another_save_or_key_fails(owner, reader, copy, original):
    statement = read_score((copy / "score.cbor").read_bytes(), what="")
    forged = msgspec.structs.replace(statement, public_key=reader.key)
    for directory in (copy, original):
        (directory / "score.cbor").write_bytes(sign_score(forged, node_signer(reader.key_file)))
    assert audit_folder(copy, key=owner.key).violation.code == "MX1605"
    assert audit_folder(original).violation.code == "MX1605"

    assert audit_folder(owner.directory / "pilot").score.total.solved == 1
    shutil.copy(owner.directory / "pilot/score.cbor", original)
    assert audit_folder(original).violation.code == "MX1609"


@pytest.mark.parametrize(
    ("old", "new"),
    [(b'"outcome":"failed"', b'"outcome":"succeeded"'), (b':"unsolved"', b':"interrupted"')],
)
def test_signed_counts_must_follow_from_the_attempts(owner, copy, old, new):
    tasks = copy / TASKS_FILE
    tasks.write_bytes(tasks.read_bytes().replace(old, new))
    sign_again(owner, copy)
    assert audit_folder(copy, key=owner.key).violation.code == "MX1612"


def sign_again(owner, copy):
    statement = read_score((copy / "score.cbor").read_bytes(), what="")
    with RunFiles(copy) as files:
        signed = [describe_file(files, file.path) for file in statement.files]
    statement = msgspec.structs.replace(statement, files=signed)
    (copy / "score.cbor").write_bytes(sign_score(statement, node_signer(owner.key_file)))


@pytest.mark.parametrize(
    ("claim", "left_out"),
    [
        ({"tasks_max": 1}, 2),
        ({"tasks_max": 5}, 1),
        ({"tasks_max": None}, 0),
        ({"shuffle": {"seed": 1, "tasks": 10**12}}, 0),
        ({"shuffle": {"seed": 1, "tasks": 3, "rows_per_task": 0}}, 0),
    ],
)
def test_pilot_leaves_out_only_unstarted_rows_beyond_its_limit(owner, copy, claim, left_out):
    status = json.loads((copy / STATUS_FILE).read_text())
    status["process"]["batch"].update(claim)
    (copy / STATUS_FILE).write_text(json.dumps(status))
    sign_again(owner, copy)
    total = audit_folder(copy, key=owner.key).score.total
    assert (total.outside_pilot, len(total.unscored_names)) == (left_out, 2 - left_out)


@pytest.mark.parametrize("styles", [[], ["a", "b", "c", "d"]])
def test_variants_that_do_not_fit_the_rows_match_no_list(owner, copy, tmp_path, styles):
    status = json.loads((copy / STATUS_FILE).read_text())
    status["process"]["batch"]["vary"] = {"style": styles}
    (copy / STATUS_FILE).write_text(json.dumps(status))
    tasks = [json.loads(line) for line in (copy / TASKS_FILE).read_text().splitlines()]
    for task in tasks:
        task["values"]["id"] = "a"
    (copy / TASKS_FILE).write_text("".join(f"{json.dumps(task)}\n" for task in tasks))
    sign_again(owner, copy)
    (tmp_path / "one.csv").write_text("id\na\n")
    audit = audit_folder(copy, key=owner.key, tasks=tmp_path / "one.csv")
    assert (audit.violation.code, audit.score) == ("MX1613", None)


@pytest.mark.parametrize("trace", [{"attempts": 1}, {"cost_microusd": 1}, {"outcome": "failed"}])
def test_pilot_cannot_hide_an_unscored_attempt(owner, copy, trace):
    tasks = [json.loads(line) for line in (copy / TASKS_FILE).read_text().splitlines()]
    tasks[-1]["result"].update(trace)
    (copy / TASKS_FILE).write_text("".join(f"{json.dumps(task)}\n" for task in tasks))
    sign_again(owner, copy)
    total = audit_folder(copy, key=owner.key).score.total
    assert (total.outside_pilot, total.unscored_names) == (1, ["quiz-6"])


def test_failure_while_reading_is_blamed_only_on_results_that_fail_their_audit(copy):
    with pytest.raises(KeyError), read_run(copy):
        raise KeyError("a bug")
    (copy / "results.csv").write_text("all solved")
    with pytest.raises(ConfigError, match="may have been changed"), read_run(copy):
        raise KeyError("an edit")


def test_unknown_files_are_named(owner, copy):
    (copy / os.fsdecode(b"notes\xff")).touch()
    (copy / "node/logs/.DS_Store").touch()
    assert "notes\\udcff" in audit_folder(copy, key=owner.key).unchecked


@pytest.mark.tier("ci")
def test_copy_has_no_secret_and_says_what_it_withholds(owner, copy):
    assert "withholds the judge-only column 'answer', and the judge's output" in owner.shared.err
    assert os.listdir(copy / "node") == ["logs"]
    for path in filter(Path.is_file, copy.rglob("*")):
        assert not any(secret.encode() in path.read_bytes() for secret in SECRETS), path


@pytest.mark.parametrize("transport", ["zip", "gztar", "git"])
def test_copy_survives_transport(owner, copy, tmp_path, transport):
    received = tmp_path / "received"
    if transport == "git":
        (tmp_path / "ignored").write_text("*.log\n*.csv\n")
        settings = ["core.autocrlf=true", f"core.excludesFile={tmp_path}/ignored"]
        settings += ["user.name=A", "user.email=a@example.test"]
        git = ["git", *(word for setting in settings for word in ("-c", setting))]
        for words in ("init -q", "add -A", "commit -qm results", f"clone -q . {received}"):
            subprocess.run([*git, *words.split()], cwd=copy, check=True)
    else:
        shutil.unpack_archive(shutil.make_archive(f"{tmp_path}/a", transport, copy), received)
    assert audit_folder(received, key=owner.key).score.total.solved == 2


@pytest.mark.parametrize(
    "line", ["why quiz-1", "logs quiz-1", "calls quiz-1 --transcript", "report --json"]
)
def test_copy_reads_like_the_original(owner, reader, line):
    expected = owner.text(f"{line} --run=run")
    assert expected
    assert reader.text(f"{line} --run=whole") == expected.replace("--run run", "--run whole")


def test_copy_cannot_continue_and_stays_valid(owner, copy):
    for verb in ("resume", "retry"):
        assert_refused(owner.cli(f"{verb} --run={copy}"), 2, "a shared copy can only be read")
    assert audit_folder(copy, key=owner.key).holds


def test_share_refuses_a_used_directory_and_an_edited_run(owner, copy, tmp_path):
    assert_refused(owner.cli(f"report --run=run --share={copy}"), 2, "MX1020")
    (copy / "results.csv").write_text("all solved")
    assert_refused(owner.cli(f"report --run={copy} --share={tmp_path}/new"), 1, "results.csv")
    assert os.listdir(tmp_path) == ["copy"]


def test_grades_and_a_repeated_judge_are_shown(tmp_path):
    user = User(tmp_path, "owner")
    (tmp_path / "tasks.txt").write_text("0.25\n1\n")
    user.text("run --tasks=tasks.txt --out=run --judge=cat --grade='(.+)' -- echo {task}")
    user.text("resume --run=run --judge=cat")
    score = audit_folder(tmp_path / "run", key=user.key).score
    assert (score.total.mean_grade, score.judges, score.replaced_judges) == (0.625, ["cat"] * 2, 1)


def test_user_without_a_data_directory_continues_only_unsigned_runs(tmp_path):
    (tmp_path / "tasks.txt").write_text("a\nb\n")
    user = User(tmp_path, "owner")
    user.cli("run --tasks=tasks.txt --out=signed --tasks-max=1 -- echo {task}")
    user.env = {"MAXWELL_DATA_DIR": "", "XDG_DATA_HOME": str(tmp_path / "tasks.txt")}
    assert "another key" in user.cli("resume --run=signed").err
    user.cli("run --tasks=tasks.txt --out=run --tasks-max=1 -- echo {task}")
    user.text("resume --run=run")
    rows = json.loads(user.text("report --run=run --json"))
    assert [row["job_output"] for row in rows] == ["a\n", "b\n"]
    assert not (tmp_path / "run/score.cbor").exists()


def test_killed_run_can_be_shared(tmp_path):
    user = User(tmp_path, "owner", {"PRINTED_TOKEN": "printed-by-the-job"})
    (tmp_path / "tasks.txt").write_text("0\n600\n")
    script = 'echo "$PRINTED_TOKEN"; touch "started-$0"; sleep "$0" # {key}'
    step = "--escalate=key=sk-0123456789"
    words = (
        "run",
        "--tasks=tasks.txt",
        "--out=run",
        "--parallel=1",
        step,
        "--",
        "sh",
        "-c",
        script,
    )
    with started(*words, "{task}", cwd=tmp_path, env=user.env) as run:
        await_true("the second task", (tmp_path / "started-600").exists, while_runs=run)
        assert_refused(user.cli("report --run=run --share=copy"), 2, "still running")
    done = user.cli("report --run=run --share=copy")
    assert done.code == 0, done.err
    for path in filter(Path.is_file, (tmp_path / "copy").rglob("*")):
        assert not re.search(b"printed-by-the-job|sk-0123456789", path.read_bytes()), path
    assert "judge" not in done.err
    key = read_public_key(user.text("key").strip())
    score = audit_folder(tmp_path / "copy", key=key).score
    assert score.is_finished == audit_folder(tmp_path / "run", key=key).score.is_finished
    total = score.total
    assert (total.solved, total.unsolved, total.unscored) == (1, 0, 1)
