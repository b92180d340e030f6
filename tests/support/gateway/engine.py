"""Plays the engine for several jobs that share a gateway."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection

import httpx2

from maxwell.gateway.engine import handle
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.util.fdio import wait_readable
from support.gateway.constant_calls import MINI, user_messages
from support.program import HANG_S, await_true

CHAT = "/openai/v1/chat/completions"
BODY = {"model": MINI, "messages": user_messages("?"), "max_tokens": 1_000}
HELD = BODY | {"messages": user_messages("hold")}


class Engine:
    """Polls a gateway process in the test's thread, while clients run in another."""

    def __init__(self, process, provider, stack):
        self.process, self.provider, self.stack = process, provider, stack

    def job(self, environ=None, **options):
        purse = Purse(None, 500_000)
        job = self.stack.enter_context(closing(handle.Gateway(self.process, purse, **options)))
        job.purse = purse
        job.start(self.provider.environ | (environ or {}))
        return job

    def until(self, condition):
        def poll():
            wait_readable(self.process, timeout_s=0.005)
            self.process.poll()
            return condition()

        await_true("the condition holds", poll)

    def run(self, function):
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(function)
            self.until(future.done)
        self.process.poll()
        return future.result()

    def post(self, key, path=CHAT, body=BODY, *, through=None):
        transport = httpx2.HTTPTransport(uds=through and str(through.socket_path), verify=False)
        url, headers = f"http://127.0.0.1:{self.process.port}{path}", {"x-api-key": key}
        with httpx2.Client(transport=transport, headers=headers, timeout=HANG_S) as client:
            return self.run(lambda: client.post(url, json=body))

    def connect(self):
        connection = HTTPConnection("127.0.0.1", self.process.port, timeout=HANG_S)
        connection.connect()
        return self.stack.enter_context(closing(connection))

    def call(self, job, connection):
        """Makes a call on a connection that stays open, and returns its status."""
        connection.request("POST", CHAT, json.dumps(BODY), {"x-api-key": job.key})
        response = self.run(connection.getresponse)
        response.read()
        return response.status

    def hold(self, job):
        """Starts a call that the provider does not answer until it is released."""
        count, connection = len(self.provider.seen), self.connect()
        connection.request("POST", CHAT, json.dumps(HELD), {"x-api-key": job.key})
        self.until(lambda: len(self.provider.seen) > count)
        return connection


@contextmanager
def running(process, provider):
    with closing(process), ExitStack() as stack:
        yield Engine(process, provider, stack)


def costs(job):
    return [(bill.calls, bill.cost_microusd) for bill in job.bill()]
