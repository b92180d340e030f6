"""Every option of `run` and `submit` has an effect, or is rejected or warned about by name."""

from __future__ import annotations

import itertools
import json
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import click
import pytest

from maxwell.cli.commands import run, submit
from maxwell.config.node import NODE_KEYS
from support import guests
from support.conformance.deployment import Daemon, cli
from support.conformance.job import toml_table
from support.conformance.probe_module import PROBE_MODULE
from support.program import CliResult, report_of
from support.runtimes.command.sandbox import skip_without_sandbox

PROBE_SCRIPT = (
    "env; ls; cat; nproc; readlink /proc/self/ns/net; echo data=$(ulimit -d); "
    "for g in $(cut -d: -f3 /proc/self/cgroup); do sed s/^/memory=/ /sys/fs/cgroup$g/memory.max "
    "/sys/fs/cgroup/memory$g/memory.limit_in_bytes 2>/dev/null; done; exec sleep $0"
)

TARGETS = {
    "run": ("command", "module", "fleet"),
    "submit": ("command", "module", "fleet", "cluster-command", "cluster-module"),
}
PRESENTATION = {"--quiet", "--verbose", "--no-progress", "--debug"}
"""Handled for all subcommands alike, before a mode is chosen."""
HARNESS = {"run": {"--out"}, "submit": {"--node", "--wait"}}
"""Every probe below depends on these."""
_probe_numbers = itertools.count(1)


@dataclass
class Probe:
    """The traces of one short job."""

    done: CliResult
    directory: Path
    report: dict
    read_processes: Callable[[], list[dict]]

    @cached_property
    def process(self) -> dict:
        return next(iter(self.read_processes()), {})

    def printed(self, pattern: str) -> bool:
        return re.search(pattern, self.done.out.decode()) is not None

    def complains_about(self, name: str) -> bool:
        """The daemon names a flag by its fleet-file key, such as `spend_max:` or `models:`."""
        key = name.removeprefix("--").replace("-", "_")
        pattern = rf"^(maxwell: )?(error|warning):.*(?<![\w-])({name}|{key}s?:)(?![\w-])"
        return re.search(pattern, self.done.err, re.MULTILINE) is not None


@dataclass(frozen=True)
class Option:
    value: str | None
    kinds: str
    """The kinds of target that support it. All others must reject it or warn about it."""
    effect: Callable[[Probe], object] | None
    """Recognizes its effect. None if a scenario of its own does that."""
    sleeps: bool = False
    """Whether the effect needs a job that does not exit at once."""


def process_has(key, value):
    return lambda probe: str(probe.process.get(key)) == value


def report_has(key, value):
    return lambda probe: str(probe.report.get(key)) == value


def prints(pattern):
    return lambda probe: probe.printed(pattern)


def is_looked_up(probe):
    """The daemon has no resource of that name, so it can only know the name from the option."""
    return probe.done.code != 0 and probe.complains_about("missing")


def limits_memory(probe):
    return probe.printed(r"data=\d|memory=67108864\b") or probe.process["outcome"] != "finished"


def has_own_network(probe):
    return probe.printed("net:") and not probe.printed(re.escape(os.readlink("/proc/self/ns/net")))


def mints_by_time(probe):
    """A fleet without an income share mints only its opening funds, and warns about that."""
    minted_credits = int(probe.report["credits"]["minted"])
    return minted_credits not in (10**7, 2 * 10**7, 10**10) or probe.complains_about("power")


def reports_simulated_heat(probe):
    return "°C" in " ".join(probe.report["warnings"])


