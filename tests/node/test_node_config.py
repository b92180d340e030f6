"""Jobs can use the request rules, models and rewards in a node's configuration file.

The tests run real daemons and guests, and send outbound requests to a local server.
"""

from __future__ import annotations

import os
import signal
import sqlite3
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from maxwell.errors import ConfigError
from maxwell.records.api.models import Submission
from maxwell.records.api.state_dir import read_connection_info
from support.engine.inference.fleet_helpers import MLP, guest, inputs
from support.guests import REPOSITORY, write
from support.node.configured_daemon import running_daemon
from support.program import assert_refused, await_true, maxwell
from support.runtimes.outbound.recording_server import Server, server

__all__ = ["server"]
pytestmark = [pytest.mark.slow, pytest.mark.native]

EACCES = 2
FETCH = REPOSITORY / "build/guests/fetch.wasm"


def test_power_cap_has_a_default(tmp_path: Path) -> None:
    with running_daemon(tmp_path, "[node]\ncells = 1\n") as node:
        assert node.info().power_cap_mw is not None
        assert node.submit("samples:hello.wasm", funds="10 mJ").wait().outcome == "finished"


def requests_to(url: str) -> str:
    return f'''
[node]
budget = "1 kJ"

[[request]]
name = "search"
url = "{url}/v1/"
local = true
price = "1 mJ"
'''


def process(url: str, *, request: str = "search", where: str = "chat") -> str:
    return f'''
[[process]]
name = "agent"
module = "{FETCH}"
args = ["{url}/v1/{where}", "hello"]
funds = "20 J"
requests = ["{request}"]
'''


def test_process_uses_configured_request_rule(tmp_path: Path, server: Server) -> None:
    fleet = tmp_path / "fleet.toml"
    with running_daemon(tmp_path, requests_to(server.url)) as node:
        fleet.write_text(process(server.url))
        for _ in range(2):
            (agent,) = node.submit_fleet(fleet)
            ending = agent.wait()
            assert (ending.outcome, ending.exit_code) == ("finished", 0)
            assert ending.paid_credits > 1_000
            assert list(agent.logs())[-1] == "echo:hello"
            assert "1 outbound request" in agent.why()
        fleet.write_text(process(server.url, request="serach"))
        with pytest.raises(ConfigError, match="request rule 'serach' is not configured") as error:
            node.submit_fleet(fleet)
        assert "'search'" in str(error.value.hint)
        with pytest.raises(ConfigError, match="reward 'primes' is not configured"):
            node.send(Submission(process={"module": "samples:hello.wasm", "rewards": ["primes"]}))
        done = maxwell(
            "submit",
            "--node",
            "state",
            "--wait",
            "--request",
            "search",
            str(FETCH),
            "--",
            f"{server.url}/v1/chat",
            "you",
            cwd=tmp_path,
        )
        assert done.out.endswith(b"echo:you")
    assert len(server.seen) == 3


def test_request_interrupted_by_crash_is_fully_charged(tmp_path: Path, server: Server) -> None:
    """The charge is committed before sending, since the server may have acted on the request."""
    fleet = tmp_path / "fleet.toml"
    fleet.write_text(process(server.url, where="hang"))
    text = requests_to(server.url).replace('"1 mJ"', '"2 J"')
    with running_daemon(tmp_path, text) as node:
        node.submit_fleet(fleet)
        await_true("the server receives a request", lambda: server.seen)
        card = read_connection_info(tmp_path / "state")
        assert card is not None
        os.kill(card.pid, signal.SIGKILL)
    with running_daemon(tmp_path, text) as node:
        ending = node.process("agent").wait()
        assert ending.outcome == "lost"
        assert 2_000_000 <= ending.paid_credits < 3_000_000
        (account,) = node.accounts()
        assert account.balance_credits <= 998_000_000


