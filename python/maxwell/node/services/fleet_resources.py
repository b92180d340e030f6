"""Loads and releases the rewards and models that submitted fleet files define.

Reading files, loading models and starting verifiers are slow, so `FleetResources.load` runs in a
compile thread. The engine loop then registers the result with `add_rewards` and `add_models`. A
*model* here is a local one whose inference is proved. A submission's are a *set* with one prover.
"""

from __future__ import annotations

import secrets
import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.config.prediction_reward_options import is_question
from maxwell.config.proof_reward_options import is_proof
from maxwell.config.schema import FleetConfig, ModelConfig
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.errors import ConfigError, MaxwellError
from maxwell.market.prediction_rewards import load_question
from maxwell.node.storage.state import RewardRow
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from maxwell.config import JobRequest, ProcessConfig, RewardConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.subsystems.inference_jobs import InferenceSubsystem
    from maxwell.market.prediction_rewards import Predicate, Stream
    from maxwell.market.resolver_interface import Resolver
    from maxwell.market.verifier_process import VerifierProcess
    from maxwell.node.rpc.messages import Submit
    from maxwell.node.storage.state import PersistentState

MODEL_SETS_MAX: Final = 8
"""Maximum number of active submissions with models. Each has a prover process."""
LOADED_REWARDS_MAX: Final = 32
"""Maximum number of active submitted rewards that hold a text (up to 64 MiB) or a child process."""


class _ModelSetRow(msgspec.Struct, frozen=True):
    """The models and `proof` rewards of one submission, and the jobs and batches that use them."""

    models: tuple[ModelConfig, ...]
    rewards: list[RewardRow]
    folder: Path
    jobs: frozenset[str]


class LoadedResources:
    """The result of `FleetResources.load`. Call `close` unless it is registered."""

    def __init__(self) -> None:
        self.questions: list[Stream | Predicate] = []
        self.verifiers: dict[str, VerifierProcess] = {}
        self.resolvers: dict[str, Resolver] = {}
        self.models: InferenceSubsystem | None = None
        self.model_dir: Path | None = None

    def close(self) -> None:
        for verifier in self.verifiers.values():
            verifier.close()
        if self.models is not None:
            self.models.close()
        if self.model_dir is not None:
            shutil.rmtree(self.model_dir, ignore_errors=True)


def _is_loaded(reward: RewardConfig) -> bool:
    return reward.resolver == "stream" or reward.resolver.startswith("python:")


def needs_loading(work: Submit) -> bool:
    return bool(work.models) or any(
        o.reward.resolver not in {"prime", "regex"} for o in work.offers
    )


def uses_own_models(process: JobRequest, work: Submit) -> bool:
    """Returns whether a process, as submitted, refers to a model that its fleet file defines."""
    proofs = {o.alias or o.reward.name for o in work.offers if is_proof(o.reward.resolver)}
    models = {model.name for model in work.models}
    return not (proofs.isdisjoint(process.rewards) and models.isdisjoint(process.models))


