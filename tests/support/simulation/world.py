"""One run of the simulation: its nodes, its NATS server, its clients and its trace."""

import asyncio
import gc
import hashlib
import inspect
import io
import random
import re
import traceback
import zlib
from collections import Counter
from contextlib import contextmanager

from maxwell.client import requests
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS
from maxwell.errors import MaxwellError
from maxwell.records.api.models import NewAccount, NewGrant
from support.simulation.audit import Audit
from support.simulation.client import NoReplyError
from support.simulation.environment import CORE_POWER_MW, isolated
from support.simulation.jobs import Grant, Job
from support.simulation.machine.processes import CURRENT, ProcessLoop
from support.simulation.nats.server import NatsServer
from support.simulation.node import Node
from support.simulation.tasks import BATCH_VARIABLE, Judge

MIDDAY_S = 1_600_084_800
"""Noon UTC on a day in the past, so that no real file is ever old enough to expire."""
J = 10**6
"""Credits, or microjoules, in a joule."""
DURATION_S_MAX = 100_000
UNCERTAIN_CODES = ("MX2000", "MX2007", "MX2030", "MX2031", "MX2034", "MX2035")
"""The errors after which a request may still take effect."""


class ViolationError(AssertionError):
    """An invariant does not hold. `kind` names it."""

    def __init__(self, kind, text):
        super().__init__(f"{kind}: {text}")
        self.kind = kind


