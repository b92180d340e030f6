"""The data that release aac8372 stored still works."""

import hashlib
import json
import shlex
import shutil
import sys

import msgspec
import pytest

import maxwell
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.node_image.runtime.boot_setup import prepare
from maxwell.node_image.runtime.layout import Layout
from maxwell.runtimes.vm import protocol
from maxwell.runtimes.vm.checkpoint import read_manifest
from support.program import await_true, report_of
from support.released.installation import RELEASED
from support.released.output import current_words, subset_assertion

pytestmark = pytest.mark.tier("ci")

RELEASE = "aac8372"
DATA = RELEASED / RELEASE
EXPECTED, FENCE = (
    json.loads((DATA / name).read_text()) for name in ("expected.json", "state/node.fence")
)
KEY, DIGESTS = EXPECTED["key"], EXPECTED["digests"]
NOW_S = FENCE["written_s"] + 120
# Wording, locations and timings: these keys must exist, with any value.
ANY_VALUE = {
    "reason", "what", "checks", "folder", "directory", "path", "rule", "what_happened", "why",
    "counterfactuals", "costs", "last", "balances", "warnings", "checkpoint", "provenance", "file",
    "spending_uj_per_s", "income_uj_per_s", "created_unix_s", "took_ns", "proof_bytes",
}  # fmt: skip
assert_subset = subset_assertion(ANY_VALUE)
OFFLINE = EXPECTED["stopped_node"] | EXPECTED["race"] | EXPECTED["models"] | EXPECTED["images"]
PROOFS = {line.split()[1]: line for line in EXPECTED["proofs"] if (DATA / line.split()[1]).exists()}
RENAMED_FLAGS = {"--no-page": "--no-web-ui", "--as": "--name"}
GUEST_REWARDS = {
    "basics": "primes", "claims": "claims", "stream": "text", "infer": "digits", "reply": "answer",
    "ratio": "smaller",
}  # fmt: skip


def as_json(record):
    return json.loads(json.dumps(msgspec.to_builtins(record)))


def assert_same_output(user, outputs, **env):
    for command, old in outputs.items():
        assert_subset(old, user.json(*current_words(command), **env), command)


@pytest.mark.parametrize("command", OFFLINE, ids=lambda line: "-".join(line.split()[:2]))
def test_stored_data_gives_the_same_output(user, command):
    assert_same_output(user, {command: OFFLINE[command]})


@pytest.mark.parametrize("file", PROOFS)
def test_stored_proof_verifies_without_its_model(user, file):
    shutil.rmtree(user.directory / "data/models")
    assert_same_output(user, {PROOFS[file]: EXPECTED["proofs"][PROOFS[file]]})


@pytest.mark.slow
def test_stored_hiding_model_proves(user):
    options = ("--prompt", "Hi", "--max-tokens", "3", "-o", "new.proof")
    assert_subset(EXPECTED["prove"], user.json("prove", DIGESTS["zk"], *options))
    user.run("verify", "new.proof", "--model", DIGESTS["zk"], "--prompt", "Hi")


@pytest.mark.parametrize("family", ["llama", "gpt2", "bert"])
def test_checkpoint_keeps_its_digest(family, tmp_path, monkeypatch):
    from maxwell.proofs import TransformerModel

    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path))
    assert TransformerModel.resolve(str(DATA / "checkpoints" / family)).digest == DIGESTS[family]


def test_vm_image_keeps_its_digest_when_imported(user):
    (image,) = (user.directory / "vm/images").glob("*.erofs")
    digest = user.run("image", "import", image, MAXWELL_VM_DIR=str(user.directory / "new-vm"))
    assert digest.strip() == f"sha256:{image.stem}"


@pytest.mark.parametrize("name", ["checkpoint", "template"])
def test_snapshot_manifest_loads(name):
    old = json.loads((DATA / "snapshots" / name / "manifest.json").read_text())
    assert_subset(old, as_json(read_manifest(DATA / "snapshots" / name)))


