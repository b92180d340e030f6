"""With the operator's key, jobs' environment variables never enter NATS in the clear."""

import base64
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from urllib.parse import urlsplit

import msgspec
import pytest

from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import SCHEMA_VERSION, JobRow, NodeRow
from maxwell.cluster.jobs.env_encryption import EnvEncryption
from maxwell.cluster.transport.env_keys import ENV_KEY_VARIABLE, take_key_file
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import MaxwellError
from support.cluster.nodes import cluster, placing_on
from support.runtimes.command.sandbox import sandbox_error

OLD, NEW = "1a" * 32, "2b" * 32
SECRET = "correct-horse-battery-staple"
ENV = {"TOKEN": SECRET}
ROW = JobRow(
    name="j", id="j", home="a", work=msgspec.json.encode({"process": {"env": ENV}}).decode()
)


def encryption(key_file, **peer):
    reconciler = Reconciler("a", "a", rng=Random(1))
    reconciler.on_node_update(
        NodeRow(name="b", id="b", epoch=1, schema_max=SCHEMA_VERSION, **peer), 1, 0
    )
    return EnvEncryption(reconciler, str(key_file))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_keys_rotate_without_a_restart(tmp_path, encoding):
    (key := tmp_path / "key").write_text(OLD)
    env = encryption(key)
    old = env.encrypt_row(ROW)
    key.write_text(f"{NEW}\n{OLD}\n", encoding, newline="\r\n")
    new = env.encrypt_row(ROW)
    assert env.submission_of(old).process == {"env": ENV}
    key.write_text(NEW)
    assert env.submission_of(new).process == {"env": ENV}
    with pytest.raises(MaxwellError, match="different key"):
        env.submission_of(old)


def test_plaintext_is_never_a_silent_fallback(tmp_path):
    assert encryption("").encrypt_row(ROW) == ROW
    with pytest.raises(MaxwellError, match="is not set"):
        encryption("", has_env_key=True).encrypt_row(ROW)
    with pytest.raises(MaxwellError, match="failed to read"):
        encryption(tmp_path / "deleted").encrypt_row(ROW)


@pytest.mark.parametrize("content", [None, "", OLD[:-1], f"{OLD}\npassword"])
def test_invalid_key_file_is_rejected_without_showing_a_key(tmp_path, monkeypatch, content):
    (tmp_path / "key").write_text(content or "")
    monkeypatch.setenv(ENV_KEY_VARIABLE, OLD if content is None else str(tmp_path / "key"))
    with pytest.raises(MaxwellError, match=ENV_KEY_VARIABLE) as caught:
        take_key_file()
    assert OLD[:8] not in str(caught.value)


@contextmanager
def recorded_traffic(url):
    """Yields a buffer that ends up with all messages on the test's server."""
    traffic = bytearray()
    with (
        socket.create_connection(("127.0.0.1", urlsplit(url).port)) as link,
        ThreadPoolExecutor(1) as pool,
    ):
        link.sendall(b'CONNECT {"verbose":false,"headers":true}\r\nSUB > 1\r\n')
        received = pool.submit(lambda: b"".join(iter(lambda: link.recv(1 << 16), b"")))
        try:
            yield traffic
        finally:
            link.shutdown(socket.SHUT_WR)
        traffic += received.result()


@pytest.mark.slow
@pytest.mark.tier("ci")
def test_nats_neither_stores_nor_relays_a_secret(tmp_path):
    (work := tmp_path / "work").mkdir()
    keys = {name: tmp_path / f"{name}.key" for name in "ab"}
    for key in keys.values():
        key.write_text(OLD)
    inside = {name: ("env", f"{ENV_KEY_VARIABLE}={key}") for name, key in keys.items()}
    script = (
        f'test ${{#TOKEN}} = {len(SECRET)} -a -z "${ENV_KEY_VARIABLE}" && touch ok$MAXWELL_INDEX'
    )

    def run(node, **terms):
        return node.client.submit(
            ["sh", "-c", script], cwd=work, carry=True, env=ENV, account="lab", **terms
        ).wait()

    with (
        LocalServer(tmp_path / "nats") as nats,
        cluster(tmp_path, "a", "b", url=nats.url, inside=inside) as (a, b),
        recorded_traffic(nats.url) as traffic,
    ):
        a.client.open_account("lab", funds="10kJ")
        with placing_on(b, [a, b]):
            assert run(a).exit_code == run(b).exit_code == 0
            assert run(b, count=2).batch.succeeded == 2
            pinned = b.client.submit(["sleep", "3600"], cwd=work)
            if sandbox_error() is None:
                box = a.client.process(
                    b.client.submit(["sleep", "60"], cwd=work, confine=True).name
                )
                box.exec_detached(["sleep", "60"], env=ENV)
                assert box.exec_list()[0].env == ENV
                box.kill()
            keys["b"].write_text(NEW)
            with pytest.raises(MaxwellError, match="node b lacks the key"):
                a.client.process(pinned.name).exec("true", env=ENV)
            pinned.kill()
            with pytest.raises(MaxwellError, match="node a lacks the key"):
                run(b)
            assert run(a, name="j", count=3).batch.failed == 3
            assert "node b lacks the key" in a.client.process("j-1").why()
    assert {path.name for path in work.iterdir()} == {"ok", "ok1", "ok2"}
    store = b"".join(path.read_bytes() for path in tmp_path.glob("nats/**/*") if path.is_file())
    forms = [SECRET.encode(), *(base64.b64encode(SECRET[i:].encode())[:24] for i in range(3))]
    for data in (store, traffic):
        assert b"touch ok" in data
        assert not any(form in data for form in forms)
