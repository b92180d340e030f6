"""Tests `--allow-host` against servers on loopback."""

from __future__ import annotations

import os
import random
import shutil
import socketserver
import ssl
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from maxwell.errors import ConfigError
from maxwell.runtimes.command.confine.http_proxy import HEAD_BYTES_MAX, parse_request
from maxwell.runtimes.command.confine.network import NetworkPolicy
from maxwell.runtimes.outbound.errors import OutboundError
from maxwell.util.host_port import parse_allowlist, parse_endpoint
from support.package_index import PROXIED_HOST, package_index
from support.runtimes.command.sandbox import Workspace, run_confined

CLIENT = """
import os, socket, sys, urllib.request
from concurrent.futures import ThreadPoolExecutor
allowed, forwarded, denied, head_bytes = sys.argv[1:]
body = os.urandom(1 << 20)
def echo(url):
    try:
        return urllib.request.urlopen(url, body).read() == body
    except OSError as error:
        return error
print(set(ThreadPoolExecutor(4).map(echo, [f'http://{allowed}', f'http://{forwarded}'] * 4)))
print(echo(f'http://{denied}'))
print(echo(f'https://{denied}'))
host, port = allowed.split(':')
print(socket.socket().connect_ex((host, int(port))) != 0)
proxy = socket.create_connection(('127.0.0.1', os.environ['HTTP_PROXY'].split(':')[2]))
proxy.sendall(bytes(int(head_bytes) + 1))
print(proxy.recv(12).decode())
"""


def test_only_allowed_hosts_are_reachable(tmp_path: Path, is_forked: bool) -> None:
    with package_index() as allowed, package_index("localhost") as local, package_index() as denied:
        command = [sys.executable, "-c", CLIENT, allowed, local, denied, str(HEAD_BYTES_MAX)]
        options = {"allow_hosts": [allowed, local], "energy_max" if is_forked else "budget": "1kJ"}
        result = run_confined(command, is_forked=is_forked, cwd=tmp_path, **options)
    reason = f"maxwell: blocked by the sandbox; add --allow-host {denied}"
    assert result.stdout.splitlines() == [
        "{True}",
        f"HTTP Error 403: {reason}",
        f"<urlopen error Tunnel connection failed: 403 {reason}>",
        "True",
        "HTTP/1.1 400",
    ], result.stderr
    (warning,) = result.warnings
    assert warning.endswith(f"add --allow-host {denied}")