class FleetResources:
    """Adds the rewards and models of submissions to the engine, and removes them when unused."""

    def __init__(self, engine: AuctionEngine, persistent: PersistentState) -> None:
        self._engine = engine
        self._table = persistent.store.table("model_sets", _ModelSetRow, is_binding=True)
        self._sets: dict[str, tuple[_ModelSetRow, InferenceSubsystem]] = {}
        """The active model sets, by the name of their directory."""
        self._verifiers: dict[str, VerifierProcess] = {}
        self._loaded: set[str] = set()
        """Names of the rewards that count toward `LOADED_REWARDS_MAX`."""
        self._failed_rewards: dict[str, MaxwellError] = {}
        self._failed_jobs: dict[str, MaxwellError] = {}
        """Why the models of a job from the previous boot could not be restored."""

    def check_limits(self, work: Submit, pending: Iterable[Submit]) -> None:
        """Raises `ConfigError` if the node has no room for the resources of `work`."""
        if not needs_loading(work):
            return
        works = [work, *pending]
        sets = len(self._sets) + sum(bool(other.models) for other in works)
        rewards = len(self._loaded) + sum(_is_loaded(o.reward) for w in works for o in w.offers)
        for what, count, limit in (
            ("fleet files with models", sets, MODEL_SETS_MAX),
            ("stream and python: rewards", rewards, LOADED_REWARDS_MAX),
        ):
            if count > limit:
                raise ConfigError(
                    f"too many submitted {what}: {count} (maximum {limit})",
                    code="MX1006",
                    hint="wait for other jobs to finish, or define them in the node's "
                    "configuration file",
                )

    def load(
        self, rewards: Sequence[RewardConfig], models: tuple[ModelConfig, ...], folder: Path
    ) -> LoadedResources:
        """Reads files and starts child processes, without changing the engine's state.

        Raises:
            MaxwellError: a file is invalid, or a verifier cannot be imported.
        """
        loaded = LoadedResources()
        with ExitStack() as on_error:
            on_error.callback(loaded.close)
            for reward in rewards:
                if is_question(reward.resolver):
                    loaded.questions.append(load_question(reward, folder))
                elif reward.resolver.startswith("python:"):
                    from maxwell.market.verifier_process import start_verifier

                    loaded.verifiers[reward.name], loaded.resolvers[reward.name] = start_verifier(
                        reward, folder, child_environment(), self._engine.economy.rewards.add_wait
                    )
            if models:
                fleet = FleetConfig(
                    node=self._engine.config,
                    accounts=(),
                    rewards=tuple(rewards),
                    models=models,
                    processes=(),
                    base_dir=folder,
                )
                loaded.model_dir = self._engine.compiled_folder / f"models-{secrets.token_hex(8)}"
                loaded.models = self._engine.load_models(fleet, loaded.model_dir)
            on_error.pop_all()
        return loaded

    def check_calls(
        self, process: ProcessConfig, admitted: PreparedWorkload, loaded: LoadedResources
    ) -> None:
        """Raises `ConfigError` if a process cannot use its models, or exceeds the call limits."""
        assert loaded.models is not None, "BUG: the submission has no models"
        loaded.models.terms.check_workload(process)
        loaded.models.spawn_fields(ProcessEntry(0, process, admitted))

    def add_rewards(self, rows: Sequence[RewardRow], loaded: LoadedResources) -> None:
        """Registers the rewards of one sponsor, which must be open in the ledger."""
        engine, by_name = self._engine, {row.reward.name: row for row in rows}
        questions = [
            self._with_node_deadline(question, by_name[question.name].opened_s)
            for question in loaded.questions
            if question.name in by_name
        ]
        engine.economy.adopt_rewards([row.config for row in rows], loaded.resolvers, questions)
        engine.predictions.log_questions(questions)
        self._sync_texts()
        self._loaded.update(row.reward.name for row in rows if _is_loaded(row.reward))
        self._verifiers |= {n: child for n, child in loaded.verifiers.items() if n in by_name}

    def _with_node_deadline(
        self, question: Stream | Predicate, opened_s: float
    ) -> Stream | Predicate:
        """Converts a deadline relative to the submission to a time on the engine's clock."""
        deadline_ns = question.options.deadline_ns
        if deadline_ns is None:
            return question
        age_ns = max(0, int((self._engine.clock.source.wall_s() - opened_s) * NS_PER_S))
        due_ns = max(0, self._engine.clock.elapsed_ns + deadline_ns - age_ns)
        return replace(question, options=replace(question.options, deadline_ns=due_ns))

    def restore_rewards(self, rows: Sequence[RewardRow]) -> None:
        """Registers a sponsor's rewards from the previous boot; see `check_recovered`."""
        for row in rows:
            try:
                self.add_rewards([row], self.load([row.config], (), row.folder))
            except MaxwellError as error:
                self._failed_rewards[row.reward.name] = error

    def remove_rewards(self, names: Collection[str]) -> None:
        """Releases the texts and verifiers of rewards that the economy has closed."""
        self._loaded.difference_update(names)
        for name in self._verifiers.keys() & names:
            self._verifiers.pop(name).close()
        self._sync_texts()

    def _sync_texts(self) -> None:
        try:
            self._engine.predictions.sync_texts()
        except OSError as error:
            self._engine.warn(f"failed to store the text of a stream reward: {error.strerror}")

    def add_models(self, work: Submit, loaded: LoadedResources) -> None:
        """Registers a submission's models, if any, for the jobs that refer to them.

        Call this for every new submission, because its jobs may reuse the names of exited jobs.
        """
        for process in work.processes:
            if self._engine.inferences.by_job.pop(process.name, None) is not None:
                for key, (row, models) in self._sets.items():
                    if process.name in row.jobs:
                        self._table[key] = rest = replace(row, jobs=row.jobs - {process.name})
                        self._sets[key] = rest, models
        if loaded.models is None:
            return
        for _, history in loaded.models.memories():
            history.recall({})
            history.track()
        rewards = [
            RewardRow(o.reward, o.options) for o in work.offers if is_proof(o.reward.resolver)
        ]
        jobs = frozenset(p.name for p in work.processes if uses_own_models(p, work))
        self._add_set(_ModelSetRow(work.models, rewards, Path(work.folder), jobs), loaded)

    def _add_set(self, row: _ModelSetRow, loaded: LoadedResources) -> None:
        models, directory = loaded.models, loaded.model_dir
        assert models is not None, "BUG: the models are not loaded"
        assert directory is not None, "BUG: the models are not stored"
        self._table[directory.name] = row
        self._sets[directory.name] = row, models
        self._engine.inferences.add(models)
        self._engine.inferences.by_job |= dict.fromkeys(row.jobs, models)
        self._engine.cell_pool.watch(models.prover.fileno())

    def restore_models(self, waiting: Sequence[ProcessConfig]) -> None:
        """Loads the models that the previous boot's processes need; see `check_recovered`."""
        names = {process.batch or process.name for process in waiting}
        rows: Mapping[str, _ModelSetRow] = self._table.load()
        for key, row in rows.items():
            del self._table[key]
            if not (jobs := row.jobs & names):
                continue
            try:
                loaded = self.load([r.config for r in row.rewards], row.models, row.folder)
            except MaxwellError as error:
                self._failed_jobs |= dict.fromkeys(jobs, error)
            else:
                self._add_set(replace(row, jobs=jobs), loaded)

    def check_recovered(self, process: ProcessConfig) -> Collection[str]:
        """Returns the names of the submitted models that a recovered process may use.

        Raises:
            MaxwellError: one of its rewards or models could not be restored.
        """
        job = process.batch or process.name
        for error in (self._failed_jobs.get(job), *map(self._failed_rewards.get, process.rewards)):
            if error is not None:
                raise error
        return [m.name for row, _ in self._sets.values() if job in row.jobs for m in row.models]

    def remove_unused_models(self, is_active: Callable[[str], bool]) -> None:
        """Stops the provers of submissions that have no active job or batch."""
        for key, (row, models) in list(self._sets.items()):
            if any(map(is_active, row.jobs)):
                continue
            for job in row.jobs:
                del self._engine.inferences.by_job[job]
            del self._sets[key], self._table[key]
            self._engine.cell_pool.unwatch(models.prover.fileno())
            self._engine.inferences.remove(models)
            shutil.rmtree(self._engine.compiled_folder / key, ignore_errors=True)

    def close(self) -> None:
        """Stops all verifier processes. The engine stops the provers."""
        while self._verifiers:
            self._verifiers.popitem()[1].close()
