"""`maxwell report` bills the paying account once, wherever its jobs ran."""

from __future__ import annotations

import csv
from pathlib import Path

from maxwell.cluster.node_api_models import drain
from support.cluster.nodes import Member, cluster
from support.program import await_true, maxwell

FUNDS = 30_000_000


def report(member: Member, *options: str) -> tuple[dict[str, dict[str, str]], str]:
    """Returns the report's rows by account, and its warnings."""
    done = maxwell("report", "--csv", "--node", str(member.state), *options, cwd=member.state)
    assert done.code == 0, done.err
    return {row["account"]: row for row in csv.DictReader(done.out.decode().splitlines())}, done.err


def spent(member: Member, income: int) -> int:
    return (
        FUNDS
        + income
        - next(a.balance_credits for a in member.client.accounts() if a.name == "lab")
    )


def test_report_equals_the_account_change_when_a_node_is_killed(tmp_path: Path) -> None:
    with cluster(tmp_path, "a", "b") as (a, b):
        a.client.open_account("lab", funds="30 J")
        local = a.client.submit(["sleep", "1"], account="lab", funds="5 J").wait()
        a.client.ask(drain("a", on=True))
        remote = a.client.submit("samples:leech.wasm", account="lab", funds="0.1 J").wait()
        assert remote.node == "b"
        rows, warnings = report(b)
        assert (list(rows), rows["lab"]["node"], warnings) == (["lab"], "a", "")
        income = int(rows["lab"]["basic_income_credits"])
        assert income > 0
        assert int(rows["lab"]["paid_credits"]) == spent(a, income)
        energy_uj = int(rows["lab"]["energy_joules"].replace(".", ""))
        assert energy_uj == local.energy_uj + remote.energy_uj

        lost = a.client.submit("samples:sleeper.wasm", args=["1000"], account="lab", funds="5 J")
        await_true("the job has used energy", lambda: lost.info().paid_credits > 0)
        b.kill()
        await_true("the report names node b", lambda: report(a)[1].endswith("respond: b\n"))
        row = report(a)[0]["lab"]
        assert int(row["reserved_credits"]) == 5_000_000
        assert int(row["paid_credits"]) + 5_000_000 == spent(a, income)

        b.start()
        await_true("the bill is paid", lambda: a.client.supply().granted_credits == 0)
        rows, warnings = report(a)
        assert (list(rows), rows["lab"]["ended_processes"], warnings) == (["lab"], "3", "")
        assert int(rows["lab"]["paid_credits"]) == spent(a, income)
        hosted = report(b, "--local")[0]["hosted:a"]
        assert int(hosted["paid_credits"]) == spent(a, income) - local.paid_credits


def test_report_names_the_holder_of_a_revoked_grant(tmp_path: Path) -> None:
    with cluster(tmp_path, "a") as (a,):
        env = {"MAXWELL_NODE": str(a.state)}
        token = (
            maxwell("grant", "new", "20J", "--for", "alice", cwd=tmp_path, env=env)
            .out.decode()
            .strip()
        )
        env["MAXWELL_GRANT"] = token
        assert maxwell("submit", "--wait", "samples:hello.wasm", cwd=tmp_path, env=env).code == 0
        grant = a.client.revoke_grant(token)
    row = report(a)[0][f"grant:{grant.id}"]
    assert (row["holder"], row["payer"]) == ("alice", "default")
