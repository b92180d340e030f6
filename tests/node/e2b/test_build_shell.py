"""A RUN step's programs have the gateway's and proxy's variables; its shell starts without them."""

import subprocess

import pytest

from maxwell.gateway.shared.environment import key_variables, new_key, variables
from maxwell.gateway.shared.providers import PROVIDERS
from maxwell.node.e2b.build_plan import Settings, Step
from maxwell.runtimes.command.confine.network import NetworkPolicy
from maxwell.runtimes.command.supervisor_protocol import NETWORK_VARIABLE

KEY, NAMES = new_key(), [*PROVIDERS, "mine"]
GATEWAY = variables(40_001, KEY, {}, NAMES) | key_variables(KEY, {}, NAMES)
_, PROXY = NetworkPolicy(["a.test"], {}).proxy_settings(40_001)
del PROXY[NETWORK_VARIABLE]


@pytest.fixture(params=["/bin/bash", "/no/bash"])
def run(request, tmp_path):
    def run(script, **own):
        action = Settings(own).apply(Step("RUN", [script]))
        command = [word.replace("/bin/bash", request.param) for word in action.command]
        environ = {"HOME": str(tmp_path)} | GATEWAY | PROXY | action.env
        return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)

    return run


def printed(done):
    return dict(entry.split("=", 1) for entry in done.stdout.split("\0")[:-1])


def test_initial_environment_has_only_the_templates_variables(run):
    own = {"OPENAI_API_KEY": "own", "no_proxy": "b.test", "TEXT": f"* a-b='{KEY}\n\""}
    found = printed(run("cat /proc/$$/environ", **own))
    assert {name: found[name] for name in GATEWAY | PROXY | own if name in found} == own


def test_programs_have_the_proxy_and_the_gateway(run):
    done = run("env -0; exit $((3 + $#)) # comment")
    assert done.returncode == 3
    assert printed(done).items() >= GATEWAY.items()
    assert printed(done).keys() >= PROXY.keys()


def test_programs_keep_the_templates_values(run):
    own = {"OPENAI_API_KEY": "own", "COPY": f"{KEY} * $(exit) '\"\n", "TEXT": f"a UNSET='{KEY}"}
    found = printed(run("env -0", **own))
    assert found.items() >= own.items()
    assert "UNSET" not in found


def test_step_fails_with_its_last_command(run):
    assert run("\nfalse").returncode == 1
