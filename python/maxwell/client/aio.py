"""The asyncio client for the daemon: `maxwell.connect()`.

`tools/generate_sync_client.py` derives `sync.py` from this module, so code that needs asyncio or
aiohttp belongs in `transport_aio`. Imports are lazy because the CLI loads the derived module.
"""

from __future__ import annotations

import warnings
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.client import requests
from maxwell.client.handle import START_POLL_S, Handle, ignore_warning, published_ports
from maxwell.client.transport_aio import (
    AsyncTransport,
    file_body,
    run_blocking,
    sleep,
    writing_input,
)
from maxwell.errors import NodeError
from maxwell.records.api.models import (
    Account,
    Change,
    Grant,
    GrantEnv,
    GrantLimit,
    MadeGrant,
    NewAccount,
    NewGrant,
    NewGrantEnv,
    Node,
    Process,
    Sample,
    Submission,
    Supply,
)
from maxwell.records.api.node_address import Address, find_node

if TYPE_CHECKING:
    import os
    from collections.abc import (
        AsyncGenerator,
        AsyncIterable,
        AsyncIterator,
        Callable,
        Mapping,
        Sequence,
    )
    from contextlib import AbstractAsyncContextManager
    from typing import Self, Unpack

    from aiohttp import ClientResponse

    from maxwell.client.cluster_nodes import ClusterNode
    from maxwell.client.exec_aio import AsyncExec
    from maxwell.client.exec_protocol import ExecResult
    from maxwell.client.next_run import ResumeTerms
    from maxwell.client.retry import RetryTerms
    from maxwell.client.submission import Terms
    from maxwell.client.upload_selection import UploadFile
    from maxwell.records.api.exec_models import ExecCommand
    from maxwell.records.bill_groups import BillGroup
    from maxwell.records.call_list import ModelCall
    from maxwell.records.comparison import Comparison
    from maxwell.records.task_results import Command, Task
    from maxwell.records.threshold import Threshold
    from maxwell.records.transcript import Exchange


