"""Matches each request to the earlier one that it continues, and counts stale steps.

A conversation is one branch of requests, unless a name joins several. Each request is continued at
most once, so parallel branches never add to each other's counts, even if their text is the same.

A step is the model's last action and its result, and its `Place` has the hashes of the opening
message, the position, the action and the result. A request either repeats the previous step in its
history, or has a `reference` to a response or conversation that the provider stores.

A branch is indexed by the keys of its latest step. They are complemented (`~key`) until the request
is answered, so that an answered branch is preferred. Among branches with equal requests, the
`marks` of their replies tell which one the next request has repeated.
"""

from __future__ import annotations

import zlib
from array import array
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.gateway.shared.conversation_state import Recent
from maxwell.gateway.worker.loops.fingerprints import SAMPLE_BYTES, failure_hash
from maxwell.gateway.worker.loops.messages import tool_names
from maxwell.gateway.worker.loops.steps import stable_hash
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import Loop

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.gateway.shared.conversation_state import ConversationState
    from maxwell.gateway.worker.loops.fingerprints import Fingerprint
    from maxwell.gateway.worker.loops.replies import Reply
    from maxwell.gateway.worker.loops.steps import Place, Step
    from maxwell.records.model_bill import CallRecord

LOOP_STEPS: Final = 8
"""This many stale steps in a row are a loop."""
WAIT_NS: Final = 15_000_000_000
"""An agent that lets this long pass between a response and its next request is polling.

The model's own time does not count, so that a slow model cannot hide a loop.
"""

_REFUSED: Final = stable_hash("refused")
_STEPS_MAX: Final = 24
"""The longest cycle that is recognized."""
_HARNESS_ACTIONS: Final = 2
"""A counter that has kept pace through this many changes of action belongs to the harness."""


class Novelty(NamedTuple):
    """What a step added.

    Attributes:
        bits: the compressed size of the action and the result, given the recent steps.
        is_stale: whether it differs from a recent step only in numbers or IDs, as a batch may.
        is_repeat: whether the step is stale and cannot have been work on a different record.
    """

    bits: int
    is_stale: bool
    is_repeat: bool


class RecentSteps:
    """The hashes of a conversation's latest steps, and the end of their text."""

    __slots__ = ("_action", "_counted_actions", "_counters", "_hashes", "_window")

    def __init__(self) -> None:
        self._hashes = array("q")
        self._window = b""
        self._action = 0
        self._counters: tuple[int, ...] = ()  # Those of the last result, such as "step 3 of 50".
        self._counted_actions = 0

    def add(self, action: Fingerprint, result: Fingerprint) -> Novelty:
        known = self._hashes  # The five `hashes` below, for each recent step.
        if progress := self._progress(action, result):
            result = replace(
                result,
                exact=hash((result.exact, progress)),
                similar=hash((result.similar, progress)),
            )
        exact, similar = hash((action.exact, result.exact)), hash((action.similar, result.similar))
        bits = sum(self._add_text(part) for part in (action, result) if part.exact not in known)
        is_stale = similar in known
        is_repeat = exact in known or (is_stale and result.is_error)
        failure = exact
        # The same action may have failed in the same way, but with other IDs in the error.
        if action.exact in known and exact not in known and (masked := failure_hash(result)):
            failure = hash((action.exact, masked))
            is_repeat |= failure in known
        hashes = (exact, similar, failure, action.exact, result.exact)
        known.extend(hashes)
        del known[: -_STEPS_MAX * len(hashes)]
        return Novelty(bits, is_stale, is_repeat)

    def _progress(self, action: Fingerprint, result: Fingerprint) -> tuple[int, ...]:
        """Returns the counters in a result that show progress, and so make the step new.

        A counter that moves by one may only count the harness's steps. It is left out if it is set
        apart from the tool's output, or has kept pace through `_HARNESS_ACTIONS` other actions.
        """
        before, self._counters = self._counters, result.counters
        others = tuple(n for n in result.counters if n - 1 not in before and n + 1 not in before)
        if others == result.counters:
            self._counted_actions = 0
        elif action.exact != self._action:
            self._counted_actions += 1
        self._action = action.exact
        is_harness = result.has_aside or self._counted_actions >= _HARNESS_ACTIONS
        return others if is_harness else result.counters

    def _add_text(self, part: Fingerprint) -> int:
        """Returns the bits that a text adds. Those of a long text are estimated from its sample."""
        if not part.sample:
            return 0
        compressor = zlib.compressobj(wbits=-13, memLevel=5, zdict=self._window)
        size_bytes = len(compressor.compress(part.sample) + compressor.flush())
        self._window = (self._window + part.sample)[-SAMPLE_BYTES:]
        return 8 * size_bytes * part.size_bytes // len(part.sample)


