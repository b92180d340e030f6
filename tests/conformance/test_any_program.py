"""Programs that Maxwell did not start spend a grant: `grant env` and `maxwell.spend_limit`."""

import asyncio
import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

import maxwell
from maxwell.client.grant_env import fetch_env
from maxwell.client.sync import SyncNode
from maxwell.gateway.engine.bypass.bypass_detection import is_provider_key
from maxwell.gateway.shared.environment import is_provider_variable
from maxwell.records.api.models import GrantEnv, NewGrant
from support.conformance.deployment import AMPLE_SUPPLY, clean_environment, cli, deploy, output_of
from support.conformance.key_calls import BODY, ask, remote_url
from support.program import HANG_S, await_true, children_of, is_running
from support.provider import KEYS, Invoice, serving

pytestmark = [
    pytest.mark.filterwarnings("ignore:calls of an existing"),  # Other tests' clients.
]
CURL = (
    'curl -fsS "$OPENAI_BASE_URL/chat/completions" -H "Authorization: Bearer $OPENAI_API_KEY" '
    f"-H 'Content-Type: application/json' -d '{json.dumps(BODY)}'"
)
AWAIT_CONTINUE = f"-i -H 'Expect: 100-continue' --expect100-timeout {HANG_S}"
"""Makes curl withhold the body until the server asks for it, and print each response's head."""
PRELUDE = f"""
import asyncio, os, sys, maxwell, openai
def ask(client=None):
    return (client or openai.OpenAI()).chat.completions.create(**{BODY})
"""


@pytest.fixture(scope="module", params=["node", "cluster"])
def site(request, tmp_path_factory):
    options = (*AMPLE_SUPPLY, "--http", "127.0.0.1:0")
    root = tmp_path_factory.mktemp("keys")
    with (
        serving() as upstream,
        deploy(request.param, root, options, environ=upstream.environ("openai")) as deployment,
    ):
        yield deployment.worker, upstream


@pytest.fixture
def daemon(site, monkeypatch):
    for name in list(os.environ):
        if is_provider_key(name) or is_provider_variable(name):
            monkeypatch.delenv(name)
    monkeypatch.setenv("MAXWELL_NODE", str(site[0].state))
    return site[0]


@pytest.fixture
def invoice(site):
    site[1].invoice = Invoice()
    return site[1].invoice


def new_grant() -> str:
    with maxwell.connect_sync() as node:
        return node.make_grant(NewGrant(spend_max="1 USD")).token


def test_shell_spends_a_grant_locally_and_on_a_laptop(daemon, invoice, tmp_path):
    token = new_grant()
    (tmp_path / "local.env").write_text(output_of("grant", "env", token))
    remote = ("--node", remote_url(daemon), "--ca-bundle", "node's ca.pem")
    (tmp_path / "laptop.env").write_text(output_of("grant", "env", token, *remote, cwd=tmp_path))
    assert "OPENAI_BASE_URL=https://" in (tmp_path / "laptop.env").read_text()
    for load in ("export $(cat local.env)", "set -a; . ./laptop.env"):
        shell = ["sh", "-ec", f"{load}; env; {CURL} {AWAIT_CONTINUE}"]
        seen = subprocess.check_output(shell, cwd=tmp_path, env={"PATH": os.environ["PATH"]})
        assert re.findall(rb"HTTP/1.1 (\d+)", seen) == [b"100", b"200"]
        assert KEYS["openai"].encode() not in seen
    assert len(invoice.lines) == 2
    with maxwell.connect_sync(grant=token) as holder:
        await_true("billed", lambda: holder.grants()[0].spent_microusd == invoice.total_microusd)


def test_gateway_asks_a_jobs_curl_for_its_body(daemon, provider):
    # A grant's calls cannot show this, because the node's API answers the header for them.
    with maxwell.connect_sync() as node:
        shell = ["sh", "-c", f"{CURL} {AWAIT_CONTINUE}"]
        job = node.submit(shell, env=provider.environ("openai"), spend_max="1 USD")
        assert re.findall(r"HTTP/1.1 (\d+)", "\n".join(job.logs())) == ["100", "200"]
        assert job.wait().models[0].cost_microusd == provider.invoice.total_microusd > 0


