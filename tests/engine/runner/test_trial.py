"""Tests trial runs, which price rewards by the measured cost of a result on this host.

Different core power settings stand in for different processors.
"""

import os

import msgspec
import pytest

import maxwell
from maxwell.config import parse_fleet
from maxwell.engine.drivers.wasm.calibration import recalibrate
from maxwell.engine.drivers.wasm.dir_copies import DirectoryCopies
from maxwell.engine.runner.fleet import priced_fleet
from maxwell.engine.runner.trial_cache_key import TrialInputs
from maxwell.errors import ConfigError
from support.fleets import process, run
from support.guests import REPOSITORY, program, write

pytestmark = [pytest.mark.native, pytest.mark.slow]

FIRST, LAST = 2_000_000_000_000, 2_000_000_010_000
SCIENTIST = process(
    "scientist",
    "samples:scientist.wasm",
    args=[str(FIRST), str(LAST)],
    funds="1 J",
    rewards=["primes"],
)


@pytest.fixture(autouse=True)
def _cache(monkeypatch, tmp_path_factory):
    """Uses an empty measurement cache but keeps the compiled module cache."""
    monkeypatch.setattr(
        "maxwell.util.measurement_cache.CACHE_SUBDIR", str(tmp_path_factory.mktemp("measured"))
    )


def primes(pays="2x", **options):
    reward = {"name": "primes", "sponsor": "academy", "resolver": "prime", "pays": pays}
    return {**reward, "from": FIRST, "to": LAST, "results": 350, **options}


def fleet(tmp_path, rewards, processes=(SCIENTIST,), **node):
    tables = {
        "node": {"deterministic": True, **node},
        "sponsor": [{"name": "academy"}],
        "reward": rewards,
        "process": list(processes),
    }
    return parse_fleet(tables, tmp_path)


@pytest.mark.tier("ci")
def test_price_escrow_and_budget_follow_from_one_trial(tmp_path):
    trials_run = []
    priced = priced_fleet(fleet(tmp_path, [primes()]), on_trial=trials_run.append)
    (reward,) = priced.rewards
    assert reward.pays_credits == 2 * reward.cost_credits > 0
    assert priced.escrows_uj == 350 * reward.pays_credits
    assert priced.node.budget_uj == priced.opening_uj + priced.escrows_uj
    assert [(trial.reward, trial.worker) for trial in trials_run] == [("primes", "scientist")]
    again = priced_fleet(fleet(tmp_path, [primes("3x")]), on_trial=trials_run.append)
    assert again.rewards[0].pays_credits == 3 * reward.cost_credits
    assert len(trials_run) == 1, "a trial is made once"


def test_another_core_power_needs_no_new_trial_and_scales_the_price(tmp_path):
    trials_run = []
    costs = [
        priced_fleet(
            fleet(tmp_path, [primes()], core_power=power, deterministic=False),
            on_trial=trials_run.append,
        ).rewards[0].cost_credits
        for power in ("2 W", "8 W")
    ]  # fmt: skip
    assert len(trials_run) == 1
    assert 3.9 < costs[1] / costs[0] < 4.1


def test_reward_below_cost_bankrupts_worker():
    result = run(
        [{**SCIENTIST, "funds": "0.5 J"}],
        sponsors=[{"name": "academy"}],
        rewards=[primes("0.3x")],
        core_power="5 W",
    )
    assert result["scientist"].results > 0
    assert result.outcomes == {"scientist": "bankrupt"}


