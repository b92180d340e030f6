"""Jobs that share a gateway process cannot use, stall or end each other's calls."""

from __future__ import annotations

import fcntl
import gc
import json
import os
import signal
import socket
import subprocess
from contextlib import closing

import msgspec
import pytest

from maxwell.errors import ConfigError
from maxwell.gateway.engine import handle
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.supervision import gateway_process
from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
from maxwell.gateway.worker.calls.text_shortcut import TextShortcut
from maxwell.gateway.worker.http_client.connection import ProviderConnection
from maxwell.gateway.worker.parsing import large_requests
from maxwell.gateway.worker.serving import connections, job_limits
from maxwell.gateway.worker.serving.client_response import ClientResponse
from maxwell.gateway.worker.serving.job_server import JobServer
from maxwell.gateway.worker.serving.request_parser import Request
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.util.fdio import wait_readable
from support.certificates import server_tls_context
from support.gateway.constant_calls import CHAT_MICROUSD, MINI, SENTENCE, SONNET, user_messages
from support.gateway.engine import BODY, CHAT, HELD, costs, running
from support.gateway.harness import ThreadProcess
from support.program import HANG_S
from support.scripted.constant_usage import ANSWERS, EVENTS, ConstantUsage


@pytest.fixture
def engine(provider):
    with running(ThreadProcess(), provider) as started:
        yield started


def test_key_selects_provider_credentials_tariff_and_budget(engine, provider, tmp_path):
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(f'"{MINI}" = {{ input = "0 USD", output = "0 USD" }}')
    first = engine.job({"OPENAI_API_KEY": "first"})
    assert engine.post(first.key).status_code == 200
    with ConstantUsage() as other:
        own = {"OPENAI_API_KEY": "second", "MAXWELL_TARIFF": str(tariff)}
        second = engine.job(other.environ | own)
        assert second.port == first.port
        for job in (second, first):
            assert engine.post(job.key).status_code == 200
    assert [seen.headers["authorization"] for seen in provider.seen] == ["Bearer first"] * 2
    assert [seen.headers["authorization"] for seen in other.seen] == ["Bearer second"]
    assert (costs(first), costs(second)) == ([(2, 2 * CHAT_MICROUSD)], [(1, 0)])


def test_ordinary_settlement_wakes_only_an_engine_that_waits_for_it(engine):
    connection = engine.hold(job := engine.job())
    engine.process.poll()
    engine.process.set_patient(True)
    engine.provider.released.set()
    connection.getresponse().read()
    assert not wait_readable(engine.process, timeout_s=0)
    engine.process.set_patient(False)
    assert wait_readable(engine.process, timeout_s=0)
    engine.process.poll()
    assert costs(job) == [(1, CHAT_MICROUSD)]


def test_failed_call_wakes_a_patient_engine(engine):
    job, connection = engine.job(), engine.connect()
    engine.process.set_patient(True)
    body = BODY | {"messages": user_messages("status 400")}
    connection.request("POST", CHAT, json.dumps(body), {"x-api-key": job.key})
    while not job.bill():
        assert wait_readable(engine.process, timeout_s=HANG_S)
        engine.process.poll()


def test_stream_never_reaches_the_next_owner_of_its_clients_descriptor(engine, monkeypatch):
    relays, lost, (heir, heirs_client) = [], [], socket.socketpair()
    shortcut_open = TextShortcut.open

    def watched(shortcut, **options):
        if (relay := shortcut_open(shortcut, **options)) is not None:
            connection = shortcut._client.connection
            relays.append(descriptor := connection.socket.fileno())
            # The socket is closed right after `on_lost`. The duplicate then takes its number.
            take = lambda: lost.append(fcntl.fcntl(heir, fcntl.F_DUPFD_CLOEXEC, descriptor))  # noqa: E731
            connection.on_lost.append(lambda: connection.loop.call_soon(take))
        return relay

    monkeypatch.setattr(TextShortcut, "open", watched)
    job, connection = engine.job(), engine.connect()
    body = BODY | {"messages": user_messages("step"), "stream": True}
    connection.request("POST", CHAT, json.dumps(body), {"x-api-key": job.key})
    engine.provider.steps.release()
    engine.until(lambda: relays)
    connection.sock.shutdown(socket.SHUT_RDWR)
    engine.until(lambda: lost)
    engine.provider.steps.release(100)
    engine.until(lambda: not job.in_flight)
    for descriptor in (*lost, heir.detach()):
        os.close(descriptor)
    with heirs_client:
        assert (lost, heirs_client.recv(100)) == (relays[:1], b"")
    assert costs(job) == [(1, CHAT_MICROUSD)]