ALL = "command module fleet"
SINGLE = "command module"
COMMON = {
    "--name": Option("renamed{n}", SINGLE, lambda probe: "renamed" in probe.process["name"]),
    "--env": Option("MARKER=option", SINGLE, prints("MARKER=option")),
    "--env-file": Option("variables", SINGLE, prints("MARKER=file")),
    "--dir": Option("sub:/mounted", "module", prints("/mounted")),
    "--confine": Option(None, "command", has_own_network),
    "--memory-max": Option("64MiB", SINGLE, limits_memory),
    "--spend-max": Option("0.07USD", "command", process_has("spend_max_microusd", "70000")),
    "--energy-max": Option("7J", SINGLE, process_has("energy_max_uj", "7000000")),
    "--conversation-spend-max": Option("1USD", "command", None),
    "--soft-limit": Option(None, "", None),
    "--on-loop": Option("stop", "command", None),
    "--discount": Option("cache,flex", "command", None),
    "--fallback-price": Option("15USD,75USD", "command", None),
    "--model-wait-max": Option("0", "command", None),
    "--transcripts": Option(None, "command", None),
    "--cores": Option("1", "command", None),
    "--gpus": Option("1", "command", None),
    "--allow-host": Option("example.org", "", None),
    "--publish": Option("0:8000", "", None),
    "--model-server": Option("localhost:8080", "command", None),
    "--vm": Option(None, "command", None),
    "--image": Option("default", "command", None),
    "--emulate": Option(None, "command", None),
    "--disk-max": Option("1GiB", "", None),
    "--user": Option("nobody", "", None),
    "--exclude": Option("*.log", "", None),
    "--json": Option(None, ALL, prints(r'(?s)\A\{.*"processes"')),
}
OPTIONS = {
    "run": {
        **COMMON,
        "--budget": Option("77J", ALL, lambda p: int(p.report["credits"]["minted"]) == 77_000_000),
        "--power": Option("5kW", ALL, mints_by_time),
        "--urgency": Option("0", SINGLE, None),
        "--model-power": Option("2kW", "command fleet", None),
        "--timeout": Option("200ms", ALL, process_has("outcome", "deadline"), sleeps=True),
        "--cells": Option("1", ALL, None),
        # Zero is a valid seed that a truthiness check would drop.
        "--seed": Option("0", "module fleet", None),
        "--deterministic": Option(None, "module fleet", report_has("deterministic", "True")),
        "--heat": Option("simulated", "module fleet", reports_simulated_heat),
        "--prometheus": Option("metrics", "fleet", lambda p: (p.directory / "metrics").exists()),
        "--interactive": Option(None, "command", None),
        "--tty": Option(None, "", None),
        "--erasure-tax": Option(None, ALL, None),
        "--wasm": Option(None, "", None),
        "--sandboxes": Option(None, "command", None),
        "--image-cache-max": Option("1GiB", "fleet", None),
        "--tasks": Option("variables", SINGLE, None),
        "--model": Option("missing", "command", is_looked_up),
    },
    "submit": {
        **COMMON,
        "--funds": Option("5J", SINGLE, None),
        "--account": Option("team{n}", SINGLE, lambda probe: "team" in probe.process["account"]),
        "--urgency": Option("0", SINGLE, process_has("bid_ppm", "1000000")),
        "--bid": Option("1.25", SINGLE, process_has("bid_ppm", "1250000")),
        "--input": Option("variables", SINGLE, prints("MARKER=file")),
        "--workdir": Option("sub", "command", prints("file-in-sub")),
        "--carry": Option(None, "command", None),
        "--request": Option("missing", "module", is_looked_up),
        "--model": Option("missing", SINGLE, is_looked_up),
        "--reward": Option("missing", SINGLE, is_looked_up),
        "--timeout": Option("200ms", SINGLE, process_has("outcome", "deadline"), sleeps=True),
        "--count": Option("2", SINGLE, lambda probe: "batch" in probe.process),
        "--parallel": Option("2", "", None),
        "--tasks": Option("variables", SINGLE, lambda probe: "batch" in probe.process),
        "--tasks-max": Option("1", "", None),
        "--repeat": Option("2", "", None),
        "--shuffle": Option("1", "", None),
        "--solved-min": Option("1%", "", None),
        "--pick": Option("best", "", None),
        "--pick-margin": Option("3", "", None),
        "--vary": Option("m=a,b", "", None),
        "--total-spend-max": Option("1USD", "", None),
        "--failures-max": Option("1", "", None),
        "--preload": Option(None, "", None),
        "--escalate": Option("m=a,b", "", None),
        "--judge": Option("false", "command", process_has("cause", "wrong_answer")),
        "--grade": Option("(1)", "", None),
        "--grade-max": Option("10", "", None),
        "--judge-timeout": Option("1min", "", None),
        "--judge-only": Option("answer", "", None),
        "--reveal": Option("answer", "", None),
        "--top-up": Option(None, SINGLE, None),
        "--restart": Option("lost", SINGLE, None),
        "--retries": Option("1", "", None),
        "--on-exhausted": Option("pause", SINGLE, None),
        "--on-spend-max": Option("pause", "", None),
        "--pause-reserve": Option("1J", "", None),
    },
}
# Without `--tasks`, `run` rejects the options of its private node.
OPTIONS["run"] |= {
    flag: Option(option.value, "", None)
    for flag, option in (OPTIONS["submit"] | {"--replay": Option("sub", "", None)}).items()
    if flag not in {*OPTIONS["run"], "--account", "--carry", "--count", "--request", "--reward"}
}
NODE_VALUES = {
    "cells": 1,
    "power": "50 W",
    "budget": "50 J",
    "model_power": "2 kW",
    "duration": "5 s",
    "seed": 7,
    "temperature_log2": 1,
    "deterministic": True,
    "reserve_ppm": 1_500_000,
    "core_power": "4 W",
    "idle_power": "2 W",
    "quantum_fuel": 500_000,
    "slice_quanta": 5,
    "quality_bits_per_joule": 10,
    "metering": "counted",
    "slice": "1 ms",
    "command_erasure_tax": True,
    "allow_emulated_tenants": True,
    "tenant_memory_max": "1 GiB",
    "tenant_disk_max": "20 GiB",
    "tenant_hosts": [],
    "tenant_ports_max": 2,
    "verdict_weights": "off",
    "scheduler": "kernel",
}