class AsyncNode:
    """An asyncio client for a node. Connects lazily; `async with` closes its connections.

    Attributes:
        on_send: called before each file upload, which may be slow.
        on_warning: called with each warning about tasks, or files that were not copied.
            Unless it is set, `copy_in` and `copy_out` use `warnings.warn`.
        missing_nodes: the cluster nodes whose data the last response lacks, separated by commas;
            `all peers` if the node has no contact with its cluster.
    """

    def __init__(self, address: Address) -> None:
        self.address: Final = address
        self.on_send: Callable[[UploadFile], None] = lambda content: None
        self.on_warning: Callable[[str], None] = ignore_warning
        self.missing_nodes = ""
        self._transport = AsyncTransport(address)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes open connections. The node keeps running, and later requests reconnect."""
        await self._transport.close()

    async def info(self) -> Node:
        """Returns the node's status."""
        return await self.ask(requests.node_info())

    async def nodes(self) -> list[ClusterNode]:
        """Lists the nodes of the cluster."""
        from maxwell.client.cluster_nodes import nodes

        return await self.ask(nodes())

    async def drain(
        self, name: str, *, on: bool = True, deadline: str | None = None
    ) -> ClusterNode:
        """Starts or ends the drain of a cluster node. Its jobs may stay for `deadline`, as `2h`."""
        from maxwell.client.cluster_nodes import drain

        return await self.ask(drain(name, on=on, deadline=deadline))

    async def submit(
        self, target: str | os.PathLike[str] | Sequence[str], **terms: Unpack[Terms]
    ) -> AsyncProcess:
        """Submits a job and returns once the node has admitted it.

        Args:
            target: a module path, or a command as an argument list.
            terms: job options; see `maxwell.client.submission.Terms`.

        Raises:
            MaxwellError: the node rejected the job; the subclass matches the error code.
            NodeError: MX2001 if the node is unreachable.
        """
        from maxwell.client.submission import build_submission

        build = partial(build_submission, target, terms, self.address, self.on_warning)
        work = build() if terms.get("tasks") is None else await run_blocking(build)
        return (await self.send(work))[0]

    async def submit_fleet(self, path: str | os.PathLike[str]) -> list[AsyncProcess]:
        """Submits every process in a fleet file."""
        from maxwell.client.submission import fleet_submission

        return await self.send(fleet_submission(path))

    async def send(self, work: Submission) -> list[AsyncProcess]:
        """Sends a raw API submission, first uploading any files that the node needs."""
        if self.address.requires_upload or work.inputs:
            from maxwell.client.upload_selection import pack, uploads_directory

            if uploads_directory(work, self.address):
                work = await self._upload_directory(work)
            work, files = await run_blocking(
                pack, work, is_away=self.address.requires_upload, has_grant=bool(self.address.grant)
            )
            if self.address.requires_upload and "count" in (work.process or {}):
                from maxwell.client.upload_sources import record_uploads

                record_uploads(work.files)
            for digest, content in files.items():
                await self._upload(digest, content)
        names = (await self.ask(requests.submit(work))).processes
        return [AsyncProcess(self, name) for name in names]

    def process(self, name: str) -> AsyncProcess:
        """Returns a handle for the named process, without checking that it exists."""
        return AsyncProcess(self, name)

    async def processes(self, *, ended: bool = False) -> list[Process]:
        """Lists active processes, and also exited ones if `ended` is true."""
        return await self.ask(requests.processes(ended=ended))

    async def accounts(self) -> list[Account]:
        """Lists the node's accounts."""
        return await self.ask(requests.accounts())

    async def open_account(
        self, name: str, *, share: str = "0 %", funds: str = "0 J", spend_max: str | None = None
    ) -> Account:
        """Opens an account that receives `share` of the node's income.

        `spend_max` is a daily limit on the cost of its model calls, such as `"5 USD/day"`.
        """
        return await self.ask(
            requests.open_account(
                NewAccount(name=name, share=share, funds=funds, spend_max=spend_max)
            )
        )

    async def limit_account(self, name: str, spend_max: str | None) -> Account:
        """Sets an account's daily limit, such as `"5 USD/day"`; None removes it."""
        return await self.ask(requests.limit_account(name, spend_max))

    async def close_account(self, name: str) -> Account:
        """Closes an account and moves its balance to the `default` account."""
        return await self.ask(requests.close_account(name))

    async def fund_account(self, name: str, energy: str) -> Account:
        """Transfers energy from the `default` account to the named account."""
        return await self.ask(requests.fund_account(name, energy))

    async def supply(self) -> Supply:
        """Returns the node's credit totals by source and by current holder."""
        return await self.ask(requests.supply())

    async def make_grant(self, terms: NewGrant) -> MadeGrant:
        """Creates a grant with a dollar or energy limit, and returns its bearer token."""
        return await self.ask(requests.make_grant(terms))

    async def grants(self) -> list[Grant]:
        """Lists grants. A client that authenticates with a grant sees only that grant."""
        return await self.ask(requests.grants())

    async def limit_grant(
        self, grant: str, *, spend_max: str | None = None, energy: str | None = None
    ) -> Grant:
        """Raises the limits of a grant, given by ID or token, to new totals."""
        limit = GrantLimit(grant=grant, spend_max=spend_max, energy=energy)
        return await self.ask(requests.limit_grant(limit))

    async def grant_env(
        self,
        grant: str,
        *,
        conversation_spend_max: str | None = None,
        on_loop: str | None = None,
        discount: str | None = None,
    ) -> GrantEnv:
        """Returns the base URLs and keys with which any program spends a grant's token."""
        request = NewGrantEnv(
            grant=grant,
            conversation_spend_max=conversation_spend_max,
            on_loop=on_loop,
            discount=discount,
        )
        return await self.ask(requests.grant_env(request))

    async def revoke_grant(self, grant: str) -> Grant:
        """Revokes a grant by ID or token and refunds its remaining balance."""
        return await self.ask(requests.revoke_grant(grant))

    async def events(
        self, *, samples: bool = False, pauses: bool = False
    ) -> AsyncIterator[Change | Sample]:
        """Streams process events indefinitely.

        `samples` adds metrics once a second, and `pauses` the changes `paused` and `resumed`.
        """
        async with self.opened(
            "GET", requests.events_path(samples=samples, pauses=pauses)
        ) as response:
            while line := await self._transport.read_line(response):
                yield requests.decode_event(line)

    async def ask[T](self, call: requests.ApiRequest[T]) -> T:
        """Sends an API request. If the connection breaks, an idempotent request is retried once."""
        try:
            reply = await self._transport.exchange(call)
        except NodeError as error:
            if not call.is_idempotent or error.code != NodeError.default_code:
                raise
            reply = await self._transport.exchange(call)
        self.missing_nodes = reply.missing_nodes
        return requests.decode_response(call, self.address, reply)

    async def _upload_directory(self, work: Submission) -> Submission:
        """Uploads a VM's working directory, and returns the submission that refers to it."""
        from tempfile import NamedTemporaryFile

        from maxwell.client.work_directory import pack_directory

        with NamedTemporaryFile(prefix="maxwell-directory-", suffix=".tar") as archive:
            packed, content, warnings = await run_blocking(pack_directory, work, archive)
            for text in warnings:
                self.on_warning(text)
            await self._upload(packed.directory, content)
        return packed

    async def _upload(self, digest: str, content: UploadFile) -> None:
        """Uploads a file unless the node already has it."""
        if (await self.ask(requests.upload(digest, content.size))).is_here:
            return
        self.on_send(content)
        body = file_body(content.blocks())
        async with self.opened("PUT", requests.upload_path(digest), body, length=content.size):
            pass

    def opened(
        self,
        method: str,
        path: str,
        body: bytes | AsyncIterable[bytes] | None = None,
        *,
        length: int | None = None,
        silence_max_s: float | None = None,
    ) -> AbstractAsyncContextManager[ClientResponse]:
        """Sends a request and yields the streaming response."""
        return self._transport.opened(
            method, path, body, length=length, silence_max_s=silence_max_s
        )

    async def chunks(self, path: str) -> AsyncGenerator[bytes]:
        """Yields the response to a GET request as it arrives."""
        async with self.opened("GET", path) as response:
            while data := await self._transport.read_chunk(response):
                yield data


