"""Handles submissions of cluster jobs and of processes pinned to this node.

A *portable* submission needs nothing that only this node has, and gets a row in the cluster store.
For a portable batch, the engine keeps that row as the template of its jobs. Any other submission is
*pinned*: it runs here, and the cluster only reserves its name. A *plain* VM, which has no
`--carry`, is treated as if it had, unless that would change its behaviour.

`SubmissionRouter.submit` first tries `_prepare`, or `_prepare_vm` for a plain VM, which may still
find that the job must be pinned. A portable job then goes to `_start`. All else goes to
`_submit_pinned`, including a portable batch, because the engine stores it under a reserved name.
Of a job's forms, `submission` is what the client sent, `spec` refers to files by their digests, and
`parsed` is the request for the engine.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import msgspec
from msgspec.structs import replace

from maxwell.batch.core.total import has_pacing_limit
from maxwell.batch.core.versions import FoundCode
from maxwell.batch.quotas import check_portable_size
from maxwell.batch.submission import retry_submission, with_transcripts_decided, without_run_options
from maxwell.cluster.core.job_status import decode_error, failure_of
from maxwell.cluster.core.row_versions import required_schema
from maxwell.cluster.core.state_schema import JobRow, VmJob
from maxwell.cluster.http.batches.directories import earlier_attempts
from maxwell.cluster.http.batches.submitter import BatchSubmitter
from maxwell.cluster.http.job_registration import JobRegistration, spread_out
from maxwell.cluster.http.process_list import ProcessLister
from maxwell.cluster.jobs.providers import required_providers
from maxwell.cluster.jobs.spec import (
    DEFAULT_UMASK,
    SPEC_BYTES_MAX,
    carried_directory,
    is_portable,
    pending_uploads,
    to_submit_request,
    upload_files,
    with_relative_masks,
)
from maxwell.cluster.jobs.vms.images import image_digest, with_image_digest
from maxwell.cluster.jobs.vms.portability import PINNED_WARNING, is_plain_vm, pin_reason
from maxwell.cluster.transport.payload_limit import check_new_job
from maxwell.config.account_names import split_account
from maxwell.config.batches import batch_names, is_member_name
from maxwell.config.cores import check_cores, check_gpus
from maxwell.config.exclusion_mistakes import check_exclusions
from maxwell.config.exclusions import directory_patterns, requested_patterns
from maxwell.config.job_options import JOB_OPTIONS
from maxwell.config.job_rules import requests_vm, runs_command
from maxwell.config.schema import URGENCY_MILLIS_DEFAULT
from maxwell.config.soft_limit import daily_limit_error
from maxwell.config.tasks import split_workdir
from maxwell.errors import ConfigError, MaxwellError, VmError
from maxwell.gateway.shared.providers import SERVERS_VARIABLE
from maxwell.node.http.added_tasks import with_only_added_tasks
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.http.validation import check_in_place
from maxwell.node.name_generator import NameGenerator
from maxwell.node.rpc.messages import ListProcesses
from maxwell.node.services.batches.queries import name_kept_error, name_taken_error
from maxwell.records.api.models import CarriedPaths
from maxwell.runtimes.ignored_secrets import check_ignored_secrets
from maxwell.util.file_trees.archive.ignore_rules import IgnoreRules
from maxwell.util.printable_text import encodable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from maxwell.cluster.http.job_request_router import JobLocator
    from maxwell.cluster.http.kill import JobKiller
    from maxwell.cluster.member import Member
    from maxwell.config import ProcessConfig
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.rpc.messages import Submit
    from maxwell.node.storage.uploads import UploadStore
    from maxwell.records.api import models as api

PLACEMENT_TIMEOUT_S: Final = 10.0
"""Maximum time that a submission waits for its job to start before returning."""
QUEUE_TIMEOUT_S: Final = 3.0
"""Once a job has been queued for this long, submissions return without waiting."""
JOIN_POLLS: Final = 40


class CarriedDirectory(msgspec.Struct, frozen=True):
    """The archive of a `--carry` directory, and where to write the job's results."""

    node: str
    path: str = ""
    digest: str = ""
    warnings: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    patterns: tuple[str, ...] = ()
    """The patterns of its ignore file and of `exclude`."""
    code: FoundCode | None = None
    """A batch's code, as read on `node`. A node that only has the archive cannot read it."""

    def add_patterns(self, spec: api.Submission) -> api.Submission:
        """Returns a job that keeps the patterns even if the ignore file changes."""
        if not (self.patterns and spec.process and runs_command(spec.process)):
            return spec
        return replace(spec, process={**spec.process, "exclude": [*self.patterns]})