def test_socket_accepts_only_its_jobs_keys(engine):
    first, second = engine.job(), engine.job()
    part = engine.post(first.key, "/parts", {}).json()["OPENAI_API_KEY"]
    for key in (first.key, part):
        assert engine.post(key, through=second).status_code == 401
        assert engine.post(key, through=first).status_code == 200
    assert engine.post(first.key[:-1] + "x").status_code == 401
    assert (costs(first), costs(second)) == ([(2, 2 * CHAT_MICROUSD)], [])


def test_restored_key_does_not_take_over_another_job(engine):
    original = engine.job()
    copy = engine.job(key=original.key)
    assert engine.post(copy.key, through=copy).status_code == 200
    assert (costs(original), costs(copy)) == ([], [(1, CHAT_MICROUSD)])
    assert engine.post(original.key).status_code == 200
    copy.close()
    assert engine.post(original.key).status_code == 200
    assert costs(original) == [(2, 2 * CHAT_MICROUSD)]


def test_closing_a_job_ends_only_its_calls_and_frees_its_state(engine, provider):
    ending, staying = engine.job(), engine.job()
    _, waiting = engine.hold(ending), engine.hold(staying)
    assert (ending.in_flight, staying.in_flight) == (1, 1)
    (bill,) = ending.close()
    assert (bill.calls, bill.reserve_charged, ending.purse.reserved) == (1, 1, NOTHING)
    assert (ending.in_flight, staying.in_flight) == (0, 1)
    provider.released.set()
    assert engine.run(waiting.getresponse).status == 200
    assert costs(staying) == [(1, CHAT_MICROUSD)]
    assert engine.post(ending.key).status_code == 401
    gc.collect()
    held = {server.key_prefix for server in gc.get_objects() if type(server) is JobServer}
    assert [job.key.startswith(tuple(held)) for job in (ending, staying)] == [False, True]


def test_connection_limit_applies_to_one_job(engine, provider, monkeypatch):
    monkeypatch.setattr(connections, "JOB_CONNECTIONS_MAX", 2)
    flooding, other = engine.job(), engine.job()
    for _ in range(2):
        engine.hold(flooding)
    assert engine.post(flooding.key).status_code == 429
    assert engine.post(other.key).status_code == 200


def test_silent_and_malformed_connections_do_not_keep_jobs_out(engine, monkeypatch):
    monkeypatch.setattr(connections, "ANONYMOUS_CONNECTIONS_MAX", 4)
    job = engine.job()
    oldest, *_, malformed = (engine.connect().sock for _ in range(8))
    malformed.sendall(b"\x00\xff nonsense\r\n\r\n")
    assert b" 400 " in engine.run(lambda: malformed.recv(100))
    assert engine.post(job.key).status_code == 200
    assert oldest.recv(1) == b""


def test_buffer_limit_applies_to_one_job(engine, provider, monkeypatch):
    monkeypatch.setattr(job_limits, "REQUEST_BYTES_MAX", len(json.dumps(HELD)) + 10)
    full, other = engine.job(), engine.job()
    waiting = engine.hold(full)
    assert engine.post(full.key).status_code == 429
    assert engine.post(other.key).status_code == 200
    provider.released.set()
    assert engine.run(waiting.getresponse).status == 200
    assert engine.post(full.key).status_code == 200


def test_large_request_is_served_unless_it_has_too_many_values(engine, monkeypatch):
    monkeypatch.setattr(large_requests, "_REQUEST_COMPLEXITY_MAX", 1_000)
    job = engine.job()
    large = BODY | {"messages": user_messages("x" * 300_000)}
    assert engine.post(job.key, body=large).status_code == 200
    assert engine.post(job.key, body=large | {"padding": [[]] * 20_000}).status_code == 413


