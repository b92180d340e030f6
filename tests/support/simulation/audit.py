"""The invariants. They compare Maxwell's state and answers with what really happened."""

import re
import zlib
from collections import Counter, defaultdict

import msgspec

from maxwell.audit.run import audit_folder
from maxwell.cluster.core import row_versions
from maxwell.cluster.ledger.store import Head
from maxwell.cluster.transport.jetstream import SUBJECTS
from maxwell.errors import InternalError
from maxwell.market.grants.token import PREFIX
from maxwell.market.rent import rent_per_second
from maxwell.node.main_loop import OPENING_S, PROCESSES_MAX
from maxwell.records.model_bill import total
from support.simulation import charges
from support.simulation.charges import Bounds
from support.simulation.machine.host import MEMORY_BYTES

DAY_S = 86_400
BLOCKED = re.compile(r'"blocker":"\w')
"""A batch can count a job as failed if a shared limit has refused its last call."""


class Audit:
    """Checks each step of an engine, each event of a job and each final status as they occur."""

    def __init__(self, world):
        self._world = world
        self.drained = set()
        """The nodes whose drain has succeeded, until a request to undo it is sent."""
        self._accounts = {}
        """The funds of each account that has no income, by its home and name."""
        self._totals, self._daily_limits = {}, {}
        self._daily_invoices = Counter()
        self._fences, self._shares, self._stored_costs = {}, set(), Counter()
        self._offers, self._reservations = defaultdict(dict), {}
        self._issued, self._heads = Counter(), {}
        self.rows = {}
        """The latest stored row of each name."""
        self._consumed_max, self._spent_max = Counter(), Counter()
        """The latest upper bounds. They only grow, so most steps need not compute them."""

    def _require(self, holds, kind, describe):
        if not holds:
            self._world.fail(kind, describe())

    def _attempts(self):
        return [attempt for job in self._world.all_jobs() for attempt in job.attempts]

    def on_account(self, home, name, funds_uj):
        self._accounts[home, name] = self._accounts.get((home, name), 0) + funds_uj

    def on_daily_limit(self, home, name, limit_microusd):
        self._daily_limits[home, name] = limit_microusd

    # Credits.

    def after_step(self, node):
        """Checks that a node conserves credits, and has charged nothing that did not happen."""
        totals = node.ledger.totals({})
        if totals == self._totals.get(node):
            return
        self._totals[node] = totals
        try:
            node.ledger.check({})
        except InternalError as error:
            self._world.fail("credits conserved", f"node {node.name}: {error}")
        self.check_minting(node)
        self._check_offers(node)
        collected = totals.burned + node.ledger.commons_inflow()
        if collected > self._consumed_max[node]:
            most = self._consumed_max[node] = self._consumed(node).most
            self._require(
                collected <= most,
                "billed once",
                lambda: f"node {node.name} has collected {collected:,} credits for {most:,} used",
            )
        for (home, name), funds_uj in self._accounts.items():
            if home is node:
                self._check_spending(node, name, funds_uj - _worth(node, name))

    def check_minting(self, node):
        ledger, cap_mw = node.ledger, node.daemon.engine.config.power_mw or 0
        if node.config.power_mw is None and node.config.budget_uj is None:
            cap_mw += rent_per_second(MEMORY_BYTES, PROCESSES_MAX) // 1_000 + 1
        budget, issued = ledger.minted("budget"), ledger.minted("opening") + ledger.minted("power")
        self._require(
            budget == node.first_budget_uj
            and issued <= cap_mw * 1_000 * (OPENING_S + self._world.loop.time()),
            "credits conserved",
            lambda: f"node {node.name} has issued a budget of {budget:,} and {issued:,} of income",
        )
        self._issued[node] = max(self._issued[node], budget + issued)
        shares = node.daemon.engine.economy.shares_ppm
        unpaid = [name for name, ppm in shares.items() if name.startswith("default@") and not ppm]
        self._require(
            not (unpaid and shares["default"]),
            "adopted account has income",
            lambda: f"node {node.name} pays nothing to {unpaid[0]}",
        )

    def _check_offers(self, node):
        """Checks that a node has not refunded a share with which a peer can still start a job."""
        before, now = self._reservations.get(node, set()), {*node.ledger.grants.payers}
        self._reservations[node] = now
        offered = {name: job for job, names in self._offers[node.name].items() for name in names}
        jobs = sorted(offered[name] for name in (before - now) & offered.keys())
        self._require(
            not jobs or self._world.nats.has_rolled_back,
            "billed at all",
            lambda: f"node {node.name} has refunded the share that {jobs[0]} offers to peers",
        )

    def _check_spending(self, home, name, spent):
        if spent > self._spent_max[home, name]:
            most = self._spent_max[home, name] = self._cost(home, name).most
            self._require(
                spent <= most,
                "billed once",
                lambda: f"account {name} of {home.name} has paid {spent:,} for {most:,} used",
            )
        elif spent < 0:
            self._require(
                -spent <= self._basic_income_max(),
                "credits conserved",
                lambda: f"account {name} of {home.name} has gained {-spent:,} credits",
            )

    def _consumed(self, node):
        by_jobs = charges.total(charges.consumed(a) for a in self._attempts() if a.node is node)
        by_keys = sum(key.requested_uj for key in self._world.keys if node in key.serving_nodes)
        return by_jobs + Bounds(0, by_keys)

    def _cost(self, home, account):
        paid = (a for a in self._attempts() if (a.job.home, a.job.account) == (home, account))
        keys = (key for key in self._world.keys if key.payer == (home, account))
        by_keys = charges.total(Bounds(key.invoice.energy_uj, key.requested_uj) for key in keys)
        return charges.total(map(charges.cost, paid)) + by_keys

    def _basic_income_max(self):
        """Returns the part of all fees that nodes pay back to accounts."""
        fees = (charges.rent(one) + charges.premiums(one) for one in self._attempts())
        return 3 * charges.total(fees).most // 10

    # Jobs.

    def on_start(self, attempt):
        job, earlier = attempt.job, attempt.job.attempts[:-1]
        submitted = job.batch or job
        self._require(
            not (earlier and job.restart == "never"), "runs once", lambda: f"{attempt} started"
        )
        if attempt.is_superseded:
            return
        # A reserved job that is killed or withdrawn stops when its node learns of that.
        is_cancelled = submitted.is_killed or submitted.answer is None
        is_stopping = is_cancelled and job.stored_result == (attempt.node.name, 0)
        self._require(
            is_stopping or (job.result is None and job.stored_result is None),
            "one result",
            lambda: f"{attempt} started after the job had ended",
        )
        self._require(
            submitted.answer != "rejected", "rejected job runs", lambda: f"{attempt} started"
        )
        self._require(
            is_stopping or not (submitted.is_kill_confirmed or job.is_kill_confirmed),
            "killed job runs again",
            lambda: f"{attempt} started",
        )
        counted = [one for one in earlier if one.exit_code and not one.node.has_had_faults]
        self._require(
            job.restart != "on-failure" or len(counted) <= job.options.get("retries", 3),
            "retries limit",
            lambda: f"{attempt} started after {len(counted)} failures",
        )

    def on_directory(self, attempt, directory):
        """Checks that a carried task starts with its input, and without other tasks' changes."""
        attempt.job.on_directory(directory)
        batch = attempt.job.batch
        if batch and batch.folder and batch.kind == "carried":
            found = {path.stem for path in directory.iterdir()} - {f"t{attempt.job.index}"}
            self._require(
                "input" in found and (batch.retries or len(found) == 1),
                "carried directory",
                lambda: f"{attempt} starts with {sorted(found)}",
            )

    def on_run(self, attempt):
        """Checks an attempt that is about to get CPU time."""
        job = attempt.job
        self._require(
            attempt is job.attempts[-1] and not attempt.is_superseded,
            "one attempt at a time",
            lambda: f"{attempt} runs although {job.attempts[-1]} has started",
        )
        self._require(
            not job.is_pause_confirmed
            or (job.batch or job).is_killed
            or (attempt.supervisor and attempt.supervisor.is_in_grace_period)
            or self._world.nats.has_rolled_back,
            "paused job runs",
            lambda: f"{attempt} runs",
        )
        if (limit_uj := job.energy_max_uj) is not None:
            used_uj = sum(map(_energy_uj, job.attempts))
            self._require(
                used_uj <= limit_uj,
                "energy limit",
                lambda: f"{job.name} has used {used_uj:,} uJ of {limit_uj:,}",
            )
        if (batch := job.batch) is not None:
            active = [
                member.name
                for member in batch.members.values()
                if member.attempts[-1].is_running and not member.attempts[-1].node.has_had_faults
            ]
            self._require(
                len(active) <= batch.options["parallel"],
                "parallel limit",
                lambda: f"{', '.join(active)} run at once",
            )

    def on_call(self, attempt):
        """Checks the provider's invoice, which has just grown."""
        job = attempt.job
        self._daily_invoices[self._today(job)] += attempt.calls[-1].price.cost_microusd
        stored = self._stored_costs.get(job.name)
        is_soft = job.options.get("soft_limit")
        if stored is not None and job.restart != "never" and job.spend_max_microusd and not is_soft:
            self._require(
                stored >= job.invoice_microusd or self._world.nats.has_rolled_back,
                "spend limit",
                lambda: f"{attempt} made a call that a restart on another node would not count",
            )
        for kind, name, jobs, invoice, limit in self._limits(job):
            if limit is None or (is_soft and kind != "daily limit"):
                continue
            if invoice > limit:
                self._world.fail(kind, f"{name} was invoiced {invoice:,} microUSD of {limit:,}")
            most = invoice + sum(
                a.margin_microusd for one in jobs for a in one.attempts if a.is_running
            )
            if most > limit and self._world.has_fixed_limits:
                self._world.fail(kind, f"{name} could be invoiced {most:,} microUSD of {limit:,}")

    def on_refusal(self, attempt, call):
        """Checks that some limit had no room for a call, unless a fault may have withheld it."""
        job, world = attempt.job, self._world
        has_energy_limit = job.grant or job.energy_max_uj or job.home.config.budget_uj
        if world.has_fixed_limits and world.is_calm and not has_energy_limit:
            left = [limit - spent for *_, spent, limit in self._limits(job) if limit is not None]
            is_soft = job.options.get("soft_limit") and not self._daily_limits
            needed = 1 if is_soft else call.bound.cost_microusd
            self._require(
                any(microusd < needed for microusd in left),
                "needless refusal",
                lambda: f"{attempt} needed {call.bound}, and its limits had {left} microUSD left",
            )

    def _today(self, job):
        return job.home, job.account, (self._world.unix_s + self._world.loop.time()) // DAY_S

    def _limits(self, job):
        """Returns the kind, owner, jobs, invoice and amount of each dollar limit on a job."""
        invoices = [("spend limit", job.name, [job], job.invoice_microusd, job.spend_max_microusd)]
        if (grant := job.grant) is not None:
            jobs = [other for other in self._world.all_jobs() if other.grant is grant]
            invoice = sum(other.invoice_microusd for other in jobs)
            invoices.append(("spend limit", "a grant", jobs, invoice, grant.cost_microusd))
        if job.batch is not None and (limit := job.total_spend_max_microusd) is not None:
            invoice = sum(other.invoice_microusd for other in job.batch.members.values())
            invoices.append(
                ("batch total", job.batch.name, job.batch.members.values(), invoice, limit)
            )
        if (limit := self._daily_limits.get((job.home, job.account))) is not None:
            invoice = self._daily_invoices[self._today(job)]
            payer = job.home, job.account
            jobs = [one for one in self._world.all_jobs() if (one.home, one.account) == payer]
            invoices.append(("daily limit", job.account, jobs, invoice, limit))
        return invoices

    def on_store(self, subject, data, sender):
        """Checks a job's new row, and returns its summary for the trace."""
        if data and subject.rpartition(".")[0] == f"{SUBJECTS}ledger":
            return self._check_head(subject, data)
        if not (data and subject.startswith(f"{SUBJECTS}job.")):
            return ""
        row = row_versions.decode_job(data)
        self.rows[row.name] = row
        named = (job for job in self._world.all_jobs() if job.name == row.name)
        job = next((job for job in named if job.row_id in (None, row.id)), None)
        if job is not None:
            is_claim = row.state == "reserved" and row.fence > job.stored_fence
            self._require(
                not (is_claim and row.node in self.drained) or self._world.nats.has_rolled_back,
                "drained node takes a job",
                lambda: f"node {row.node} has claimed {job.name}",
            )
            job.stored_fence = row.fence
        if job is not None and row.state == "ended" and not row.superseded_on:
            result = row.node, row.pid
            self._require(
                job.stored_result in (None, result),
                "one result",
                lambda: f"{job.name} ended with process {job.stored_result}, and then {result}",
            )
            job.stored_result = result
            ending = msgspec.json.decode(row.ending or "{}")
            is_clean = (ending.get("outcome"), ending.get("exit_code")) == ("finished", 0)
            job.has_stored_success = is_clean and not BLOCKED.search(row.ending)
        if not (row.superseded_on or self._world.nats.has_rolled_back):
            self._check_row(row, sender)
        lives = [(one.node, one.fence, one.grant, one.pid, bool(one.used)) for one in row.lives]
        return f": {row.state} on {row.node} fence {row.fence} pid {row.pid} {row.grants} {lives}"

    def _check_head(self, subject, data):
        """Checks that each term of a ledger has one holder, and that terms only grow."""
        head = msgspec.msgpack.decode(zlib.decompress(data), type=Head)
        last = self._heads.get((subject, head.lineage), head)
        is_same = head.holder in ("", last.holder) or (head.is_home and last.is_home)
        self._require(
            head.term > last.term
            or (head.term == last.term and is_same)
            or self._world.nats.has_rolled_back,
            "one holder in a term",
            lambda: f"{last.holder} had term {last.term}, and {head.holder} has term {head.term}",
        )
        if head.holder:
            self._heads[subject, head.lineage] = head
        return f": held by {head.holder} in term {head.term}"

    def _check_row(self, row, sender):
        self._stored_costs[row.name] = total(row.usage.models).cost_microusd
        offered = row.grants if row.state == "waiting" else ()
        self._offers[row.home][row.name] = [PREFIX + share.partition(".")[0] for share in offered]
        if row.pid and row.state in ("running", "ended"):
            fence = self._fences.setdefault((row.id, row.node, row.pid), row.fence)
            self._require(
                fence == row.fence,
                "one result",
                lambda: f"attempts {fence} and {row.fence} of {row.name} are the same process",
            )
        for share in () if row.fence else sorted({*row.grants} - self._shares):
            self._shares.add(share)
            reservation, home = share.partition(".")[0], self._world.nodes[row.home]
            self._require(
                not home.is_up
                or any(reservation in name for name in home.ledger.grants.payers)
                or home.name != sender,
                "billed at all",
                lambda: f"{row.name} offers peers a share that was refunded: {row.grants}",
            )
            self._require(
                reservation.encode() in self._world.replicas(),
                "acknowledged change is replicated",
                lambda: f"no takeover would find a share of {row.name}: {row.grants}",
            )

    def on_status(self, job, status, *, has_waited=False):
        """Checks a status that a client has received."""
        if status.outcome is None or job.is_batch:
            return
        # A node also shows an exit that the cluster has not accepted, and may never accept.
        is_accepted = has_waited or job.stored_result or not job.stored_fence
        is_success = (status.outcome, status.exit_code) == ("finished", 0)
        is_final = job.restart == "never" or (is_success and is_accepted)
        if status.outcome == "finished":
            node = status.node or job.home.name
            self._require(
                any(
                    (attempt.node.name, attempt.pid) == (node, status.pid)
                    and (attempt.exit_code == status.exit_code or status.exit_code > 128)
                    for program in (job, *job.judges)
                    for attempt in program.attempts
                ),
                "one result",
                lambda: f"no attempt of {job.name} had this result: {status}",
            )
        # A node that cannot commit answers reads from memory, which a crash then loses.
        daemon = self._world.nodes[status.node or job.home.name].daemon
        is_durable = daemon is None or daemon.services.storage.error is None
        if is_final and is_durable and status.outcome != "lost":
            first = job.result = job.result or status
            self._require(
                (first.outcome, first.pid) == (status.outcome, status.pid),
                "one result",
                lambda: f"{job.name} ended as {first}, and then as {status}",
            )

    # The end of a run.

    def on_final_status(self, job, status):
        """Checks the status of a job or batch, once no fault can change it."""
        if job.home.is_destroyed and (job.is_pinned or status.outcome == "lost"):
            return
        if job.is_batch:
            batch = status.batch
            succeeded = sum(any(a.exit_code == 0 for a in m.attempts) for m in job.members.values())
            # A job that may not restart counts as lost once its node seems to be down.
            is_calm = not any(node.has_had_faults for node in self._world.nodes.values())
            is_counted = not (job.is_killed or job.home.is_destroyed) and (
                is_calm or job.restart != "never"
            )
            accepted = sum(is_counted and m.has_stored_success for m in job.members.values())
            self._require(
                batch.succeeded + batch.failed + batch.cancelled == batch.count
                and accepted <= batch.succeeded <= succeeded,
                "one result",
                lambda: f"{succeeded} jobs of {job.name} succeeded, but it has {batch}",
            )
        elif job.restart != "never" and job.answer == "accepted" and not job.is_killed:
            self._require(
                status.cause not in ("node_lost", "node_shutdown", "reassigned")
                or status.limit_reached,
                "lost job restarts",
                lambda: f"{job.name} has ended as {status}",
            )

    async def check_books(self):
        """Checks the bills, once all jobs have ended and all reservations are settled."""
        nodes = self._world.survivors
        for node in nodes:
            collected = node.ledger.totals({}).burned + node.ledger.commons_inflow()
            if collected not in (expected := self._consumed(node)):
                self._misbilled(f"node {node.name} has collected", collected, expected)
            for (home, name), funds_uj in self._accounts.items():
                if home is node:
                    cost = self._cost(home, name) + Bounds(-self._basic_income_max(), 0)
                    if (spent := funds_uj - _worth(node, name)) not in cost:
                        self._misbilled(f"account {name} of {home.name} has paid", spent, cost)
        self._check_supply(nodes)
        reported, dollars = Counter(), defaultdict(Bounds)
        for row in await nodes[0].client.usage():
            payer, cost = (
                (row.node or nodes[0].name, row.payer or row.account),
                row.model_cost_microusd,
            )
            reported[payer] += row.paid_credits
            dollars[payer] += Bounds(cost - row.unconfirmed_microusd, cost)
        self._check_dollars(dollars)
        for home, name in dict.fromkeys((job.home, job.account) for job in self._world.all_jobs()):
            cost, paid = self._cost(home, name), reported[home.name, name]
            if paid not in cost and not home.is_destroyed:
                self._world.fail("report", f"{name} of {home.name} paid {cost}, not {paid:,}")

    def _check_supply(self, nodes):
        """Checks that the ledgers' moves between nodes have paid nothing twice."""
        spent = charges.total(map(charges.removed, self._attempts())).least
        most = self._issued.total() - spent + self._basic_income_max()
        held = sum(node.ledger.totals({}).held for node in nodes)
        self._require(
            held <= most or self._world.nats.has_rolled_back,
            "nothing is paid twice",
            lambda: f"the accounts hold {held:,} credits, but at most {most:,} are left",
        )

    def _check_dollars(self, reported):
        """Checks each account's dollars in the report against the provider's invoice."""
        invoices = defaultdict(Bounds)
        for attempt in self._attempts():
            invoices[attempt.job.home.name, attempt.job.account] += charges.invoice(attempt)
        for key in self._world.keys:
            if key.payer:
                (home, account), microusd = key.payer, key.invoice.cost_microusd
                invoices[home.name, account] += Bounds(microusd, microusd)
        for payer in sorted(invoices.keys() | reported.keys()):
            invoice, found = invoices[payer], reported[payer]
            self._require(
                (found.least <= invoice.most and invoice.least <= found.most)
                or self._world.nats.has_rolled_back,
                "payer pays",
                lambda p=payer, i=invoice, f=found: f"{p} was invoiced {i} microUSD, not {f}",
            )

    def _misbilled(self, subject, credits, expected):
        kind = "billed once" if credits > expected.most else "billed at all"
        self._world.fail(kind, f"{subject} {credits:,} credits, not {expected}")

    def check_records(self, node):
        """Runs `maxwell audit` on a node that has stopped."""
        audit = audit_folder(node.state)
        self._require(audit.holds, "records", lambda: f"node {node.name}: {audit.violation}")


def _worth(node, account):
    """Returns an account's credits, including those that its jobs, grants and peers hold."""
    ledger = node.ledger
    grants = ledger.grants
    worth = ledger.held(account)
    worth += sum(ledger.held(name) for name, payer in grants.payers.items() if payer == account)
    for entry in node.daemon.engine.processes:
        if grants.payer_of(entry.config.account) == account:
            worth += ledger.lease_balance(entry.pid) + ledger.open_lease(entry.pid).requests_open
    return worth


def _energy_uj(attempt):
    """Returns the energy of an attempt that a lifetime limit must count."""
    calls_uj = sum(call.price.energy_uj for call in attempt.calls)
    is_known = attempt.slot is not None and not attempt.has_lost_meter
    return calls_uj + (attempt.slot.burned + attempt.slot.rent if is_known else 0)
