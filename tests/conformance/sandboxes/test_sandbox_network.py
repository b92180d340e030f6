"""A client narrows, closes and reopens the network of a running sandbox."""

import signal
import socket

import pytest
from e2b import Sandbox

from support.conformance.deployment import AMPLE_SUPPLY, deploy
from support.conformance.sandbox_clients import E2B, PATIENT, operator_of, refused, tenant_of
from support.package_index import package_index
from support.program import HANG_S

pytestmark = pytest.mark.usefixtures("vm_environment")


def status(box, host):
    fetch = f"curl -s -o /dev/null -w '%{{http_code}}' http://{host}/; true"
    return box.commands.run(fetch, **PATIENT).stdout


@pytest.mark.parametrize("kind", ["node", "cluster"])
def test_narrowing_ends_connections_and_outlasts_a_restart(tmp_path, kind):
    with (
        package_index() as kept,
        package_index() as private,
        socket.create_server(("127.0.0.3", 0)) as server,
    ):
        server.settimeout(HANG_S)
        closed = f"127.0.0.3:{server.getsockname()[1]}"
        hosts = [f"--tenant-host={host}" for host in (kept, closed, f"*:{private.split(':')[1]}")]
        with deploy(kind, tmp_path, (*AMPLE_SUPPLY, *E2B, *hosts)) as nodes:
            key = tenant_of(nodes.worker)[1]

            def reconnect():
                options = operator_of(nodes.home) | {"api_key": key["api_key"]}
                return Sandbox.connect(box.sandbox_id, timeout=3_600, **options)

            box = Sandbox.create(timeout=3_600, **key)
            box = reconnect()
            assert (status(box, kept), status(box, private)) == ("200", "403")
            assert f"--tenant-host {private}" in nodes.home.request("why", box.sandbox_id)
            download = box.commands.run(f"! curl -s http://{closed}/", background=True, timeout=0)
            with server.accept()[0] as connection:
                connection.settimeout(HANG_S)
                assert connection.recv(4_096).startswith(b"GET")
                rules = {"allow_out": ["127.0.0.2/32", "*.pkg.test"], "deny_out": ["127.0.0.0/8"]}
                box.update_network(rules)
                assert connection.recv(1) == b""
                download.wait()
            assert status(box, kept) == "200"
            with refused("CIDR"):
                box.update_network({"deny_out": ["10.0.0.0/33"]})
            box.update_network({"allow_internet_access": False})
            assert status(box, kept) == "000"
            assert box.pause()
            assert status(reconnect(), kept) == "000"
            if kind == "node":
                nodes.home.restart(signal.SIGTERM)
                box = reconnect()
                assert status(box, kept) == "000"
            box.update_network({})
            assert status(box, kept) == "200"
            assert box.kill()