def test_process_with_removed_resource_is_not_resumed(tmp_path: Path) -> None:
    (tmp_path / "judge.py").write_text(JUDGE)
    text = requests_to("http://127.0.0.1:9") + SCIENCE.partition("\n\n")[2]
    with running_daemon(tmp_path, text) as node:
        for name, requests, rewards in (("stranded", ["search"], []), ("kept", [], ["primes"])):
            node.submit(
                "samples:sleeper.wasm",
                name=name,
                requests=requests,
                rewards=rewards,
                restart="always",
            )
    with running_daemon(tmp_path, text.replace("search", "other")) as node:
        await_true("one process continues", lambda: [p.name for p in node.processes()] == ["kept"])
        assert "failed to restart stranded" in (tmp_path / "stderr").read_text()


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            '[[process]]\nname = "x"\nmodule = "x.wasm"\n',
            ("[[process]] is not supported", "maxwell submit"),
        ),
        ('[node]\nduration = "5 s"\n', ("duration", "runs until it is stopped")),
        ('[[request]]\nname = "x"\nurll = "http://x.example"\n', ("'url'",)),
        (
            '[[request]]\nname = "x"\nurl = "http://x.example"\nsecret_headers = {a = "NO_KEY"}\n',
            ("NO_KEY", "export"),
        ),
    ],
)
def test_invalid_config_is_rejected(tmp_path: Path, text: str, words: tuple[str, ...]) -> None:
    (tmp_path / "node.toml").write_text(text)
    done = maxwell("up", "node.toml", "--state", "state", "--no-web-ui", cwd=tmp_path)
    assert_refused(done, 2, "node.toml:" if "NO_KEY" not in text else "request 'x'", *words)


MODEL = f'''
[node]
budget = "1 kJ"

[[model]]
name = "digits"
onnx = "{MLP}"
'''
ASK = """(call $check (call $infer (i32.const 0) (i32.const 6) (i32.const TIER) (i32.const -1)
  (i32.const 4096) (i32.const 128) (i32.const 65536) (i32.const 400000)))"""


def test_process_uses_configured_model(tmp_path: Path) -> None:
    module = write(tmp_path, "thinker", guest(ASK.replace("TIER", "3")))
    with running_daemon(tmp_path, MODEL) as node:
        for _ in range(2):
            thinker = node.submit(module, models=["digits"], funds="5 J")
            ending = thinker.wait()
            assert (ending.outcome, ending.exit_code) == ("finished", 0)
            assert "inference" in thinker.why()
        assert node.submit(module, funds="5 J").wait().exit_code == EACCES
        with pytest.raises(ConfigError, match="model 'letters' is not configured"):
            node.submit(module, models=["letters"])


SCIENCE = """
[node]
budget = "1 kJ"

[[sponsor]]
name = "theory"
escrow = "1 J"

[[reward]]
sponsor = "theory"
name = "primes"
resolver = "prime"
pays = "1 mJ"

[[reward]]
sponsor = "theory"
name = "long"
resolver = "python:judge:is_long"
pays = "2 mJ"
stream = "stdout"
"""
JUDGE = "def is_long(line):\n    return len(line) > 8\n"
SCIENTIST = ["2000000000000", "2000000000300"]


def test_results_are_paid_once_across_restarts(tmp_path: Path) -> None:
    """A daemon restart neither pays a result again nor refills an escrow."""
    (tmp_path / "judge.py").write_text(JUDGE)
    earned: list[int] = []
    for _ in range(2):
        with running_daemon(tmp_path, SCIENCE) as node:
            for rewards in (["primes"], ["long"]):
                scientist = node.submit(
                    "samples:scientist.wasm", args=SCIENTIST, rewards=rewards, funds="3 J"
                )
                earned.append(scientist.wait().earned_credits)
            for name in ("prims", "node:primes"):
                with pytest.raises(ConfigError, match=f"reward '{name}' is not configured"):
                    node.submit("samples:hello.wasm", rewards=[name])
    assert earned[0] > 0
    assert earned[1] > 0
    assert earned[2:] == [0, 0]
    with closing(sqlite3.connect(tmp_path / "state/node.db")) as books, books:
        found = books.execute("SELECT value FROM balances WHERE key = 'sponsor:node:theory'")
        assert int(found.fetchone()[0]) == 1_000_000 - sum(earned)
    books.close()
    with running_daemon(tmp_path, '[node]\nbudget = "1 kJ"\n') as node:
        (account,) = node.accounts()
        supply, refunded = node.supply(), account.balance_credits
        spent = supply.burned_credits + supply.commons_credits
        assert refunded == 1_000_000_000 - spent, "the escrow is refunded"
    with running_daemon(tmp_path, SCIENCE) as node:
        (account,) = node.accounts()
        assert account.balance_credits == refunded - 1_000_000 + sum(earned), (
            "the escrow is restored, less payouts"
        )


