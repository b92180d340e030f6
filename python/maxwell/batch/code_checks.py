"""Compares the code on disk with that of a finished batch, before its next run spends anything."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.code_digests import file_digest
from maxwell.batch.core.versions import TrackedCode, describe_files, has_answer, has_verdict
from maxwell.config.variants import variant_numbers, variant_of
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from maxwell.batch.core.versions import Code, FoundCode
    from maxwell.config.variants import Vary
    from maxwell.records.task_results import TaskResult


class CodeChange:
    """The difference between a batch's `tracked` code and what is `found` now.

    Either is None if it is unknown, as for a batch of a release up to 0.6.0. `variables` are the
    names of those with a new value, which may select another model and so count as a new agent.
    """

    def __init__(
        self, tracked: TrackedCode | None, found: FoundCode | None, variables: tuple[str, ...] = ()
    ) -> None:
        if tracked is not None:
            names = sorted({*tracked.changed_env, *variables})
            tracked = replace(tracked, changed_env=tuple(names))
        self._tracked = tracked
        self._found = found
        self._agent: Code | None = None  # This and `_judge` are set only if they have changed.
        self._judge: Code | None = None
        self._lost_judge = ""
        lost_script = ""
        if tracked is not None and found is not None:
            agent = found.agent.without(tracked.work)  # Files that the jobs write are not code.
            agent = _with_lost_inputs(agent, tracked.agent)
            self._agent = agent if tracked.changed_env else _if_changed(agent, tracked.agent)
            if found.judge is not None:
                judge = found.judge.without(tracked.work)
                if _if_changed(judge, tracked.judge):
                    self._judge = _with_lost_inputs(judge, tracked.judge)
                if tracked.judge and tracked.judge.command_sha256 == judge.command_sha256:
                    lost_script = _lost_script(judge, tracked.judge)
                    self._lost_judge = lost_script or _lost_input(judge, tracked.judge)
        self.has_new_agent: Final = self._agent is not None
        self.has_new_judge: Final = self._judge is not None and not lost_script

    def adopted(
        self,
        results: Callable[[], Iterable[tuple[int, TaskResult]]],
        vary: Vary,
        *,
        runs_command: bool,
        allows_new_agent: bool,
    ) -> TrackedCode | None:
        """Returns the code of a next run that has work.

        Raises:
            ConfigError: MX1009 if a changed agent needs consent, MX1015 if the judge is gone.
        """
        code, scored = self._tracked, sum(has_verdict(result) for _, result in results())
        if code is None:
            return self._found and TrackedCode.first(self._found, scored)
        if self._lost_judge:
            raise ConfigError(
                f"judge: {self._lost_judge} no longer exists",
                code="MX1015",
                hint="restore it, or pass another --judge",
            )
        if self._judge is not None:
            code = code.with_judge(self._judge, replaces_verdicts=scored > 0)
        if found := self._found:
            agent = code.agent.with_new_inputs(found.agent).without(code.work)
            code = replace(code, agent=agent)
            judge = code.judge and code.judge.with_new_inputs(found.judge).without(code.work)
            if judge and judge != code.judge:
                code = code.with_judge(judge, replaces_verdicts=False)
        if self._agent is None or not runs_command:
            return code
        changed = [*self._agent.changed_files(code.agent), *code.changed_env]
        affected = self._affected(results(), vary, changed)
        if not allows_new_agent and any(map(has_verdict, affected)):
            raise ConfigError(
                f"the agent has changed since its first verdict ({describe_files(changed)}), so "
                f"the score would mix two agents",
                code="MX1009",
                hint="run a new batch, or restore the agent; or repeat the command with "
                "--allow-new-agent, and the score shows both versions",
            )
        has_answers = any(map(has_answer, self._affected(results(), vary, changed)))
        return code.with_agent(self._agent, scored_before=scored, has_answers=has_answers)

    def _affected(
        self, results: Iterable[tuple[int, TaskResult]], vary: Vary, changed: list[str]
    ) -> Iterator[TaskResult]:
        """Returns the results of the variants that use a changed file."""
        variant_files = self._found.variant_files if self._found else []
        if not changed or {*changed}.difference(*variant_files):
            return (one for _, one in results)  # The change is not confined to some variants.
        spared = {n for n, files in enumerate(variant_files) if {*files}.isdisjoint(changed)}
        numbers = variant_numbers(vary)
        return (one for n, one in results if variant_of(numbers, n) not in spared)


def _if_changed(found: Code, earlier: Code | None) -> Code | None:
    return found if earlier is None or found.differs_from(earlier) else None


def _lost_script(found: Code, earlier: Code) -> str:
    """Returns the missing script of an unchanged command, which must not count as an edit."""
    return "" if found.files else next(iter(earlier.files), "")


def _lost_input(found: Code, earlier: Code) -> str:
    """Returns a missing input of unchanged code."""
    lost = _lost_inputs(found, earlier) if found.files == earlier.files else []
    return next((path for path in lost if earlier.inputs[path]), "")


def _with_lost_inputs(found: Code, earlier: Code | None) -> Code:
    """Keeps missing inputs listed, so that both their loss and their return are changes."""
    if earlier is None or not (lost := _lost_inputs(found, earlier)):
        return found
    inputs = found.inputs | dict.fromkeys(lost, "")
    return replace(found, inputs=inputs, task_paths=found.task_paths | earlier.task_paths)


def _lost_inputs(found: Code, earlier: Code) -> list[str]:
    paths = earlier.with_new_inputs(found).inputs
    return [path for path in paths if path not in found.inputs and not file_digest(path)]