def test_jobs_together_cannot_exhaust_the_buffers(provider, monkeypatch):
    monkeypatch.setattr(job_limits, "POOL_BYTES", 1_000_000, raising=False)
    large = {"messages": user_messages("hold" + "x" * 300_000)}
    with running(ThreadProcess(), provider) as engine:
        first, second, small = engine.job(), engine.job(), engine.job()
        waiting = engine.connect()
        engine.run(
            lambda: waiting.request(
                "POST", CHAT, json.dumps(BODY | large), {"x-api-key": first.key}
            )
        )
        engine.until(lambda: provider.seen)
        body = BODY | {"messages": user_messages("x" * 300_000)}
        assert engine.post(second.key, body=body).status_code == 429
        assert engine.post(small.key).status_code == 200
        provider.released.set()
        assert engine.run(waiting.getresponse).status == 200
        assert engine.post(second.key, body=body).status_code == 200


@pytest.mark.slow
def test_large_bodies_are_never_decoded_in_the_gateway_process(provider, start, monkeypatch):
    padding, sizes, decode = {"padding": [[]] * 20_000}, [], msgspec.json.decode

    def recording_decode(data, **options):
        sizes.append(len(data))
        return decode(data, **options)

    monkeypatch.setattr(msgspec.json, "decode", recording_decode)
    for path, answer in list(ANSWERS.items()):
        monkeypatch.setitem(ANSWERS, path, lambda text, answer=answer: answer(text) | padding)
    for path, events in list(EVENTS.items()):
        padded = f'data: {json.dumps(padding)[:-1]}, "'
        monkeypatch.setitem(
            EVENTS,
            path,
            lambda *args, events=events, padded=padded: [
                event.replace('data: {"', padded) for event in events(*args)
            ],
        )
    chat = {"model": MINI, "messages": user_messages("?"), "extra_body": padding}
    message = chat | {"model": SONNET, "max_tokens": 600}
    with start(Purse(None, 5_000_000)) as run:
        client = run.openai()
        assert client.chat.completions.create(**chat).choices[0].message.content == SENTENCE
        chunks = list(client.chat.completions.create(**chat, stream=True))
        assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == SENTENCE
        assert run.anthropic().messages.create(**message).content[0].text == SENTENCE
        with run.anthropic().messages.stream(**message) as stream:
            assert stream.get_final_text() == SENTENCE
        refused = run.http().post(CHAT, json=BODY | padding | {"background": True})
        assert (refused.status_code, "background" in refused.text) == (400, True)
        bills = [(b.model, b.calls, b.refused, b.cost_microusd) for b in run.close()]
    assert bills == [(MINI, 2, 1, 2 * CHAT_MICROUSD), (SONNET, 2, 0, 2 * 9_420)]
    assert all(seen.json["padding"] == padding["padding"] for seen in provider.seen)
    assert provider.seen[1].json["stream_options"] == {"include_usage": True}
    assert max(sizes, default=0) < 20_000


def test_idle_job_holds_no_response_or_provider_connection(engine, monkeypatch):
    def held():
        gc.collect()
        kinds = ProviderConnection, ClientResponse, Request
        return {id(one) for one in gc.get_objects() if type(one) in kinds}

    monkeypatch.setattr("maxwell.gateway.worker.http_client.pool._KEEPALIVE_S", 0.001)
    before, job, connection = held(), engine.job(), engine.connect()
    assert engine.call(job, connection) == 200
    engine.until(lambda: held() <= before)
    assert engine.call(job, connection) == 200


def test_idle_connections_give_way_when_descriptors_run_out(provider, monkeypatch):
    popen, limited = subprocess.Popen, ["sh", "-c", 'ulimit -n 64 && exec "$@"', "sh"]
    monkeypatch.setattr(subprocess, "Popen", lambda argv, **rest: popen(limited + argv, **rest))
    with running(GatewayProcess(), provider) as engine:
        busy = engine.job(has_socket=False)
        waiting = engine.hold(busy)
        for _ in range(64):
            assert engine.call(engine.job(has_socket=False), engine.connect()) == 200
        late = engine.job()
        assert engine.post(late.key, through=late).status_code == 200
        provider.released.set()
        assert engine.run(waiting.getresponse).status == 200


def test_clients_that_wait_for_the_process_are_all_served(engine, monkeypatch):
    monkeypatch.setattr(connections, "ANONYMOUS_CONNECTIONS_MAX", 12)
    monkeypatch.setattr(connections, "_ACCEPTS_MAX", 1)
    jobs = [engine.job() for _ in range(100)]
    waiting = [engine.connect() for _ in range(24)]
    for job, connection in zip(reversed(jobs), waiting, strict=False):
        connection.request("POST", CHAT, json.dumps(BODY), {"x-api-key": job.key})
    assert [engine.run(connection.getresponse).status for connection in waiting] == [200] * 24


