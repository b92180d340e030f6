"""Metering of local model servers, against a server that uses real CPU time."""

import asyncio
import fcntl
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import httpx2
import openai
import pytest

from maxwell.config.model_servers import parse_model_servers
from maxwell.energy.gpu.monitor import GpuMonitor
from maxwell.energy.gpu.readings import POLL_NS, Reading
from maxwell.engine.drivers.process.state_machine import start_failure
from maxwell.errors import ConfigError
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared import server_processes as processes
from maxwell.gateway.shared.server_processes import find_server
from maxwell.gateway.shared.server_selection import with_model_servers
from maxwell.gateway.worker.model_servers import call_share
from maxwell.gateway.worker.model_servers.call_share import CallShare
from maxwell.gateway.worker.model_servers.server_gpus import ServerGpus
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import total
from maxwell.util.loopback_address import parse_loopback_address
from maxwell.views.explain_linux_process import energy_method
from maxwell.views.model_call_format import total_energy_line
from support.gateway.harness import KILOJOULE, GatewayHarness, ThreadGateway
from support.model_server import MODEL, model_server
from support.nvml import nvml
from support.program import await_true

pytestmark = pytest.mark.slow

__all__ = ["nvml"]

CORE_POWER_MW = 2_000
JOULE = 1_000_000
UNUSED_UID = 61_234


@pytest.fixture(autouse=True)
def share_directory(tmp_path, monkeypatch):
    directory = tmp_path / "shm"
    directory.mkdir()
    monkeypatch.setattr(call_share, "DIRECTORY", directory)
    return directory


@pytest.fixture
def server():
    with model_server() as started:
        yield started


class MeteringGateway(ThreadGateway):
    servers = ()

    def start(self, environ):
        return super().start(environ, self.servers, CORE_POWER_MW)


@contextmanager
def metering(server, purse=None, *, servers=None, tariff="/nonexistent"):
    purse = purse or Purse(KILOJOULE)
    gateway = MeteringGateway(purse)
    gateway.servers = [server.address] if servers is None else servers
    try:
        run = GatewayHarness(gateway, server.environ | {"MAXWELL_TARIFF": str(tariff)})
    except ConfigError:
        gateway.close()
        raise
    try:
        yield run
    finally:
        run.close()
    assert purse.reserved == NOTHING
    assert (purse.spent + purse.overrun).energy_uj == total(run.close()).energy_uj


def ask(run, prompt, model=MODEL, **fields):
    messages = [{"role": "user", "content": str(prompt)}]
    client = run.openai(max_retries=0)
    return client.chat.completions.create(model=model, messages=messages, **fields)