class _PreparedJob(NamedTuple):
    """A cluster job whose files are stored, and that has not been registered."""

    row: JobRow
    spec: api.Submission
    parsed: Submit


def _without_unused_keys(submission: api.Submission, config: ProcessConfig) -> api.Submission:
    """Omits the keys that have no effect, and that each job's row would repeat."""
    process = dict(submission.process or {})
    if not config.has_transcripts:
        process.pop("transcripts", None)
    if not (config.confine or config.vm or REQUEST_GRANT.get()):
        process.pop("judge_only_files", None)
    return replace(submission, process=process)


def _retry_submission(submission: api.Submission, parsed: Submit, row: JobRow) -> str:
    """Returns what retries a portable batch. Unlike its job spec, this names the client's files."""
    config = parsed.processes[0]
    process = (submission.process or {}) | {"count": config.count, "parallel": config.parallel}
    if row.folder_at:
        workdir = submission.carried.workdir if submission.carried else ""
        process["folder"] = str(Path(row.folder_at, workdir))
    submission = replace(
        submission,
        process=process,
        has_default_parallel=config.has_default_parallel,
        carry_node=row.directory_node if row.folder_at else "",
    )
    return retry_submission(_without_unused_keys(submission, config), parsed.tasks)


def _is_finished_batch(process: api.Process | None) -> bool:
    return process is not None and bool(process.batch) and process.outcome is not None


