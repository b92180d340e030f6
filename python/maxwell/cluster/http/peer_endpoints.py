"""Internal HTTP endpoints for peer nodes, which clients cannot reach."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from starlette.responses import Response
from starlette.routing import Route

from maxwell.cluster.core.state_schema import TopUp
from maxwell.cluster.jobs.bill_delivery import SETTLE_PATH
from maxwell.cluster.jobs.call_reports import CALLS_PATH
from maxwell.cluster.jobs.file_transfer import read_blocks
from maxwell.cluster.jobs.peer_files import FILES_PATH, IMAGES_PATH, ReplicationRequest
from maxwell.cluster.jobs.remote_top_up import EXTEND_PATH, HAS_INCOME_STATUS
from maxwell.cluster.jobs.rewards import PAY_PATH, VERIFY_PATH
from maxwell.cluster.jobs.vms.images import image_blocks, local_image
from maxwell.cluster.jobs.vms.receiver import CHECKPOINTS_PATH, TRANSFERS_PATH, VmTransfer
from maxwell.cluster.node_api_models import NODES, Drain
from maxwell.errors import NodeError
from maxwell.node.http.responses import ClosingStreamingResponse, json_response
from maxwell.node.http.validation import read_json_body
from maxwell.node.rpc.batch_messages import ExtendGrant, ReportCalls, Settle
from maxwell.node.rpc.reward_messages import VerifyResults
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from starlette.requests import Request

    from maxwell.cluster.http.fund import JobFunding
    from maxwell.cluster.http.kill import JobKiller
    from maxwell.cluster.http.nodes import NodeHandlers
    from maxwell.cluster.member import Member

_FILE_TYPE: Final = "application/octet-stream"


class PeerHandlers:
    """Handles requests from peer nodes."""

    def __init__(
        self,
        member: Member,
        killer: JobKiller,
        funding: JobFunding,
        nodes: NodeHandlers,
    ) -> None:
        self._member = member
        self._killer, self._funding, self._nodes = killer, funding, nodes

    @property
    def routes(self) -> list[Route]:
        return [
            Route(SETTLE_PATH, self.settle, methods=["POST"]),
            Route(EXTEND_PATH, self.extend_reservation, methods=["POST"]),
            Route(CALLS_PATH, self.approve_calls, methods=["POST"]),
            Route(PAY_PATH, self.pay_results, methods=["POST"]),
            Route(VERIFY_PATH, self.verify_results, methods=["POST"]),
            Route("/v1/cluster/jobs/{name}", self.job, methods=["GET"]),
            Route("/v1/cluster/jobs/{name}/kill", self.kill, methods=["POST"]),
            Route("/v1/cluster/jobs/{name}/fund", self.fund, methods=["POST"]),
            Route("/v1/cluster/jobs/{name}/give", self.give, methods=["POST"]),
            Route(f"{FILES_PATH}{{digest}}/size", self.size, methods=["GET"]),
            Route(f"{FILES_PATH}{{digest}}", self.file, methods=["GET"]),
            Route(FILES_PATH.rstrip("/"), self.get, methods=["POST"]),
            Route(f"{IMAGES_PATH}{{digest}}/size", self.image_size, methods=["GET"]),
            Route(f"{IMAGES_PATH}{{digest}}", self.image, methods=["GET"]),
            Route(f"{IMAGES_PATH}{{digest}}", self.replicate_image, methods=["POST"]),
            Route(TRANSFERS_PATH, self.receive_vm, methods=["POST"]),
            Route(f"{CHECKPOINTS_PATH}{{id}}/{{file}}", self.checkpoint_file, methods=["GET"]),
            Route(f"{NODES}/{{name}}/drain", self.drain, methods=["POST"]),
            Route(f"{NODES}/{{name}}/fan", self.simulate_fan_failure, methods=["POST"]),
        ]

    async def settle(self, request: Request) -> Response:
        """Pays a peer's bills from the accounts of a home node, if this node holds them."""
        settlement = await read_json_body(request, Settle)
        await self._member.billing.pay(*settlement.bills, home=settlement.home)
        return Response(status_code=204)

    async def extend_reservation(self, request: Request) -> Response:
        """Reserves top-ups for a job that was submitted to this node, and returns the total."""
        shares = await self._member.billing.extend(await read_json_body(request, ExtendGrant))
        status = HAS_INCOME_STATUS if shares.has_income else 200
        return Response(str(sum(shares.credits.values())), status_code=status)

    async def approve_calls(self, request: Request) -> Response:
        """Charges and approves the model calls of jobs that a peer runs for this node."""
        reports = await read_json_body(request, ReportCalls)
        return json_response(await self._member.billing.approve(reports))

    async def pay_results(self, request: Request) -> Response:
        """Pays the reward for results that a peer reports for a job submitted to this node."""
        batch = await read_json_body(request, VerifyResults)
        return json_response(await self._member.rewards.pay_job(batch))

    async def verify_results(self, request: Request) -> Response:
        """Verifies results for a reward whose set of paid results is stored on this node."""
        batch = await read_json_body(request, VerifyResults)
        return json_response(await self._member.rewards.verify(batch))

    async def job(self, request: Request) -> Response:
        """Returns a job's state, including local changes that are not yet published."""
        reconciler = self._member.reconciler
        row = reconciler.jobs.get(request.path_params["name"])
        if row is None:
            raise NodeError(f"job {request.path_params['name']!r} not found", code="MX2002")
        return json_response(reconciler.with_local_state(row))

    async def kill(self, request: Request) -> Response:
        """Kills a local job and prevents its restart."""
        name = request.path_params["name"]
        reason = (await read_json_body(request, api.Kill)).reason
        return await self._killer.kill_local(name, reason)

    async def fund(self, request: Request) -> Response:
        """Tops up a job that was submitted to this node, wherever it runs."""
        name = request.path_params["name"]
        top_up = await read_json_body(request, TopUp)
        row = self._member.reconciler.jobs.get(name)
        if row is None:
            raise NodeError(f"job {name!r} not found", code="MX2002")
        return json_response(await self._funding.fund(row, top_up.credits))

    async def give(self, request: Request) -> Response:
        """Credits a top-up to a job running on this node."""
        name = request.path_params["name"]
        return json_response(
            await self._funding.apply_top_up(name, await read_json_body(request, TopUp))
        )

    async def size(self, request: Request) -> Response:
        digest, files = request.path_params["digest"], self._member.files
        size = await asyncio.to_thread(lambda: files.store_with(digest).find(digest))
        if size is None:
            raise NodeError("file not found on this node", code="MX2032")
        return Response(str(size))

    async def file(self, request: Request) -> Response:
        digest, files = request.path_params["digest"], self._member.files
        path = await asyncio.to_thread(lambda: files.store_with(digest).link_as(digest, ""))
        return ClosingStreamingResponse(read_blocks(path), _FILE_TYPE, lambda: None)

    async def get(self, request: Request) -> Response:
        """Downloads a job's files, so that a copy remains if the node that sent them fails."""
        await self._member.files.serve(await read_json_body(request, ReplicationRequest))
        return Response(status_code=204)

    async def image_size(self, request: Request) -> Response:
        return Response(str((await local_image(request.path_params["digest"])).whole_bytes))

    async def image(self, request: Request) -> Response:
        image = await local_image(request.path_params["digest"])
        return ClosingStreamingResponse(image_blocks(image), _FILE_TYPE, lambda: None)

    async def replicate_image(self, request: Request) -> Response:
        """Starts downloading an image, so that a job can restart if its node fails."""
        self._member.vms.images.prefetch(request.path_params["digest"])
        return Response(status_code=202)

    async def receive_vm(self, request: Request) -> Response:
        """Starts or polls the transfer of a VM to this node. 202 means that it is in progress."""
        is_done = await self._member.vms.receiver.poll(await read_json_body(request, VmTransfer))
        return Response(status_code=204 if is_done else 202)

    async def checkpoint_file(self, request: Request) -> Response:
        """Streams a file of a checkpoint that this node is sending."""
        data = self._member.vms.sender.read(request.path_params["id"], request.path_params["file"])
        return ClosingStreamingResponse(data, _FILE_TYPE, lambda: None)

    async def drain(self, request: Request) -> Response:
        return await self._nodes.drain_local(await read_json_body(request, Drain))

    async def simulate_fan_failure(self, _request: Request) -> Response:
        self._member.thermal.fail_fan()
        return Response(status_code=204)