@dataclass
class Target:
    """Runs probes of one kind, with `submit` if there is a daemon and with `run` otherwise."""

    name: str
    root: Path
    daemon: Daemon | None
    environ: dict[str, str]

    @property
    def kind(self) -> str:
        return self.name.removeprefix("cluster-")

    def supports(self, option: Option) -> bool:
        return self.kind in option.kinds

    def probe(self, *flags: str | None, sleeps: bool = False, tables: str = "") -> Probe:
        number = next(_probe_numbers)
        name = f"probe{number}"
        directory = self.root / name
        flags = tuple(flag.format(n=number) for flag in flags if flag)
        target = self._write(directory, sleeps, tables)
        options = {"cwd": directory, "environ": self.environ}
        if self.daemon is None:
            done = cli("run", "--out", "out", *flags, *target, **options)
            report = report_of(directory / "out") if (directory / "out").exists() else {}
            return Probe(done, directory, report, lambda: report.get("processes", []))
        if "--account" in flags:
            self.daemon.request("account", "new", flags[1], "--funds", "1kJ")
        if "--name" in flags:
            name = flags[1]
        elif self.kind != "fleet":
            flags += ("--name", name)
        if self.name == "cluster-command":
            flags += ("--carry", *(f"--env={variable}" for variable in self.environ))
        if self.name.startswith("cluster") and "--input" not in flags:
            # A job that reads the client's standard input stays on the home node.
            flags += ("--input", "sub/file-in-sub")
        if "--json" not in flags:
            flags += ("--wait",)
        node = ("--node", self.daemon.state)
        done = cli("submit", *node, *flags, *target, **options)
        return Probe(
            done, directory, {}, lambda: json.loads(cli("wait", name, "--json", *node).out)
        )

    def _write(self, directory: Path, sleeps: bool, tables: str) -> list[str]:
        (directory / "sub").mkdir(parents=True)
        (directory / "sub/file-in-sub").touch()
        (directory / "variables").write_text("MARKER=file\n")
        if self.kind == "command":
            return ["--", "sh", "-c", PROBE_SCRIPT, "30" if sleeps else "0"]
        sleeper = guests.program("(drop (call $sleep (i64.const 30000000000)))")
        module = guests.write(directory, "probe", sleeper if sleeps else guests.wasm(PROBE_MODULE))
        if self.kind == "module":
            return [module]
        process = toml_table("[[process]]", {"name": directory.name, "module": module})
        (directory / "fleet.toml").write_text(process + tables)
        return ["fleet.toml"]