def energy_of(server):
    """The energy of the server's CPU time, within the resolution of the kernel's figure."""
    return pytest.approx(server.cpu_ns() * CORE_POWER_MW // 1_000_000, abs=40 * CORE_POWER_MW)


def locate(server):
    return find_server(parse_loopback_address(server.address))


def test_concurrent_gateways_divide_the_cpu_time(server, share_directory):
    with metering(server) as first, metering(server) as second, ThreadPoolExecutor() as pool:
        list(pool.map(ask, (first, second, second), (0.2, 0.1, 0.1)))
    assert total([*first.close(), *second.close()]).energy_uj == energy_of(server)
    assert not list(share_directory.iterdir())


@pytest.mark.parametrize("has_children_files", [True, False])
def test_child_processes_are_metered(monkeypatch, has_children_files):
    if not has_children_files:
        monkeypatch.setattr(processes, "_HAS_CHILDREN_FILES", False)
    with model_server(in_subprocess=True) as server:
        with metering(server) as run:
            ask(run, 0.2)
        assert total(run.close()).energy_uj == energy_of(server)


def test_cpu_time_between_calls_is_not_billed(server):
    with metering(server) as run:
        ask(run, 0)
        body = {"model": MODEL, "messages": [{"content": "0.2"}]}
        httpx2.post(f"http://{server.address}/", json=body, timeout=None, trust_env=False)
        ask(run, 0)
    assert total(run.close()).energy_uj < 100 * CORE_POWER_MW


def test_stream_is_cut_off_with_an_error_event(server):
    with metering(server, Purse(JOULE // 2)) as run:
        with pytest.raises(openai.APIError, match="needs more server time"):
            list(ask(run, 30, stream=True))
        with pytest.raises(openai.APIStatusError) as refused:
            ask(run, 30)
    assert refused.value.status_code == 402
    assert total(run.close()).truncated >= 1
    assert server.cpu_ns() < 15_000_000_000


def test_sub_budget_cuts_off_its_own_call(server):
    with metering(server) as run:
        key = run.http().post("/parts", json={"budget": "0.3 J"}).json()["OPENAI_API_KEY"]
        with pytest.raises(openai.APIStatusError, match="larger sub-budget"):
            ask(run, 30, extra_headers={"Authorization": f"Bearer {key}"})
        ask(run, 0)


def test_client_disconnect_ends_the_call(server):
    with metering(server) as run:
        with ask(run, 30, stream=True) as stream:
            next(stream)
        await_true("the call is settled", run.gateway.bill)
    (bill,) = run.close()
    assert (bill.failed, bill.reserve_charged) == (1, 0)
    assert server.cpu_ns() < 15_000_000_000


def test_metering_follows_a_restarted_server(server):
    with metering(server) as run:
        with pytest.raises(openai.InternalServerError, match="interrupted"):
            ask(run, "exit")
        server.process.wait()
        with pytest.raises(openai.InternalServerError, match="nothing listens"):
            ask(run, 0)
        with model_server(port=server.port) as restarted:
            ask(run, 0.2)
            expected = energy_of(restarted)
    (bill,) = run.close()
    assert (bill.calls, bill.failed, bill.reserve_charged) == (3, 2, 0)
    assert bill.energy_uj == expected


def test_tariff_and_published_price_take_precedence(server, tmp_path):
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(
        'listed = { output_energy = "1 J" }\npriced = { input = "1 USD", output = "1 USD" }'
    )
    with metering(server, tariff=tariff) as run:
        for model in ("listed", "gpt-4o-mini", "priced"):
            ask(run, 0, model, max_tokens=2)
    listed, published, priced = run.close()
    assert listed.energy_uj == 2 * JOULE
    assert published.energy_source.startswith("ecologits")
    assert published.cost_source.startswith("genai-prices")
    assert priced.cost_microusd == 22
    assert [bill.energy_kind for bill in (listed, published)] == ["tariff", "published_estimate"]
    assert priced.energy_kind == "server_cpu"


def test_tariff_that_imitates_a_servers_description_is_not_metered(server, tmp_path):
    source = "server CPU time at 5 W per core, plus GPU energy above idle, within a factor of 3"
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(f'listed = {{ output_energy = "1 J", source = "{source}" }}')
    with metering(server, tariff=tariff) as run:
        ask(run, 0, "listed", max_tokens=2)
    (bill,) = run.close()
    assert source in bill.energy_source
    assert bill.energy_uj == 2 * JOULE
    basis = SimpleNamespace(method="CPU time")
    process = SimpleNamespace(models=[bill], metered_by="cgroup", gpu=None, energy_basis=basis)
    assert energy_method(process) == "CPU time; GPU not counted"
    assert "uncertainty unknown" in total_energy_line([bill], bill.energy_uj, None, "measured")
    assert bill.energy_kind == "tariff"


def test_unnamed_server_is_not_metered_and_the_option_is_suggested(server):
    with (
        metering(server, servers=[]) as run,
        pytest.raises(openai.APIStatusError, match="default estimate, which --model-server"),
    ):
        ask(run, 0)


def test_server_must_be_a_providers_base_url(server):
    with (
        model_server() as other,
        pytest.raises(ConfigError, match="no provider's base URL") as raised,
        metering(server, servers=[other.address]),
    ):
        pass
    assert raised.value.code == "MX1062"


@pytest.mark.parametrize(
    "address",
    ["", "8080", "localhost", "localhost:0", "example.org:80", "192.0.2.1:80", "ftp://localhost:1"],
)
def test_invalid_address_is_rejected(address):
    with pytest.raises(ConfigError, match="invalid model server address") as raised:
        parse_model_servers([address])
    assert raised.value.code == "MX1062"


def test_listener_is_found_by_ip_address_and_port(server):
    with model_server(host="127.0.0.2", port=server.port) as other:
        for host, expected in (("localhost", server), ("127.0.0.2", other)):
            (root,) = find_server(parse_loopback_address(f"http://{host}:{server.port}/v1")).roots
            assert root.pid == expected.process.pid


def test_server_that_started_maxwell_is_metered_without_its_children():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = parse_loopback_address(f"localhost:{listener.getsockname()[1]}")
        (root,) = find_server(address).roots
    assert (root.pid, root.includes_children) == (os.getpid(), False)


def test_server_killed_during_a_stream_bills_the_time_so_far(server):
    purse, first_uj = Purse(KILOJOULE), 100 * CORE_POWER_MW
    with metering(server, purse) as run:
        with ask(run, 30, stream=True) as stream:
            # The gateway has read the server's clock once it extends the first reservation.
            await_true("the reservation has grown", lambda: purse.energy.reserved > first_uj)
            server.process.kill()
            with suppress(openai.APIError, httpx2.HTTPError):
                list(stream)
        await_true("the call is settled", run.gateway.bill)
    (bill,) = run.close()
    assert bill.reserve_charged == 0
    assert 0 < bill.energy_uj < 15_000 * CORE_POWER_MW


def test_gpu_energy_is_billed_labelled_and_limited(server, nvml):
    unrelated, card = nvml.cards
    card.set(pids=[server.process.pid, 1])
    with metering(server, Purse(100 * KILOJOULE)) as run:
        ask(
            run, "!" + "; ".join(c.add_energy_command(millijoules=10**6) for c in (unrelated, card))
        )
        card.set(pids=[server.process.pid])
        with ask(run, 300, "endless", stream=True) as stream:
            card.set(lost=True)
            with pytest.raises(openai.APIError, match=f"{card.uuid} is lost"):
                list(stream)
        card.set(lost=False)

        def succeeds():
            with suppress(openai.InternalServerError):
                return ask(run, 0)

        await_true("the card is back", succeeds)
        with ask(run, 300, "endless", stream=True) as stream:
            card.add_energy(millijoules=2 * 10**8)
            with pytest.raises(openai.APIError, match="needs more"):
                list(stream)
    short, endless = run.close()
    assert KILOJOULE <= short.energy_uj < 1.1 * KILOJOULE
    assert "plus GPU energy above idle, card shared with other processes" in short.energy_source
    assert short.energy_kind == endless.energy_kind == "server_cpu_gpu"
    assert "gap in GPU readings: lost" in endless.energy_source
    assert endless.truncated == 1


def test_gateways_divide_gpu_energy_and_take_over_from_a_crashed_one(server, nvml, monkeypatch):
    def use(millijoules, *shares):
        card.add_energy(millijoules=millijoules)
        for gpus in gateways:
            asyncio.run(gpus.wait_for_final_reading())
        for share in shares:
            share.poll()
        return [share.gpu_uj for share in shares]

    monkeypatch.setattr(call_share, "_GPU_TAKEOVER_NS", 10**12)
    card, found = nvml.cards[0], locate(server)
    card.set(pids=[server.process.pid])
    with GpuMonitor() as monitor:
        monitor.watch(card.uuid)
        assert monitor.wait_for(lambda: monitor.reading(card.uuid).idle_mw is not None, 120)
        gateways = [ServerGpus(monitor, [card.uuid], found) for _ in range(2)]
        use(1_000)
        first, second = (CallShare(found, gpus) for gpus in gateways)
        assert use(10, first, second) == [5_000, 5_000]
        os.close(first._descriptor)
        # A sample that began before the last poll belongs to the crashed gateway's period.
        asyncio.run(gateways[1].wait_for_final_reading())
        assert use(3, second) == [8_000]
        second.close()


def test_takeover_bills_only_the_end_of_an_unpolled_period(server):
    readings = {"a": Reading(uuid="a", pids=(server.process.pid,))}
    gpus = ServerGpus(SimpleNamespace(inventory=None, reading=readings.get), ["a"], locate(server))
    assert gpus.total_uj() == 0
    # The server has also left the card by the next reading.
    readings["a"] = Reading(uuid="a", at_ns=600 * POLL_NS, above_idle_uj=600)
    assert (gpus.total_uj(), gpus.used_since_uj(598 * POLL_NS)) == (600, 3)


def test_cards_that_may_hide_the_server_are_labelled(server, nvml):
    nvml.cards[0].set(mig=True)
    nvml.cards[1].set(mps_pids=[1])
    with metering(server) as run:
        ask(run, 0)
    (bill,) = run.close()
    assert bill.energy_source.endswith("MIG card not counted, MPS card not counted")
    assert bill.energy_kind == "server_cpu"


def test_crashed_caller_takes_no_share(server):
    found = locate(server)
    crashed, survivor = CallShare(found), CallShare(found)
    os.close(crashed._descriptor)
    body = {"model": MODEL, "messages": [{"content": "0.2"}]}
    httpx2.post(f"http://{server.address}/", json=body, timeout=None, trust_env=False)
    assert survivor.close() >= 200_000_000


def test_suspended_lock_holder_fails_the_call(server, monkeypatch):
    monkeypatch.setattr(call_share, "_LOCK_TIMEOUT_S", 0.05)
    with call_share.share_path(locate(server)).open("w") as file, metering(server) as run:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(openai.InternalServerError, match="timed out"):
            ask(run, 0)


@pytest.mark.skipif(os.geteuid() != 0, reason="requires switching users")
def test_server_of_another_user_is_found_only_under_a_dedicated_account():
    code = f"""
import os, sys
from maxwell.energy import ProcessCpuClock
from maxwell.gateway.shared.server_processes import find_server
from maxwell.util.loopback_address import parse_loopback_address
import encodings.ascii
os.setuid({UNUSED_UID - 1})
server = find_server(parse_loopback_address(sys.argv[1]))
print(server.roots[0].pid, server.cpu_ns() > 0)
"""
    uid = UNUSED_UID + os.getpid() % 1_000
    with model_server(uid=uid) as server:
        argv = [sys.executable, "-c", code, server.address]
        found = subprocess.run(argv, capture_output=True, text=True, check=False)
        assert found.stdout == f"{server.process.pid} True\n", found.stderr
        with model_server(uid=uid):
            found = subprocess.run(argv, capture_output=True, text=True, check=False)
        assert f"cannot identify which process of user {uid}" in found.stderr


def test_start_failure_without_a_base_url_suggests_env_option():
    with pytest.raises(ConfigError) as raised:
        with_model_servers({}, ["localhost:8080"], 5_000)
    assert "--env OPENAI_BASE_URL" in (raised.value.hint or "")
    stored = start_failure(raised.value)
    assert "--env OPENAI_BASE_URL" in stored.reason
