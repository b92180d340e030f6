"""A load balancer learns whether a node is ready, and the manual's nginx sample works."""

import re
import shutil
import signal
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import httpx
import openai
import pytest

import maxwell
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.records.api.models import NewGrant
from support.certificates import server_tls_context
from support.conformance.deployment import AMPLE_SUPPLY, Daemon
from support.guests import REPOSITORY
from support.program import HANG_S, await_true
from support.provider import ANSWER, serving

NGINX = shutil.which("nginx") or REPOSITORY / "build/bin/nginx"
MAIN_CONFIGURATION = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {}
http {
    log_format nodes $upstream_addr;
    access_log access.log nodes;
    client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
    uwsgi_temp_path tmp; scgi_temp_path tmp;
    include maxwell.conf;
}
"""


@contextmanager
def reserved_address():
    """Yields a loopback address that only a server with SO_REUSEADDR can take."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{holder.getsockname()[1]}"


def start_node(stack, state, *options, environ=None):
    address = stack.enter_context(reserved_address())
    node = Daemon(state, *AMPLE_SUPPLY, "--http", address, *options, environ=environ)
    node.address = address
    node.start()
    stack.callback(node.stop)
    node.await_ready()
    return node


def get(node, path="/v1/ready", *, scheme="https", method="GET"):
    context = ssl.create_default_context(cafile=node.state / "tls.crt")
    with httpx.Client(verify=context, trust_env=False, timeout=HANG_S) as http:
        return http.request(method, f"{scheme}://{node.address}{path}")


def await_status(node, status):
    await_true(f"{node.name} answers {status}", lambda: get(node).status_code == status)


def ask(sdk, text="hi"):
    return sdk.chat.completions.create(
        model="gpt-4o", messages=[{"role": "user", "content": text}], max_tokens=100, stream=True
    )


def text_of(stream):
    return "".join(one.delta.content or "" for chunk in stream for one in chunk.choices)


def sdk_of(stack, variables, cafile):
    http = httpx.Client(verify=ssl.create_default_context(cafile=cafile), trust_env=False)
    terms = {"base_url": variables["OPENAI_BASE_URL"], "api_key": variables["OPENAI_API_KEY"]}
    return stack.enter_context(openai.OpenAI(**terms, http_client=http, max_retries=0))


@pytest.mark.tier("ci")
def test_check_needs_no_token_and_tells_nothing_else(tmp_path):
    with ExitStack() as stack:
        node = start_node(stack, tmp_path / "node")
        for scheme in ("https", "http"):
            reply = get(node, scheme=scheme)
            assert (reply.status_code, reply.text) == (200, "ready\n")
            assert set(reply.headers) == {"cache-control", "content-length", "content-type"}
        assert get(node, method="HEAD").status_code == 200
        transport = httpx.HTTPTransport(uds=str(node.state / "node.sock"))
        with httpx.Client(transport=transport, base_url="http://node") as http:
            assert http.get("/v1/ready").text == "ready\n"
            assert http.get("/v1/node").headers["server"] == f"maxwell/{maxwell.__version__}"
        assert get(node, method="POST").status_code == 401
        for path in ("/v1/node", "/v1/ready/", "/v1/ready/%2e%2e/node", "/v1/readyz"):
            assert get(node, path).status_code == 401


def test_node_is_not_ready_while_its_engine_hangs(tmp_path):
    with ExitStack() as stack:
        node = start_node(stack, tmp_path / "node")
        node.process.send_signal(signal.SIGSTOP)
        try:
            await_status(node, 503)
            assert get(node).text == "not ready\n"
        finally:
            node.process.send_signal(signal.SIGCONT)
        await_status(node, 200)


def test_node_is_not_ready_while_it_finishes_its_last_call(tmp_path):
    with ExitStack() as stack:
        provider = stack.enter_context(serving())
        node = start_node(stack, tmp_path / "node", environ=provider.environ("openai"))
        with maxwell.connect_sync(node.state) as client:
            env = client.grant_env(client.make_grant(NewGrant(spend_max="1 USD")).token)
        sdk = sdk_of(stack, env.variables, node.state / "tls.crt")
        with ThreadPoolExecutor() as pool:
            reply = pool.submit(lambda: text_of(ask(sdk, "[[hold=1]]")))
            try:
                await_true("the call is sent", lambda: provider.invoice.lines)
                node.process.terminate()
                await_status(node, 503)
            finally:
                provider.release.set()
        assert reply.result() == ANSWER
        assert node.process.wait(HANG_S) == 0