def test_job_cannot_choose_a_proxy(engine, provider):
    with ConstantUsage() as proxy:
        address = proxy.environ["ANTHROPIC_BASE_URL"]
        job = engine.job({"http_proxy": address, "all_proxy": address, "no_proxy": ""})
        assert engine.post(job.key).status_code == 200
    assert (len(provider.seen), proxy.seen) == (1, [])


def test_unusable_settings_fail_only_their_job(engine):
    job = engine.job()
    with pytest.raises(ConfigError, match="UTF-8"):
        engine.job({"OPENAI_BASE_URL": "http://127.0.0.1/\udcff"})
    broken = engine.job({"OPENAI_BASE_URL": "http://[unclosed/v1"})
    assert engine.post(broken.key).status_code == 500
    assert engine.post(job.key).status_code == 200


def test_spawning_is_retried_after_a_temporary_failure(engine, monkeypatch):
    def fail(_):
        raise BlockingIOError

    monkeypatch.setattr("maxwell.gateway.engine.supervision.gateway_process._RETRY_S", 0)
    job = engine.job()
    with monkeypatch.context() as patch:
        patch.setattr(engine.process, "_spawn", fail)
        engine.process.launch()
    assert job.failure is not None
    assert engine.post(job.key).status_code == 200
    assert job.failure is None


def test_jobs_survive_a_stopped_and_a_killed_process(provider, monkeypatch):
    with running(GatewayProcess(), provider) as engine:
        first, second, ending = engine.job(), engine.job(), engine.job()
        part = engine.post(first.key, "/parts", {"spend_max": "0.01 USD"}).json()["OPENAI_API_KEY"]
        for job in (first, second, ending):
            engine.hold(job)
        reserved = second.purse.reserved.cost_microusd
        pid = engine.process.pid
        os.kill(pid, signal.SIGSTOP)
        # These settings exceed the control socket's buffer.
        padding = {"OPENAI_CUSTOM_HEADERS": "X-Padding: " + "x" * 8_000}
        for _ in range(64):
            engine.job(padding).close()
        late = engine.job()
        with monkeypatch.context() as patch:
            patch.setattr(gateway_process, "wait_readable", lambda *_, **__: pytest.fail("waited"))
            ending.close()
        assert (costs(ending), second.in_flight) == ([(1, reserved)], 1)

        os.kill(pid, signal.SIGKILL)
        engine.until(lambda: not (first.in_flight or second.in_flight))
        assert costs(first) == costs(second) == [(1, reserved)]
        assert engine.post(part).status_code == 200
        assert engine.post(second.key, through=second).status_code == 200
        assert engine.post(late.key, through=late).status_code == 200
        assert engine.process.pid != pid
    for job in (first, second):
        assert costs(job) == [(2, reserved + CHAT_MICROUSD)]
        assert (job.purse.cost.spent, job.purse.reserved) == (reserved + CHAT_MICROUSD, NOTHING)


def test_only_unconfined_jobs_of_the_owner_share_tls_connections(tmp_path, monkeypatch):
    tls = server_tls_context(tmp_path, "localhost")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "own.pem"))
    with ConstantUsage() as provider, running(ThreadProcess(), provider) as engine:
        accepted, accept = [], provider.get_request

        def accept_tls():
            client, address = accept()
            accepted.append(address)
            return tls.wrap_socket(client, server_side=True), address

        provider.get_request = accept_tls
        environ = {"OPENAI_BASE_URL": f"https://localhost:{provider.server_address[1]}/v1"}

        def connections_after_call(key, *, has_socket=False, owner=None):
            job = handle.Gateway(engine.process, Purse(None, 500_000), has_socket=has_socket)
            with closing(job):
                job.object_owner = owner
                job.start(provider.environ | environ | {"OPENAI_API_KEY": key})
                assert engine.post(job.key).status_code == 200
                assert provider.seen[-1].headers["authorization"] == f"Bearer {key}"
                assert costs(job) == [(1, CHAT_MICROUSD)]
            return len(accepted)

        assert [connections_after_call(key) for key in ("first", "second")] == [1, 1]
        assert connections_after_call("first", has_socket=True) == 2
        assert connections_after_call("first", owner=(str(tmp_path / "owners"), "ada")) == 3
        assert connections_after_call("third") == 3
