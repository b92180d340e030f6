"""The simulated and the real server behind one interface, for the tests of the simulated NATS."""

import asyncio
import random
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from nats.js.errors import APIError

# isort: split
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from support.program import HANG_S
from support.simulation.nats.server import NatsServer
from support.simulation.virtual_loop import VirtualLoop

_POLL_INTERVAL_S = 0.01


async def until(predicate):
    """Waits for a condition. `Backend.run` bounds the wait."""
    while not predicate():  # noqa: ASYNC110 - the clients have no events
        await asyncio.sleep(_POLL_INTERVAL_S)


async def settle(client):
    """Returns once the server has read everything that the client has sent."""
    await client.flush()
    await client.flush()  # nats-py sends the first PING ahead of buffered commands.


class Backend:
    """Runs one scenario against an empty server."""

    loop_factory = None
    limit_s = HANG_S

    def __init__(self, server):
        self.server = server
        self._clients = []

    def run(self, scenario):
        errors = []
        with asyncio.Runner(loop_factory=self.loop_factory) as runner:
            runner.get_loop().set_exception_handler(lambda _, context: errors.append(context))
            result = runner.run(self._run(scenario))
        assert not errors
        return result

    async def connect(self, name="a", **options):
        client = await self._connect(name, **options)
        self._clients.append(client)
        return client

    async def stop(self):
        """Kills the server, and waits until its clients notice."""
        self._stop()
        await until(lambda: not any(client.is_connected for client in self._clients))

    async def start(self, snapshot=None):
        """Starts the server, optionally from a snapshot, and waits for its clients."""
        self._start(snapshot)
        await until(lambda: all(client.is_connected for client in self._clients))
        for client in self._clients:
            await settle(client)

    async def _run(self, scenario):
        try:
            async with asyncio.timeout(self.limit_s):
                return await scenario
        finally:
            for client in self._clients:
                await client.close()


class Simulated(Backend):
    loop_factory = VirtualLoop
    limit_s = 3600

    def __init__(self, seed=0, **options):
        super().__init__(NatsServer(random.Random(seed), **options))

    def run(self, scenario):
        result = super().run(scenario)
        assert not self.server.callback_errors
        return result

    def snapshot(self):
        return self.server.snapshot()

    async def fill(self):
        self.server.is_full = True

    async def _connect(self, name, **options):
        return await self.server.connect("nats://simulated", name, **options)

    def _stop(self):
        self.server.stop()

    def _start(self, snapshot):
        if snapshot is None:
            self.server.start()
        else:
            self.server.rollback(snapshot)


class Real(Backend):
    """A real server, which any number of scenarios can use in turn."""

    def __init__(self, directory):
        super().__init__(LocalServer(directory / "nats", store="max_file_store: 2MB"))
        self._directory, self._store = directory, directory / "nats" / "jetstream"
        self._is_running = False

    def snapshot(self):
        """Copies the store. Each acknowledged message has been synced to it."""
        copy = Path(tempfile.mkdtemp(dir=self._directory))
        return shutil.copytree(self._store, copy / "jetstream")

    async def fill(self):
        js = (await self.connect("filler")).jetstream()
        await js.add_stream(name="filler", subjects=["filler"])
        with suppress(APIError):
            while True:
                await js.publish("filler", bytes(900_000))

    async def _run(self, scenario):
        if not self._is_running:
            self._start(None)
        self._clients = []
        client = await self._connect("cleaner")
        # After its last stream, the server removes this directory while it may create the next.
        (streams := self._store / "$G" / "streams").mkdir(parents=True, exist_ok=True)
        (streams / ".keep").touch()
        for stream in await client.jetstream().streams_info():
            await client.jetstream().delete_stream(stream.config.name)
        await client.close()
        return await super()._run(scenario)

    async def _connect(self, name, **options):
        return await connect(self.server.url, name, **options)

    def _stop(self):
        self.server.kill()
        self._is_running = False

    def _start(self, snapshot):
        if snapshot is not None:
            shutil.rmtree(self._store)
            shutil.copytree(snapshot, self._store)
        self.server.start()
        self._is_running = True
