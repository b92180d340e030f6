"""Tests the warnings about model calls that a command gets at its exit."""

from types import SimpleNamespace

from maxwell.engine.drivers.model_calls.warnings import exit_warnings


def test_a_task_killed_before_its_first_call_is_not_said_to_bypass_the_gateway():
    config = SimpleNamespace(
        sandbox=None, model_servers=(), expects_model_calls=True, confine=False, batch_name="b"
    )
    assert exit_warnings(config, [], is_killed=True) == []
    assert "bypass" in exit_warnings(config, [])[0]
    config.batch_name = ""
    assert "bypass" in exit_warnings(config, [], is_killed=True)[0]


def test_a_jobs_sandbox_without_calls_is_not_said_to_bypass_the_gateway():
    sandbox = SimpleNamespace(owner="agent")
    config = SimpleNamespace(
        sandbox=sandbox, model_servers=(), expects_model_calls=True, confine=True
    )
    assert exit_warnings(config, []) == []
    sandbox.owner = ""
    assert "gateway" in exit_warnings(config, [])[0]