class World:
    """Runs a scenario: an async function that takes this object. `Audit` watches throughout.

    Args:
        seed: decides every random choice.
        on_note: called with each line of the trace.

    Attributes:
        rng: draws the timing of machines and of the network.
        plan: draws a seed's jobs and faults, which therefore survive most changes to Maxwell.
        trace: what happened, and when.
        store_listeners: called with the subject and data of each message that NATS stores.
    """

    core_power_mw = CORE_POWER_MW

    def __init__(self, seed=0, *, on_note=None):
        self.seed, self.rng = seed, random.Random(seed)
        self.plan = random.Random(f"plan {seed}")
        self.loop = ProcessLoop()
        self.unix_s = MIDDAY_S
        self.nodes, self.jobs, self.grants = {}, {}, []
        self.trace, self.counts = [], Counter()
        self.store_listeners = []
        self.env_key_file = ""
        self.has_fixed_limits = False
        """Whether `audit` knows every dollar limit, and so can judge refusals."""
        self.dollar_accounts = set()
        self.serves_keys = False
        """Whether each API process accepts model keys from its start."""
        self.keys, self.limits = [], []
        self.audit = Audit(self)
        self.root = self.nats = self._main = self._violation = None
        self._on_note = on_note
        self._is_over = False
        self._awaited = []

    def run(self, scenario):
        """Returns the scenario's result, or raises its error or the first `ViolationError`."""
        with self.opened():
            return self.complete(self._run(scenario))

    @contextmanager
    def opened(self):
        """Lets synchronous code use the world, in which time passes only during `complete`."""
        self.loop.set_exception_handler(self._on_loop_error)
        with isolated(self.seed, self.loop, self._on_log) as self.root:
            try:
                (self.root / "work").mkdir()
                yield
            finally:
                self._is_over = True
                self._tear_down()

    def complete(self, coroutine):
        """Returns a coroutine's result, or raises its error or the first `ViolationError`."""
        self._main = self.loop.create_task(coroutine)
        try:
            result = self.loop.run_until_complete(self._main)
        except asyncio.CancelledError:
            raise self._violation from None
        if self._violation is not None:  # `asyncio.wait_for` can swallow the cancellation.
            raise self._violation
        return result

    async def start_nats(self):
        self.nats = NatsServer(self.rng, on_store=self._on_store)

    async def _run(self, scenario):
        await self.start_nats()
        async with asyncio.timeout(DURATION_S_MAX):
            result = await scenario(self)
        for name, error in self.nats.callback_errors:
            self.fail_with(f"a subscription of node {name} failed", error)
        await asyncio.sleep(0)
        return result

    def _tear_down(self):
        """Frees everything. A process that was killed has left tasks and open files."""
        for node in self.nodes.values():
            node.crash()
        self.loop.unwind()
        self.loop.close()
        for file in gc.get_objects(0):  # All that this run has allocated.
            if type(file) is io.FileIO and str(file.name).startswith(str(self.root)):
                file.close()

    # The trace.

    def note(self, text):
        if not self._is_over:
            text = re.sub(r"SHA-256 \w+", "SHA-256", text)  # Archives contain real file times.
            # A grant's ID comes from its signature, whose native entropy is not seeded.
            text = re.sub(r"((?<=key-)[0-9a-f]{10})?@[0-9a-f]{16}\b", "@grant", text)
            line = f"{self.loop.time():11.6f} {text.replace(str(self.root), '')}"
            self.trace.append(line)
            if self._on_note is not None:
                self._on_note(line)
            for pattern, found in self._awaited:
                if not found.done() and (match := re.search(pattern, text)):
                    found.set_result(match)

    async def next_note(self, pattern, timeout_s):
        """Returns the next match in the trace, at the instant of that event, or else None."""
        self._awaited.append(awaited := (pattern, self.loop.create_future()))
        try:
            return await asyncio.wait_for(awaited[1], timeout_s)
        except TimeoutError:
            return None
        finally:
            self._awaited.remove(awaited)

    @property
    def digest(self):
        return hashlib.sha256("\n".join(self.trace).encode()).hexdigest()

    def fail(self, kind, text):
        """Reports a violation. It ends the scenario, and never unwinds the code under test."""
        if self._is_over or self._violation is not None:
            return
        self.note(f"VIOLATION {kind}: {text}")
        self._violation = ViolationError(kind, text)
        self._main.cancel()

    def fail_with(self, text, error):
        self.fail("exception", f"{text}:\n{''.join(traceback.format_exception(error))}")

    def _on_loop_error(self, _loop, context):
        if (error := context.get("exception")) is not None:
            self.fail_with(context["message"], error)

    def _on_log(self, text):
        process = CURRENT.get()
        self.note(f"{process.name if process else 'log'}: {text}")
        if "Traceback" in text or "BUG:" in text:
            self.fail("exception", text)

    def _on_store(self, _stream, subject, sequence, data, _headers, sender):
        summary = self.audit.on_store(subject, data, sender)
        self.note(f"nats: {sender} stores {subject} at {sequence}{summary}")
        for listener in list(self.store_listeners):
            listener(subject, data)

    # Steps of scenarios.

    def add_node(self, name, **settings):
        node = self.nodes[name] = Node(self, name, **settings)
        return node

    def replicas(self):
        """Returns the text of the ledgers that NATS stores."""
        chunks = self.nats.last(STREAM, f"{SUBJECTS}ledger.>").values()
        return b"".join(zlib.decompress(chunk) for chunk in chunks if chunk)

    @property
    def survivors(self):
        return [node for node in self.nodes.values() if not node.is_destroyed]

    @property
    def is_calm(self):
        """Whether no fault has been injected so far."""
        return not (self.counts or any(node.has_had_faults for node in self.nodes.values()))

    async def cluster(self, *names, **settings):
        """Starts nodes with the same settings, and returns them once all have joined."""
        nodes = [self.add_node(name, **settings) for name in names]
        await asyncio.gather(*(node.start() for node in nodes))
        for node in nodes:
            if node.is_member:
                await self.until(node.client.has_lease)
        await asyncio.sleep(1)
        return nodes

    async def until(self, condition, *, timeout_s=600, interval_s=0.05):
        """Polls a plain or async function until it returns a true value, and returns that."""
        async with asyncio.timeout(timeout_s):
            while True:
                value = condition()
                if value := await value if inspect.isawaitable(value) else value:
                    return value
                await asyncio.sleep(interval_s)

    def job_of(self, key, environ):
        if key == "-c":  # Only a judge runs in a shell.
            return Judge(self.job_of(environ.get(BATCH_VARIABLE, "eval"), environ), environ)
        job = self.jobs[key]
        return job.member_with(environ) if job.is_batch else job

    def all_jobs(self):
        """Yields every job that is not a batch, the started jobs of batches, and their judges."""
        for job in self.jobs.values():
            for one in job.members.values() if job.is_batch else (job,):
                yield one
                yield from one.judges

    async def open_account(self, node, name, funds_uj, **terms):
        await node.client.ask(
            requests.open_account(NewAccount(name=name, funds=f"{funds_uj} uJ", **terms))
        )
        self.audit.on_account(node, name, funds_uj)

    async def make_grant(self, node, energy, **terms):
        made = await node.client.ask(requests.make_grant(NewGrant(energy=energy, **terms)))
        self.grants.append(grant := Grant(node, made))
        return grant

    async def revoke(self, node, grant):
        grant.is_revoked = True
        return await node.client.ask(requests.revoke_grant(grant.id))

    def define(self, home, name, script, *, kind="module", grant=None, **options):
        """Returns a job that has not been submitted yet; see `Job`."""
        job = self.jobs[name] = Job(name, script, home, kind, options, grant)
        return job

    async def send(self, job, via=None):
        """Submits a job, or repeats its submission. Raises what the client would."""
        request = requests.submit(job.submission(self.root / "work"))
        is_first, job.is_sent = not job.is_sent, True
        try:
            await (via or job.home).client.ask(request, grant=job.token)
        except MaxwellError as error:
            if is_first and error.code not in UNCERTAIN_CODES:
                job.answer = "rejected"
            raise
        job.answer = "accepted"
        return job

    async def submit(self, home, name, script, *, via=None, **options):
        return await self.send(self.define(home, name, script, **options), via)

    async def status(self, job, via=None):
        status = await (via or job.home).client.ask(requests.process(job.name), grant=job.token)
        self.audit.on_status(job, status)
        return status

    async def wait(self, job, via=None):
        """Returns a job's final status, as `maxwell wait` does."""
        request = requests.wait(job.name)
        status = await (via or job.home).client.ask(request, grant=job.token, timeout_s=3_600)
        self.audit.on_status(job, status, has_waited=True)
        return status

    async def kill(self, job, via=None):
        job.is_killed = True
        status = await (via or job.home).client.ask(requests.kill(job.name), grant=job.token)
        job.is_kill_confirmed = True
        return status

    async def pause(self, job, via=None):
        job.is_pause_sent, resumes = True, job.resumes
        status = await (via or job.home).client.ask(requests.pause(job.name), grant=job.token)
        # A resume that overlaps with it, or that failed and may yet arrive, can be the later one.
        job.is_pause_confirmed = job.resumes == resumes and not job.open_resumes
        return status

    async def resume(self, job, via=None):
        job.is_pause_confirmed = False
        job.open_resumes += 1
        status = await (via or job.home).client.ask(requests.resume(job.name), grant=job.token)
        job.open_resumes -= 1
        job.resumes += 1
        return status

    async def undo_pause(self, job, via):
        """Resumes a job, or a batch of which that starts only tasks that have not run.

        `resume` also repeats a batch's unscored tasks, even after a kill, but only a `TaskBatch`
        can tell such a repeat from a fault. A paused batch ends by itself.
        """
        if job.is_batch:
            status = await self.status(job, via)
            if job.is_killed or status.outcome is None or status.batch.failed:
                return
        await self.resume(job, via)

    async def running(self, job, count=1):
        """Waits until a job's `count`th attempt is on a cell, and returns it."""
        await self.until(lambda: len(job.attempts) >= count and job.attempts[count - 1].slot)
        return job.attempts[count - 1]


async def attempted(request):
    """Awaits a request that a fault may break. Returns its result, or None if it fails."""
    try:
        return await request
    except MaxwellError, NoReplyError:
        return None