def test_member_is_ready_only_in_contact_with_its_cluster(tmp_path):
    with ExitStack() as stack:
        nats = stack.enter_context(LocalServer(tmp_path / "nats"))
        node = start_node(stack, tmp_path / "a", "--join", nats.url, "--name", "a")
        await_status(node, 200)
        node.request("node", "drain", "a")
        await_status(node, 200)
        nats.kill()
        await_status(node, 503)
        nats.start()
        await_status(node, 200)


@contextmanager
def running_nginx(directory, nodes):
    """Runs the manual's sample with only its addresses and directory replaced. Yields its URL."""
    guide = (REPOSITORY / "docs/guides/cluster.md").read_text()
    (sample,) = re.findall(r"```nginx\n(.*?)```", guide, re.DOTALL)
    directory.mkdir()
    server_tls_context(directory, "localhost")
    (directory / "own.pem").rename(directory / "site.crt")
    (directory / "key.pem").rename(directory / "site.key")
    certificates = [(node.state / "tls.crt").read_text() for node in nodes]
    (directory / "nodes.crt").write_text("".join(certificates))
    with reserved_address() as address:
        replacements = {f"{node.name}:7654": node.address for node in nodes}
        replacements |= {"listen 443": f"listen {address}", "/etc/nginx": str(directory)}
        for written, actual in replacements.items():
            assert written in sample
            sample = sample.replace(written, actual)
        (directory / "maxwell.conf").write_text(sample)
        (directory / "nginx.conf").write_text(MAIN_CONFIGURATION)
        host, _, port = address.partition(":")

        def is_listening():
            assert process.poll() is None
            with suppress(ConnectionRefusedError), socket.create_connection((host, port)):
                return True
            return False

        with subprocess.Popen([NGINX, "-p", directory, "-c", "nginx.conf"]) as process:
            try:
                await_true("nginx listens", is_listening)
                yield f"https://localhost:{port}"
            finally:
                process.terminate()


def test_nginx_sample_spreads_one_key_over_the_nodes_and_survives_a_stop(tmp_path):
    with ExitStack() as stack:
        provider = stack.enter_context(serving())
        nats = stack.enter_context(LocalServer(tmp_path / "nats"))
        names, environ = ("box-1", "box-2", "box-3"), provider.environ("openai")
        nodes = [
            start_node(stack, tmp_path / name, "--join", nats.url, "--name", name, environ=environ)
            for name in names
        ]
        for node in nodes:
            await_status(node, 200)
            node.await_members(*names)
        url = stack.enter_context(running_nginx(tmp_path / "nginx", nodes))
        cafile = tmp_path / "nginx/site.crt"
        home = stack.enter_context(maxwell.connect_sync(nodes[0].state))
        grant = home.make_grant(NewGrant(spend_max="5 USD")).token
        with httpx.Client(
            verify=ssl.create_default_context(cafile=cafile), trust_env=False
        ) as http:
            assert http.get(f"{url}/v1/ready").text == "ready\n"
            headers = {"authorization": f"Bearer {grant}"}
            issued = http.post(f"{url}/v1/grants/env", json={"grant": grant}, headers=headers)
        variables = issued.raise_for_status().json()["variables"]
        assert variables["OPENAI_BASE_URL"].startswith(url)
        sdk = sdk_of(stack, variables, cafile)

        assert [text_of(ask(sdk)) for _ in range(6)] == [ANSWER] * 6
        assert text_of(ask(sdk, "word " * 300_000)) == ANSWER  # nginx's default limit is 1 MB.
        served = (tmp_path / "nginx/access.log").read_text().split()
        assert set(served) == {node.address for node in nodes}
        assert nodes[2].stop() == 0
        assert [text_of(ask(sdk)) for _ in range(6)] == [ANSWER] * 6
        assert len(provider.invoice.lines) == 13
