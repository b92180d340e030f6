"""Dispatches one job's requests, and holds all of the gateway's state for that job.

A route is billed (it has an `api`), free, or uncounted: its cost is unknown, so only some jobs may
use it. Transformers are registered models that the gateway runs itself. A holder is a caller that
pays with a grant, and so has no access to the rest of the node's account at the provider.
"""

from __future__ import annotations

import asyncio
import hmac
import time
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.gateway.shared.aws_settings import CREDENTIALS_PATH
from maxwell.gateway.shared.blocked_endpoints import blocked_message
from maxwell.gateway.shared.environment import job_prefix
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import BEDROCK, NAME_LENGTH_MAX, OPENAI, provider_spec
from maxwell.gateway.worker.calls.budget_client import BudgetClient
from maxwell.gateway.worker.calls.flex_policy import FlexShortages, patience_s
from maxwell.gateway.worker.calls.free_calls import forward_free
from maxwell.gateway.worker.calls.hosted_features import admit_features, remedy
from maxwell.gateway.worker.calls.kept_searches import keep_searches
from maxwell.gateway.worker.calls.long_answers import add_earlier_output
from maxwell.gateway.worker.calls.paid_call_lifecycle import PaidCall
from maxwell.gateway.worker.calls.stalled_streams import StalledStreams
from maxwell.gateway.worker.calls.sub_budgets import PATH, SubBudgets
from maxwell.gateway.worker.calls.uncounted_requests import DETACHED, UncountedRequests
from maxwell.gateway.worker.loops.conversations import Conversations
from maxwell.gateway.worker.loops.steps import latest_step
from maxwell.gateway.worker.model_servers.metered_call import ModelServerCall
from maxwell.gateway.worker.parsing.large_requests import parse_body, requested_model, with_history
from maxwell.gateway.worker.parsing.settings_cache import SettingsCache
from maxwell.gateway.worker.pricing.list_watcher import WATCHER
from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
from maxwell.gateway.worker.protocols.bedrock import Invoke, inspect_headers
from maxwell.gateway.worker.providers.aws_signing import placeholder_credentials
from maxwell.gateway.worker.providers.azure_deployments import identify_deployment
from maxwell.gateway.worker.providers.upstream import Upstream
from maxwell.gateway.worker.serving.client_response import ClientResponse, json_response
from maxwell.gateway.worker.serving.client_timeouts import is_langchain
from maxwell.gateway.worker.serving.connections import ConnectionGroup
from maxwell.gateway.worker.serving.http_helpers import (
    conversation_name,
    read_request,
    refusal_response,
    traceparent,
)
from maxwell.gateway.worker.serving.job_limits import JobLimits
from maxwell.gateway.worker.serving.routes import SERVED, Route, find_route
from maxwell.records.model_bill import REGISTERED_PROVIDER, CallRecord
from maxwell.util.printable_text import masked

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.shared.billing_ipc import Account, Setup
    from maxwell.gateway.shared.price_list.contents import PriceList
    from maxwell.gateway.worker.http_client.pool import UpstreamPool
    from maxwell.gateway.worker.model_servers.transformers.service import TransformerService
    from maxwell.gateway.worker.objects.access import ObjectAccess
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.pricing.web_search import WebSearch
    from maxwell.gateway.worker.replay.replayer import Replayer
    from maxwell.gateway.worker.serving.connections import DescriptorPool
    from maxwell.gateway.worker.serving.control_channel import ControlChannel
    from maxwell.gateway.worker.serving.job_limits import BufferPool
    from maxwell.gateway.worker.serving.request_parser import Request
    from maxwell.gateway.worker.serving.turns import Turns
    from maxwell.gateway.worker.transcripts.recorder import Recorder

_REASON_LENGTH_MAX: Final = 500


class Shared(NamedTuple):
    """The resources that the jobs of a gateway worker share.

    Attributes:
        new_pool: returns a pool of connections to providers for one job.
        tls_pool: saves a handshake for each job that has the owner's privileges anyway.
    """

    new_pool: Callable[[], UpstreamPool]
    tls_pool: UpstreamPool
    buffers: BufferPool
    descriptors: DescriptorPool
    turns: Turns
    find_proxy: Callable[[str], str | None]
    flex_shortages: FlexShortages


