"""A harness can give its own model key and URL to the programs in its sandbox."""

import shlex
import signal
import sys

import pytest
from e2b import Sandbox

from maxwell.records.model_bill import total
from support.cluster.mixed_nodes import needs
from support.cluster.old_release import RDB02973
from support.conformance.deployment import AMPLE_SUPPLY, deploy
from support.conformance.sandbox_calls import CALL_MODEL
from support.conformance.sandbox_clients import E2B, PATIENT, operator_of
from support.conformance.sandbox_owners import PRELUDE, info, python, remaining, submit
from support.program import await_true
from support.provider import serving

pytestmark = pytest.mark.usefixtures("vm_environment")
OPTIONS = (*E2B, *AMPLE_SUPPLY, "--tenant-host", "a.test")
LIMITED = ("--wait", "--spend-max", "1USD")


@pytest.fixture(scope="module")
def environ():
    with serving() as provider:
        yield provider.environ("openai")


@pytest.fixture(scope="module")
def node(tmp_path_factory, environ):
    with deploy("node", tmp_path_factory.mktemp("keys"), OPTIONS, environ=environ) as nodes:
        yield nodes.home


def test_key_is_valid_for_the_job_and_its_judge_until_a_takeover(node, tmp_path):
    agent = """
box = Sandbox.create(metadata={"maxwell.stay": "true"}, **PATIENT)
box.files.write("key", KEY["OPENAI_API_KEY"])
assert call(box, **KEY) + call(box, **URL) + call(box, **KEY, **URL) == ["200"] * 3
"""
    connect = """
box = Sandbox.connect(Sandbox.list().next_items()[0].sandbox_id, **PATIENT)
codes = call(box, **KEY, **URL) + call(box, OPENAI_API_KEY=box.files.read("key"))
"""
    (tmp_path / "judge.py").write_text(f"{PRELUDE}{connect}assert codes == ['200', '200']")
    judge = ("--judge", shlex.join([sys.executable, "judge.py"]))
    first = submit(node, tmp_path, "first", *LIMITED, *judge, *python(agent))
    assert (first.code, "reached the gateway" in first.err) == (0, False), first.err
    later = submit(node, tmp_path, "later", *LIMITED, *python(f"{connect}print(*codes);box.kill()"))
    assert later.out == b"200 401\n", later.err
    assert [total(info(node, job).models).calls for job in ("first", "later")] == [5, 1]
    assert [node.request("calls", job).count("in sandbox") for job in ("first", "later")] == [5, 1]


@pytest.mark.parametrize("kind", ["confine", "vm"])
def test_isolated_jobs_key_and_url_are_valid(node, tmp_path, kind):
    script = """
curl -so /dev/null -H "x-api-key: $E2B_API_KEY" $E2B_API_URL/sandboxes -d '{"timeout": 3600}'
echo OPENAI_API_KEY=$OPENAI_API_KEY OPENAI_BASE_URL=$OPENAI_BASE_URL; sleep 3600
"""
    submit(node, tmp_path, kind, f"--{kind}", "--", "sh", "-c", script)
    await_true("the job has a sandbox", lambda: "OPENAI" in node.request("logs", kind))
    envs = dict(word.split("=") for word in node.request("logs", kind).split())
    (name,) = remaining(node)
    with Sandbox.connect(name, **operator_of(node)) as box:
        box.commands.run(CALL_MODEL, envs=envs, **PATIENT)
    node.request("kill", kind)
    assert total(info(node, kind).models).calls == 1


def test_variables_that_a_build_saved_do_not_break_calls(node, tmp_path):
    source = f"""
step = "cat /proc/$$/environ > saved; printenv https_proxy && " + {CALL_MODEL!r}
Template.build(Template().from_base_image().run_cmd(step), "saves", skip_cache=True)
box = Sandbox.create("saves", **PATIENT)
Template.delete("saves")
saved = box.files.read("saved")
assert "sk-maxwell" not in saved and "127.0.0.1" not in saved, saved
print(*call(box, **dict(entry.split("=", 1) for entry in saved.split(chr(0))[:-1])))
"""
    done = submit(node, tmp_path, "builder", *LIMITED, *python(source))
    assert done.out == b"200\n", done.err


@needs(RDB02973)
def test_sandbox_paused_by_the_last_release_accepts_a_later_jobs_url(tmp_path, environ):
    create = """
box = Sandbox.create(**PATIENT)
box.commands.run("sleep 3600", background=True, timeout=0).disconnect()
box.pause(); print(box.sandbox_id)
"""
    with deploy("node", tmp_path, OPTIONS, environ=environ | RDB02973.environ) as nodes:
        node = nodes.home
        name = submit(node, tmp_path, "old", "--wait", *python(create)).out.decode().strip()
        node.environ = environ
        node.restart(signal.SIGTERM)
        resume = f"""
for _ in range(2):
    box = Sandbox.connect({name!r}, **PATIENT)
    print(len(box.commands.list()), *call(box, **KEY, **URL), *call(box))
    box.pause()
box.kill()
"""
        done = submit(node, tmp_path, "new", *LIMITED, *python(resume))
        assert done.out == b"1 200 200\n" * 2, done.err
        assert total(info(node, "new").models).calls == 4
