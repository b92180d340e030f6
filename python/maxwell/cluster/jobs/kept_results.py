"""Keeps the files and logs of each attempt on two nodes.

Each of the two remembers the other, and makes a new copy when that one goes down. This needs
neither the job's row nor its home node, both of which a result outlives. While an attempt runs, its
transcript so far is kept in the same way, as a *partial* result.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from contextlib import suppress
from io import BytesIO
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.job_status import encode_exit_record, listed_row
from maxwell.cluster.core.state_schema import PARTIAL_TRANSCRIPT_SCHEMA
from maxwell.cluster.jobs.error_boundary import as_job_error, log
from maxwell.cluster.jobs.partial_transcripts import (
    covered_bytes,
    part_heading,
    partial_result,
    unchanged_parts,
)
from maxwell.cluster.jobs.peer_files import (
    PARTIAL_SUFFIX,
    UNREACHABLE,
    ReplicationRequest,
    Result,
    ResultKey,
)
from maxwell.cluster.jobs.result_store import ResultStore
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.storage.uploads import InsufficientStorage
from maxwell.records.api.abridged_text import BRIEF_BYTES_MAX
from maxwell.records.api.call_log import CALLS_STREAM
from maxwell.records.api.state_dir import LOGS_DIR
from maxwell.records.log_files import has_log, log_path
from maxwell.records.task_results import EMPTY_RESULT, RESULT_DAYS
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.cluster.core.state_schema import JobRow, NodeRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.cluster.jobs.result_search import ResultCopy
    from maxwell.records.api.models import Process

STORE_FULL: Final = "its store of results is full"
POLL_INTERVAL_S: Final = 1.0
REPAIR_RETRY_MS: Final = 10_000
EXPIRY_INTERVAL_MS: Final = 3_600_000
PARTIAL_INTERVAL_MS: Final = 5_000
"""How often a running attempt's transcript is copied. A shorter attempt causes no such copy."""
PARTIAL_PAUSE_S: Final = 0.01
"""Follows each such copy, so that a node makes fewer than 100 a second."""
_WAITING: Final = "has exited, and waits until two nodes have stored its results"


