"""The true history of each submitted job, against which Maxwell's answers are checked."""

from maxwell.config.batches import INDEX_VARIABLE, member_name
from maxwell.records.api.models import Submission
from maxwell.runtimes.command.judge import EXIT_CODE_VARIABLE
from maxwell.units import parse_cost_microusd, parse_energy_uj

PROVIDER_KEY = {"OPENAI_API_KEY": "sk-simulated"}


class Job:
    """A job or a batch.

    Args:
        name: its name, which is also the argument by which a machine finds its script.
        script: what each attempt does.
        home: the node that holds its account.
        kind: `module`, `carried` for a command that can move, or `command` for one that cannot.
        options: further keys of its `[[process]]` table.
        grant: the `Grant` that pays for it, if any.

    Attributes:
        answer: `accepted` or `rejected` once the submitter knows; otherwise None.
        result: the first final status that a client saw.
        stored_result: the node and pid of the attempt whose exit ended its row in NATS.
        is_killed: whether a request to kill it has been sent.
        is_kill_confirmed: whether such a request has succeeded.
        is_pause_sent: whether a request to pause it has been sent.
        is_pause_confirmed: whether such a request has succeeded, and no resume can follow it.
        resumes: the number of requests to resume it that have succeeded.
        open_resumes: the number of the others.
        scripts: replaces `script` for some jobs of a batch, by index.
        members: the jobs of a batch that have started, by index.
        judges: the runs of its `--judge`.
        next_judges: scripts that replace those of the next judges to start.
        folder: the directory that it is submitted from, if not the shared one.
        row_id: the ID of its row in NATS, if other jobs may have had its name.
    """

    folder = row_id = None

    def __init__(self, name, script, home, kind, options, grant=None, batch=None):
        self.name, self.script, self.home, self.kind = name, script, home, kind
        self.options, self.grant, self.batch = options, grant, batch
        self.account = grant.account if grant else options.get("account", "default")
        self.restart = options.get("restart", "never")
        self.attempts, self.members, self.scripts = [], {}, {}
        self.judges, self.next_judges = [], []
        self.answer = self.result = self.stored_result = None
        self.is_sent = self.is_over = self.is_killed = self.is_kill_confirmed = False
        self.is_pause_sent = self.is_pause_confirmed = False
        self.resumes = self.open_resumes = 0
        self.has_stored_success, self.stored_fence = False, 0
        self.token = grant.token if grant else ""

    def __str__(self):
        return self.name

    @property
    def is_pinned(self):
        return self.kind == "command" or self.grant is not None or not self.home.is_member

    @property
    def is_batch(self):
        return "parallel" in self.options and self.batch is None

    @property
    def energy_max_uj(self):
        limit = self.options.get("energy_max")
        return limit and parse_energy_uj(limit, what="energy_max")

    @property
    def spend_max_microusd(self):
        limit = self.options.get("spend_max")
        return limit and parse_cost_microusd(limit, what="spend_max")

    @property
    def total_spend_max_microusd(self):
        limit = self.options.get("total_spend_max")
        return limit and parse_cost_microusd(limit, what="total_spend_max")

    @property
    def invoice_microusd(self):
        """The provider's charges for the job's calls."""
        return sum(call.price.cost_microusd for attempt in self.attempts for call in attempt.calls)

    def script_on(self, node):
        return self.script

    def on_directory(self, directory):
        """Is called with the working directory of each program that starts."""

    def member_with(self, environ):
        """Returns the job of a batch whose program has these variables."""
        index = int(environ[INDEX_VARIABLE])
        job = self.member(index)
        if EXIT_CODE_VARIABLE not in environ and any(one.has_timed_out for one in job.attempts):
            # The batch repeats such an attempt as a new job, which has a row of its own.
            self.members[index, len(self.members)] = self.members.pop(index)
            job.row_id = "replaced"
            return self.member(index)
        return job

    def member(self, index):
        if index not in self.members:
            name = member_name(self.name, index)
            settings = (
                self.scripts.get(index, self.script),
                self.home,
                self.kind,
                self.options,
                self.grant,
            )
            self.members[index] = Job(name, *settings, batch=self)
            if row := self.home.world.audit.rows.get(name):
                self.members[index].stored_fence = row.fence
        return self.members[index]

    def submission(self, folder):
        if self.kind == "module":
            program = {"module": "samples:hello.wasm", "args": [self.name]}
        else:
            program = {"command": ["simulated-program", self.name], "env": PROVIDER_KEY}
        options = dict(self.options)
        return Submission(
            id=f"submission-of-{self.name}",
            has_default_parallel=options.pop("has_default_parallel", False),
            tasks=options.pop("tasks", None),
            process={"name": self.name, **program, **options},
            folder=str(self.folder or folder),
            carry=self.kind == "carried",
        )


class Grant:
    """A grant that a node has issued."""

    def __init__(self, home, made):
        self.home, self.token, self.id = home, made.token, made.grant.id
        self.account, self.energy_uj = made.grant.account, made.grant.energy_uj
        self.cost_microusd = made.grant.cost_microusd
        self.is_revoked = False
