"""Parsing `publish`, and the operator's policy for tenants."""

import random
import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from maxwell.config import parse_fleet
from maxwell.config.published_ports import parse_port_mapping
from maxwell.config.schema import PortMapping
from maxwell.engine.core import host_ports
from maxwell.errors import ConfigError
from maxwell.node.http.bind_address import PORT
from maxwell.node.services.tenants import check_tenant_capacity


def fleet(publish, **keys):
    process = {"name": "web", "command": ["true"], "confine": True, "publish": publish, **keys}
    return parse_fleet({"process": [process]}, Path("/"))


def test_accepts_dockers_forms():
    values = [1, "2/tcp", "30:3", "0:4", "127.0.0.1:50:5/TCP", "127.0.0.1::6"]
    expected = map(PortMapping, range(1, 7), [None, None, 30, 0, 50, 0], strict=True)
    assert fleet(values).processes[0].publish == tuple(expected)


@pytest.mark.parametrize(
    ("values", "keys", "text"),
    [
        (["53/udp"], {}, "only TCP is supported, not 'udp'"),
        (["0.0.0.0:80:80"], {}, "only on 127.0.0.1, not on '0.0.0.0'"),
        (["[::1]:80:80"], {}, "only on 127.0.0.1"),
        (["80-90"], {}, "ranges"),
        ([0], {}, "from 1 to 65535"),
        (["65536:1"], {}, "from 0 to 65535"),
        ([True], {}, "not a port"),
        (8000, {}, "a list"),
        ([80, "81:80"], {}, "already published"),
        ([80, "80:81"], {}, "listed twice"),
        (list(range(1, 66)), {}, "too many"),
        ([80], {"count": 2}, "cannot share host port 80"),
        ([80], {"confine": False}, "requires confine"),
    ],
)
def test_rejects_by_name(values, keys, text):
    with pytest.raises(ConfigError, match=f"publish: .*{text}"):
        fleet(values, **keys)


def test_random_text_is_parsed_or_rejected():
    rng = random.Random(1)
    parts = [*"::/-0 \n٣²\0", "80", "65535", "127.0.0.1", "tcp", "9" * 5_000]
    for _ in range(5_000):
        try:
            mapping = parse_port_mapping("".join(rng.choices(parts, k=rng.randrange(7))))
        except ValueError:
            continue
        assert 0 < mapping.port < 65_536
        assert 0 <= mapping.fixed_port < 65_536


def test_tenant_needs_permission_and_cannot_choose_host_ports():
    def job(*values, **fields):
        return replace(fleet(list(values), vm=True).processes[0], is_tenant=True, **fields)

    default = fleet([]).node
    node = replace(default, tenant_ports_max=2)
    check_tenant_capacity(node, job(80), [job("0:80")], {})
    for *arguments, text in (
        (default, job(80), [], "does not let grant holders publish"),
        (node, job("80:80"), [], "cannot choose host port 80"),
        (node, job(80), [job(80, 81)], "3 ports, but are limited to 2"),
        (node, job("0:80", count=9, parallel=3), [], "3 ports"),
    ):
        with pytest.raises(ConfigError, match=text):
            check_tenant_capacity(*arguments, {})


def test_jobs_do_not_get_ports_that_receive_credentials(monkeypatch):
    with pytest.raises(ConfigError, match="reserved for the node's API"):
        host_ports.listen_on(PORT, 80)
    node = fleet([]).node
    with socket.create_server(("127.0.0.1", 0)) as former_api:
        ephemeral = former_api.getsockname()[1]
    with host_ports.listen_on_free_port(node, ephemeral) as first:
        port = first.getsockname()[1]
        assert port in host_ports.CHOSEN_PORTS
    monkeypatch.setenv("OPENAI_BASE_URL", f"http://localhost:{port}/v1")
    with host_ports.listen_on_free_port(node, port) as second:
        assert second.getsockname()[1] != port
