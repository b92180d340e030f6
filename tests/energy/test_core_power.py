"""Without energy counters, the core power comes from the processor, and nodes keep theirs."""

import os

import pytest

from maxwell.energy import EnergyModel, HostPaths, core_power, stored_core_power
from maxwell.energy.core_power import CorePower, processor_core_power
from maxwell.energy.stored_core_power import load_core_power, store_core_power
from maxwell.errors import ConfigError

AMD, INTEL = "AuthenticAMD", "GenuineIntel"


def host_with(root, vendor, family, model, *, siblings=4, flags="fpu hypervisor"):
    root.mkdir(exist_ok=True)
    (root / "cpuinfo").write_text(
        f"processor\t: 0\nvendor_id\t: {vendor}\ncpu family\t: {family}\nmodel\t\t: {model}\n"
        f"model name\t: Processor\nsiblings\t: {siblings}\ncpu cores\t: 4\nflags\t\t: {flags}\n\n"
    )
    return HostPaths(procfs=root)


@pytest.mark.parametrize(
    ("cpu", "topology", "power_mw", "interval_ppm"),
    [
        ((AMD, 26, 2), {}, 1_200, 16_000_000),
        ((AMD, 25, 1), {"siblings": 8, "flags": "fpu"}, 1_500, 13_000_000),
        ((AMD, 25, 17), {"flags": "fpu"}, 3_200, 6_000_000),
        ((INTEL, 6, 143), {"siblings": 8}, 3_300, 6_000_000),
        ((INTEL, 6, 175), {}, 1_700, 11_000_000),
        ((AMD, 25, 33), {}, 2_800, 7_000_000),  # A desktop model of a server family.
        ((INTEL, 26, 2), {}, 2_800, 7_000_000),
    ],
)
def test_lookup_by_cpuid(tmp_path, cpu, topology, power_mw, interval_ppm):
    power = processor_core_power(host_with(tmp_path, *cpu, **topology))
    assert (power.power_mw, power.interval_ppm) == (power_mw, interval_ppm)


def test_unreadable_cpuinfo_is_an_unknown_processor(tmp_path):
    assert processor_core_power(HostPaths(procfs=tmp_path)) == core_power.UNKNOWN_PROCESSOR


def test_explicit_and_deterministic_power_ignore_the_processor(tmp_path, monkeypatch):
    monkeypatch.delenv("MAXWELL_CORE_POWER")
    monkeypatch.setattr(core_power, "HostPaths", lambda: host_with(tmp_path, AMD, 26, 2))
    assert EnergyModel.modelled().core_power_mw == 1_200
    assert "AMD EPYC Turin" in EnergyModel.modelled().source
    for model, power_mw in [(EnergyModel.modelled(7), 7), (EnergyModel.deterministic(), 5_000)]:
        assert (model.core_power_mw, model.relative_interval_ppm) == (power_mw, 400_000)


@pytest.mark.parametrize("text", ["5", "0 W", "fast"])
def test_invalid_variable_is_named(text, monkeypatch):
    monkeypatch.setenv("MAXWELL_CORE_POWER", text)
    with pytest.raises(ConfigError, match="MAXWELL_CORE_POWER"):
        EnergyModel.modelled()


@pytest.mark.parametrize(("power_mw", "interval_ppm"), [(1_200, 1_000_000), (3_200, 400_000)])
def test_released_file_keeps_its_power_and_covers_light_load(tmp_path, power_mw, interval_ppm):
    path = tmp_path / "core-power.json"
    assert load_core_power(path, is_new_node=False).power_mw == 5_000
    text = f'{{"power_mw":{power_mw},"interval_ppm":{interval_ppm},"origin":"typical"}}'
    path.write_text(text)
    power = load_core_power(path, is_new_node=False)
    assert (power.power_mw, path.read_text()) == (power_mw, text)
    assert power.range_mw[0] <= power_mw // 2
    assert power.range_mw[1] >= 20_000
    assert "6 to 20 W" in power.description


def test_node_keeps_its_power_when_the_estimate_changes(tmp_path, monkeypatch):
    path = tmp_path / "core-power.json"
    first = load_core_power(path, is_new_node=True)
    monkeypatch.setattr(stored_core_power, "processor_core_power", lambda _: CorePower(9, 9, ""))
    assert load_core_power(path, is_new_node=False) == first


@pytest.mark.parametrize("text", ["", "{}", '{"power_mw": 0, "interval_ppm": 1, "origin": ""}'])
def test_corrupt_file_is_reported(tmp_path, text):
    (tmp_path / "power").write_text(text)
    with pytest.raises(ConfigError, match="failed to read the node's core power"):
        load_core_power(tmp_path / "power", is_new_node=False)


@pytest.mark.skipif(os.geteuid() != 0, reason="changing a file's owner requires root")
def test_file_stored_by_root_belongs_to_the_owner_of_the_node(tmp_path):
    os.chown(tmp_path, 12_345, 12_346)
    store_core_power(tmp_path / "power")
    status = (tmp_path / "power").stat()
    assert (status.st_uid, status.st_gid) == (12_345, 12_346)