def test_host_speaks_version_1_of_the_agent_protocol():
    """A suspended guest keeps running the agent of the release that booted it."""
    kinds = {
        "DATA": 1, "EOF": 2, "CREDIT": 3, "RESET": 4, "WAKE": 16, "ARGUMENT": 17, "VARIABLE": 18,
        "LISTEN": 19, "START": 20, "SIGNAL": 21, "RESIZE": 22, "SYNC": 23, "QUIESCE": 24,
        "READY": 32, "STARTED": 33, "STOPPED": 34, "EXITED": 35, "OPEN": 36, "DATAGRAM": 37,
        "FILES_FAILED": 38, "QUIESCED": 39,
    }  # fmt: skip
    assert_subset(kinds, dict(protocol.Kind.__members__))
    assert_subset({"MAIN": 0, "GROUP": 1, "ALL": 2}, dict(protocol.SignalTarget.__members__))
    layouts = (protocol.WAKE, protocol.START, protocol.EXITED)
    assert [layout.format for layout in layouts] == ["<Q32s", "<QI", "<iI?"]
    assert (protocol.FILES, protocol.FIRST_CONNECTION, protocol.GUEST_API) == (3, 16, 0)
    assert (protocol.PAYLOAD_BYTES_MAX, protocol.WINDOW_BYTES) == (128 << 10, 256 << 10)
    assert protocol.encode(protocol.Kind.DATA, 2, b"x") == bytes.fromhex("06000000 01 02000000 78")
    (ready,) = protocol.FrameDecoder().feed(bytes.fromhex("05000000 20 01000000"))
    assert ready == (protocol.Kind.READY, protocol.VERSION, b"")


def test_node_image_boots_with_the_same_settings(tmp_path):
    """The name in the first file's settings comes from the stored `last-boot.json`."""
    for source, target in (("machine", "."), ("boot", "boot")):
        shutil.copytree(DATA / source, tmp_path / target, dirs_exist_ok=True)
    (tmp_path / "run/maxwell-setup").mkdir(parents=True)
    for name, old in EXPECTED["boot"].items():
        shutil.copyfile(DATA / "boot" / name, tmp_path / "boot/maxwell.toml")
        new = as_json(prepare(Layout(tmp_path)))
        options = {RENAMED_FLAGS.get(word, word) for word in old["options"]}
        assert options <= {word.replace(str(tmp_path), "") for word in new["options"]}
        assert_subset({key: value for key, value in old.items() if key != "options"}, new, name)


@pytest.mark.slow
def test_fleet_and_environment_files_run(user):
    report = user.json("run", "fleet.toml", "--out", "new")
    assert [(p["outcome"], p["exit_code"]) for p in report["processes"]] == [("finished", 0)] * 3
    line = (user.directory / "new/output/copy-2.stdout").read_text().strip()
    assert line == "2 0027 hello|two words|hello-there|$GREETING"


@pytest.mark.slow
def test_agent_gets_the_same_reply_and_bills(user, provider_url):
    keys = ("AZURE_OPENAI_API_KEY", "GEMINI_API_KEY", "GROQ_API_KEY")
    urls = ("AZURE_OPENAI_ENDPOINT", "GOOGLE_GEMINI_BASE_URL", "GROQ_BASE_URL", "OLLAMA_HOST")
    env = dict.fromkeys(keys, "fake") | dict.fromkeys(urls, provider_url)
    options = shlex.split(f"--budget 10kJ --spend-max 1USD --model tiny={DIGESTS['llama']}")
    reply = user.run("run", *options, "--out", "new", "--", sys.executable, "agent.py", **env)
    assert_subset(EXPECTED["gateway"]["reply"], json.loads(reply))
    bills = report_of(user.directory / "new")["processes"][0]["models"]
    assert_subset(EXPECTED["gateway"]["bills"], {bill["provider"]: bill for bill in bills})


def assert_unfinished_work_continues(user):
    """Checks the stored jobs, then the queued batch and the job that was paused."""
    for command, path in (("grant ls", "grants"), ("account ls", "accounts")):
        assert_subset(EXPECTED["node"][command], user.http(f"/v1/{path}")[1], command)
    assert_subset(EXPECTED["node"]["ps --all"], user.json("ps", "--all"))
    batch = user.http("/v1/processes/queue/wait")[1]["batch"]
    assert (batch["count"], batch["succeeded"], batch["failed"]) == (6, 5, 1)
    assert user.http("/v1/processes/queue-6/logs?text=1") == (200, "job 6 two words\n")
    await_true("the job pauses", lambda: user.http("/v1/processes/paused")[1].get("paused"))
    assert user.http("/v1/processes/paused")[1]["pause_reserve_credits"] == 2_000_000


