"""Tests daemon subcommands with the real API server and a fake engine."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from maxwell.cli.ui.terminal_redraw import BEGIN
from maxwell.cli.ui.top_view import TopView
from maxwell.node.rpc import messages
from maxwell.records.api import models as api
from maxwell.records.log_files import STDERR
from maxwell.views.report import Report
from support.cli.invocation import Maxwell, subprocess_maxwell
from support.node.api_fixtures import child, served
from support.node.fake_engine import ApiFixture, FakeEngine, process
from support.program import CODE, HANG_S, await_true, environment
from support.views.synthetic_run import write_run

__all__ = ["child", "served"]


@pytest.fixture
def node(served: ApiFixture, maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch) -> ApiFixture:
    """A node that the CLI discovers by default."""
    monkeypatch.setenv("MAXWELL_NODE", str(served.path))
    return served


def spawn_cli(*arguments: str, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-c", CODE, *arguments],
        env=environment(),
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )


def wait_for_request(
    node: ApiFixture, kind: type, check: Callable[[object], object] = lambda _: True
) -> None:
    """Waits until the engine has received a request of type `kind` that passes `check`."""
    await_true(
        kind.__name__, lambda: any(isinstance(v, kind) and check(v) for v in node.engine.requests)
    )


def test_processes_are_listed(node: ApiFixture, maxwell: Maxwell) -> None:
    node.engine.add("agent")
    node.engine.add("old", outcome="bankrupt", state="dead")
    title, agent = maxwell("ps").out.splitlines()
    assert title.split()[:3] == ["name", "state", "age"]
    assert agent.split()[:2] == ["agent", "running"]
    assert agent.endswith("agent.wasm")
    assert "bankrupt" in maxwell("ps", "--all").out
    assert maxwell("ps", "-q").out == "agent\n"
    (shown,) = json.loads(maxwell("ps", "--json").out)
    assert (shown["name"], shown["balance_credits"]) == ("agent", 5_000_000)


def test_ps_with_names_requests_only_those(node: ApiFixture, maxwell: Maxwell) -> None:
    node.engine.add("agent")
    node.engine.add("other")
    node.engine.add("old", outcome="bankrupt", state="dead")
    lines = maxwell("ps", "old", "agent", "old").out.splitlines()
    assert [line.split()[0] for line in lines] == ["name", "old", "agent"]
    assert [p["name"] for p in json.loads(maxwell("ps", "--json", "agent").out)] == ["agent"]
    assert not any(isinstance(v, messages.ListProcesses) for v in node.engine.requests)
    result = maxwell("ps", "-q", "missing", "agent")
    assert (result.out, result.code) == ("agent\n", maxwell("ps", "missing").code)
    assert result.code != 0
    assert "missing" in result.err


def test_input_path_is_relative_to_current_directory(
    node: ApiFixture, maxwell: Maxwell, here: Path
) -> None:
    (here / "x.txt").write_text("x")
    (here / "there").mkdir()
    assert maxwell("submit", "a.wasm", "--input", "x.txt").code == 0
    assert maxwell("submit", "--workdir", "there", "--input", "x.txt", "--", "cat").code == 0
    module, command = (
        v.processes[0] for v in node.engine.requests if isinstance(v, messages.Submit)
    )
    assert module.stdin == command.stdin == here / "x.txt"
    assert command.folder == here / "there"
    assert command.env_only
    refused = maxwell("submit", "--workdir", "there", "a.wasm")
    assert "--workdir applies only to commands" in refused.err


def test_a_narrow_terminal_drops_columns(
    node: ApiFixture, maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.engine.add("agent", what="x" * 500 + "\x1b[2J")
    assert "\x1b" not in maxwell("ps").out
    monkeypatch.setenv("COLUMNS", "40")
    lines = maxwell("ps").out.splitlines()
    assert max(map(len, lines)) <= 40
    assert "balance" in lines[0]


def test_ps_hides_account_column_when_all_accounts_match(
    node: ApiFixture, maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    node.engine.add("agent", what="/home/ada/.venv/bin/python3 agent.py --long-option of it")
    title, agent = maxwell("ps").out.splitlines()
    assert "account" not in title
    assert "python3 agent.py" in agent
    assert agent.endswith("…")
    node.engine.add("other", account="alice")
    assert "account" in maxwell("ps").out


def test_fund_bid_and_kill(node: ApiFixture, maxwell: Maxwell) -> None:
    node.engine.add("a")
    node.engine.add("b")
    assert "balance 7.00 J" in maxwell("fund", "a", "2J").out
    assert "bid 1.500" in maxwell("bid", "a", "1.5").out
    assert json.loads(maxwell("bid", "a", "--urgency", "0.5", "--json").out)["name"] == "a"
    assert maxwell("bid", "a").code == 2
    idle = maxwell("bid", "a", "0.5").out
    assert "bid 0.500, below the minimum price of 1.000, so the process will not run" in idle
    # An unknown name does not prevent killing the other processes.
    result = maxwell("kill", "nobody", "a", "b", "--reason", "enough")
    assert (result.code, result.out) == (1, "a\nb\n")
    assert "MX2002" in result.err
    assert node.engine.processes["b"].reason == "enough"


def test_bid_prints_new_value_before_it_takes_effect(node: ApiFixture, maxwell: Maxwell) -> None:
    before = node.engine.add("a")
    node.engine.holds = messages.Rebid

    def answer() -> None:
        """Responds with the state before the new bid, as a real daemon does."""
        await_true("the node was asked", lambda: node.engine.held)
        number = node.engine.held.pop()
        node.engine.do(lambda: node.engine.respond(number, messages.ProcessList([before])))

    thread = threading.Thread(target=answer)
    thread.start()
    assert "bid 1.500" in maxwell("bid", "a", "1.5").out
    thread.join()


def test_wait_returns_exit_code_of_last_process(node: ApiFixture, maxwell: Maxwell) -> None:
    node.engine.add("a")
    node.engine.add("b", outcome="finished", exit_code=3)
    threading.Timer(0.1, lambda: node.engine.end("a", "bankrupt")).start()
    result = maxwell("wait", "b", "a")
    assert result.code == 120
    assert result.out.splitlines() == [
        "b failed (exit 3) after 1.5 s",
        "a stopped after 1.5 s: it bankrupt",
    ]
    assert maxwell("wait", "a", "b").code == 3
    assert [p["name"] for p in json.loads(maxwell("wait", "a", "b", "--json").out)] == ["a", "b"]


@pytest.mark.usefixtures("node")
def test_status_names_the_scheduler(maxwell: Maxwell) -> None:
    assert "\nscheduler  freezer\n" in maxwell("status").out
    status = json.loads(maxwell("status", "--json").out)
    assert (status["scheduler"], status["scheduler_ejection"]) == ("freezer", None)


def test_accounts(node: ApiFixture, maxwell: Maxwell) -> None:
    assert maxwell("account", "new", "alice", "--share", "20%", "--funds", "1J").code == 0
    assert "3.00 J" in maxwell("account", "fund", "alice", "2J").out
    assert [a["name"] for a in json.loads(maxwell("account", "ls", "--json").out)] == [
        "default",
        "alice",
    ]
    assert "20 %" in maxwell("account", "ls").out


def test_submit_forwards_options(node: ApiFixture, maxwell: Maxwell, tmp_path: Path) -> None:
    options = (
        "--funds",
        "5J",
        "--urgency",
        "0.7",
        "--env",
        "A=1",
        "--timeout",
        "75s",
        "--top-up",
    )
    result = maxwell("submit", "some/agent.wasm", *options, "--", "-v", "x")
    assert (result.code, result.out) == (0, "agent\n"), result.err
    (submit,) = (one for one in node.engine.requests if isinstance(one, messages.Submit))
    (config,) = submit.processes
    assert (config.module, config.args, config.env) == (
        "some/agent.wasm",
        ("-v", "x"),
        (("A", "1"),),
    )
    assert (config.funds_uj, config.urgency_millis, config.top_up) == (5_000_000, 700, True)
    assert submit.folder == str(tmp_path)
    assert "will get no CPU time" in maxwell("submit", "b.wasm", "--bid", "0.5").err
    (tmp_path / "f.toml").write_text('[[process]]\nname = "p"\nmodule = "p.wasm"\ncount = 2\n')
    assert maxwell("submit", "f.toml", "--json").out.split() == [
        "{", '"processes":', "[", '"p-1",', '"p-2"', "]", "}",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--retries 2 -- true", "--retries requires --restart on-failure"),
        ("--retries 0 --restart lost a.wasm", "--retries requires --restart on-failure"),
        ("--parallel 2 -- true", "--parallel requires --count"),
        ("--pause-reserve 1J a.wasm", "--pause-reserve requires --on-exhausted pause"),
        ("--count 3 --parallel 2 --restart always -- true", "with --restart always"),
        ("--cores 1 a.wasm", "--cores applies only to commands"),
        ("--spend-max 1USD a.wasm", "--spend-max applies only to commands"),
        ("--allow-host example.com a.wasm", "--allow-host applies only to commands"),
        ("--request x -- true", "--request applies only to modules"),
    ],
)
def test_conflicting_options_are_named_as_flags(
    node: ApiFixture, maxwell: Maxwell, arguments: str, error: str
) -> None:
    result = maxwell("submit", *arguments.split())
    assert result.code == 2
    assert error in result.err
    assert "MX1019" in result.err
    assert not node.engine.requests


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("f.toml", "--funds", "5J"), "--funds cannot be used with a fleet file"),
        (("a.wasm", "--bid", "1", "--urgency", "0"), "--urgency cannot be used with --bid"),
        (("a.py",), "no such file: a.py"),
        (("a.wasm", "--confine"), "modules are always sandboxed"),
        (("--dir", "a:/a", "--", "true"), "--dir requires --confine"),
        (("a.wasm", "--wait", "--json"), "mutually exclusive"),
        (("--", "no/such", "x"), "not found: no/such"),
        (("--", "shh"), "command not found: shh"),
    ],
)
def test_invalid_submission_is_rejected(
    maxwell: Maxwell, arguments: tuple[str, ...], error: str
) -> None:
    result = maxwell("submit", *arguments)
    assert result.code == (127 if "no such" in error or "not found" in error else 2)
    assert error in result.err


def test_submit_forwards_working_directory_and_environment(
    node: ApiFixture, maxwell: Maxwell, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TASK", "7")
    (here / "agent.py").touch()
    commands = (
        ("--", "sleep", "9"),
        ("--env", "B=2", "--confine", "--", "nice", "true"),
        ("agent.py", "--env", "TASK", "--", "-v"),
    )
    for command in commands:
        result = maxwell("submit", *command)
        assert result.code == 0, result.err
    plain, confined, script = [
        request.processes[0]
        for request in node.engine.requests
        if isinstance(request, messages.Submit)
    ]
    assert (plain.command, plain.folder, plain.env_only) == (("sleep", "9"), here, True)
    assert dict(plain.env) == {**os.environ}
    assert (confined.confine, dict(confined.env)) == (True, {"B": "2"})
    assert script.command[1:] == ("agent.py", "-v")
    assert (script.name, script.confine, dict(script.env)) == ("agent", True, {"TASK": "7"})


def test_fleet_commands_run_in_fleet_file_directory(
    node: ApiFixture, maxwell: Maxwell, here: Path
) -> None:
    (here / "fleet/data").mkdir(parents=True)
    commands = (("a", ""), ("b", 'folder = "data"\n'))
    text = "".join(
        f'[[process]]\nname = "{name}"\ncommand = ["true"]\n{more}' for name, more in commands
    )
    (here / "fleet/f.toml").write_text(text)
    result = maxwell("submit", "fleet/f.toml")
    assert result.code == 0, result.err
    submit = [request for request in node.engine.requests if isinstance(request, messages.Submit)][
        -1
    ]
    assert [p.folder for p in submit.processes] == [here / "fleet", here / "fleet/data"]


def test_an_attached_process_has_input_output_and_exit_code(node: ApiFixture) -> None:
    with spawn_cli("submit", "--wait", "cat.wasm", stdin=subprocess.PIPE) as client:
        wait_for_request(node, messages.Submit, lambda request: request.attach)
        assert client.stdin is not None
        client.stdin.write(b"typed")
        client.stdin.close()
        client.stdin = None
        wait_for_request(node, messages.WriteStdin, lambda request: request.is_last)
        node.engine.write("cat", b"\x00out\xff")
        node.engine.write("cat", b"err\n", STDERR)
        node.engine.end("cat", exit_code=7)
        out, err = client.communicate(timeout=HANG_S)
    assert (client.returncode, out) == (7, b"\x00out\xff")
    assert err == b"err\nmaxwell: the bill of cat\n"
    typed = b"".join(
        verb.data for verb in node.engine.requests if isinstance(verb, messages.WriteStdin)
    )
    assert typed == b"typed"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_interrupted_client_kills_attached_process(
    node: ApiFixture, number: signal.Signals
) -> None:
    with spawn_cli("submit", "--wait", "spin.wasm") as client:
        wait_for_request(node, messages.Submit)
        await_true("it listens", lambda: "spin" in node.engine.processes)
        node.engine.write("spin", b"x")
        assert client.stdout is not None
        assert client.stdout.read(1) == b"x"
        client.send_signal(number)
        client.communicate(timeout=HANG_S)
    assert client.returncode == 130
    assert node.engine.processes["spin"].outcome == "killed"


def test_broken_stdout_pipe_kills_attached_process(node: ApiFixture) -> None:
    with spawn_cli("submit", "--wait", "yes.wasm") as client:
        await_true("it was submitted", lambda: "yes" in node.engine.processes)
        assert client.stdout is not None
        client.stdout.close()
        client.stdout = None
        node.engine.write("yes", b"y\n")
        client.communicate(timeout=HANG_S)
    assert client.returncode == 141
    assert node.engine.processes["yes"].outcome == "killed"


def test_why_and_logs_select_newer_of_daemon_process_and_run(
    node: ApiFixture, maxwell: Maxwell, here: Path
) -> None:
    node.engine.add("leech", submitted_at="2020-01-01T00:00:00Z")
    node.engine.write("leech", b"out\n")
    node.engine.write("leech", b"err\n", STDERR)
    assert maxwell("logs", "leech").out == "out\n"
    result = maxwell("why", "leech")
    assert result.out == "leech lives\n"
    assert result.err.startswith("process leech on the node, submitted at 2020-01-01 ")
    assert json.loads(maxwell("why", "leech", "--json").out)["process"]["name"] == "leech"
    run = here / "runs/demo-1"
    run.mkdir(parents=True)
    Report(write_run(run), run_dir=run).save(run)
    newer = maxwell("why", "leech")
    assert "run: runs/demo-1" in newer.err
    assert "leech lives" not in newer.out
    assert maxwell("why", "leech", "--node", str(node.path)).out == "leech lives\n"
    assert maxwell("why", "leech", "--node", str(node.path), "--run", "runs/demo-1").code == 2
    # The run is newer, but has no process with this name.
    node.engine.add("elsewhere", submitted_at="2020-01-01T00:00:00Z")
    assert maxwell("why", "elsewhere").out == "elsewhere lives\n"
    for request in ("why", "logs"):
        unknown = maxwell(request, "elsewere")
        assert "not found on the node or in runs/demo-1" in unknown.err
        assert "did you mean 'elsewhere'?" in unknown.err
    assert maxwell("logs", "-f", "leech").code == 2


def test_logs_are_followed_to_the_end(node: ApiFixture, maxwell: Maxwell) -> None:
    node.engine.add("a")
    node.engine.write("a", b"one\n")

    def write_and_exit() -> None:
        node.engine.write("a", b"two\n")
        node.engine.end("a")

    threading.Timer(0.2, write_and_exit).start()
    assert maxwell("logs", "-qf", "a").out == "one\ntwo\n"


def test_events_are_streamed(node: ApiFixture) -> None:
    with spawn_cli("events") as text, spawn_cli("events", "--json") as lines:
        received: dict[int, bytes] = {}

        def read(client: subprocess.Popen[bytes]) -> None:
            assert client.stdout is not None
            received[client.pid] = client.stdout.readline()

        readers = [threading.Thread(target=read, args=(client,)) for client in (text, lines)]
        for reader in readers:
            reader.start()
        # Subscription is not observable, so repeat until both subscribers get the event.
        count = 0
        while any(reader.is_alive() for reader in readers):
            node.engine.add(f"p{(count := count + 1)}")
        text.kill()
        lines.kill()
    assert received[text.pid].endswith(b" submitted\n")
    assert json.loads(received[lines.pid])["change"] == "submitted"


def test_top_renders_and_handles_keys(node: ApiFixture) -> None:
    for name, power_mw in (("idle", 10), ("busy", 9_000)):
        node.engine.add(name, power_mw=power_mw)

    def sample() -> None:
        living = [p for p in node.engine.processes.values() if p.outcome is None]
        now = api.Sample(node=node.engine.node(), processes=living)
        node.engine.do(lambda: node.engine.link.put(messages.Sampled(now)))

    drawn = bytearray()
    leader, follower = pty.openpty()
    with (
        subprocess.Popen(
            [sys.executable, "-c", CODE, "top"],
            env=environment({"TERM": "xterm", "COLUMNS": "100", "LINES": "20"}),
            stdin=follower,
            stdout=follower,
            stderr=follower,
            start_new_session=True,
        ) as top,
        ExitStack() as cleanup,
    ):
        cleanup.callback(top.kill)  # After a failed assertion, `top` would never exit.
        os.close(follower)
        reader = threading.Thread(target=_read_all, args=(leader, drawn))
        reader.start()

        def shows(text: bytes, *, without: bytes = b"nothing") -> None:
            """Waits for a complete frame that contains `text` but not `without`."""

            def frame_matches() -> bool:
                sample()
                frames = bytes(drawn).split(BEGIN.encode())[1:-1]
                return any(text in frame and without not in frame for frame in frames)

            await_true(text.decode(), frame_matches, while_runs=top)
            drawn.clear()

        shows(b"busy")
        os.write(leader, b"k")
        shows(b"kill busy? y/n")
        os.write(leader, b"n")
        shows(b"? help", without=b"y/n")
        os.write(leader, b"?")
        shows(b"sort by time")
        os.write(leader, b" ky")
        wait_for_request(node, messages.Kill, lambda request: request.name == "busy")
        shows(b"idle", without=b"busy")
        os.write(leader, b"f")
        shows(b"energy to add to idle")
        os.write(leader, b"2J\r")
        wait_for_request(node, messages.Give, lambda request: request.credits == 2_000_000)
        shows(b"idle: balance 7.00 J, bid 2.000")
        os.write(leader, b"b0.5\r")
        shows(b"bid 0.500, below the minimum price")
        os.write(leader, b"w")
        shows(b"idle lives")
        os.write(leader, b" q")
        assert top.wait(HANG_S) == 0
        reader.join()
    os.close(leader)


def _read_all(descriptor: int, into: bytearray) -> None:
    with suppress(OSError):  # the other end is closed
        while data := os.read(descriptor, 1 << 16):
            into += data


def test_top_sorts_filters_and_keeps_selection() -> None:
    view = TopView()
    processes = [
        process("a", 1, power_mw=1, energy_uj=9, bankrupt_in_ms=None),
        process("b", 2, power_mw=3, energy_uj=1, bankrupt_in_ms=5),
        process("c", 3, power_mw=2, energy_uj=5, account="alice", bankrupt_in_ms=1),
    ]
    node = FakeEngine.node(SimpleNamespace(processes={}))
    view.update(api.Sample(node=node, processes=processes))

    def order() -> str:
        """Returns the process names in display order by moving the selection down."""
        kept, names = view.selected, ""
        view.move(-99)
        for _ in processes:
            if view.selected is not None and view.selected not in names:
                names += view.selected
            view.move(1)
        view.selected = kept
        return names

    assert order() == "bca"
    assert view.selected == "b"
    for key, expected in (("E", "acb"), ("N", "abc"), ("B", "cba")):
        assert view.sort_by(key)
        assert order() == expected
        assert view.selected == "b"
    assert not view.sort_by("x")
    view.inverted = True
    view.arrange()
    assert order() == "abc"
    view.filter = "ALICE"
    view.arrange()
    assert order() == "c"


def test_names_are_completed(node: ApiFixture, tmp_path: Path) -> None:
    node.engine.add("leech")
    node.engine.add("left", outcome="finished")
    for words, offered in (("kill le", ["leech"]), ("why le", ["leech", "left"])):
        result = subprocess_maxwell(
            cwd=tmp_path,
            env={
                "_MAXWELL_COMPLETE": "bash_complete",
                "COMP_WORDS": f"maxwell {words}",
                "COMP_CWORD": "2",
            },
        )
        assert result.stdout.split() == [f"plain,{name}" for name in offered]


@pytest.mark.parametrize(
    "arguments",
    [
        ("ps",), ("top",), ("events",), ("account", "ls"), ("submit", "samples:hello.wasm"),
        ("kill", "a"), ("wait", "a"), ("fund", "a", "1J"), ("bid", "a", "1"),
    ],
)  # fmt: skip
def test_subcommands_suggest_up_when_no_daemon_runs(
    maxwell: Maxwell, arguments: tuple[str, ...]
) -> None:
    result = maxwell(*arguments)
    assert result.code == 1
    assert "no node is running at " in result.err
    assert "[MX2001]" in result.err
    assert "hint: start a node with `maxwell up`" in result.err
