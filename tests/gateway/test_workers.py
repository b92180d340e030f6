"""Jobs are spread over gateway workers as load requires, and waiting requests take turns."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
from types import SimpleNamespace

import pytest

from maxwell.gateway.engine.supervision import worker_handle, worker_scaling
from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
from maxwell.gateway.engine.supervision.worker_scaling import WorkerLoad, WorkerScaling
from maxwell.gateway.shared.billing_ipc import Load
from maxwell.gateway.worker.serving import server
from maxwell.gateway.worker.serving.turns import Share, Turns
from support.gateway.constant_calls import CHAT_MICROUSD
from support.gateway.engine import BODY, CHAT, costs, running
from support.gateway.harness import ThreadProcess


class Reports:
    """Replaces the load that workers report, and the time."""

    def __init__(self, monkeypatch):
        self.now, self.injected = 0.0, {}
        read = worker_handle.WorkerHandle.read

        def replaced(worker):
            if worker in self.injected:  # Real messages must stay for the engine to read.
                return self.injected.pop(worker)
            messages = read(worker)
            if messages is None:
                return None
            real = [(n, m) for n, m in messages if not isinstance(m, Load)]
            if len(real) < len(messages) and worker.load.reported_at is None:
                real.append((0, Load(0)))
            return real

        monkeypatch.setattr(worker_handle.WorkerHandle, "read", replaced)

    def monotonic_s(self):
        return self.now

    def monotonic_ns(self):
        return round(self.now * 1e9)

    def send(self, engine, percent, count=1):
        pool = engine.process.workers
        engine.process.poll()
        self.injected[pool.serving[0]] = [(0, Load(percent, 5, 300))] * count
        assert pool.read(pool.serving[0]) == []

    def split(self, engine):
        """Saturates the only worker, and returns a new job, which gets a second one."""
        engine.process.workers.scaling.workers_max = 2
        self.send(engine, 100, 3)
        return engine.job()


@pytest.fixture
def reports(monkeypatch):
    return Reports(monkeypatch)


def started(engine, count):
    jobs = [engine.job() for _ in range(count)]
    connections = [engine.connect() for _ in jobs]
    for job, connection in zip(jobs, connections, strict=True):
        assert engine.call(job, connection) == 200
    return jobs, connections


@pytest.mark.no_fork_server
def test_two_workers_carry_separate_jobs_and_a_crash_ends_only_its_calls(provider, reports):
    with running(GatewayProcess(reports), provider) as engine:
        pool = engine.process.workers
        (staying,), connections = started(engine, 1)
        assert pool.load().workers == 1
        added = reports.split(engine)
        assert pool._homes[added.number] is pool.serving[1]
        assert pool._homes[staying.number].pid == pool.serving[0].pid
        assert (pool.load().workers, pool.load().is_saturated) == (2, True)
        # Each connection serves either job, whichever worker has accepted it.
        for connection in (*connections, engine.connect()):
            assert [engine.call(job, connection) for job in (added, staying)] == [200, 200]
        lost, waiting = engine.hold(added), engine.hold(staying)
        reserved = added.purse.reserved.cost_microusd
        engine.until(lambda: pool.serving[1].load.reported_at is not None)
        os.kill(pool._homes[added.number].pid, signal.SIGKILL)
        engine.until(lambda: not added.in_flight)
        with pytest.raises(ConnectionError):
            lost.getresponse()
        provider.released.set()
        assert engine.run(waiting.getresponse).status == 200
        assert engine.post(added.key, through=added).status_code == 200
        assert costs(added) == [(4, 3 * CHAT_MICROUSD + reserved)]
        assert costs(staying) == [(4, 4 * CHAT_MICROUSD)]
        assert pool.load().workers == 2


def test_batch_is_spread_at_once_and_an_empty_worker_retires(provider, reports, monkeypatch):
    monkeypatch.setattr(server, "_RETIRE_S", 0.01)
    monkeypatch.setattr(worker_scaling, "JOBS_PER_WORKER", 2)
    with running(ThreadProcess(reports), provider) as engine:
        pool = engine.process.workers
        pool.scaling.workers_max = 2
        jobs, (connection, *_) = started(engine, 6)
        assert [worker.load.job_count for worker in pool.serving] == [3, 3]
        large = BODY | {"messages": [{"role": "user", "content": "x" * 700_000}], "max_tokens": 1}
        for job in jobs[1:3]:
            assert engine.post(job.key, body=large).status_code == 200
        for job in [job for job in jobs if pool._homes[job.number] is pool.serving[1]]:
            assert len(pool.serving) == 2
            job.close()
            for _ in range(2):
                reports.now += 60
                reports.send(engine, 1)
        engine.until(lambda: pool.load().workers == 1)
        assert engine.call(jobs[0], connection) == 200


def test_every_worker_forgets_a_job_that_has_ended(provider, reports):
    with running(ThreadProcess(reports), provider) as engine:
        jobs, _ = started(engine, 2)
        jobs.append(reports.split(engine))
        late = engine.job()
        for job in jobs:
            job.close()
            assert {engine.post(job.key).status_code for _ in range(4)} == {401}
        assert {engine.post(late.key).status_code for _ in range(4)} == {200}


def test_worker_that_starts_while_a_job_ends_does_not_wait_for_that_job(provider, reports):
    with running(ThreadProcess(reports), provider) as engine:
        pool = engine.process.workers
        (ending, *_), _ = started(engine, 3)
        ending.stop()
        reports.split(engine)
        ending.close()
        pool.scaling.workers_max = 1
        pool.serving[0].control._socket.shutdown(socket.SHUT_RDWR)
        engine.until(lambda: pool.load().workers == 1)
        assert engine.post(ending.key).status_code == 401


def test_unread_body_closes_the_connection(provider, reports):
    with running(ThreadProcess(reports), provider) as engine:
        (job, _), (connection, _) = started(engine, 2)
        headers = {"x-api-key": job.key, "content-encoding": "br", "content-length": "2"}
        connection.request("POST", CHAT, None, headers)
        with engine.run(connection.getresponse) as response:
            assert (response.status, response.will_close) == (400, True)


def test_pipelined_requests_are_answered_in_order(provider):
    with running(ThreadProcess(), provider) as engine:
        job, body = engine.job(), json.dumps(BODY)
        head = f"POST {CHAT} HTTP/1.1\r\nhost: a\r\nx-api-key: {job.key}\r\n"
        request = f"{head}content-length: {len(body)}\r\n\r\n{body}"
        last = request.replace("host: a", "host: a\r\nconnection: close")
        client = engine.connect().sock
        client.sendall((request + last).encode())
        with client.makefile("rb") as stream:
            assert engine.run(stream.read).count(b"HTTP/1.1 200") == 2


def test_stream_to_an_http_1_0_client_ends_with_the_connection(provider):
    with running(ThreadProcess(), provider) as engine:
        job, body = engine.job(), json.dumps(BODY | {"stream": True})
        head = f"POST {CHAT} HTTP/1.0\r\nconnection: keep-alive\r\nx-api-key: {job.key}\r\n"
        client = engine.connect().sock
        client.sendall(f"{head}content-length: {len(body)}\r\n\r\n{body}".encode())
        with client.makefile("rb") as stream:
            assert engine.run(stream.read).endswith(b"data: [DONE]\n\n")


def worker(percent, job_count):
    load = WorkerLoad(job_count)
    for _ in range(3):
        load.record(Load(percent), 0)
    return SimpleNamespace(load=load)


@pytest.mark.parametrize(
    ("loads", "expected"),
    [
        ([(69, 255)], 0),
        ([(70, 1)], "new"),
        ([(100, 9), (0, 256)], "new"),
        ([(100, 1), (50, 9)], 1),
        ([(100, 9), (90, 8), (80, 9)], 1),
    ],
)
def test_new_job_avoids_full_workers(loads, expected):
    scaling, workers = WorkerScaling(3), [worker(*load) for load in loads]
    chosen = "new" if scaling.needs_worker(workers, 0) else workers.index(scaling.place(workers, 0))
    assert chosen == expected


def test_no_worker_is_added_for_an_old_report_or_soon_after_a_failed_start():
    scaling = WorkerScaling(3)
    assert not scaling.needs_worker([worker(100, 9)], 4)
    scaling.on_failure(0)
    assert [scaling.needs_worker([worker(0, 256)], now) for now in (9, 10)] == [False, True]


def test_quiet_job_and_small_request_overtake_a_backlog():
    async def main():
        turns, order = Turns(), []

        async def request(name, share, size_bytes):
            await turns.wait(share, size_bytes)
            order.append(name)

        flooding = Share()
        tasks = [asyncio.create_task(request("flood", flooding, 0)) for _ in range(200)]
        tasks += [asyncio.create_task(request("large", Share(), 400_000)) for _ in range(30)]
        while "large" not in order:  # noqa: ASYNC110
            await asyncio.sleep(0)
        tasks[100].cancel()
        before = len(order)
        await request("small", Share(), 0)
        await asyncio.wait(tasks)
        return order, before

    order, before = asyncio.run(main())
    assert order.index("small") <= before + 2
    assert "large" not in order[50:]
    assert len(order) == 230
