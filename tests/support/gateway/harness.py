"""Runs the real gateway in a thread, so that its dependencies are imported only once."""

from __future__ import annotations

import os
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

import anthropic
import httpx2
import openai

from maxwell.gateway.engine import handle
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.supervision.gateway_process import GatewayProcess
from maxwell.gateway.shared.doorbell import Doorbell
from maxwell.gateway.worker.serving.server import run
from maxwell.records.model_bill import ModelBill
from maxwell.util.fdio import wait_readable
from support.program import HANG_S, await_true
from support.virtual_crowd import Agent

KILOJOULE = 1_000_000_000
NO_AUTHORITIES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""For clients of plain HTTP. Loading the system's certificates takes longer than most tests."""


class _Thread:
    """Runs the gateway in a thread in place of a subprocess."""

    pid = os.getpid()

    def __init__(self, descriptors: list[int]) -> None:
        control, listener = (socket.socket(fileno=os.dup(number)) for number in descriptors[:2])
        arguments = control, listener, Doorbell(*descriptors[2:])
        self._thread = threading.Thread(target=run, args=arguments)
        self._thread.start()

    def kill(self) -> None:
        pass

    def wait(self) -> int:
        self._thread.join()
        return 0


class ThreadProcess(GatewayProcess):
    def _spawn(self, descriptors: list[int]) -> Any:
        return _Thread(descriptors)


class SoleGateway(handle.Gateway):
    """The only job of a gateway process, which ends with it."""

    process_type = GatewayProcess

    def __init__(self, purse: Purse, **options: Any) -> None:
        super().__init__(self.process_type(), purse, **options)

    def close(self) -> list[ModelBill]:
        with closing(self.process):
            return super().close(may_wait=True)


class ThreadGateway(SoleGateway):
    process_type = ThreadProcess


class GatewayHarness:
    """Starts a gateway, polls it in a background thread and creates API clients for it."""

    def __init__(self, gateway: handle.Gateway, environ: dict[str, str], rates: Any = None) -> None:
        self.gateway, self.rates = gateway, rates
        self.variables = gateway.start(environ)
        if rates is not None:
            gateway.schedule(rates, Agent([]))
        self._clients: list[Any] = []
        self._ended = threading.Event()
        self._loop = threading.Thread(target=self._poll)
        self._loop.start()

    def _poll(self) -> None:
        while not self._ended.is_set():
            if wait_readable(self.gateway.process, timeout_s=0.02) or self.gateway.is_waiting:
                self.gateway.process.poll()
            if self.rates is not None:
                self.rates.run(time.monotonic_ns())

    def openai(self, **options: Any) -> openai.OpenAI:
        address, key = self.variables["OPENAI_BASE_URL"], self.variables["OPENAI_API_KEY"]
        options["http_client"] = openai.DefaultHttpxClient(verify=NO_AUTHORITIES)
        return self._track_client(openai.OpenAI(base_url=address, api_key=key, **options))

    def anthropic(self, **options: Any) -> anthropic.Anthropic:
        address, key = self.variables["ANTHROPIC_BASE_URL"], self.variables["ANTHROPIC_API_KEY"]
        options["http_client"] = anthropic.DefaultHttpxClient(verify=NO_AUTHORITIES)
        return self._track_client(anthropic.Anthropic(base_url=address, api_key=key, **options))

    def google(self, **options: Any) -> Any:
        from google import genai  # It takes a second to import.

        options["base_url"] = self.variables["GOOGLE_GEMINI_BASE_URL"]
        key = self.gateway.key
        return self._track_client(genai.Client(api_key=key, vertexai=False, http_options=options))

    def http(self) -> httpx2.Client:
        address = f"http://127.0.0.1:{self.gateway.port}"
        headers = {"Authorization": f"Bearer {self.gateway.key}"}
        return self._track_client(
            httpx2.Client(base_url=address, headers=headers, timeout=HANG_S, verify=NO_AUTHORITIES)
        )

    def _track_client(self, client: Any) -> Any:
        self._clients.append(client)
        return client

    def close(self) -> list[ModelBill]:
        """Stops the gateway and returns the bill. Idempotent."""
        if not self._ended.is_set():
            self._ended.set()
            self._loop.join()
            self._bill = self.gateway.close()
            for client in self._clients:
                client.close()
        return self._bill


StartRun = Callable[..., Any]


def wait_until(condition: Callable[[], object]) -> None:
    """Polls until the condition holds; raises `AssertionError` on timeout."""
    await_true("the condition holds", condition)