def assert_rewards_are_not_paid_again(user):
    for mode, reward in GUEST_REWARDS.items():
        options = ("--wait", "--name", mode, "--funds", "500J", "--reward", reward)
        user.run("submit", *options, "--", sys.executable, "guest.py", mode)
    for mode in ("basics", "ratio"):
        assert user.http(f"/v1/processes/{mode}")[1]["earned_credits"] == 0, "it was paid before"


def assert_race_has_the_same_trials(user):
    old, new = (
        json.loads((DATA / "race/race.json").read_text()),
        user.json(*EXPECTED["race_command"], "--out", "new-race"),
    )
    assert old.keys() <= new.keys()
    assert old["trials"][0].keys() <= new["trials"][0].keys()
    assert new["schema"] == old["schema"]
    commands = [sorted(t["command"] for t in race["trials"]) for race in (old, new)]
    assert commands[0] == commands[1]


@pytest.mark.slow
def test_daemon_resumes_the_state_directory_and_serves_the_same_apis(user):
    with user.daemon(NOW_S):
        assert_unfinished_work_continues(user)
        for path, digest in EXPECTED["logs"].items():  # These logs were rotated.
            text = user.http(f"/v1/processes/{path}")[1]
            assert hashlib.sha256(text.encode()).hexdigest() == digest, path
        assert user.run("logs", "old-retry", "--previous") == "attempt 1\n"
        own = user.http("/v1/processes/old-own/logs?text=1", token=EXPECTED["grant"])
        assert own == (200, "hello, Ada\n")
        assert_rewards_are_not_paid_again(user)
        assert_race_has_the_same_trials(user)
    replies = [json.loads(line) for line in user.run("replies", "state", "--json").splitlines()]
    assert_subset(EXPECTED["replies"], replies[:2])
    assert len({reply["prompt"] for reply in replies}) == len(replies) == 4, "each is paid once"
    assert user.json("audit", "state", "--key", KEY, "--since", "state.checkpoint")["ok"]


@pytest.mark.slow
def test_backup_restores(user):
    shutil.rmtree(user.directory / "state")
    user.run("restore", "backup.db")
    # The stored configuration would load two models, which these jobs do not need.
    (user.directory / "node.toml").write_text('[node]\nbudget = "1 MJ"\ncells = 1\n')
    with user.daemon(NOW_S):
        assert_unfinished_work_continues(user)


@pytest.mark.slow
def test_cluster_is_upgraded_with_all_nodes_stopped(user):
    """The store has job rows of versions 1, 2 and 3, and the row of a removed node."""

    def node(name):
        options = ("--power", "12W", "--cells", "1", "--join", server.url, "--name", name)
        return user.daemon(NOW_S, *options, state=f"cluster/{name}", config="cluster.toml")

    def get(path):
        return user.http(f"/v1/{path}", state="cluster/a")[1]

    def await_up(*names):
        await_true(
            f"{names} have joined",
            lambda: tuple(n["name"] for n in get("nodes") if n["state"] == "up") == names,
        )

    on_a = {"MAXWELL_NODE": str(user.directory / "cluster/a")}
    with LocalServer(user.directory / "cluster/nats") as server, node("a"):
        await_up("a")
        rows = [line.split() for line in user.run("node", "ls", **on_a).splitlines()]
        versions = [(row[0], row[-1]) for row in rows]
        assert versions == [("name", "version"), ("a", maxwell.__version__), ("b", "0.1.0")]
        with node("b"):
            await_up("a", "b")
            nodes = get("nodes")
            assert [n["version"] for n in nodes] == [maxwell.__version__] * 2
            assert_same_output(user, EXPECTED["cluster"], **on_a)
            await_true(
                "the carried job restarts",
                lambda: "carried along" in str(get("processes/roamer/logs?text=1")),
            )
            batch = get("processes/spread/wait")["batch"]
            assert (batch["succeeded"], batch["failed"]) == (3, 0)
            assert get("processes/old-vm/logs?text=1") == "hello from a VM\n"