@pytest.mark.tier("test", cases=["node"])
def test_discount_applies_to_a_key_and_to_a_block(daemon, invoice, monkeypatch):
    monkeypatch.setitem(BODY, "model", "gpt-5")
    monkeypatch.delitem(BODY, "max_tokens")
    printed = output_of("grant", "env", new_grant(), "--json", "--discount=flex")
    assert ask(environ=json.loads(printed)["variables"]) == 200
    with maxwell.spend_limit("1 USD", discount=["cache", "flex"]) as limit:
        assert ask() == 200
    assert [line.passes[0].tier for line in invoice.lines] == ["flex", "flex"]
    assert limit.bill().calls[0].flex_saved_microusd > 0


def test_options_apply_and_a_missing_provider_is_named(daemon, provider):
    options = ("--json", "--conversation-spend-max", "0.000001USD", "--on-loop", "refuse")
    done = cli("grant", "env", new_grant(), *options, environ=provider.environ("anthropic"))
    assert "no key for anthropic" in done.err
    assert ask(environ=json.loads(done.out)["variables"]) == 400


@pytest.mark.parametrize(
    "variables",
    [{"PATH": "/x"}, {"A;B_API_KEY": "k"}]
    + [{"OPENAI_API_KEY": value} for value in ("$(id)", "k PATH=/x", "k\n", "\x1b", "'")],
)
def test_node_cannot_send_shell_syntax_or_other_variables(variables, monkeypatch, tmp_path):
    monkeypatch.setattr(SyncNode, "grant_env", lambda *_: GrantEnv(variables=variables, name="k"))
    with pytest.raises(maxwell.NodeError, match="unexpected"):
        fetch_env(maxwell.connect_sync(tmp_path), {}, pytest.fail)


def test_nested_blocks_in_an_event_loop(daemon, invoice, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "own")
    before = dict(os.environ)

    async def cell():
        with maxwell.spend_limit("0.006 USD") as outer:
            assert outer.bill().cost_microusd == 0
            assert ask("first") == 200
            await_true("billed", lambda: [c.name for c in outer.bill().conversations] == ["first"])
            with pytest.raises(KeyError), maxwell.spend_limit("1 USD") as inner:  # noqa: PT012
                assert 402 in (ask("second") for _ in range(50))
                raise KeyError
            assert os.environ["OPENAI_API_KEY"] == outer.variables["OPENAI_API_KEY"]
            with ThreadPoolExecutor() as pool, pytest.raises(maxwell.ConfigError, match="thread"):
                pool.submit(maxwell.spend_limit("1 USD").__enter__).result()
        return outer, inner

    outer, inner = asyncio.run(cell())
    assert dict(os.environ) == before
    assert outer.bill().cost_microusd == invoice.total_microusd <= 6_000
    assert inner.bill().cost_microusd > 0
    assert {group.name: group.cost_microusd for group in outer.bill().conversations} == {
        "first": invoice.lines[0].cost_microusd,
        f"{inner.name}/second": inner.bill().cost_microusd,
    }
    assert ask(environ=outer.variables) in {401, 403}


def test_blocks_on_a_remote_grant_have_their_own_bills(daemon, invoice):
    token = new_grant()
    for _ in range(2):
        with maxwell.spend_limit(grant=token, node=remote_url(daemon)) as limit:
            subprocess.run(["sh", "-c", CURL], check=True)
        assert limit.bill().cost_microusd == invoice.lines[-1].cost_microusd


def test_calls_that_would_go_uncounted_are_reported(daemon, monkeypatch):
    with pytest.warns(RuntimeWarning, match="OPENAI_API_KEY"), maxwell.spend_limit("1 USD"):
        os.environ["OPENAI_API_KEY"] = "from a .env file"
    monkeypatch.setenv("ANTHROPIC_API_KEY", "own")
    with pytest.raises(maxwell.ConfigError, match="anthropic"), maxwell.spend_limit("1 USD"):
        pass
    assert "OPENAI_API_KEY" not in os.environ