class SubmissionRouter:
    """Routes submissions to the cluster or the local engine.

    Args:
        submit_local: submits to the local engine with warnings, and returns the process names.
        changed_env: returns the value of `Submit.changed_env` for a retry.
        engine: stores portable batches.
        killer: kills the jobs of a killed batch.
    """

    def __init__(
        self,
        member: Member,
        uploads: UploadStore,
        locator: JobLocator,
        submit_local: Callable[[api.Submission, tuple[str, ...]], Awaitable[list[str]]],
        *,
        changed_env: Callable[[api.Submission], Awaitable[tuple[str, ...] | None]],
        engine: EngineClient,
        killer: JobKiller,
    ) -> None:
        self._member = member
        self._engine = engine
        self._uploads = uploads
        self._locator = locator
        self._lister = ProcessLister(member, engine, locator)
        self._names = NameGenerator()
        self._submit_to_engine = submit_local
        self._changed_env = changed_env
        self._registration = JobRegistration(member, self._is_live)
        self.batches: Final = BatchSubmitter(member, engine, self._registration, locator, killer)

    async def pack(self, submission: api.Submission) -> CarriedDirectory | None:
        """Archives a submission's `--carry` directory, if it has one."""
        path = carried_directory(submission)
        if path is None:
            return None
        directories, excluded = self._member.directories, ()
        requested = requested_patterns(submission.process)
        await asyncio.to_thread(check_exclusions, path, requested)
        patterns = await asyncio.to_thread(directory_patterns, path, requested)
        paths, rules = submission.carried, IgnoreRules(patterns)
        if paths and paths.workdir != "." and rules.find(paths.workdir, is_directory=True):
            raise ConfigError(
                f"--workdir: {paths.workdir} is excluded, so --carry would return no results",
                code="MX1009",
                hint="remove it from .maxwellignore and --exclude",
            )
        earlier = await earlier_attempts(submission, path, self._locator)
        is_vm = requests_vm(submission.process or {})
        await asyncio.to_thread(
            check_ignored_secrets,
            path,
            patterns,
            is_omitted=earlier.is_excluded if earlier else None,
            masked_files=submission.masked_files if is_vm else None,
        )
        if is_vm:
            env = (submission.process or {}).get("env")
            variables = cast("dict[str, object]", env) if isinstance(env, dict) else {}
            servers = str(variables.get(SERVERS_VARIABLE, ""))
            packed, excluded = await asyncio.to_thread(
                directories.pack_for_vm, path, submission.masked_files, patterns, servers, earlier
            )
        else:
            packed = await asyncio.to_thread(
                directories.pack, path, patterns, paths=paths, earlier=earlier
            )
        if any(encodable(name) != name for name in excluded):
            raise ConfigError(f"{path} has a repository or environment whose path is not UTF-8")
        return CarriedDirectory(
            self._member.name, str(path), packed.digest, tuple(packed.warnings), excluded, patterns
        )

    async def lacks_directory(self, retry: api.Submission) -> bool:
        """Returns whether a retry carries a directory that is not, or no longer, on this node."""
        if not retry.carry_node or (path := carried_directory(retry)) is None:
            return False
        return retry.carry_node != self._member.name or not await asyncio.to_thread(path.is_dir)

    async def _kept_directory(self, retry: api.Submission) -> CarriedDirectory | None:
        """Returns a batch's directory as it was last sent, if the cluster has kept it."""
        files = self._member.files
        if (row := files.retry_inputs.get(str((retry.process or {}).get("name")))) is None:
            return None
        await files.fetch([row.sent], files.sources_of(row))
        excluded = row.vm.excluded if row.vm else ()
        patterns = tuple(requested_patterns(msgspec.json.decode(row.work)["process"]))
        return CarriedDirectory(row.directory_node, row.folder_at, row.sent, (), excluded, patterns)

    async def submit(
        self, submission: api.Submission, directory: CarriedDirectory | None = None
    ) -> list[str]:
        """Schedules a job on any node, or runs it here if it needs this node's resources.

        `directory` is set if a peer forwarded the submission with its `--carry` directory.
        """
        submission = await with_only_added_tasks(self._engine, submission)
        if is_portable(submission) or is_plain_vm(submission):
            submission = with_transcripts_decided(submission)
        if directory is None and not REQUEST_GRANT.get() and await self.lacks_directory(submission):
            directory = await self._kept_directory(submission)
            submission = await with_image_digest(submission)
        if is_plain_vm(submission) and not REQUEST_GRANT.get():
            job = await self._prepare_vm(submission)
            if isinstance(job, str):
                return await self._submit_pinned(submission, warnings=(PINNED_WARNING + job,))
        elif not is_portable(submission) or not (job := await self._prepare(submission, directory)):
            return await self._submit_pinned(submission, warnings=self._one_node_note(submission))
        job = job._replace(
            row=await self._member.files.replicate(self._member.env.encrypt_row(job.row))
        )
        if job.parsed.processes[0].is_template:
            self._check_peers_support(job.row)
            submission = replace(submission, carried=job.spec.carried)
            kept = _retry_submission(submission, job.parsed, job.row)
            if job.row.encrypted_env:  # The ledger, and with it `kept`, is copied to NATS.
                kept = self._member.env.encrypt_json(kept)
            code = directory and directory.code
            return await self._submit_pinned(job.spec, job.row, kept=kept, code=code)
        return await self._start(job, submission, directory)

    def _check_peers_support(self, template: JobRow) -> None:
        """Rejects a batch with an option that a peer lacks, because any peer may take it over."""
        if required_schema(template) > self._member.reconciler.membership.ring.schema:
            raise ConfigError(
                f"batch {template.name!r} has an option that needs every node upgraded",
                code="MX1009",
                hint="`maxwell node ls` shows each node's version",
            )

    def _one_node_note(self, submission: api.Submission) -> tuple[str, ...]:
        """Says that a pinned batch will not use the other nodes, and how it could."""
        process, member = submission.process or {}, self._member
        is_batch = submission.tasks is not None or process.get("count", 1) != 1
        has_peers = member.reconciler.members.keys() - {member.name}
        if not (is_batch and has_peers) or submission.is_retry or REQUEST_GRANT.get():
            return ()
        pinning = (o for o in JOB_OPTIONS if o.pins == "always" and o.key in process)
        steps = [f"omit {o.flag.name if o.flag else o.key}" for o in pinning]
        if runs_command(process) and not submission.carry:
            steps.append("add --carry --restart lost")
        advice = " and ".join(steps) or "set parallel, and use no reward or file that only it has"
        return (f"the batch runs only on node {member.name}; to use every node, {advice}",)

    async def _prepare_vm(self, submission: api.Submission) -> _PreparedJob | str:
        """Prepares a VM without `--carry` as a cluster job, or returns why it must be pinned."""
        member, reconciler = self._member, self._member.reconciler
        config = (await to_submit_request(submission, self._uploads)).processes[0]
        if reason := pin_reason(submission, config):
            return reason
        # A retry must find its job, although that job has changed the account's balance.
        is_retry = any(row.id == submission.id for row in member.jobs.values())
        needs_reservation = config.restart != "never" and not is_retry
        if needs_reservation and await member.billing.balance(config.account) < 2 * config.funds_uj:
            return f"account {config.account!r} cannot reserve --funds again for a restart"
        try:
            job = await self._prepare(replace(submission, carry=True), None)
        except MaxwellError as error:  # The engine reports it if it also affects a pinned VM.
            return error.message
        except OSError as error:
            return f"failed to store its files: {error.strerror}"
        if job is None:
            return "only this node accepts its reward"
        if job.row.warnings:
            return "its directory has files that cannot be sent, such as symlinks that leave it"
        assert job.row.vm is not None
        providers = reconciler.metrics.providers
        vm = replace(job.row.vm, is_implicit=True)
        job = job._replace(row=replace(job.row, vm=vm, providers=providers))
        return job if is_retry or reconciler.pick_node(job.row) else "no node can accept it now"

    async def _prepare(
        self, submission: api.Submission, directory: CarriedDirectory | None
    ) -> _PreparedJob | None:
        """Stores a portable job's files and builds its row; returns None if it must run here.

        `below` is the part of its working directory that differs by task, such as `task-{id}/src`.
        """
        if pending_uploads(submission):
            spec = await asyncio.to_thread(upload_files, submission, self._uploads)
        else:
            spec = replace(submission, folder="/")
        if spec.umask == DEFAULT_UMASK:
            spec = replace(spec, umask=None)
        assert spec.process is not None
        _, below = split_workdir(spec.process, spec.tasks and spec.tasks.columns)
        is_judged = "judge" in spec.process
        if directory is not None:  # The paths exist only on the peer.
            spec.process = spec.process | {"folder": f"/{below}"}
            spec.process |= {"judge_folder": "/"} if is_judged else {}
        parsed = await to_submit_request(spec, self._uploads)
        if parsed.processes[0].index:  # `count` without `parallel` behaves like a fleet file.
            if submission.carry:
                raise ConfigError("count: requires parallel when carry is set", code="MX1009")
            return None
        config = parsed.processes[0]
        account, home = split_account(config.account)  # This node may have taken it over.
        result_streams = await self._member.rewards.streams_of(config.rewards)
        if result_streams is None:
            if directory is not None:
                raise ConfigError(
                    f"--reward: node {self._member.name} offers no such reward to --carry jobs",
                    code="MX1008",
                )
            return None
        reconciler = self._member.reconciler
        sizes = [node.cells for node in reconciler.nodes.values() if node.state != "left"]
        check_portable_size(config.count, parsed.task_rows.size_bytes)
        check_cores(config, max(1, reconciler.metrics.cells, *sizes), "the largest node")
        cards = [node.gpus for node in reconciler.nodes.values() if node.state != "left"]
        check_gpus(config, max([reconciler.metrics.gpus, *cards]), "the largest node")
        await self._member.billing.check_account(config.account)
        billing = self._member.billing
        is_limited = bool(config.command) and await billing.has_daily_limit(config.account)
        # The engine checks a batch.
        if is_limited and config.has_soft_limit and not config.is_template:
            raise daily_limit_error(config.account)
        providers, vm = self._providers_of(config, directory, is_limited=is_limited), None
        if config.vm:
            self._check_vm_support()
            if directory is None:  # Otherwise, the peer has resolved the name.
                spec = await with_image_digest(spec)
            vm = VmJob(image=image_digest(spec), memory_max_bytes=config.memory_max_bytes)
        carried = directory or await self.pack(submission) or CarriedDirectory(self._member.name)
        spec = carried.add_patterns(spec)
        if carried.path and (below or is_judged) and not spec.carried:
            spec.carried = CarriedPaths(root=carried.path)
        if vm is not None:
            vm = replace(vm, excluded=carried.excluded)
            spec = with_relative_masks(spec, carried.path)
        has_bid = config.bid_ppm is not None or config.urgency_millis > URGENCY_MILLIS_DEFAULT
        needs_memory = vm is not None or "memory_max" in (spec.process or {})
        stored = replace(  # These fields describe the request or the batch, and not a job.
            without_run_options(_without_unused_keys(spec, config)),
            has_default_parallel=False,
            is_retry=False,
            withheld_env=[],
            carry_node="",
        )
        if home:
            stored.process = (stored.process or {}) | {"account": account}
        row = JobRow(
            name=config.name,
            id=spec.id or secrets.token_hex(16),
            home=home or self._member.name,
            work=msgspec.json.encode(stored).decode(),
            account=account,
            funds=await billing.share_credits(config),
            result_streams=result_streams,
            cores=config.cores,
            gpus=config.gpus,
            memory_bytes=config.memory_max_bytes if needs_memory else 0,
            is_urgent=has_bid and not config.is_template,
            is_paced=config.has_default_parallel and (is_limited or has_pacing_limit(config)),
            has_default_parallel=config.has_default_parallel,
            has_daily_limit=is_limited,
            providers=providers,
            restart=config.restart,
            retries=config.retries if config.restart == "on-failure" else 0,
            folder=carried.digest,
            sent=carried.digest,
            warnings=carried.warnings,
            folder_at=carried.path,
            origin=carried.node if directory or (home and carried.path) else "",
            vm=vm,
            made_at=self._member.clock.utc_text(),
        )
        check_new_job(row, self._member.relay.payload_bytes_max)
        if len(msgspec.json.encode([row.work, *carried.excluded])) > SPEC_BYTES_MAX:
            raise ConfigError(
                f"job {row.name!r}: arguments and environment exceed {SPEC_BYTES_MAX >> 10} KiB",
                code="MX1006",
                hint="pass large input with --input FILE",
            )
        return _PreparedJob(row, spec, parsed)

    def _providers_of(
        self, config: ProcessConfig, directory: CarriedDirectory | None, *, is_limited: bool
    ) -> tuple[str, ...]:
        if not (config.command or config.vm):
            return ()
        reconciler = self._member.reconciler
        origin = reconciler.nodes.get(directory.node) if directory else None
        return required_providers(
            config,
            origin if origin and origin.providers else reconciler.metrics,
            reconciler.members.values(),
            has_daily_limit=is_limited,
        )

    async def _start(
        self, job: _PreparedJob, submission: api.Submission, directory: CarriedDirectory | None
    ) -> list[str]:
        """Registers a job, and waits briefly for it to start."""
        row, id_, is_named = job.row, job.row.id, "name" in (submission.process or {})
        if is_named and (
            _is_finished_batch(await self._locator.local_process(row.name))
            or await self._peer_keeps_batch(row.name, job.parsed.processes[0])
        ):
            raise name_kept_error(row.name)
        for _ in range(JOIN_POLLS):  # A node checks its ledger just after it has joined.
            if self._member.billing.holds(row.home):
                break
            await asyncio.sleep(0.05)
        self._member.local_jobs.parsed[id_] = job.parsed
        try:
            row = await self._registration.register(row, is_named=is_named)
            await self._wait_for_start(row)
        finally:
            self._member.local_jobs.parsed.pop(id_, None)
        current = self._member.jobs.get(row.name)
        if current is not None and current.id == id_ and failure_of(current) and not current.pid:
            error = decode_error(current.ending)
            if error.code == "MX2005" and not is_named:
                return await self.submit(
                    replace(submission, id=hashlib.sha256(id_.encode()).hexdigest()), directory
                )
            raise error
        return [row.name]

    async def _submit_pinned(
        self,
        submission: api.Submission,
        batch_template: JobRow | None = None,
        *,
        warnings: tuple[str, ...] = (),
        kept: str = "",
        code: FoundCode | None = None,
    ) -> list[str]:
        """Submits a pinned process or a batch to the engine, under a cluster-wide unique name.

        A name that the user chose must be free, unless it is live here, which the engine handles.
        Without one, generated names are tried. `kept` is the submission that retries a batch
        with a `batch_template`, and `code` is `CarriedDirectory.code`.
        """
        if batch_template is None:
            check_in_place(submission)
        process, pinned = submission.process, self._member.pinned
        if process is None:
            return await self._submit_local(submission)
        config = (await to_submit_request(submission, self._uploads)).processes[0]
        if config.index:  # `count` without `parallel` expands as in a fleet file.
            return await self._submit_local(submission, warnings)
        stem = config.name
        candidates = batch_names if config.is_template else self._names.candidates
        is_named = "name" in process
        for name in (stem,) if is_named else spread_out(candidates(stem), self._member.jobs):
            row = await self._member.rows.find_job(name)
            if not is_named and (row or await self._locator.local_process(name)):
                continue  # Reusing an exited process's name would hide its status and logs.
            is_resubmission = is_named and pinned.is_live(name)
            if not is_resubmission and (await self._is_taken(name) or pinned.is_live(name)):
                continue
            is_new = not (is_resubmission or submission.is_retry)
            if is_new and await self._peer_keeps_batch(name, config):  # The engine checks its own.
                if is_named:
                    raise name_kept_error(name)
                continue
            if config.is_template and not is_resubmission:
                await self._check_member_names(replace(config, name=name), submission)
            try:
                if await pinned.claim(name):
                    # Without an explicit name, the engine could choose one that is not claimed.
                    named = replace(submission, process=process | {"name": name})
                    if batch_template is None:
                        return await self._submit_local(named, warnings)
                    request = await to_submit_request(named, self._uploads)
                    request = replace(
                        request,
                        warnings=request.warnings + batch_template.warnings,
                        retry_submission=kept,
                        found_code=code,
                        changed_env=await self._changed_env(named),
                    )
                    names = await self.batches.submit(request, batch_template)
                    await pinned.wait_superseded(names)
                    return names
            finally:
                pinned.release(name)
        raise name_taken_error(stem)

    async def _submit_local(
        self, submission: api.Submission, warnings: tuple[str, ...] = ()
    ) -> list[str]:
        await self._member.rewards.wait_registered()
        names = await self._submit_to_engine(submission, warnings)
        await self._member.pinned.wait_superseded(names)
        return names

    def _check_vm_support(self) -> None:
        """Rejects a VM job that would wait forever."""
        reconciler = self._member.reconciler
        if not any(node.runs_vms for node in (reconciler.metrics, *reconciler.members.values())):
            raise VmError(
                "no node in the cluster can run VMs",
                code="MX2101",
                hint="VMs need an x86-64 node; `maxwell doctor` there lists any missing programs",
            )

    async def _check_member_names(self, template: ProcessConfig, work: api.Submission) -> None:
        """Rejects a batch if an unfinished cluster job has a name that the batch would use."""
        for job in await self._lister.processes(ListProcesses(prefix=template.name), timeout_s=1):
            row = self._member.jobs.get(job.name)
            is_left_out = work.is_retry and row and row.batch == template.name
            if is_member_name(job.name, template) and not is_left_out:
                raise name_taken_error(job.name)

    async def _peer_keeps_batch(self, name: str, config: ProcessConfig) -> bool:
        """Returns whether a name refers to a finished batch on a peer.

        The name's row says which peer to ask. It may have expired, so a new batch asks them all.
        """
        row = await self._member.rows.find_job(name)
        if not (config.is_template or (row is not None and row.superseded_on)):
            return False
        return _is_finished_batch(await self._locator.peer_process(name))

    async def _is_taken(self, name: str) -> bool:
        """Returns whether an unfinished job or a process on a peer has this name."""
        row = self._member.jobs.get(name)
        is_job = row is not None and row.state != "ended"
        return is_job or await self._member.pinned.is_used_by_peer(name)

    async def _is_live(self, name: str) -> bool:
        """Returns whether a live process on any node has this name."""
        return self._member.pinned.is_used(name) or await self._member.pinned.is_used_by_peer(name)

    async def _wait_for_start(self, row: JobRow) -> None:
        """Waits until a job runs, unless it stays queued because no node has room for it."""
        member, assignment = self._member, self._member.reconciler.assignment

        def is_taken() -> bool:
            current = member.jobs.get(row.name, row)
            return current.state != "waiting" or current.fence > 0

        if row.gpus:
            timeout_s = QUEUE_TIMEOUT_S if assignment.pick_node(row) else 0
            if not await member.rows.wait_until(is_taken, timeout_s=timeout_s):
                return
        elif assignment.is_queued(row):
            waited_ms = member.now_ms() - next(iter(assignment.queued.values()), member.now_ms())
            left_s = QUEUE_TIMEOUT_S - waited_ms / 1_000
            if not await member.rows.wait_until(is_taken, timeout_s=left_s):
                return
        await member.rows.wait_until(lambda: self._is_placed(row), timeout_s=PLACEMENT_TIMEOUT_S)

    def _is_placed(self, row: JobRow) -> bool:
        """Returns whether a job has started, has ended, or has lost its row to another job."""
        if (current := self._member.jobs.get(row.name)) is None:
            return False
        state = self._member.reconciler.with_local_state(current).state
        return current.id != row.id or state in ("running", "ended")