def tls_context(directory: Path) -> ssl.SSLContext:
    """Writes `ca.pem` and returns a server context with a certificate that it signed."""
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    for options in (
        "-subj /CN=ca -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign",
        (
            "-subj /CN=index -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key "
            f"-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{PROXIED_HOST}"
        ),
    ):
        subprocess.run(f"{request} {options}".split(), cwd=directory, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    return context


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("tool", ["pip", "uv"])
def test_package_is_installed(tool: str, scheme: str, tmp_path: Path) -> None:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    if shutil.which(tool, path=path) is None:
        pytest.skip(f"{tool} is not installed")
    (tmp_path / "pyproject.toml").write_text(
        '[project]\nname = "app"\nversion = "1"\ndependencies = ["greeting"]\n'
    )
    tls = tls_context(tmp_path)
    with package_index(tls=tls if scheme == "https" else None) as host:
        url = f"{scheme}://{host}/simple"
        pip = f"python3 -m pip install -q --cert ca.pem -t . -i {url} greeting"
        command = {
            "pip": ["sh", "-c", f"{pip} && python3 -m greeting"],
            "uv": ["uv", "run", "--no-config", "--default-index", url, "-m", "greeting"],
        }[tool]
        result = Workspace(tmp_path.parent, tmp_path).confined(
            *("--budget=1kJ", "--allow-host", host, "--env=SSL_CERT_FILE=ca.pem"),
            *("--env=PIP_CONFIG_FILE=/dev/null", "--env=PIP_DISABLE_PIP_VERSION_CHECK=1"),
            *("--", *command),
            env={"PATH": path},
        )
    assert (result.returncode, result.stdout) == (0, "hello\n"), result.stderr
    assert f"no network except model calls and {host}" in result.stderr


def test_refused_hosts_are_listed_up_to_a_limit(tmp_path: Path) -> None:
    script = (
        "import contextlib, sys, urllib.request\n"
        "for host in sys.argv[1:]:\n"
        "    with contextlib.suppress(OSError): urllib.request.urlopen(f'http://{host}')"
    )
    with ExitStack() as stack:
        hosts = [stack.enter_context(package_index()) for _ in range(13)]
        allowed = ["*", hosts.pop()]
        command = [sys.executable, "-c", script, *hosts]
        result = run_confined(command, is_forked=False, allow_hosts=allowed, cwd=tmp_path)
    assert [text.split()[4] for text in result.warnings] == [
        *(f"{host}:" for host in hosts[:10]),
        "further",
    ]


@pytest.mark.parametrize(
    ("host", "environ"),
    [
        ("API.openai.com.", {}),
        ("models.test", {"AZURE_OPENAI_ENDPOINT": "https://Models.test/openai"}),
        ("localhost:11434", {"OLLAMA_HOST": "127.0.0.1"}),
        ("[::ffff:127.0.0.1]:8000", {"OPENAI_BASE_URL": "http://localhost:8000/v1"}),
    ],
)
def test_policy_rejects_model_providers(host: str, environ: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match="is a model provider"):
        NetworkPolicy([host], environ)


@pytest.mark.parametrize(
    "entry",
    ["", "*a.test", "https://a.test", "a:0", "a:65536", "127.1", "0x7f000001", "a..b", "a\n"],
)
def test_invalid_entry_is_rejected(entry: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        parse_allowlist([entry])


def test_request_cannot_select_another_virtual_host() -> None:
    head = b"GET http://a.test?q HTTP/1.1\r\nhost: b.test\r\nProxy-Authorization: x\r\nAccept: */*"
    assert parse_request(head) == (
        ("a.test", 80),
        b"GET /?q HTTP/1.1\r\nHost: a.test\r\nAccept: */*\r\nConnection: close\r\n\r\n",
    )


def test_fuzzed_requests_are_parsed_or_rejected() -> None:
    rng = random.Random(0)
    seeds = (b"GET http://a.test:81/x HTTP/1.1\r\nHost: b\r\nA: b", b"CONNECT [::1]:443 HTTP/1.1")
    for _ in range(10_000):
        head = bytearray(rng.choice(seeds))
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(head))
            head[at : at + rng.randrange(3)] = rng.choices(b"\0\r\n :@/[].%09aZ\xff", k=1)
        with suppress(OutboundError):
            target, request = parse_request(bytes(head))
            assert parse_endpoint(str(target), 1) == target
            assert request.count(b"\n") == request.count(b"\r\n")
            assert request.lower().count(b"\nhost:") == bool(request)


def test_provider_keys_are_withheld(tmp_path: Path, is_forked: bool) -> None:
    env = {"REPLICATE_API_TOKEN": "fake-token", "OTHER": "kept"}
    with package_index() as host:
        result = run_confined(
            ["env"], is_forked=is_forked, allow_hosts=[host], env=env, cwd=tmp_path
        )
    assert {"REPLICATE_API_TOKEN=", "OTHER=kept"} <= set(result.stdout.splitlines())
    assert "maxwell:" not in result.stdout
    assert "REPLICATE_API_TOKEN" in " ".join(result.warnings)


CANCELLED_DOWNLOADS = """
import socket, sys
for _ in range(3):
    with socket.create_connection(('127.0.0.1', sys.argv[1])) as connection:
        print(connection.recv(1).decode(), flush=True)
"""


def test_command_survives_cancelling_a_download(tmp_path: Path, is_forked: bool) -> None:
    class Download(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                self.request.sendall(b"x")
                self.request.recv(1)  # Returns when the client has disconnected.
                while True:
                    self.request.sendall(bytes(1 << 16))

    with socketserver.TCPServer(("127.0.0.1", 0), Download) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        port = server.server_address[1]
        try:
            result = run_confined(
                [sys.executable, "-c", CANCELLED_DOWNLOADS, str(port)],
                is_forked=is_forked,
                allow_hosts=[f"127.0.0.1:{port}"],
                cwd=tmp_path,
            )
        finally:
            server.shutdown()
    assert (result.returncode, result.stdout) == (0, "x\n" * 3)