class AsyncProcess(Handle):
    """A handle for a process on a node, modelled on `asyncio.subprocess.Process`."""

    def __init__(self, node: AsyncNode, name: str) -> None:
        super().__init__(name)
        self._node = node

    @property
    def node(self) -> AsyncNode:
        """The client through which this handle works."""
        return self._node

    async def info(self) -> Process:
        """Returns the process's status."""
        return await self._node.ask(requests.process(self.name))

    async def wait(self) -> Process:
        """Waits for the process to exit and returns its outcome and cost."""
        if self.ending is None:
            self.ending = await self._node.ask(requests.wait(self.name))
        return self.ending

    async def kill(self, reason: str | None = None) -> Process:
        """Terminates the process."""
        return await self._node.ask(requests.kill(self.name, reason))

    async def retry(
        self, *, task: str | int | Sequence[str | int] | None = None, **terms: Unpack[RetryTerms]
    ) -> Self:
        """Runs a finished batch's failed and cancelled tasks again, and returns this handle.

        Does nothing if every task has succeeded.

        Args:
            task: the only tasks to run, from the first step: IDs, job names or indexes.
            terms: the options to change; see `maxwell.client.retry.RetryTerms`.

        Raises:
            ConfigError: MX1004 if a key is missing, MX1006 if the total is already spent.
            NodeError: MX2005 if the batch is still running.
        """
        await self._continue("retry", await self.info(), {**terms, "task": task})
        return self

    async def pause(self) -> Process:
        """Pauses the job until `resume`. A batch ends once its running tasks have finished."""
        return await self._node.ask(requests.pause(self.name))

    async def resume(self, **terms: Unpack[ResumeTerms]) -> Process:
        """Lets a job continue after `pause`, or runs whatever is unfinished of a batch.

        No failed or rejected attempt gets another try. Returns the status without waiting. For a
        grant's finished batch, the node's owner only allows the holder to continue it.

        Args:
            terms: a finished batch's options to change; see `maxwell.client.next_run.ResumeTerms`.

        Raises:
            ConfigError: as for `retry`; MX1009 for a changed task, or for options of a single job.
            NodeError: MX2005 for options of a batch that is still running.
        """
        from maxwell.client.next_run import check_takes_options, lacks_grant

        status = await self.info()
        given = [key for key, value in terms.items() if value is not None]
        check_takes_options(status, self._node.address, given)
        if not status.batch:
            return await self._node.ask(requests.resume(self.name))
        self.ending = None
        is_foreign = lacks_grant(status, self._node.address)
        if status.outcome is None or is_foreign:
            status = await self._node.ask(requests.resume(self.name, only_unpause=True))
        if status.outcome is None or is_foreign:
            return status
        await self._continue("resume", status, terms)
        return await self.info()

    async def _continue(
        self, command: Command, status: Process, terms: Mapping[str, object]
    ) -> None:
        """Submits a finished batch's next run, if it has one."""
        from maxwell.client.next_run import NextRunRequest

        node = self._node
        request = NextRunRequest(command, status, terms)
        if request.may_have_work():
            kept = await node.ask(request.kept_submission())
            work = await run_blocking(request.submission, kept, node.address, node.on_warning)
            await node.send(work)
        self.ending = None

    async def fund(
        self, energy: str | None = None, *, spend_max: str | None = None, resume: bool = False
    ) -> Process:
        """Transfers energy, such as `2 J`, from the paying account to the process's balance.

        Instead, the node's owner can raise the job's limit to `spend_max`, such as `5 USD`, or
        `resume` a job that `on_loop="pause"` has paused. For a batch, `spend_max` is its total.
        """
        return await self._node.ask(
            requests.fund(self.name, energy, spend_max=spend_max, resume=resume)
        )

    async def bid(self, price: float | None = None, *, urgency: float | None = None) -> Process:
        """Sets the process's bid: credits per microjoule, or an urgency from 0 to 1."""
        return await self._node.ask(requests.bid(self.name, price=price, urgency=urgency))

    async def why(self) -> str:
        """Explains why the process exited, or describes its current state."""
        return await self._node.ask(requests.why(self.name))

    async def logs(
        self,
        *,
        follow: bool = True,
        previous: bool = False,
        all_attempts: bool = False,
        attempt: int = 0,
    ) -> AsyncIterator[str]:
        """Yields stdout and stderr lines.

        Args:
            follow: whether to stream output, across restarts, until the job exits.
            previous: whether to read only the attempt before the latest.
            all_attempts: whether to start with the earlier attempts, at most 16.
            attempt: for a batch's job, the attempt of its task to read, starting at 1.
        """
        from maxwell.client.log_decoder import LineDecoder

        decoder = LineDecoder()
        path = requests.logs_path(
            self.name, follow=follow, previous=previous, all_attempts=all_attempts, attempt=attempt
        )
        async for data in self._node.chunks(path):
            for line in decoder.feed(data):
                yield line
        for line in decoder.finish():
            yield line

    async def calls(
        self, *, follow: bool = False, on_gap: Callable[[str], object] = warnings.warn
    ) -> AsyncIterator[ModelCall]:
        """Yields the job's model calls, across restarts, in the order in which they ended.

        Args:
            follow: whether to wait for further calls until the job exits.
            on_gap: receives a message wherever calls are no longer retained or their node is down.
        """
        from maxwell.client.call_decoder import call_decoder

        decoder = call_decoder(on_gap)
        async for data in self._node.chunks(requests.calls_path(self.name, follow=follow)):
            for call in decoder.feed(data):
                yield call

    async def transcript(
        self, *, on_gap: Callable[[str], object] = warnings.warn
    ) -> AsyncIterator[Exchange]:
        """Yields each request to a model with its reply, if the job or batch has `transcripts`.

        Args:
            on_gap: receives a message wherever some were not recorded or are no longer retained.
        """
        from maxwell.client.call_decoder import exchange_decoder

        decoder = exchange_decoder(on_gap)
        async for data in self._node.chunks(requests.process_path(self.name, "/transcript")):
            for exchange in decoder.feed(data):
                yield exchange

    async def bill_by(self, key: str = "conversation") -> list[BillGroup]:
        """Splits the bill by conversation or by a label, such as `user`, costliest first.

        The groups add up to the bill: calls that are no longer retained form an `unlisted` one.
        """
        from maxwell.records.bill_groups import split_bill
        from maxwell.records.model_bill import total

        status = await self.info()
        calls = [call async for call in self.calls(on_gap=ignore_warning)]
        return split_bill(calls, key, total(status.models))

    async def tasks(self, *, outputs: bool = False) -> AsyncIterator[Task]:
        """Yields the values, outcome and usage of each of a batch's tasks, in order.

        Args:
            outputs: whether to read each task's `outputs` from its log.
        """
        from maxwell.client.task_decoder import TaskDecoder

        decoder = TaskDecoder()
        async for data in self._node.chunks(requests.tasks_path(self.name, outputs=outputs)):
            for task in decoder.feed(data):
                yield task

    async def task(self, index: int) -> Task | None:
        """Returns one of a batch's tasks, counting from 1, or None if it has no such task."""
        from maxwell.client.task_decoder import TaskDecoder

        if index < 1:
            return None
        decoder = TaskDecoder()
        chunks = self._node.chunks(f"{requests.tasks_path(self.name)}?task={index}")
        tasks = [task async for data in chunks for task in decoder.feed(data)]
        return next((task for task in tasks if task.index == index), None)

    async def compare(self, *columns: str) -> Comparison:
        """Compares a batch's score and cost by `columns`, which default to its varied names."""
        return await self._node.ask(requests.comparison(self.name, columns))

    async def threshold(self, solved_min: str | None = None) -> Threshold:
        """Checks a batch's share of solved tasks against a percentage, by default its own."""
        return await self._node.ask(requests.threshold(self.name, solved_min))

    async def output(
        self,
        *,
        follow: bool = True,
        previous: bool = False,
        all_attempts: bool = False,
        attempt: int = 0,
    ) -> AsyncIterator[tuple[int, bytes]]:
        """Yields output as `(stream, bytes)`: 1 is stdout, 2 stderr and 0 a daemon message."""
        from maxwell.records.log_files import FrameDecoder

        frames = FrameDecoder()
        path = requests.logs_path(
            self.name, follow=follow, previous=previous, all_attempts=all_attempts, attempt=attempt
        )
        async for data in self._node.chunks(path):
            for frame in frames.feed(data):
                yield frame

    async def write(self, data: bytes | AsyncIterable[bytes]) -> None:
        """Writes `data` to the process's stdin and closes it. Requires `stdin=PIPE`."""
        async with self._node.opened("POST", requests.process_path(self.name, "/stdin"), data):
            pass

    async def communicate(self, input: bytes | None = None) -> tuple[bytes, bytes]:  # noqa: A002
        """Sends `input`, waits for the process to exit and returns `(stdout, stderr)`."""
        from maxwell.client.log_decoder import OutputCollector

        collected = OutputCollector()
        async with writing_input(self.write, input):
            async for data in self._node.chunks(requests.communicate_path(await self.info())):
                collected.feed(data)
            await self.wait()
        return collected.streams()

    async def exec(
        self,
        command: str | Sequence[str],
        *,
        input: bytes | str | None = None,  # noqa: A002
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        user: str | None = None,
        timeout: float | None = None,  # noqa: ASYNC109 - the node enforces it
        check: bool = False,
        bytes_max: int = 1 << 30,
    ) -> ExecResult:
        """Runs a command in a VM or confined job, at the job's expense. It is never retried.

        Args:
            command: an argument list, or a string for `/bin/sh -c`.
            input: the command's standard input.
            env: variables to add to the job's environment.
            cwd: the working directory, relative to the job's.
            user: `NAME[:GROUP]`, or numbers, in a VM that runs as root.
            timeout: the seconds after which the command is ended, with exit code 124.
            check: whether a non-zero exit code raises `subprocess.CalledProcessError`.
            bytes_max: the most output to collect; more ends the command and raises `NodeError`.

        Returns:
            The command's `exit_code`, `stdout`, `stderr` and `timed_out`.
        """
        from maxwell.client.exec_aio import collect
        from maxwell.client.exec_protocol import require_success

        async with self.exec_stream(
            command, stdin=bool(input), env=env, cwd=cwd, user=user, timeout=timeout
        ) as running:
            result = await collect(running, input, bytes_max)
        if check:
            require_success(command, result)
        return result

    def exec_stream(
        self,
        command: str | Sequence[str],
        *,
        stdin: bool = False,
        tty: bool = False,
        size: tuple[int, int] | None = None,
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        user: str | None = None,
        timeout: float | None = None,
    ) -> AbstractAsyncContextManager[AsyncExec]:
        """Starts a command as `exec` does. Leaving the `async with` block ends it.

        Iterate over the command for `(stream, bytes)`, and then read its `exit_code`. It also has
        `write`, `close_stdin`, `resize` and `signal`. `stdin` keeps its input open, and `tty` gives
        it a terminal whose `size` is in rows and columns.
        """
        from maxwell.client.exec_aio import stream

        return stream(
            self._node,
            self.name,
            command,
            stdin=stdin,
            tty=tty,
            size=size,
            env=env,
            cwd=cwd,
            user=user,
            timeout=timeout,
        )

    async def exec_detached(
        self,
        command: str | Sequence[str],
        *,
        stdin: bool = False,
        tty: bool = False,
        env: Mapping[str, str] | None = None,
        cwd: str | None = None,
        user: str | None = None,
        tag: str = "",
    ) -> int:
        """Starts a command that outlives this client, and returns its process ID in the job.

        Raises `subprocess.CalledProcessError` if it cannot start.
        """
        from maxwell.client.exec_aio import detach

        node, name = self._node, self.name
        return await detach(
            node, name, command, stdin=stdin, tty=tty, env=env, cwd=cwd, user=user, tag=tag
        )

    def exec_attach(self, pid: int) -> AbstractAsyncContextManager[AsyncExec]:
        """Follows a detached command as `exec_stream` does, but leaves it running."""
        from maxwell.client.exec_aio import stream

        return stream(self._node, self.name, pid)

    async def exec_list(self) -> list[ExecCommand]:
        """Returns the detached commands that are running."""
        from maxwell.client.exec_protocol import list_request

        return await self._node.ask(list_request(self.name))

    async def read_file(self, path: str | os.PathLike[str], *, bytes_max: int = 1 << 30) -> bytes:
        """Reads a file in a running VM or confined job; fails if it exceeds `bytes_max`."""
        from maxwell.client.job_files import read_file

        return await read_file(self.name, path, bytes_max=bytes_max).run_async(self._node)

    async def write_file(
        self, path: str | os.PathLike[str], data: bytes | str, *, mode: int | None = None
    ) -> None:
        """Atomically writes a file in a running job, creating its parent directories."""
        from maxwell.client.job_files import write_file

        await write_file(self.name, path, data, mode=mode).run_async(self._node)

    async def copy_in(
        self,
        source: str | os.PathLike[str],
        path: str | os.PathLike[str],
        *,
        follow_link: bool = False,
        user: str | None = None,
    ) -> None:
        """Copies a local file or directory to `path` in a running job, as `maxwell cp` does."""
        from maxwell.client.job_files import copy_in

        await copy_in(self.name, source, path, follow_link=follow_link, user=user).run_async(
            self._node
        )

    async def copy_out(
        self,
        path: str | os.PathLike[str],
        destination: str | os.PathLike[str],
        *,
        follow_link: bool = False,
        user: str | None = None,
    ) -> None:
        """Copies the file or directory at `path` out of a running job, as `maxwell cp` does."""
        from maxwell.client.job_files import copy_out

        await copy_out(self.name, path, destination, follow_link=follow_link, user=user).run_async(
            self._node
        )

    async def ports(self) -> dict[int, int]:
        """Waits for the job to start, and maps each published port to its node's loopback port."""
        while (ports := published_ports(await self.info())) is None:
            await sleep(START_POLL_S)
        return ports

    async def download(
        self, directory: str | os.PathLike[str] = ".", *, delete: bool = False
    ) -> None:
        """Writes the files that a cluster job, a batch of them or a remote VM has changed.

        A file that was changed or deleted locally is saved as `NAME.JOB`. The job's deletions are
        not applied. The logs of cluster jobs go to the subdirectory `maxwell-logs`.

        Args:
            directory: the destination, usually the directory that was uploaded.
            delete: whether to delete a remote VM's copy afterwards, to free the upload quota. It
                is retained if a file could not be written or a job still uses it.

        Raises:
            NodeError: MX2032 if results are missing or tasks conflict, once the rest is written.
        """
        from maxwell.client.result_plan import ResultPlan

        status = await self.info()
        has_tasks = status.batch and status.node and not status.directory_id
        plan = ResultPlan(status, [task async for task in self.tasks()] if has_tasks else [])
        if plan.is_kept:
            for name, path in plan.archives:
                with plan.collecting_errors(name):
                    written = await self._extract(name, path, b"{}", directory)
                    plan.on_written(name, path, *written)
            plan.check()
            return
        path = requests.directory_path(self.name)
        manifest_path = requests.directory_path(self.name, manifest=True)
        manifest = b"".join([data async for data in self._node.chunks(manifest_path)])
        _, is_complete = await self._extract(self.name, path, manifest, directory)
        if is_complete and delete:
            with suppress(NodeError):
                async with self._node.opened("DELETE", path):
                    pass

    async def _extract(
        self, job: str, path: str, manifest: bytes, directory: str | os.PathLike[str]
    ) -> tuple[list[str], bool]:
        """Downloads an archive, and passes it to `write_results`."""
        from pathlib import Path
        from tempfile import NamedTemporaryFile

        from maxwell.client.work_directory import write_results

        with NamedTemporaryFile(prefix="maxwell-results-", suffix=".tar") as archive:
            async for data in self._node.chunks(path):
                archive.write(data)
            archive.flush()
            warnings, is_complete = await run_blocking(
                write_results, Path(archive.name), manifest, Path(directory), job
            )
        for text in warnings:
            self._node.on_warning(text)
        return warnings, is_complete


def connect(
    node: str | os.PathLike[str] | None = None,
    *,
    token: str | None = None,
    grant: str | None = None,
) -> AsyncNode:
    """Returns an asyncio client for a node, by default the current user's.

    Args:
        node: a state directory, socket or URL; defaults to `MAXWELL_NODE`.
        token: the API token for a URL; defaults to `MAXWELL_TOKEN`.
        grant: a grant to pay with, sent instead of the token; defaults to `MAXWELL_GRANT`.
    """
    return AsyncNode(find_node(node, token=token, grant=grant))
