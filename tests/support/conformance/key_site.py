"""A cluster at whose nodes a key is served."""

import secrets
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import cycle

import httpx
import openai

import maxwell
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.records.api.models import NewGrant
from support.cluster.old_release import PREVIOUS
from support.conformance.deployment import AMPLE_SUPPLY, Daemon
from support.program import HANG_S, assert_no_traceback, await_true
from support.provider import ANSWER, serving


class Site:
    """Three nodes, of which `a` is the home of the grants."""

    def __init__(self, nodes, provider, http, nats):
        self.nats = nats
        self.nodes, self.provider, self._http = nodes, provider, http
        self.urls = {n: self.env(self.grant(via=n), n).variables["OPENAI_BASE_URL"] for n in nodes}

    def client(self, name, **options):
        return maxwell.connect_sync(self.nodes[name].state, **options)

    def grant(self, spend_max="5 USD", via="a", **terms):
        with self.client(via) as node:
            return node.make_grant(NewGrant(spend_max=spend_max, **terms)).token

    def env(self, token, issuer, **options):
        with self.client(issuer) as node:
            return node.grant_env(token, **options)

    def key(self, token, issuer="a", **options):
        return self.env(token, issuer, **options).variables["OPENAI_API_KEY"]

    def ask(self, name, key, text="", history=None, **more):
        """Returns the reply, or the status of a refusal. The SDK does not retry."""
        prompt = f"{secrets.token_hex(4)} {text or '[[output_tokens=1000]]'}"
        history = [] if history is None else history
        messages = [*history, {"role": "user", "content": prompt}]
        sdk = openai.OpenAI(
            base_url=self.urls[name], api_key=key, http_client=self._http, max_retries=0
        )
        try:
            reply = sdk.chat.completions.create(
                model="gpt-4o", messages=messages, max_tokens=1_000, timeout=HANG_S, **more
            )
        except openai.APIStatusError as error:
            return error.status_code
        if more.get("stream"):
            return "".join(one.delta.content or "" for part in reply for one in part.choices)
        answer = reply.choices[0].message.content
        history[:] = [*messages, {"role": "assistant", "content": answer}]
        return answer

    def answers(self, key, names="abc", **more):
        return {self.ask(name, key, **more) for name in names}

    def spend(self, key, names="abc", **more):
        """Calls until the grant, or the conversation that `more` selects, is out of funds."""
        for name, _ in zip(cycle(names), range(50)):
            if isinstance(status := self.ask(name, key, **more), int):
                break
        assert status == (400 if more else 402)

    @property
    def invoice(self):
        return self.provider.invoice.total_microusd

    def assert_billed_as_invoiced(self):
        def is_billed():
            with self.client("c") as node:
                billed = sum(grant.spent_microusd for grant in node.grants())
            return abs(billed - self.invoice) <= len(self.provider.invoice.lines)

        await_true("the grants agree with the invoice", is_billed)

    @contextmanager
    def held_call(self, name, key, copies=1):
        """Keeps a call in flight, and then expects its reply."""
        count = len(self.provider.invoice.lines) + copies
        self.provider.release.clear()
        with ThreadPoolExecutor(copies) as pool:
            ask = partial(self.ask, name, key, "[[hold=1]]", stream=True)
            calls = [pool.submit(ask) for _ in range(copies)]
            try:
                await_true("it is sent", lambda: len(self.provider.invoice.lines) >= count)
                yield
            finally:
                self.provider.release.set()
            assert {call.result() for call in calls} == {ANSWER}

    def bring_back(self, name):
        self.nodes[name].restart(signal.SIGTERM)
        self.await_member(name)

    def await_member(self, name):
        transport = httpx.HTTPTransport(uds=str(self.nodes[name].state / "node.sock"))
        with httpx.Client(transport=transport, base_url="http://node", timeout=HANG_S) as http:
            await_true("it has joined", lambda: http.get("/v1/membership").json()["has_lease"])


@contextmanager
def running_site(root, old=""):
    """`old` names the nodes that run release 0.4.0."""
    (key_file := root / "env.key").write_text(secrets.token_hex(32))
    with ExitStack() as stack:
        provider = stack.enter_context(serving())
        environ = provider.environ("openai") | {"MAXWELL_NATS_ENV_KEY": str(key_file)}
        nats = stack.enter_context(LocalServer(root / "nats"))
        options = (*AMPLE_SUPPLY, "--join", nats.url)
        nodes = {}
        for name in "abc":
            own = environ | {"MAXWELL_DATA_DIR": str(root / f"{name}-data")}
            own |= PREVIOUS.environ if name in old else {}
            nodes[name] = Daemon(root / name, *options, "--name", name, environ=own)
            nodes[name].start()
            stack.callback(nodes[name].stop)
        for node in nodes.values():
            node.await_ready()
        nodes["a"].await_members(*nodes)
        http = httpx.Client(trust_env=False, limits=httpx.Limits(max_connections=None))
        yield Site(nodes, provider, stack.enter_context(http), nats)
    for node in nodes.values():
        assert_no_traceback(node.log.read_text())