class KeptResults:
    """Stores, replicates and expires results."""

    def __init__(self, member: MemberContext, state: Path) -> None:
        self._member = member
        self._logs = state / LOGS_DIR
        self.store: Final = ResultStore(state, member.clock)
        self.store.remove_partial()
        self.files: Final = member.files.with_store(self.store)
        self._waits: dict[str, tuple[str, str]] = {}
        """The exited jobs that cannot end yet, by name: their batch, and the reason."""
        self._checked: set[str] | None = None
        """The peers that were up when every result last had a second copy; None forces a repair."""
        self._unrecorded: dict[ResultKey, str] = {}
        """The peers of recent copies. If a crash loses them, the results are copied again."""
        self._partial_turn = asyncio.Lock()

    def peers(self) -> list[NodeRow]:
        """Returns the other nodes that are up, in the ring's order."""
        name = self._member.name
        members = self._member.reconciler.membership
        peers = [members.nodes[peer] for peer in members.ring.up if peer != name]
        return sorted(peers, key=lambda node: (node.name < name, node.name))

    def check_room(self) -> None:
        """Refuses new work with MX2022 if full stores leave no two nodes for its results."""
        nodes = [self._member.reconciler.metrics, *self.peers()]
        full = sorted(node.name for node in nodes if node.problem == STORE_FULL)
        if full and len(nodes) - len(full) < 2:
            raise InsufficientStorage(
                f"the store of results is full on node {' and node '.join(full)}",
                hint=f"free disk space or add a node; results expire after {RESULT_DAYS} days",
            )

    async def keep(self, row: JobRow, process: Process, archive: str) -> tuple[str, list[str]]:
        """Stores an attempt's logs and archive, and returns its `result_id` and their nodes.

        `archive` is the digest of its changed files, if any. A failed attempt gets one try. A
        successful one retries until two nodes have the result, or its job is killed or reassigned,
        with two exceptions:

        - Without new files, it retries only for an unreachable node, and not for a full disk.
        - If all peers are down, only a task with new files waits for one, so that other jobs can
          fail over to a cluster's last node.
        """
        member, result, nodes = self._member, None, list[str]()
        kinds = ("", CALLS_STREAM, TRANSCRIPTS_STREAM)
        paths = {kind: log_path(self._logs / kind, process.pid) for kind in kinds}
        paths = {kind: path for kind, path in paths.items() if has_log(path)}
        # A later judge needs its `JobRow.sent`, and a resumed task its recordings.
        is_needed = process.judging or (process.has_transcripts and row.own_recordings)
        if not (paths or archive or is_needed):
            return EMPTY_RESULT, []
        process = replace(process, result_id=(result_id := row.result_id))
        # The peer that has its partial transcript deletes that when it gets the result.
        may_have_partial = TRANSCRIPTS_STREAM in paths and process.age_ms >= PARTIAL_INTERVAL_MS
        preferred = row.directory_node if archive and not may_have_partial else ""
        while True:
            try:
                result = result or await self._store(row, process, archive, paths)
                nodes = [member.name]
                nodes += await self._copy(result, preferred)
                if len(nodes) < 2 and archive and row.is_task and row.judged is None:
                    self._require_no_absent_peer()
                break
            except (MaxwellError, OSError) as error:
                is_success = process.outcome == "finished" and not process.exit_code
                has_new_files = archive and row.judged is None
                must_wait = has_new_files or getattr(error, "code", "") == UNREACHABLE
                if not (is_success and must_wait and self._is_awaited(row)):
                    break
                wait = row.batch, f"{row.name} {_WAITING}: {as_job_error(error).message}"
                if row.name not in self._waits:
                    log(f"job {wait[1]}")
                self._waits[row.name] = wait
                await asyncio.sleep(POLL_INTERVAL_S)
        self._waits.pop(row.name, None)
        if len(nodes) < 2:
            self._checked = None
        return result_id if nodes else "", nodes

    async def keep_transcript(self, row: JobRow, copied_bytes: int) -> int:
        """Copies a running attempt's transcript if it has grown, and returns how much a peer has.

        Raises:
            MaxwellError: a store is full, or no peer that is up has taken the copy.
            OSError: the transcript cannot be read.
        """
        if self._member.reconciler.membership.ring.schema < PARTIAL_TRANSCRIPT_SCHEMA:
            return copied_bytes
        path = log_path(self._logs / TRANSCRIPTS_STREAM, row.pid)
        if not (path.exists() and path.stat().st_size > copied_bytes and self.peers()):
            return copied_bytes
        async with self._partial_turn:
            result = await asyncio.to_thread(self._write_partial, row, path)
            has_peer = await self._copy(result)
            await asyncio.sleep(PARTIAL_PAUSE_S)
        return covered_bytes(result.logs) if has_peer else copied_bytes

    def _write_partial(self, row: JobRow, path: Path) -> Result:
        """Stores a partial transcript on this node. Blocks on disk I/O."""
        stored = self.store.latest(row.name + PARTIAL_SUFFIX, row.id, row.fence, row.pid, "")
        parts = {} if stored is None else stored.logs
        with path.open("rb") as transcript:
            if (size_bytes := transcript.seek(0, os.SEEK_END)) > covered_bytes(parts):
                parts = unchanged_parts(parts, size_bytes)
                start = transcript.seek(covered_bytes(parts))
                content = part_heading(row) + transcript.read(size_bytes - start)
                parts[str(size_bytes)] = self.store.add_bytes(content)
        result = partial_result(row, parts, self._member.clock.utc_now().timestamp())
        self.store.put(result, "")
        return result

    async def fetch_file(self, copy: ResultCopy, digest: str) -> Path:
        """Returns the local path of a file that a result names; raises like `JobFiles.fetch`."""
        await self.files.fetch([digest], [copy.node], verify=True)
        return await asyncio.to_thread(self.store.link_as, digest, "")

    async def fetch_log(self, copy: ResultCopy, kind: str, target: Path) -> str:
        """Writes one of a result's logs to `target`, and returns that path; empty if it has none.

        A partial result has only a transcript. Raises like `fetch_file`, or `OSError`.
        """
        result = copy.result
        entries = [entry for key, entry in result.logs.items() if key == kind or result.is_partial]
        if not entries:
            return ""
        sources = [await self.fetch_file(copy, one) if one else data for one, data in entries]
        heading_bytes = len(part_heading(result.row)) if result.is_partial else 0
        await asyncio.to_thread(_join, sources, heading_bytes, target)
        return str(target)

    def with_warning(self, process: Process) -> Process:
        """Adds a warning if a job, or one of a batch's jobs, waits for its copies."""
        wait = self._waits.get(process.name)
        if process.batch:
            wait = next((one for one in self._waits.values() if one[0] == process.name), None)
        return replace(process, warnings=(*process.warnings, wait[1])) if wait else process

    def _require_no_absent_peer(self) -> None:
        for name, node in sorted(self._member.reconciler.members.items()):
            if not (node.is_up or name == self._member.name):
                raise NodeError(
                    f"node {name} is down; start it, or run `maxwell node rm {name}`",
                    code=UNREACHABLE,
                )

    def _is_awaited(self, row: JobRow) -> bool:
        now = self._member.reconciler.jobs.get(row.name, row)
        is_same = (now.id, now.fence, now.kill_reason) == (row.id, row.fence, None)
        return is_same and now.is_claimed

    async def _store(
        self, row: JobRow, process: Process, archive: str, paths: dict[str, Path]
    ) -> Result:
        await self.files.fetch(filter(None, [archive]))
        row = replace(row, state="ended", pid=process.pid, ending=encode_exit_record(process))
        brief = listed_row(replace(row, folder=archive, folder_at=""), BRIEF_BYTES_MAX)
        brief = replace(brief, recordings=row.own_recordings)
        return await asyncio.to_thread(self._write, brief, paths)

    def _write(self, row: JobRow, paths: dict[str, Path]) -> Result:
        """Stores a result with its logs on this node. Blocks on disk I/O."""
        logs: dict[str, tuple[str, bytes]] = {}
        for kind, path in paths.items():
            with suppress(FileNotFoundError):  # The engine has deleted it for lack of space.
                logs[kind] = self.store.add_log(path)
        result = Result(row, self._member.clock.utc_now().timestamp(), logs)
        self.store.put(result, "")
        return result

    async def _copy(self, result: Result, preferred: str = "") -> list[str]:
        """Copies a result to one peer, which it returns, if any is up. Raises the last error."""
        member, failure = self._member, None
        if not (member.relay.is_connected and member.reconciler.has_lease(member.now_ms())):
            raise NodeError("the cluster is unreachable", code=UNREACHABLE)
        request = ReplicationRequest([], member.name, result=result)
        for node in sorted(self.peers(), key=lambda n: (bool(n.problem), n.name != preferred)):
            try:
                await member.files.replicas.send(node.name, request)
            except MaxwellError as error:
                failure = error
            else:
                self._unrecorded[result.key] = node.id
                self._note_peer(node.id)
                return [node.name]
        if failure is not None:
            raise failure
        return []

    async def accept(self, result: Result, source: str) -> None:
        """Stores a copy of a peer's result; raises like `JobFiles.fetch`."""
        node = self._member.reconciler.nodes.get(source)
        await self.files.fetch(result.digests, [source], is_exhaustive=False)
        await asyncio.to_thread(self.store.put, result, peer := node.id if node else "")
        self._note_peer(peer)

    def _note_peer(self, peer: str) -> None:
        if peer not in (self._checked or ()):  # It has gone down during the transfer.
            self._checked = None

    async def run(self) -> None:
        """Replaces lost copies and deletes expired ones, until cancelled."""
        member, expiry_ms, repair_ms = self._member, 0, 0
        while True:
            with suppress(MaxwellError):  # The disk is full.
                if member.now_ms() >= expiry_ms:
                    expiry_ms = member.now_ms() + EXPIRY_INTERVAL_MS
                    await asyncio.to_thread(self.store.expire)
                await self._record_peers()
            up = {node.id for node in self.peers()}
            if up != self._checked and member.now_ms() >= repair_ms:
                self._checked, is_repaired = up, False
                with suppress(MaxwellError):
                    lost = await asyncio.to_thread(self.store.peers) - up
                    is_repaired = all([await self._repair(peer) for peer in sorted(lost)])
                if not is_repaired:
                    self._checked, repair_ms = None, member.now_ms() + REPAIR_RETRY_MS
            await asyncio.sleep(until_tick_s(POLL_INTERVAL_S))

    async def _record_peers(self) -> None:
        """Writes the peers of recent copies to the index, which saves a commit for each."""
        peers, self._unrecorded = self._unrecorded, {}
        if not peers:
            return
        try:
            await asyncio.to_thread(self.store.set_peers, peers)
        except MaxwellError:
            self._checked = None  # The index may name no peer, so the results are copied again.
            raise

    async def _repair(self, lost: str) -> bool:
        """Copies the results that a lost peer had, and returns whether all have a copy again."""
        after, is_repaired = 0, True
        while page := await asyncio.to_thread(self.store.shared_with, lost, after):
            if all(node.problem or node.id == lost for node in self.peers()):
                return False  # The remaining space is for running jobs.
            copies = await asyncio.gather(*map(self._copy, page.values()), return_exceptions=True)
            is_repaired &= all(nodes and isinstance(nodes, list) for nodes in copies)
            await self._record_peers()
            after = max(page)
        return is_repaired


def _join(sources: list[Path | bytes], heading_bytes: int, target: Path) -> None:
    """Writes the parts of a log to a file, without their headings. Blocks on disk I/O."""
    target.parent.mkdir(0o700, parents=True, exist_ok=True)
    with target.open("wb") as out:
        for source in sources:
            with BytesIO(source) if isinstance(source, bytes) else source.open("rb") as part:
                part.seek(heading_bytes)
                shutil.copyfileobj(part, out)