@pytest.fixture
def target(subcommand, target_name, tmp_path, shared_deployment, provider):
    kind = "cluster" if target_name.startswith("cluster") else "node"
    daemon = shared_deployment(kind).home if subcommand == "submit" else None
    return Target(target_name, tmp_path, daemon, provider.environ("openai"))


def targets(*pairs):
    pairs = pairs or [(command, name) for command, names in TARGETS.items() for name in names]
    return pytest.mark.parametrize(("subcommand", "target_name"), pairs)


@pytest.mark.tier("test")
def test_every_option_is_classified():
    for name, command in (("run", run.command), ("submit", submit.command)):
        flags = {
            next(flag for flag in parameter.opts if flag.startswith("--"))
            for parameter in command.params
            if isinstance(parameter, click.Option)
        }
        assert flags == OPTIONS[name].keys() | HARNESS[name] | PRESENTATION
    assert set(NODE_KEYS) == NODE_VALUES.keys()


@targets()
def test_supported_options_take_effect(subcommand, target, subtests):
    control = target.probe()
    assert control.process.get("outcome") == "finished", control.done.err
    for flag, option in OPTIONS[subcommand].items():
        if target.supports(option) and option.effect:
            with subtests.test(flag):
                if flag == "--confine":
                    skip_without_sandbox()
                assert not option.effect(control), "the check passes without the option"
                assert option.effect(target.probe(flag, option.value, sleeps=option.sleeps))


@targets()
def test_unsupported_options_are_named(subcommand, target, subtests):
    for flag, option in OPTIONS[subcommand].items():
        is_carried = flag == "--exclude" and target.name == "cluster-command"
        if not (target.supports(option) or is_carried):
            with subtests.test(flag):
                probe = target.probe(flag, option.value)
                assert probe.complains_about(flag), probe.done.err


@targets()
def test_model_call_options_are_accepted_or_named(subcommand, target):
    flags = {"--model-wait-max", "--model-power", "--discount"}
    for flag in sorted(OPTIONS[subcommand].keys() & flags):
        option = OPTIONS[subcommand][flag]
        probe, is_supported = target.probe(flag, option.value), target.kind in option.kinds
        assert (probe.done.code == 0) == is_supported, probe.done.err
        assert probe.complains_about(flag) != is_supported, probe.done.err


@targets(("run", "module"), ("run", "fleet"))
def test_seed_and_cells_take_effect(target):
    report = target.probe("--seed", "7", "--cells", "1").report
    assert (int(report["seed"]), len(report["cells"])) == (7, 1)


@targets(("run", "command"))
def test_cells_restrict_a_command(target):
    assert target.probe("--cells", "1").printed(r"(?m)^1$")


@targets(("submit", "fleet"))
def test_node_settings_in_a_submitted_fleet_are_named(target):
    timed = {"power", "slice"}  # These exclude some of the other keys.
    for keys in (timed, NODE_VALUES.keys() - timed):
        probe = target.probe(tables=toml_table("[node]", {key: NODE_VALUES[key] for key in keys}))
        assert all(map(probe.complains_about, keys)), probe.done.err
    probe = target.probe(tables=toml_table("[heat]", {"sensor": "simulated"}))
    assert probe.complains_about("heat"), probe.done.err


@targets(("run", "command"), ("run", "module"), ("run", "fleet"))
def test_runs_reject_the_kernel_scheduler(target):
    probes = [target.probe("--scheduler", "kernel")]
    if target.kind == "fleet":
        node = toml_table("[node]", {"scheduler": "kernel"})
        probes += [target.probe(tables=node), target.probe("--deterministic", tables=node)]
    for probe in probes:
        assert (probe.done.code, probe.report) == (2, {})
        assert probe.complains_about("--scheduler"), probe.done.err


def test_carry_with_wait_moves_the_job_or_warns(shared_deployment, tmp_path):
    cluster = shared_deployment("cluster")
    done = cli(
        "submit", "--node", cluster.home.state, "--wait", "--carry", "--", "pwd", cwd=tmp_path
    )
    assert str(cluster.worker.state) in done.out.decode() or "--carry" in done.err


@targets(("run", "fleet"))
def test_restart_policy_without_a_daemon_is_named(target):
    probe = target.probe(tables='restart = "always"\n')
    assert probe.complains_about("restart"), probe.done.err