def reward_config(folder: Path) -> str:
    np.save(folder / "x.npy", inputs(8))
    (folder / "text").write_bytes((REPOSITORY / "examples/information/devil.txt").read_bytes())
    return f"""{MODEL}
[[sponsor]]
name = "reader"
escrow = "100 J"

[[reward]]
sponsor = "reader"
name = "text"
resolver = "stream"
file = "text"
limit = 5000
pays = "20 uJ"

[[reward]]
sponsor = "reader"
name = "sieve"
resolver = "predicate"
pays = "20 uJ"

[[reward]]
sponsor = "reader"
name = "digits"
resolver = "proof"
model = "digits"
inputs = "x.npy"
batch = 4
pays = "20 J"
"""


def test_information_and_inference_are_paid_once_across_restarts(tmp_path: Path) -> None:
    text = reward_config(tmp_path)
    workers = {
        "text": ("learner", []),
        "sieve": ("scientist", SCIENTIST),
        "digits": ("thinker", ["digits"]),
    }
    earned: list[dict[str, bool]] = []
    for _ in range(2):
        with running_daemon(tmp_path, text) as node:
            endings = {
                reward: node.submit(
                    f"samples:{name}.wasm", args=args, rewards=[reward], funds="4 J"
                ).wait()
                for reward, (name, args) in workers.items()
            }
        assert {ending.outcome for ending in endings.values()} == {"finished"}, endings
        earned.append({reward: ending.earned_credits > 0 for reward, ending in endings.items()})
    assert earned == [dict.fromkeys(workers, True), dict.fromkeys(workers, False)]


def test_example_config_works(tmp_path: Path) -> None:
    with running_daemon(tmp_path, REPOSITORY / "examples/node.toml") as node:
        assert node.info().power_cap_mw == 12_000
        scientist = node.submit("samples:scientist.wasm", args=SCIENTIST, rewards=["primes"])
        assert scientist.wait().results > 0
        module = write(tmp_path, "thinker", guest(ASK.replace("TIER", "0")))
        thinker = node.submit(module, models=["digits"], requests=["page"])
        assert thinker.wait().exit_code == 0


@pytest.mark.tier("test")
def test_high_temperature_raises_price_and_pauses_low_bids(tmp_path: Path) -> None:
    sensor = tmp_path / "temp1_input"
    sensor.write_text("50000")
    text = f'[node]\nbudget = "1 kJ"\n[heat]\nsensor = "{sensor}"\ntrip = 90\n'
    with running_daemon(tmp_path, text) as node:
        # The low bidder starts alone, because it may win no auction against the high bidder.
        low = node.submit("samples:spin.wasm", bid=1.1, funds="50 J")
        await_true("the low bidder works", lambda: low.info().energy_uj > 0)
        high = node.submit("samples:spin.wasm", bid=50.0, funds="500 J")
        await_true("the high bidder works", lambda: high.info().energy_uj > 0)
        sensor.write_text("88000")
        await_true("the price rises", lambda: node.info().price_ppm > 1_200_000)
        await_true("the low bidder is paused", lambda: low.info().state == "broke")
        assert high.info().state != "broke"
        high.kill()
        sensor.write_text("50000")
        spent = low.info().energy_uj
        await_true("the process resumes", lambda: low.info().energy_uj > spent)
