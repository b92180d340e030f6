"""A replay with a total of zero routes the recorded providers, and hands out no real key."""

import msgspec

from maxwell.batch.replay.baseline import BASELINE_FILE, Baseline
from maxwell.batch.replay.offline import with_placeholders
from maxwell.gateway.shared.environment import configured_providers, providers
from maxwell.gateway.shared.providers import PROVIDERS
from maxwell.records.api.models import Submission


def test_every_recorded_provider_is_routed_without_a_key(tmp_path):
    names = (*PROVIDERS, "my_server")
    baseline = Baseline(tasks_sha256="", code=None, verdicts={}, providers=(*names, "A=B", ""))
    (tmp_path / BASELINE_FILE).parent.mkdir(parents=True)
    (tmp_path / BASELINE_FILE).write_bytes(msgspec.json.encode(baseline))
    process = {"env": {"GROQ_API_KEY": "real", "MY_TOKEN": "kept"}}
    work = Submission(process=process, withheld_env=["XAI_API_KEY", "MY_TOKEN"])

    work = with_placeholders(work, tmp_path)
    env = work.process["env"]
    assert configured_providers(env) == names
    assert all(provider.ready for provider in providers(env).values())
    assert "real" not in env.values()
    assert (env["MY_TOKEN"], work.withheld_env) == ("kept", ["MY_TOKEN"])
