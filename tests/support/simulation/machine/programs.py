"""Scripted programs, and the true record of what each run of one has used."""

from typing import NamedTuple

from maxwell.gateway.shared.billing_ipc import Forecast
from maxwell.records.energy_cost_pair import Amount


class Compute(NamedTuple):
    """Uses CPU time."""

    cpu_s: float


class Sleep(NamedTuple):
    duration_s: float


class Allocate(NamedTuple):
    """Sets a command's resident memory."""

    mib: int


class Call(NamedTuple):
    """Calls a model. Reserves `bound`, and costs `price`. A refusal makes the program fail.

    If it has a `share`, it states no output maximum: it takes as little as that to let other calls
    run, or as little as `price` if the limit has no more. `slots` limits a node's concurrent calls.
    The provider first gives each `Verdict` in `answers`, free of charge. `rejected` is final,
    has `error_status`, and is blamed on `blocker`. Under a soft limit, it offers its `forecast`.
    It offers `optional` before `bound`. If it `is_ignored`, its outcome does not affect the steps.
    Its client gives up if it has no reply within `timeout_s`, which Maxwell is not told. If it
    `is_cut`, a limit has shortened its reply. Calls of one `size_bytes` look like repeats.
    """

    price: Amount = Amount(2_000_000, 10_000)
    bound: Amount = Amount(3_000_000, 30_000)
    duration_s: float = 1.0
    share: Amount | None = None
    slots: int = 0
    is_awaited: bool = True
    is_ignored: bool = False
    is_discarded: bool = False
    answers: tuple = ()
    blocker: str = ""
    error_status: int = 400
    forecast: Forecast | None = None
    output_tokens: int = 0
    optional: Amount | None = None
    conversation: str = ""
    is_flex: bool = False
    timeout_s: float | None = None
    is_cut: bool = False
    size_bytes: int = 0


class Write(NamedTuple):
    """Appends the attempt's description to a file in a command's directory.

    `path` can name variables, as in `out{MAXWELL_INDEX}`.
    """

    path: str


class Script(NamedTuple):
    """The steps that a program takes each time that it runs."""

    steps: tuple = ()
    exit_codes: tuple = (0,)
    """The exit code of each run that reaches the end. The last one repeats."""
    ignores_sigterm: bool = False


class Attempt:
    """One run of a job's program, as the machine saw it. Maxwell's bills are checked against it.

    Attributes:
        pid: the engine's ID of the process, once its cell knows it.
        supervisor: a command's `ScriptedSupervisor`, which has its directory and variables.
        cpu_ns: the CPU time that the program has used, billed or not.
        slot: the usage counters that its cell keeps.
        calls: the calls that reached the provider.
        granted: the amount that each of those calls could reserve.
        reserved: the sum of the bounds of the calls that it asked for.
        asked: the number of those calls.
        premium_credits: what the granted ones have paid for their turns.
        margin_microusd: how much more than their price its calls in flight were allowed to cost.
        refused: the call that Maxwell or the provider has refused for good, if any.
        files: the text that it has last written to each path.
        output: what it has printed.
        exit_code: set once the script has ended by itself.
        is_reported: whether the engine has been told of its end.
        is_recorded: whether the engine has committed since, or after recovering from a crash.
        has_crashed: whether its daemon crashed before `is_recorded`.
        has_lost_cell: whether its cell crashed under it, which cuts its calls off.
        has_timed_out: whether its client has given up on a call.
        lacked_memory: whether its machine has killed it to free memory.
        has_lost_meter: whether its machine lost power before `is_recorded`.
    """

    def __init__(self, job, node):
        self.job, self.node = job, node
        self.pid, self.slot, self.supervisor = 0, None, None
        self.cpu_ns = self.asked = self.premium_credits = self.margin_microusd = 0
        self.calls, self.granted = [], []
        self.reserved = Amount(0, 0)
        self.exit_code = self.refused = None
        self.files, self.output = {}, b""
        self.is_running, self.is_superseded = True, False
        self.is_reported = self.is_recorded = self.has_crashed = self.has_lost_meter = False
        self._steps = list(job.script_on(node).steps)
        self.lacked_memory = self.has_timed_out = False
        self._progress_s = 0.0
        self._is_calling = self.has_lost_cell = False

    def __str__(self):
        return f"attempt {self.job.attempts.index(self) + 1} of {self.job} on {self.node.name}"

    @property
    def wants_cpu(self):
        """Whether the program is runnable. Making a call and exiting take a slice too."""
        step = self._steps[0] if self._steps else None
        if isinstance(step, Sleep):
            return False
        return self.is_running and not self._is_calling

    def wait(self, elapsed_s):
        """Lets time pass."""
        if self._steps and isinstance(step := self._steps[0], Sleep):
            self._advance(elapsed_s, step.duration_s)

    def run(self, cpu_ns_max, call):
        """Runs for a slice, and returns the CPU time used. `call` starts a model call."""
        step, used_ns = self._steps[0] if self._steps else None, min(cpu_ns_max, 100_000)
        if isinstance(step, Compute):
            used_ns = min(cpu_ns_max, round((step.cpu_s - self._progress_s) * 1e9) + 1)
            self._advance(used_ns / 1e9, step.cpu_s)
        elif isinstance(step, Call):
            self._is_calling = step.is_awaited
            self.reserved += step.bound
            self.asked += 1
            call(step)
            if not step.is_awaited:
                del self._steps[0]
        elif isinstance(step, Allocate):
            self.supervisor.weigh(step.mib << 20)
            del self._steps[0]
        elif isinstance(step, Write):
            try:
                self.supervisor.append(step.path, f"{self}\n")
                del self._steps[0]
            except OSError:
                if not self.node.disk.lacks_space:
                    raise
                self.exit_code = 1
        if not self._steps:
            self.finish()
        self.cpu_ns += used_ns
        return used_ns

    def finish(self):
        """Sets the exit code once no step is left."""
        codes = self.job.script_on(self.node).exit_codes
        finished = sum(attempt.exit_code is not None for attempt in self.job.attempts)
        self.exit_code = 1 if self.refused else codes[min(finished, len(codes) - 1)]

    def final_output(self):
        return f"{self}\n".encode()

    def cut_short(self):
        """Leaves only the current step and the last one."""
        del self._steps[1:-1]

    def on_reply(self, call, *, is_refused):
        """Continues after a model call."""
        if call.is_ignored:
            return
        self._is_calling = False
        step = self._steps.pop(0)
        if is_refused:
            self.refused, self._steps = step, []

    def _advance(self, elapsed_s, total_s):
        self._progress_s += elapsed_s
        if self._progress_s >= total_s:
            self._progress_s = 0.0
            del self._steps[0]