@contextmanager
def program(code: str, environ: dict[str, str], home: Path, *prefix: str):
    """Runs Python with no node selected, and its default state directory under `home`."""
    environ = clean_environment(environ | {"XDG_STATE_HOME": str(home), "MAXWELL_NODE": ""})
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [*prefix, sys.executable, "-c", PRELUDE + code]
    with subprocess.Popen(command, env=environ, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def test_private_node_replaces_one_that_lacks_a_provider(daemon, provider, tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    (home / "maxwell").mkdir()
    (home / "maxwell/node").symlink_to(daemon.state)
    code = """
import anthropic
early = anthropic.Anthropic()
with maxwell.spend_limit("1 USD") as limit:
    if os.fork() == 0:
        sys.exit()
    os.wait()
    ask(client := openai.OpenAI())
print(limit.bill().cost_microusd)
"""
    with program(code, provider.environ("openai", "anthropic"), home) as process:
        out, err = process.communicate()
    assert out == f"{provider.invoice.total_microusd}\n" != "0\n", err
    assert "using a private node" in err
    assert "client" not in err


def test_block_needs_no_short_paths_and_names_its_limit(provider, tmp_path):
    (deep := tmp_path / ("x" * 110)).mkdir()
    code = "with maxwell.spend_limit('0.006 USD'):\n    for _ in range(50): ask()"
    with program(code, provider.environ("openai") | {"TMPDIR": str(deep)}, deep) as process:
        err = process.communicate()[1]
    assert 0 < provider.invoice.total_microusd <= 6_000, err
    assert "(raise the limit in `spend_limit()`" in err


def test_block_routes_every_provider_and_keeps_aws_credentials(provider, tmp_path):
    environ = provider.environ("openai", "anthropic", "azure", "gemini", "openrouter", "ollama")
    environ |= {"AWS_ACCESS_KEY_ID": "own", "AWS_SECRET_ACCESS_KEY": "own"}
    environ |= {"AWS_REGION": "eu-west-1", "AWS_ENDPOINT_URL_BEDROCK_RUNTIME": provider.url}
    environ |= {"MAXWELL_GATEWAY_SERVERS": "lab", "LAB_BASE_URL": f"{provider.url}/v1"}
    code = f"""
import anthropic, boto3
with maxwell.spend_limit("1 USD") as outer, maxwell.spend_limit("1 USD"):
    bedrock = boto3.client("bedrock-runtime", "eu-west-1")
    ask(azure := openai.AzureOpenAI(api_version="2024-10-21"))
    body = {BODY | {"model": "claude-haiku-4-5", "stream": True}}
    list(anthropic.Anthropic().messages.create(**body))
    assert "sk-fake" not in str(os.environ) and "{provider.url}" not in str(os.environ)
    assert os.environ["AWS_SECRET_ACCESS_KEY"] == "own"
print(outer.bill().cost_microusd)
"""
    with program(code, environ, tmp_path) as process:
        out, err = process.communicate()
    assert not err, err
    assert int(out) == provider.invoice.total_microusd


def test_implicit_openai_client_follows_the_block(daemon, invoice, provider, tmp_path):
    code = f"""
for _ in range(2):
    with maxwell.spend_limit("1 USD", node="{daemon.state}"):
        ask(openai)
    ask(openai)
"""
    with program(code, provider.environ("openai"), tmp_path) as process:
        assert process.communicate() == ("", "")
    assert len(invoice.lines) == len(provider.invoice.lines) == 2


def test_block_in_a_job_cannot_exceed_the_jobs_limit(provider, tmp_path):
    code = "with maxwell.spend_limit('1 USD'):\n    for _ in range(50): ask()"
    run = (sys.executable, "-m", "maxwell", "run", "--spend-max", "0.006USD", "--")
    with program(code, provider.environ("openai"), tmp_path, *run) as process:
        err = process.communicate()[1]
    assert "402" in err
    assert 0 < provider.invoice.total_microusd <= 6_000


def test_sigkill_leaves_no_private_node(provider, tmp_path_factory):
    home = tmp_path_factory.mktemp("home")
    code = "with maxwell.spend_limit('1 USD'):\n    ask(); input('ready\\n')"
    with program(code, provider.environ("openai") | {"TMPDIR": str(home)}, home) as process:
        assert process.stdout.readline() == "ready\n", process.stderr.read()
        family = children_of(process.pid)
        for pid in family:
            family += children_of(pid)
        assert len(family) > 2
    await_true("the node has exited", lambda: not any(map(is_running, family)))
    await_true("its state is removed", lambda: not any(home.glob("maxwell-private-*")))
    files = [path for path in home.rglob("*") if path.is_file()]
    assert not any(KEYS["openai"].encode() in path.read_bytes() for path in files)


def test_sigkill_revokes_the_grant_on_a_running_node(daemon, tmp_path):
    code = f"with maxwell.spend_limit('1 USD', node='{daemon.state}'):\n    input('ready\\n')"
    with program(code, {}, tmp_path) as process, maxwell.connect_sync() as node:
        assert process.stdout.readline() == "ready\n", process.stderr.read()
        holder = f"python-{process.pid}"
        assert holder in [grant.holder for grant in node.grants()]
        process.kill()
        await_true("revoked", lambda: holder not in [grant.holder for grant in node.grants()])
