"""A function that release 0.6.0 pickled finds the public names whose modules have moved."""

import pickle
import sys
from types import ModuleType

import cloudpickle
import pytest

import maxwell
from maxwell.batch.functions.old_packages import converted_files

HOMES = {
    "maxwell.runner.command.api": "CompletedCommand run run_async",
    "maxwell.runner.fleet_api": "Hypervisor Process",
    "maxwell.runner.fleet": "run_fleet",
    "maxwell.records.run_metrics": "CellRecord ProcessRecord RunRecord",
    "maxwell.records.status_snapshot": "NodeView ProcessView",
    "maxwell.observe.report": "Report",
    "maxwell.race.api": "run_race run_race_async",
    "maxwell.race.result": "RaceResult",
    "maxwell.client.aio": "connect",
    "maxwell.client.process_limit": "spend_limit",
    "maxwell.client.sync": "connect_sync",
    "maxwell.client.temporary_node": "local_node",
    "maxwell.runs.api.entry_points": "open_run run_batch",
    "maxwell.runs.api.result": "BatchResult BatchScore",
}


@pytest.fixture
def load(tmp_path):
    def load_copy(data):
        (tmp_path / "settings.json").write_text("{}")
        (tmp_path / "function.pickle").write_bytes(data)
        return pickle.loads(converted_files(tmp_path)["function.pickle"])

    return load_copy


@pytest.mark.parametrize("home", HOMES)
def test_public_names_are_found_and_strings_are_kept(load, monkeypatch, home):
    names = HOMES[home].split()
    data = [home, "x" * 100_000]  # It spans several frames.
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, home, module := ModuleType(home))
        vars(module).update({name: type(name, (), {"__module__": home}) for name in names})
        stored = pickle.dumps([data, [getattr(module, name) for name in names]], protocol=5)
    assert load(stored) == [data, [getattr(maxwell, name) for name in names]]


def test_function_loads_without_a_submodule_that_shares_a_name_with_its_variable(load, monkeypatch):
    scope = {"__name__": "__main__", "maxwell": maxwell, "executor": 7}
    exec("def ask(row): return maxwell.run, executor", scope)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "maxwell.executor", ModuleType("maxwell.executor"))
        stored = cloudpickle.dumps(scope["ask"])
    with pytest.raises(ModuleNotFoundError):
        pickle.loads(stored)
    assert load(stored)({}) == (maxwell.run, 7)
