"""The holder of a grant's model key, whose calls reach the engine as the API process sends them."""

import asyncio

from maxwell.engine.drivers.model_calls.key_driver import KeyDriver
from maxwell.errors import MaxwellError
from maxwell.node.rpc.messages import KeyTerms, UseKey
from maxwell.records.api.auth_token import TOKEN_FILE, ReloadingToken
from maxwell.records.energy_cost_pair import NOTHING
from support.simulation.jobs import PROVIDER_KEY


def in_api(node, use):
    """Runs a coroutine function in a node's API process, with the cluster's key service."""

    async def run():
        api = node.api.node_api
        api.model_keys(ReloadingToken("", node.state / TOKEN_FILE), port=None)
        return await use(api.cluster_keys)

    node.daemon.engine.drivers[KeyDriver.name].providers = PROVIDER_KEY
    return node.api.process.spawn(run())


class Key:
    """Calls through one node. `invoice` is what the provider has billed for that."""

    def __init__(self, node, token):
        self.node, self.token = node, token
        self.payer = None
        """The home and account whose bill `audit` checks."""
        self._terms = KeyTerms(token, None, "ignore")
        self.invoice, self.refusals, self.unanswered = NOTHING, 0, 0
        self.granted, self.premium_credits, self.margin_microusd = [], 0, 0
        self.requested_uj = 0
        """The most that the node may charge, which a crash does for unsent calls too."""
        self.serving_nodes = {node}
        node.world.keys.append(self)

    def __str__(self):
        return f"a key on {self.node.name}"

    def send(self, call):
        self.unanswered += 1
        self.requested_uj += call.bound.energy_uj
        self.node.engine_process.call_later(0, self._send, call)

    def _send(self, call):
        daemon = self.node.daemon
        daemon.engine.drivers[KeyDriver.name].providers = PROVIDER_KEY
        access = daemon.services.keys.use(UseKey(self._terms, is_call=True))
        self.node.gateway.call_with_key(access.key, self, call)

    async def spend(self, call, width, duration_s):
        """Keeps `width` calls going, until one is refused or the time is over."""
        until_s = self.node.loop.time() + duration_s
        engine = self.node.engine_process
        while engine.is_alive and not self.refusals and self.node.loop.time() < until_s:
            for _ in range(width - self.unanswered):
                self.send(call)
            await asyncio.sleep(0.05)

    def on_call(self, node, call):
        self.invoice += call.price
        node.note(f"{self} calls a model")
        for limit in node.world.limits:
            limit.on_call(node, self, call)

    def on_reply(self, _call, *, is_refused):
        self.unanswered -= 1
        self.refusals += is_refused


class RoutedKey(Key):
    """Calls at the gateway that its node's API process chooses. The tunnel is not simulated."""

    def __init__(self, node, grant, token, api_key):
        super().__init__(node, token)
        self.payer, self._api_key = (grant.home, grant.account), api_key
        self._grant = grant

    def _send(self, call):
        if self.node.is_up and self.node.api.app:
            in_api(self.node, lambda keys: self._route(keys, call))
        else:
            self.on_reply(call, is_refused=True)

    async def _route(self, keys, call):
        try:
            route = await keys.route(self._api_key, keys.open(self._api_key))
        except MaxwellError as error:
            self.node.note(f"{self} gets {error.code}: {error}")
            may_retry = error.code.startswith("MX2")
            if not (may_retry or (error.code == "MX1620" and self._grant.is_revoked)):
                self.node.world.fail("key works", f"{self} was refused for good: {error}")
            self.on_reply(call, is_refused=True)
            return
        for node in self.node.world.nodes.values():
            if node.is_up and node.gateway.has_key(route.gateway_key):
                self.serving_nodes.add(node)
                send = node.gateway.call_with_key
                node.engine_process.call_later(0, send, route.gateway_key, self, call)
                return
        self.on_reply(call, is_refused=True)