def test_trial_does_not_modify_writable_directories(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/mine.txt").write_text("mine")
    module = REPOSITORY / "build/guests/files.wasm"
    writer = process("writer", str(module), args=["/data"], dirs={"/data": "data"}, rewards=["ok"])
    reward = {"name": "ok", "sponsor": "academy", "resolver": "python:builtins:bool", "pays": "2x",
              "results": 5, "stream": "stdout"}  # fmt: skip
    (reward,) = priced_fleet(fleet(tmp_path, [reward], [writer])).rewards
    assert reward.cost_credits is not None
    assert [p.name for p in (tmp_path / "data").iterdir()] == ["mine.txt"]


@pytest.mark.parametrize(
    ("rewards", "processes", "words"),
    [
        (
            [primes()],
            [process("idle", "samples:hello.wasm")],
            "no process subscribes to this reward",
        ),
        ([primes(trial="idle")], [SCIENTIST, process("idle", "samples:hello.wasm")], "'idle'"),
        (
            [primes()],
            [process("idle", "samples:hello.wasm", rewards=["primes"])],
            "earned no reward in the trial",
        ),
    ],
)
def test_reward_without_productive_worker_is_rejected(tmp_path, rewards, processes, words):
    with pytest.raises(ConfigError, match=words) as caught:
        priced_fleet(fleet(tmp_path, rewards, processes))
    assert caught.value.code == "MX1021"
    assert "pays = " in str(caught.value.hint)


def test_trial_results_are_not_duplicates_in_the_run():
    """Results reported in the trial do not count as duplicates in the real run."""
    hypervisor = maxwell.Hypervisor(deterministic=True, budget="60 J", progress=False)
    hypervisor.sponsor("academy", escrow="5 J")
    hypervisor.reward("numbers", sponsor="academy", resolver=lambda line: line.isdigit(), pays="2x")
    hypervisor.spawn(
        "samples:scientist.wasm", args=[str(FIRST), str(FIRST + 1_000)], rewards=["numbers"]
    )
    report = hypervisor.run()
    assert report.processes["scientist"].results > 10


@pytest.mark.parametrize("pays", ["x", "0x", "-2x", "2xx", "1001x", "0.0000001x", "2 x 3", 2])
def test_invalid_cost_multiple_is_rejected(tmp_path, pays):
    with pytest.raises(ConfigError) as caught:
        fleet(tmp_path, [primes(pays)])
    assert caught.value.code in {"MX1004", "MX1005", "MX1006"}


@pytest.mark.parametrize("pays", ["2x", "2 x", "2X", "2×", " 2.0x "])
def test_cost_multiple_spellings(tmp_path, pays):
    assert fleet(tmp_path, [primes(pays)]).rewards[0].pays_over_cost_ppm == 2_000_000


def test_sponsor_without_escrow_requires_result_count(tmp_path):
    with pytest.raises(ConfigError, match="escrow") as caught:
        fleet(tmp_path, [{k: v for k, v in primes().items() if k != "results"}])
    assert caught.value.code == "MX1003"
    assert "results" in str(caught.value.hint)


def test_long_pattern_is_not_treated_as_a_path(tmp_path):
    reward = {"name": "ok", "sponsor": "academy", "resolver": "regex", "pays": "2x", "results": 5,
              "pattern": f"({'[0-9]' * 80}|[0-9]+)", "direction": "up",
              "first": "pays"}  # fmt: skip
    counter = process("counter", "samples:scientist.wasm", args=["2", "40"], rewards=["ok"])
    assert priced_fleet(fleet(tmp_path, [reward], [counter])).rewards[0].cost_credits


def test_trial_skips_special_files(tmp_path):
    (tmp_path / "data").mkdir()
    os.mkfifo(tmp_path / "data/pipe")
    worker = {**SCIENTIST, "dirs": {"/data": "data"}}
    assert priced_fleet(fleet(tmp_path, [primes()], [worker])).rewards[0].cost_credits


# Cache invalidation.


def trials(config, **options):
    """Prices a fleet and returns the number of trials that ran."""
    trials_run = []
    priced_fleet(config, on_trial=trials_run.append, **options)
    return len(trials_run)


def change(path):
    path.write_text(f"{path.read_text()}# another line\n")


def script(tmp_path, *arguments):
    """Returns a fleet of one mock interpreter with its script in a writable directory."""
    if not (tmp_path / "app").exists():
        (tmp_path / "app").mkdir()
        for name in ("agent.py", "library.py", "log.txt", "state"):
            (tmp_path / "app" / name).touch()
    worker = slow_starter(
        tmp_path, 1, 50_000, args=["/app/agent.py", *arguments], dirs={"/app": "app"}
    )
    return fleet(tmp_path, [lines(5)], [worker])


def test_changed_program_invalidates_trial(tmp_path):
    assert trials(script(tmp_path)) == 1
    assert trials(script(tmp_path)) == 0
    for name, expected in (("agent.py", 1), ("library.py", 1), ("log.txt", 0), ("state", 0)):
        change(tmp_path / "app" / name)
        assert trials(script(tmp_path)) == expected, name


def test_files_written_by_trial_do_not_invalidate_it(tmp_path):
    (worker,) = script(tmp_path, "--log=/app/log.txt").processes
    (directory,) = worker.dirs
    copy = DirectoryCopies(tmp_path / "place", tmp_path, print).copy_of(worker.name, directory.host)
    change(copy / "log.txt")
    written = TrialInputs(worker).written([msgspec.structs.replace(directory, host=copy)])
    before = TrialInputs(worker).fingerprint(written)
    change(tmp_path / "app/log.txt")
    assert TrialInputs(worker).fingerprint(written) == before
    change(tmp_path / "app/agent.py")
    assert TrialInputs(worker).fingerprint(written) != before


def test_recalibration_invalidates_trials(tmp_path, monkeypatch):
    assert trials(fleet(tmp_path, [primes()])) == 1
    monkeypatch.setattr("maxwell.engine.drivers.wasm.calibration.calibration", lambda **_: None)
    recalibrate()
    assert trials(fleet(tmp_path, [primes()])) == 1


def test_changed_resolver_invalidates_trial(tmp_path):
    package = tmp_path / "verifiers"
    package.mkdir()
    (package / "__init__.py").write_text("from verifiers.digits import is_number\n")
    (package / "digits.py").write_text("def is_number(line):\n    return line.isdigit()\n")
    reward = {"name": "primes", "sponsor": "academy", "resolver": "python:verifiers:is_number",
              "pays": "2x", "results": 5}  # fmt: skip
    assert trials(fleet(tmp_path, [reward])) == 1
    assert trials(fleet(tmp_path, [reward])) == 0
    change(package / "digits.py")
    assert trials(fleet(tmp_path, [reward])) == 1


def test_different_callables_do_not_share_cached_trials():
    costs = []
    for divisor in (1, 2**60):
        hypervisor = maxwell.Hypervisor(deterministic=True, progress=False)
        hypervisor.sponsor("academy", escrow="5 J")

        def is_wanted(line, rest=divisor):
            return int(line) % 10 == 1 or rest == 1

        hypervisor.reward("primes", sponsor="academy", resolver=is_wanted, pays="1x")
        args = [str(FIRST), str(FIRST + 2_000)]
        hypervisor.spawn("samples:scientist.wasm", args=args, rewards=["primes"])
        report = hypervisor.run()
        worker = report.processes["scientist"]
        costs.append(worker.earned_credits / worker.results)
    assert costs[1] > 2 * costs[0]


# Workers with slow start-up.

SLOW_STARTER = """
  (local.set $n (i32.const {start}))
  (loop $on (br_if $on (local.tee $n (i32.sub (local.get $n) (i32.const 1)))))
  (loop $next
    (local.set $n (i32.const {each}))
    (loop $on (br_if $on (local.tee $n (i32.sub (local.get $n) (i32.const 1)))))
    (local.set $i (i32.add (local.get $i) (i32.const 1)))
    (local.set $n (i32.const 8))
    (loop $digit
      (local.set $n (i32.sub (local.get $n) (i32.const 1)))
      (i32.store8 (local.get $n) (i32.add (i32.const 65) (i32.and (i32.const 15)
        (i32.shr_u (local.get $i) (i32.mul (i32.const 4) (local.get $n))))))
      (br_if $digit (local.get $n)))
    (drop (call $report (i32.const 0) (i32.const 8)))
    (br $next))
"""


def slow_starter(tmp_path, start, each, **keys):
    """Returns a worker that loops `start` times at start-up and `each` times per result."""
    code = SLOW_STARTER.format(start=start, each=each)
    module = write(tmp_path, f"late{start}", program(code, "", "(local $n i32) (local $i i32)"))
    return process("late", module, rewards=["lines"], **keys)


def lines(results):
    reward = {"name": "lines", "sponsor": "academy", "resolver": "python:builtins:bool"}
    return {**reward, "pays": "2x", "results": results}


def slow_starter_cost(tmp_path, start, results):
    worker = slow_starter(tmp_path, start, 500_000)
    return priced_fleet(fleet(tmp_path, [lines(results)], [worker])).rewards[0].cost_credits


def test_startup_cost_is_amortised_over_results(tmp_path):
    at_once = slow_starter_cost(tmp_path, 1, 100_000)
    assert slow_starter_cost(tmp_path, 150_000_000, 100_000) < 1.15 * at_once
    assert slow_starter_cost(tmp_path, 150_000_001, 300) > 1.3 * at_once, "few results share it"


def test_trial_waits_for_slow_first_result(tmp_path, monkeypatch):
    monkeypatch.setattr("maxwell.engine.runner.reward_pricing_trial.TRIAL_CPU_NS_MAX", 10_000_000)
    assert slow_starter_cost(tmp_path, 500_000_000, 10) > 0


def test_file_deleted_during_copy_is_skipped(tmp_path, monkeypatch):
    (tmp_path / "data").mkdir()
    walk = os.walk

    def walk_with_deleted_file(top, **options):
        for root, directories, names in walk(top, **options):
            yield root, directories, [*names, "gone"]

    monkeypatch.setattr("os.walk", walk_with_deleted_file)
    worker = {**SCIENTIST, "dirs": {"/data": "data"}}
    assert priced_fleet(fleet(tmp_path, [primes()], [worker])).rewards[0].cost_credits