class Branch:
    """A sequence of requests, as of the latest one."""

    def __init__(self, conversation: ConversationState) -> None:
        self.conversation = conversation
        self.keys: tuple[int, ...] = ()
        self.refused_keys: tuple[int, ...] = ()  # They keep a refusal with the client's retries.
        self.requests = 0
        self.novelty_bits: int | None = None
        self._recent = RecentSteps()
        self._stale: Loop | None = None  # The current run of stale steps.
        self._rapid_repeats = 0  # The repeats in a row that came sooner than `WAIT_NS`.
        self._stored_action: Fingerprint | None = None  # For a request that only has a reference.
        self._stored_tools: tuple[str, ...] = ()
        self._last_cost = NOTHING
        self._answered_ns = 0

    @property
    def loop(self) -> Loop | None:
        return self._stale if self._stale and self._stale.steps >= LOOP_STEPS else None

    def advance(self, step: Step, now_ns: int) -> None:
        """Extends or ends the run of stale steps. A run of rapid repeats makes it a runaway."""
        action, tools = step.action, step.tools
        if action is None and step.reference:
            action, tools = self._stored_action, self._stored_tools
        cost, self._last_cost = self._last_cost, NOTHING
        if action is None:
            return
        novelty = self._recent.add(action, step.result)
        self.novelty_bits = novelty.bits
        is_rapid = novelty.is_repeat and now_ns - self._answered_ns < WAIT_NS
        self._rapid_repeats = self._rapid_repeats + 1 if is_rapid else 0
        if not (novelty.is_stale or novelty.is_repeat):
            self._stale = None
            return
        stale = self._stale or Loop(tools=(), steps=0, cost=NOTHING, is_runaway=False)
        self._stale = Loop(
            tools=tool_names(dict.fromkeys(stale.tools + tools)),
            steps=stale.steps + 1,
            cost=stale.cost + cost,
            is_runaway=self._rapid_repeats >= LOOP_STEPS,
        )

    def settle(self, step: Step, record: CallRecord, reply: Reply, now_ns: int) -> None:
        self._last_cost += record.used
        self._answered_ns = now_ns
        if not record.failed and (reply.id or step.is_named):
            self._stored_action, self._stored_tools = reply.stored_action(), reply.tools


class Branches:
    """A job's branches, indexed by hashes that their next requests will also yield.

    A request tries `find_retried`, and then `find_continued`, which looks for a branch whose latest
    `place` is the request's `previous`. `on_sent`, and later `on_answered` or `on_failed`, each
    replace that branch's keys.
    """

    def __init__(self) -> None:
        self._recent = Recent[Branch, Branch]()
        self._index: dict[int, dict[Branch, None]] = {}

    def find_retried(self, step: Step, name: str) -> Branch | None:
        """Returns the branch in which this request has failed or was refused."""
        return self._newest((failed_key(step, name), _refused_keys(step, name)[0]))

    def find_continued(self, step: Step, name: str) -> Branch | None:
        """Returns the branch whose reply this request reports."""
        if step.reference:
            return self._newest([hash((name, step.reference))])
        if step.action is None:
            return None
        index, previous = self._index, step.previous
        for key in _place_keys(previous, name):
            if alike := index.get(key) or index.get(~key):
                # Take the newest branch with the rarest of the reply's marks, or else of `alike`.
                replied = filter(None, (index.get(hash((key, mark))) for mark in step.marks))
                match = next(reversed(min(replied, key=len, default=alike)))
                # Of several samples of one request, the first carries the history.
                return max(match, *islice(alike, 4), key=lambda branch: branch.requests)
        return self._newest(_refused_keys(step, name))

    def on_sent(self, branch: Branch, step: Step) -> None:
        """Lets a client continue from a stream that it does not read to its end."""
        self.put(branch, [~key for key in _place_keys(step.place, branch.conversation.name)])

    def on_answered(self, branch: Branch, step: Step, reply: Reply) -> None:
        name = branch.conversation.name
        keys = _place_keys(step.place, name)
        keys += [hash((keys[0], mark)) for mark in reply.digest.marks()]
        if reference := step.reference if step.is_named else stable_hash(reply.id):
            keys.append(hash((name, reference)))
        self.put(branch, keys)

    def on_failed(self, branch: Branch, step: Step) -> None:
        name = branch.conversation.name
        if branch.conversation.refusal:
            branch.refused_keys = branch.refused_keys[:1] + _refused_keys(step, name)
        keys = [~key for key in _place_keys(step.place, name)]
        keys += [hash((name, step.reference))] if step.is_named else []
        self.put(branch, [*keys, failed_key(step, name)])

    def put(self, branch: Branch, keys: Iterable[int]) -> None:
        self._remove(branch)
        branch.keys = tuple({*keys, *branch.refused_keys})
        if not branch.conversation.name:
            branch.conversation.keys = branch.keys
        for key in branch.keys:
            self._index.setdefault(key, {})[branch] = None
        if forgotten := self._recent.put(branch, branch, is_continued=branch.requests > 1):
            self._remove(forgotten)

    def _remove(self, branch: Branch) -> None:
        for key in branch.keys:
            del self._index[key][branch]
            if not self._index[key]:
                del self._index[key]
        branch.keys = ()

    def _newest(self, keys: Iterable[int]) -> Branch | None:
        for key in keys:
            if key in self._index:
                return next(reversed(self._index[key]))
        return None


def _place_keys(place: Place, name: str) -> list[int]:
    """Returns the keys of an answered request, the strictest first.

    The second omits the result, because some agents shorten earlier results. The third omits the
    opening and the position, because compaction and sliding windows move a step.
    """
    return [hash((name, place)), hash((name, place[:3])), hash((name, place[2:]))]


def failed_key(step: Step, name: str) -> int:
    """Returns the key by which a retry finds its branch."""
    return hash((name, step.place, step.previous, step.reference))


def _refused_keys(step: Step, name: str) -> tuple[int, ...]:
    """Returns keys that ignore the result, to which a client may append the error."""
    if step.reference or step.action is None:
        return (hash((name, _REFUSED, step.reference or step.place)),)
    action, previous = step.place.action, step.previous
    return hash((name, action, previous)), hash((name, action, previous[2:]))
