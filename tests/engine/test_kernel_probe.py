"""The kernel scheduler's requirement checks. No test here can load the scheduler on any host."""

from __future__ import annotations

from pathlib import Path

import pytest

from maxwell.cli.doctor_checks import check_kernel_scheduler
from maxwell.config import parse_node
from maxwell.config.table_reader import Source
from maxwell.energy import HostPaths
from maxwell.engine.kernel.libbpf import BpfError
from maxwell.engine.kernel.pool import load_error
from maxwell.engine.kernel.probe import Host, require_support, unmet_requirements
from maxwell.errors import ConfigError, NodeError
from support.program import assert_refused, maxwell

STATE = "sys/kernel/sched_ext/state"
BTF = "sys/kernel/btf/vmlinux"
CONTROLLERS = "sys/fs/cgroup/cgroup.controllers"
ISOLATED = "sys/devices/system/cpu/isolated"
RELEASE = "proc/sys/kernel/osrelease"
STATUS = "proc/self/status"
NAMESPACE = "proc/self/ns/pid"
SUPPORTED: dict[str, str | None] = {
    STATE: "disabled\n",
    BTF: "",
    ISOLATED: "\n",
    CONTROLLERS: "cpu memory pids\n",
    STATUS: "CapInh:\t0000000000000000\nCapEff:\t000001ffffffffff\n",
    NAMESPACE: "pid:[4026531836]",
    RELEASE: "6.13.0-1-amd64\n",
}


def fake_host(root: Path, files: dict[str, str | None], **fields: object) -> Host:
    """Builds a supported host, except for `files` (None removes one) and `fields`."""
    for name, text in (SUPPORTED | files).items():
        if text is not None:
            path = root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.symlink_to(text) if name == NAMESPACE else path.write_text(text)
    paths = HostPaths(sysfs=root / "sys", procfs=root / "proc")
    return Host(paths=paths, cpus=2, libbpf_version=(1, 3), meter="")._replace(**fields)


@pytest.mark.parametrize("capabilities", ["000001ffffffffff", "000000c000000000"])
def test_supported_host_passes(tmp_path: Path, capabilities: str) -> None:
    require_support(fake_host(tmp_path, {STATUS: f"CapEff:\t{capabilities}\n"}), cells=2)


ATTACHED = {STATE: "enabled\n", "sys/kernel/sched_ext/root/ops": "lavd\n"}
UNMET: dict[str, tuple[dict[str, str | None], dict[str, object], str, str]] = {
    "no-sched-ext": ({STATE: None}, {}, "MX2200", "has no sched_ext"),
    "old-kernel": ({RELEASE: "6.12.43+deb13\n"}, {}, "MX2200", "Linux 6.12.43.* outdated"),
    "isolcpus": ({ISOLATED: "2-3\n"}, {}, "MX2200", r"isolated \(2-3\)"),
    "no-btf": ({BTF: None}, {}, "MX2201", "BTF"),
    "unprivileged": ({STATUS: "CapEff:\t0000000000000000\n"}, {}, "MX2202", "root"),
    "only-cap-bpf": ({STATUS: "CapEff:\t0000008000000000\n"}, {}, "MX2202", "CAP_PERFMON"),
    "no-libbpf": ({}, {"libbpf_version": None}, "MX2203", "not installed"),
    "old-libbpf": ({}, {"libbpf_version": (1, 2)}, "MX2203", "1.2 is too old"),
    "cgroup-v1": ({CONTROLLERS: None}, {}, "MX2204", "cgroup v2"),
    "other-meter": ({}, {"meter": "process-group"}, "MX2204", "MAXWELL_METER"),
    "container": ({NAMESPACE: "pid:[4026532201]"}, {}, "MX2205", "PID namespace"),
    "attached": (dict(ATTACHED), {}, "MX2206", "lavd"),
    "too-many-cells": ({}, {"cpus": 1}, "MX2207", "2 cells"),
}


@pytest.mark.parametrize("case", UNMET)
def test_unmet_requirement_is_named(tmp_path: Path, case: str) -> None:
    files, fields, code, words = UNMET[case]
    host = fake_host(tmp_path, files, **fields)
    assert [error.code for error in unmet_requirements(host, cells=2)] == [code]
    with pytest.raises(NodeError, match=words) as raised:
        require_support(host, cells=2)
    assert raised.value.code == code
    assert "--scheduler freezer" in str(raised.value.hint)


def test_doctor_lists_every_unmet_requirement(tmp_path: Path) -> None:
    check = check_kernel_scheduler(fake_host(tmp_path, {STATE: None, BTF: None}).paths)
    assert check.status == "note"
    assert "[MX2200]" in check.detail
    assert "[MX2201]" in check.detail
    assert "CONFIG_SCHED_CLASS_EXT" in str(check.hint)


def test_load_error_includes_the_end_of_the_verifier_log() -> None:
    log = "0: r1 = 0\n" * 1_000 + "R1 invalid mem access\n-- END PROG LOAD LOG --\n"
    message = load_error(BpfError("failed to load the BPF program: Permission denied", log)).message
    assert "R1 invalid mem access" in message
    assert len(message) < 1_000


def test_unknown_scheduler_is_rejected() -> None:
    with pytest.raises(ConfigError, match="scheduler: invalid value") as raised:
        parse_node({"scheduler": "kernal"}, source=Source("node.toml"))
    assert "kernel" in str(raised.value.hint)


@pytest.mark.native
@pytest.mark.parametrize("source", ["option", pytest.param("file", marks=pytest.mark.slow)])
def test_up_fails_before_it_creates_a_database(tmp_path: Path, source: str) -> None:
    (tmp_path / "node.toml").write_text('[node]\nscheduler = "kernel"\n')
    arguments = ("--scheduler", "kernel") if source == "option" else ("node.toml",)
    result = maxwell(
        *("up", *arguments, "--state", "node", "--no-web-ui"),
        cwd=tmp_path,
        env={"MAXWELL_METER": "process-group"},  # This fails the probe on every host.
    )
    assert_refused(result, 1, "cannot use the kernel scheduler", "[MX220")
    assert not (tmp_path / "node/node.db").exists()
