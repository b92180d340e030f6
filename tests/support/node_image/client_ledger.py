"""Records outside the node what it has acknowledged, and checks the node against those records."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from random import Random

from maxwell.client.sync import SyncNode
from maxwell.records.api.models import Process

FUNDS_CREDITS = 50_000_000
JOBS = (
    {"target": "samples:hello.wasm"},
    {"target": ["true"]},
    {"target": ["sh", "-c", "echo data >file; exit 3"]},
    {"target": ["sh", "-c", "while :; do :; done"], "funds": "2J"},
)


def bill(record: Process) -> tuple:
    return record.outcome, record.exit_code, record.paid_credits, record.energy_uj


def reported(node: SyncNode, column: str, account: str | None = None) -> int:
    """Sums a column of the usage report."""
    with node.opened("GET", "/v1/usage") as response:
        rows = json.load(response)
    return sum(int(row[column]) for row in rows if account in (None, row["account"]))


@dataclass
class ClientLedger:
    """One account, used by one thread."""

    account: str
    random: Random
    work_dir: str
    funded_credits: int = 0
    unanswered_credits: int = 0
    """A transfer whose reply has not arrived. The node may apply it or not, but not in part."""
    admitted: set[str] = field(default_factory=set)
    bills: dict[str, tuple] = field(default_factory=dict)
    """The first bill that the node gave for each job."""
    submissions: int = 0

    def open(self, node: SyncNode, credits: int) -> None:
        node.open_account(self.account, funds=f"{credits} uJ")
        self.funded_credits = credits

    def fund(self, node: SyncNode) -> None:
        self.unanswered_credits = self.random.randrange(1_000_000, 9_000_000)
        node.fund_account(self.account, f"{self.unanswered_credits} uJ")
        self.funded_credits += self.unanswered_credits
        self.unanswered_credits = 0

    def submit(self, node: SyncNode, target: str | list[str], **terms) -> str:
        self.submissions += 1
        name = f"{self.account}-{self.submissions}"
        terms = {"funds": f"{FUNDS_CREDITS} uJ", **terms}
        if isinstance(target, list):
            terms["cwd"] = self.work_dir
        node.submit(target, name=name, account=self.account, **terms)
        self.admitted.add(name)
        return name

    def run_job(self, node: SyncNode) -> None:
        name = self.submit(node, **self.random.choice(JOBS))
        self.bills[name] = bill(node.process(name).wait())

    def verify(self, node: SyncNode) -> None:
        """Checks a node that has restarted, and adopts the results of interrupted requests."""
        records = {
            record.name: record
            for record in node.processes(ended=True)
            if record.account == self.account
        }
        assert self.admitted <= records.keys(), "an acknowledged job has disappeared"
        assert {name: bill(records[name]) for name in self.bills} == self.bills
        for name in records.keys() - self.bills.keys():
            # A job that was admitted but not started before the power cut may be running now.
            self.bills[name] = bill(node.process(name).wait())
            self.admitted.add(name)

        (balance,) = (one.balance_credits for one in node.accounts() if one.name == self.account)
        assert reported(node, "paid_credits", self.account) == self.paid_credits
        income_credits = reported(node, "basic_income_credits", self.account)
        surplus_credits = balance - (self.funded_credits + income_credits - self.paid_credits)
        assert surplus_credits in (0, self.unanswered_credits), self
        self.funded_credits += surplus_credits
        self.unanswered_credits = 0

    @property
    def paid_credits(self) -> int:
        return sum(paid for _, _, paid, _ in self.bills.values())


def verify_supply(node: SyncNode) -> None:
    """Checks that every credit that the node has issued is in exactly one place.

    Clients cannot observe basic income directly, but it is a part of what the bills paid.
    """
    supply = node.supply()
    issued = supply.opening_credits + supply.budget_credits + supply.power_credits
    places = ("held", "granted", "leased", "escrowed", "burned", "commons", "expired")
    assert issued == sum(getattr(supply, f"{place}_credits") for place in places), supply
    assert supply.power_credits <= supply.cap_uj
    paid_credits = sum(record.paid_credits for record in node.processes(ended=True))
    income_credits = reported(node, "basic_income_credits")
    assert paid_credits == supply.burned_credits + supply.commons_credits + income_credits