class JobServer:
    """Handles the model API requests of one job's clients.

    `handle` admits a request, and `_dispatch` answers the gateway's own endpoints and free ones.
    `_call` checks the rest against the job's limits, and then replays a reply or runs a `PaidCall`.

    The parts that need more than `setup` are built during the job's first request, so a setting
    that they cannot use fails only that job's requests.
    """

    def __init__(self, number: int, setup: Setup, channel: ControlChannel, shared: Shared) -> None:
        self._conversations = Conversations()
        self._conversations.restore(setup)
        self._setup = replace(setup, conversations=[])
        self._budget_client = budget_client = BudgetClient(channel, number)
        self._sub_budgets = SubBudgets(self._setup, budget_client)
        self._uncounted = UncountedRequests(self._setup, budget_client)
        self._streams = StalledStreams(budget_client.send)
        self._limits = JobLimits(shared.buffers, shared.turns)
        self._pool = shared.new_pool()
        # A hostile request could leave a connection in a state that exposes the next one.
        self._is_trusted = not (setup.is_confined or setup.is_key_or_tenant)
        self._tls_pool = shared.tls_pool if self._is_trusted else self._pool
        self._flex_shortages = shared.flex_shortages
        self._find_proxy = shared.find_proxy
        self._settings = SettingsCache()
        self._upstreams: dict[str, Upstream] = {}
        self._transformers: TransformerService | None = None
        self._tasks: set[asyncio.Task[object]] = set()
        self.owner_keys = setup.owner_keys
        self.key_prefix = job_prefix(setup.key)
        self.connections = ConnectionGroup(shared.descriptors)
        self._channel, self._number = channel, number
        self._recorder: Recorder | None = None
        self.restart_transcript(is_on=setup.has_transcript)

    def restart_transcript(self, *, is_on: bool) -> None:
        if self._recorder is not None:
            self._recorder.restart(is_on=is_on)
        elif is_on:
            from maxwell.gateway.worker.transcripts.recorder import Recorder

            self._recorder = Recorder(self._channel, self._number, self._setup)

    def accepts(self, key: str) -> bool:
        """Returns whether a key is the job's, or that of one of its sub-budgets."""
        return self._sub_budgets.find(key) is not None

    def translate_owner_key(self, request: Request, route: Route, key: str) -> str:
        """Returns a sandbox's own key for a request that has its job's, and otherwise `key`."""
        is_owners = key in self.owner_keys if key else self._has_retained_key(request, route)
        return self._setup.key if is_owners else key

    def _has_retained_key(self, request: Request, route: Route) -> bool:
        """Returns whether a request has the provider's real key, if that is the one a job gets."""
        if (provider := self._setup.providers.get(route.provider)) is None:
            return False
        spec = provider_spec(route.provider)
        real = provider.headers.get(spec.key_header, "").encode()
        given = request.headers.get(spec.key_header, "").encode(errors="replace")
        # Clients of a `url_in_code` provider hard-code its URL, so a job may keep the real key.
        return spec.url_in_code and bool(real) and hmac.compare_digest(real, given)

    async def handle(self, request: Request, route: Route, key: str) -> ClientResponse:
        """Serves a request and converts rejections to provider-style error responses."""
        task = request.writer.task
        assert task is not None
        # The first lookup came before the job was known, and so found only a confined job's routes.
        if not (self._setup.is_confined or route.api or route.is_free):
            route = find_route(request.method, request.path, is_confined=False)._replace(key=key)
        self._tasks.add(task)
        try:
            # A call outlives its connection if the client disconnects.
            if len(self._tasks) > (limit := self.connections.limit):
                raise Refusal("busy", f"too many calls are in progress (maximum {limit:,})")
            await self._limits.admit(request.content_length)
            return await self._dispatch(request, route, key)
        except Refusal as refusal:
            if upstream := self._upstreams.get(route.provider):
                refusal.message = upstream.redactor.text(refusal.message)
            return refusal_response(request, refusal, route.protocol)
        finally:
            self._tasks.remove(task)

    def end(self, *, reads_replies: bool) -> None:
        """Disconnects the clients and cancels their requests; see `Close`."""
        senders = self._budget_client.end()
        for task in self._tasks - senders if reads_replies else self._tasks:
            task.cancel()
        self.connections.close()

    async def close(self) -> None:
        """Waits for the requests to settle after `end`, and frees the job's resources."""
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.connections.close()
        if self._transformers is not None:
            self._transformers.close()
        self._pool.close()
        self.restart_transcript(is_on=False)
        self._budget_client.close()

    @cached_property
    def _tariff(self) -> Tariff:
        return Tariff(self._setup.own, self._setup.tariff_file)

    @cached_property
    def _replayer(self) -> Replayer | None:
        if not self._setup.replay.recordings:
            return None
        from maxwell.gateway.worker.replay.replayer import Replayer

        return Replayer(self._setup, self._budget_client)

    def _use_prices(self, price_list: PriceList) -> None:
        """Switches new calls to another price list. Those in progress keep their `Upstream`."""
        self._tariff = tariff = Tariff(self._setup.own, self._setup.tariff_file, price_list)
        self._upstreams = {name: one.with_tariff(tariff) for name, one in self._upstreams.items()}

    def _open_transformers(self) -> TransformerService:
        from maxwell.gateway.worker.model_servers.transformers.service import TransformerService

        setup = self._setup
        openai = self._upstream(OPENAI) if OPENAI in setup.providers else None
        return TransformerService(
            setup, self._budget_client, self._pool, self._tariff, openai, self._conversations
        )

    async def _dispatch(self, request: Request, route: Route, key: str) -> ClientResponse:
        account = self._sub_budgets.find(key)
        if account is None:
            raise invalid_key()  # The sub-budget was released while the request waited.
        if message := blocked_message(route.path):
            refusal = Refusal("request", message)
            await self._record_rejection(request, route, await read_request(request), refusal)
            raise refusal
        if self._setup.transformers and self._transformers is None:
            self._transformers = self._open_transformers()
        if request.path == PATH and request.method == "POST":
            return json_response(await self._sub_budgets.split(key, await read_request(request)))
        if request.path == PATH and request.method == "DELETE":
            self._sub_budgets.join(key)
            return ClientResponse(status=204)
        if (route.provider, route.path) == (BEDROCK, CREDENTIALS_PATH):
            return json_response(placeholder_credentials(key))
        if self._transformers is not None:
            response = await self._transformers.describe(request, route)
            if response is not None:
                return response
        if request.method == "GET" and _is_websocket(request, route):
            raise Refusal("upgrade", "Maxwell's gateway does not serve WebSockets; use HTTP")
        if route.is_free:
            upstream = self._upstream(route.provider)
            data = await read_request(request)
            objects = await self._check_objects(request, route, data)
            response = await forward_free(
                request, route._replace(key=key), upstream, data, is_direct=self._is_trusted
            )
            if objects is not None and response.status < 300:
                await objects.record_free(response.body)
            return response
        data = b""
        recording = request.recording = self._recorder and self._recorder.begin(route)
        try:
            data = await read_request(request)
            if recording is not None:
                recording.request = data
            response = await self._call(request, route, data, account)
            if recording is not None:
                await recording.on_answer(response.status, response.body)
            return response
        except Refusal as refusal:
            if recording is not None:
                await recording.on_refusal(refusal)
            # Budget denials and provider failures are already recorded.
            if not (refusal.is_recorded or refusal.kind == "purse" or refusal.may_retry):
                await self._record_rejection(request, route, data, refusal)
            raise

    async def _call(
        self, request: Request, route: Route, data: bytes, account: Account
    ) -> ClientResponse:
        # Three cases leave early, in this order: an unbilled endpoint, a registered model, and a
        # `detached` request (one whose work goes on at the provider) that cannot be billed.
        name = "" if self._transformers is None else route.model or await requested_model(data)
        if route.api is None and self._registered_model(route, name) is None:
            return await self._pass_through(request, route, data, account)
        if self._transformers is not None:
            response = await self._transformers.call(request, route, name, data, account.purse)
            if response is not None:
                return response
        assert route.api is not None, "BUG: a registered model's request was not handled"
        if (price_list := await WATCHER.current()) is not self._tariff.price_list:
            self._use_prices(price_list)
        upstream = self._upstream(route.provider)
        upstream.check_client(request)
        objects = await self._check_objects(request, route, data)
        parsed = await parse_body(
            route.api, data, route.model, request.headers.get("Content-Type", ""), self._settings
        )
        parsed.is_from_langchain = parsed.is_stream and is_langchain(request.headers, data)
        if upstream.name == BEDROCK:
            inspect_headers(parsed, request.headers, is_invoke=isinstance(route.api, Invoke))
        if parsed.detached:
            # Only a stream lasts until the usage is known, and an agent's names no model.
            is_billed = parsed.detached == "background" and parsed.is_stream
            self._uncounted.check(route, account, DETACHED[parsed.detached], is_billed=is_billed)
            if not is_billed:
                return await self._uncounted.forward(
                    request, route, upstream, data, account.purse, parsed.detached
                )
        require_bound = None
        if self._setup.is_soft:  # The call is admitted again if a hard limit applies after all.
            require_bound = partial(self._require_bound, parsed, parsed.search, upstream, account)
        admit_features(parsed, upstream.name, account, self._setup)
        _, needs_price = account.requires  # Its limits may need an energy estimate, or a price.
        needs_rates = any(account.requires) or any(self._setup.requires)
        if upstream.has_deployments and needs_rates and not parsed.is_media:
            error = await identify_deployment(  # The price check needs Azure's actual model.
                request, route, parsed.model, upstream, self._budget_client, account.purse
            )
            if error is not None:
                return error
        if needs_price:
            self._check_prices(parsed, upstream, account)
        await add_earlier_output(route.api, parsed, upstream)  # Gemini may answer in several parts.
        if upstream.may_have_slots(parsed.model):  # The provider may be a llama.cpp server.
            await upstream.probe_slots(request)
        call_type = PaidCall if upstream.core_power_mw is None else ModelServerCall
        operation = route.api.operation
        step = await with_history(
            parsed, lambda whole: latest_step(operation, whole.body, whole.history)
        )
        # A stored conversation must not grow between a call's reservation and its response.
        async with upstream.lock(parsed.conversation) if parsed.conversation else nullcontext():
            call = call_type(
                request,
                route,
                parsed,
                upstream,
                self._budget_client,
                is_limited=needs_rates,
                require_bound=require_bound,
                objects=objects,
            )
            watch = self._streams.watch(call, parsed.model) if parsed.is_stream else nullcontext()
            with (
                watch,
                self._conversations.follow(step, conversation_name(request)) as conversation,
            ):
                if self._replayer is not None and not parsed.form:
                    reused = await self._replayer.answer(
                        request,
                        route,
                        data,
                        parsed,
                        upstream,
                        call.record(account.purse),
                        account.purse,
                        conversation,
                    )
                    if reused is not None:
                        return reused
                if conversation is not None and parsed.search and parsed.search.is_in_prompt:
                    await keep_searches(parsed, conversation)
                return await call.run(account.purse, conversation)

    def _check_prices(self, parsed: ModelRequest, upstream: Upstream, account: Account) -> None:
        """Refuses a call whose model, or under a hard limit whose tier, has no known price."""
        setup, is_holder = self._setup, self._setup.is_key_or_tenant
        for model in parsed.models:
            terms, provider = upstream.terms(model), upstream.name
            self._tariff.check_price(terms, model, provider, upstream.address, is_holder=is_holder)
            if parsed.context and not setup.is_soft:
                self._tariff.check_tier(terms, model, parsed.context, remedy(account, setup))

    async def _check_objects(
        self, request: Request, route: Route, data: bytes
    ) -> ObjectAccess | None:
        """Checks the stored objects that a holder's request names. Returns None for other jobs."""
        if self._setup.object_owner is None:
            return None
        from maxwell.gateway.worker.objects.access import ObjectAccess

        objects = ObjectAccess(self._setup.object_owner, request, route)
        await objects.check(data)
        return objects

    async def _pass_through(
        self, request: Request, route: Route, data: bytes, account: Account
    ) -> ClientResponse:
        endpoint = f"{request.method} {route.path[:200]}"
        # Only an `is_other` path, which no server would read as a billed one, may be forwarded.
        # A confined job has no such paths, and `check` gives it a refusal that says what to do.
        if route.is_other or (route.provider and self._setup.is_confined):
            self._uncounted.check(route, account, endpoint)
        if not route.is_other:
            raise Refusal("unknown", f"{endpoint} is not served by Maxwell's gateway: {SERVED}")
        upstream = self._upstream(route.provider)
        upstream.check_client(request)
        return await self._uncounted.forward(request, route, upstream, data, account.purse)

    def _require_bound(
        self, parsed: ModelRequest, search: WebSearch | None, upstream: Upstream, account: Account
    ) -> None:
        """Admits a soft job's request again, for a hard limit. `search` is as it was parsed."""
        setup = replace(self._setup, is_soft=False)
        if parsed.search is not None and search is not None:
            parsed.search = parsed.search._replace(is_adjustable=search.is_adjustable)
        admit_features(parsed, upstream.name, account, setup)
        advice = remedy(account, setup)
        for model in parsed.models if parsed.context else ():
            self._tariff.check_tier(upstream.terms(model), model, parsed.context, advice)

    def _upstream(self, name: str) -> Upstream:
        if (provider := self._setup.providers.get(name)) is None:
            spec = provider_spec(name)
            variable = spec.keys[0] if spec.address else next(iter(spec.addresses))
            raise Refusal(
                "key", f"Maxwell was started without {variable}: set it before `maxwell run`"
            )
        if name not in self._upstreams:
            # A plain connection is cheap, and an idle one can occupy a local server's only thread.
            pool = self._tls_pool if provider.address.startswith("https:") else self._pool
            proxy = self._find_proxy(provider.address)
            setup = self._setup
            upstream = Upstream(name, provider, pool, self._tariff, setup.read_timeout_s, proxy)
            self._upstreams[name] = upstream
            upstream.adds_markers = "cache" in setup.discounts
            upstream.wait_max_s = setup.wait_max_s
            upstream.may_soften = setup.may_soften
            upstream.is_offline = setup.replay.is_offline
            upstream.stops_billing = name in setup.cancelling
            upstream.buys_flex = "flex" in setup.discounts
            upstream.flex_patience_s = patience_s(setup.urgency_millis)
            upstream.flex_shortages = self._flex_shortages
        return self._upstreams[name]

    def _registered_model(self, route: Route, name: str) -> str | None:
        return None if self._transformers is None else self._transformers.served_name(route, name)

    async def _record_rejection(
        self, request: Request, route: Route, data: bytes, refusal: Refusal
    ) -> None:
        """Records on the bill a request that was rejected before funds were reserved."""
        name = ""
        with suppress(Refusal):
            name = route.model or await requested_model(data)
        provider, model = route.provider or "unknown", name or route.path
        if (registered := self._registered_model(route, name)) is not None:
            provider, model = REGISTERED_PROVIDER, registered
        await self._budget_client.refused(
            CallRecord(
                provider=provider,
                model=masked(model[:NAME_LENGTH_MAX]),
                refused=True,
                started_unix_ns=time.time_ns(),
                traceparent=traceparent(request),
                reason=masked(refusal.message[:_REASON_LENGTH_MAX]),
            )
        )


def _is_websocket(request: Request, route: Route) -> bool:
    # A node's relay removes the `Upgrade` header, but only a handshake uses GET at these paths.
    is_upgrade = "websocket" in request.headers.get("Upgrade", "").lower()
    return is_upgrade or route.path.endswith(("/responses", "/realtime"))


def invalid_key() -> Refusal:
    return Refusal(
        "key",
        "invalid API key for this run's Maxwell gateway; use the key from the "
        "program's environment, such as OPENAI_API_KEY, instead of a saved login or a key in its "
        "code or in an overriding .env file",
    )
