"""Tests `maxwell run` and `maxwell demo` with a fake hypervisor."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from maxwell.cli.commands.demo import demo_text
from maxwell.engine.core.prepared_workload import Compiling
from support.cli.fake_hypervisor import FakeHypervisor
from support.cli.invocation import Maxwell
from support.guests import REPOSITORY

FLEET = """
[node]
cells = 1
budget = "100 J"
duration = "8 s"
[[process]]
name = "worker"
module = "samples:hello.wasm"
funds = "4 J"
[[process]]
name = "leech"
module = "samples:leech.wasm"
funds = "3 J"
"""


@pytest.fixture
def fleet(here: Path) -> str:
    (here / "fleet.toml").write_text(FLEET)
    return "fleet.toml"


def test_a_fleet_run(maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path, fleet: str) -> None:
    hypervisor.stdout = b"found it\n"
    hypervisor.logs_events = True
    result = maxwell("run", fleet)
    assert result.code == 0
    lines = result.out.splitlines()
    assert lines[0].startswith("2 processes in ")
    assert lines[2].split()[:2] == ["process", "outcome"]
    assert any(line.startswith("leech    bankrupt") for line in lines)
    assert "conservation: ok" in lines
    assert "found it" not in result.out
    directory = here / "runs/fleet-1"
    assert sorted(path.name for path in directory.iterdir()) == [
        "events.jsonl", "output", "prices.svg", "processes.csv", "report.json",
    ]  # fmt: skip
    assert (directory / "output/worker.stdout").read_bytes() == b"found it\n"
    assert "run directory: runs/fleet-1" in result.err
    assert "hint: run `maxwell why leech --run runs/fleet-1`" in result.err
    assert maxwell("run", fleet).code == 0
    assert (here / "runs/fleet-2/report.json").exists()


def test_progress_is_plain_lines_without_a_terminal(
    maxwell: Maxwell, hypervisor: FakeHypervisor, fleet: str
) -> None:
    del hypervisor
    err = maxwell("run", fleet).err
    assert "    1.0 s  price " in err
    assert "s  leech stopped: the purse could not pay" in err
    assert "\x1b" not in err


@pytest.mark.parametrize("flag", ["--quiet", pytest.param("--no-progress", marks=pytest.mark.slow)])
def test_progress_can_be_turned_off(
    maxwell: Maxwell, hypervisor: FakeHypervisor, fleet: str, flag: str
) -> None:
    del hypervisor
    for arguments in (("run", fleet, flag), (flag, "run", fleet)):
        result = maxwell(*arguments)
        assert " s  price " not in result.err
        assert "conservation: ok" in result.out
    if flag == "--quiet":
        assert result.err == ""


def test_json_is_the_report_and_nothing_else(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path, fleet: str
) -> None:
    del hypervisor
    result = maxwell("run", fleet, "--json", "--out", "out")
    assert json.loads(result.out) == json.loads((here / "out/report.json").read_text())


def test_options_override_the_file(
    maxwell: Maxwell, hypervisor: FakeHypervisor, fleet: str
) -> None:
    arguments = ("--power", "9W", "--seed", "42", "--timeout", "3s", "--deterministic")
    assert maxwell("run", fleet, *arguments).code == 0
    assert hypervisor.seen is not None
    node = hypervisor.seen.node
    assert (node.power_mw, node.budget_uj, node.seed) == (9_000, None, 42)
    assert node.duration_ns == 3_000_000_000
    assert node.deterministic


def test_module_options_are_rejected_for_a_fleet(maxwell: Maxwell, fleet: str) -> None:
    for arguments in (("--env", "A=b"), ("--memory-max", "1MiB"), ("--", "x")):
        result = maxwell("run", fleet, *arguments)
        assert result.code == 2
        assert "cannot be used with a fleet file" in result.err


@pytest.mark.parametrize(
    ("change", "code"),
    [({"conservation_ok": False}, 125), ({"interrupted": True}, 130), ({}, 0)],
)
def test_exit_codes_of_a_fleet(
    maxwell: Maxwell,
    hypervisor: FakeHypervisor,
    fleet: str,
    change: dict[str, bool],
    code: int,
) -> None:
    for name, value in change.items():
        setattr(hypervisor, name, value)
    result = maxwell("run", fleet)
    assert result.code == code
    if code == 125:
        assert "FAILED: the results of this run are unreliable" in result.out


def test_conservation_failure_takes_precedence_over_interrupt(
    maxwell: Maxwell, hypervisor: FakeHypervisor, fleet: str
) -> None:
    hypervisor.conservation_ok = False
    hypervisor.interrupted = True
    assert maxwell("run", fleet).code == 125


def test_interrupted_run_is_reported_without_hints_for_killed_processes(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path
) -> None:
    fleet = FLEET.replace('"worker"', '"killed-1"')
    (here / "fleet.toml").write_text(fleet)
    hypervisor.interrupted = True
    result = maxwell("run", "fleet.toml")
    assert ", interrupted by Ctrl-C or SIGTERM: " in result.out.splitlines()[0]
    assert "1 killed" in result.out.splitlines()[0]
    assert "why leech" in result.err
    assert "why killed-1" not in result.err


def test_moving_a_run_prints_a_note(
    maxwell: Maxwell, hypervisor: FakeHypervisor, fleet: str
) -> None:
    del hypervisor
    assert "keeping" not in maxwell("run", fleet, "--out", "out").err
    err = maxwell("run", fleet, "--out", "out").err
    assert re.match(r"keeping the run from \d\d:\d\d in out/earlier-1\n", err)
    assert maxwell("run", fleet, "--out", "out", "--quiet").err == ""


def test_report_shows_credits_minted_under_power_cap(
    maxwell: Maxwell, hypervisor: FakeHypervisor, fleet: str
) -> None:
    del hypervisor
    out = maxwell("run", fleet, "--power", "9W").out
    assert re.search(r"^power +cap 9\.00 W: minted ", out, re.MULTILINE)
    assert not re.search(r"^power ", maxwell("run", fleet).out, re.MULTILINE)


def test_slow_compilation_prints_progress_line(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path, fleet: str
) -> None:
    """The start message follows compilation, which can still reject the fleet."""
    hypervisor.compiling = Compiling(file="a.wasm", number=3, total=6, cache=here)
    lines = maxwell("run", fleet).err.splitlines()
    assert lines[0] == f"compiling a.wasm (3 of 6, cached in {here})"
    assert lines[1] == "running fleet.toml: 2 processes, time limit 8.0 s"
    assert "compiling" not in maxwell("run", fleet, "--quiet").err
    assert "compiling" not in maxwell("run", "samples:hello.wasm").err


def test_spaces_in_fleet_name_are_replaced_in_run_directory(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path
) -> None:
    del hypervisor
    (here / "my fleet.toml").write_text(FLEET)
    assert maxwell("run", "my fleet.toml").code == 0
    assert (here / "runs/my-fleet-1/report.json").exists()


def test_warnings_are_printed_and_saved(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path, fleet: str
) -> None:
    hypervisor.warnings = ("the meter was blind for 3 s",)
    result = maxwell("run", fleet, "--quiet", "--out", "out")
    assert result.err == "warning: the meter was blind for 3 s\n"
    assert json.loads((here / "out/report.json").read_text())["warnings"] == [
        "the meter was blind for 3 s"
    ]


def test_output_directory_with_unrelated_files_is_rejected(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path, fleet: str
) -> None:
    (here / "thesis.tex").write_text("precious")
    result = maxwell("run", fleet, "--out", ".")
    assert result.code == 2
    assert "not a run directory" in result.err
    assert hypervisor.seen is None


@pytest.mark.parametrize("target", ["fleet.toml", "samples:hello.wasm"])
def test_interrupt_before_start_leaves_no_directory(
    maxwell: Maxwell,
    hypervisor: FakeHypervisor,
    here: Path,
    fleet: str,
    monkeypatch: pytest.MonkeyPatch,
    target: str,
) -> None:
    del fleet

    def interrupt_compilation(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(hypervisor, "run_fleet", interrupt_compilation)
    assert maxwell("run", target, "--out", "out").code == 130
    assert not (here / "out").exists()


def test_single_module_output_goes_to_stdout(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path
) -> None:
    hypervisor.stdout = b"hello, world\n"
    result = maxwell("run", "samples:hello.wasm", "--budget", "2J", "--", "--name", "x")
    assert result.code == 0
    assert result.out == "hello, world\n"
    receipt = result.err.splitlines()
    assert len(receipt) == 3
    assert all(line.startswith("maxwell: ") for line in receipt)
    assert receipt[0].startswith("maxwell: hello finished after ")
    assert "modelled, ±40 %" in receipt[1]
    assert receipt[2].endswith("conservation ok")
    assert hypervisor.seen is not None
    assert hypervisor.seen.processes[0].args == ("--name", "x")
    assert hypervisor.seen.node.budget_uj == 2_000_000
    assert list(here.iterdir()) == []


def test_a_modules_json_moves_its_output_to_standard_error(
    maxwell: Maxwell, hypervisor: FakeHypervisor
) -> None:
    hypervisor.stdout = b"hello, world\n"
    result = maxwell("run", "samples:hello.wasm", "--json")
    assert json.loads(result.out)["processes"][0]["name"] == "hello"
    assert result.err.startswith("hello, world\n")


def test_why_works_for_module_run_with_output_directory(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path
) -> None:
    del hypervisor
    result = maxwell("run", "samples:leech.wasm", "--budget", "2J", "--out", "out")
    assert result.code == 120
    assert result.err.splitlines()[-1] == "maxwell: for details, run `maxwell why leech --run out`"
    assert (here / "out/report.json").exists()
    assert maxwell("why", "leech", "--run", "out").code == 0


@pytest.mark.parametrize(
    ("name", "guest_code", "code"),
    [
        ("worker", 0, 0),
        ("worker", 3, 3),
        ("worker", 256 + 7, 7),
        ("bankrupt", 0, 120),
        ("deadline", 0, 124),
        ("lost", 0, 125),
        ("trapped", 0, 134),
        ("out_of_memory", 0, 137),
        ("killed", 0, 137),
    ],
)
def test_exit_codes_of_a_module(
    maxwell: Maxwell, hypervisor: FakeHypervisor, name: str, guest_code: int, code: int
) -> None:
    hypervisor.exit_code = guest_code
    assert maxwell("run", "samples:hello.wasm", "--name", name).code == code


@pytest.mark.parametrize(
    ("arguments", "code", "error"),
    [
        (("nope.wasm",), 127, "no such module"),
        (("nope",), 127, "failed to read nope"),
        (("samples:helo.wasm",), 127, "unknown sample 'helo.wasm'"),
        (("pypi:no-such-package/x.wasm",), 127, "no-such-package"),
        (("nope.toml",), 2, "failed to read fleet file"),
        (("samples:hello.wasm", "--budget", "5"), 2, "'5' has no unit"),
        (("samples:hello.wasm", "--env", "X"), 2, "--env: environment variable 'X' is not set"),
        (("samples:hello.wasm", "--dir", "absent:/x"), 2, "absent"),
        (("samples:hello.wasm", "--dir", "/nosuch:/x"), 2, "check the absolute path"),
        (("../x/../nope.wasm",), 127, "/nope.wasm"),
    ],
)
def test_startup_failure_prints_error_and_hint(
    maxwell: Maxwell, hypervisor: FakeHypervisor, arguments: tuple[str, ...], code: int, error: str
) -> None:
    result = maxwell("run", *arguments)
    assert result.code == code
    assert result.err.startswith("error: ")
    assert error in result.err
    assert "\n\nhint: " in result.err
    assert hypervisor.seen is None


def test_module_without_extension_is_detected_by_magic_bytes(
    maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path
) -> None:
    (here / "agent").write_bytes(b"\0asm\x01\0\0\0")
    assert maxwell("run", "agent").code == 0
    assert hypervisor.seen is not None
    assert hypervisor.seen.processes[0].name == "agent"


def test_the_demo(maxwell: Maxwell, hypervisor: FakeHypervisor, here: Path) -> None:
    result = maxwell("demo", "--seed", "3")
    assert result.code == 0
    assert hypervisor.seen is not None
    assert hypervisor.seen.node.seed == 3
    assert {process.name for process in hypervisor.seen.processes} >= {"scientist", "leech", "hog"}
    assert (here / "runs/demo-1/report.json").exists()


def test_demo_fleet_matches_example(maxwell: Maxwell) -> None:
    """The demo fleet bundled in the wheel must match the example it was copied from."""
    assert demo_text() == (REPOSITORY / "examples/scientist.toml").read_text()
    assert maxwell("demo", "--print-fleet").out == demo_text()
