"""Requests to a daemon that has no active processes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import maxwell
from maxwell.client.sync import SyncNode
from maxwell.errors import InsufficientEnergy, NodeError
from maxwell.records.api.models import NewGrant
from support.program import await_true

pytestmark = pytest.mark.native


@pytest.fixture(scope="module")
def node() -> Iterator[SyncNode]:
    with maxwell.local_node(cells=1, power="300 W") as node:
        yield node


def balance(node: SyncNode) -> int:
    return next(a.balance_credits for a in node.accounts() if a.name == "default")


def test_balance_includes_income(node: SyncNode) -> None:
    before = balance(node)
    await_true("the balance has grown", lambda: balance(node) > before)


@pytest.mark.parametrize("request_kind", ["account", "grant"])
def test_income_is_spendable_without_listing_accounts(node: SyncNode, request_kind: str) -> None:
    amount = f"{balance(node) // 1_000_000 + 1} J"

    def is_accepted() -> bool:
        try:
            if request_kind == "account":
                node.open_account("lab", funds=amount)
                node.close_account("lab")
            else:
                node.revoke_grant(node.make_grant(NewGrant(energy=amount)).grant.id)
        except InsufficientEnergy:
            return False
        return True

    await_true("income covers the amount", is_accepted)


def test_unknown_process_hint_considers_exited_processes(node: SyncNode) -> None:
    def hint(name: str) -> str | None:
        with pytest.raises(NodeError) as raised:
            node.process(name).info()
        assert raised.value.code == "MX2002"
        return raised.value.hint

    assert "maxwell ps --all" in str(hint("unknown"))
    node.submit(["true"], name="trainer").wait()
    assert hint("trainr") == "did you mean 'trainer'?"
    assert hint("unknown") == "expected one of: trainer"
    node.submit(["true"], name="quiz", tasks=["a", "b"]).wait()
    assert hint("unknown") == "expected one of: quiz"
    assert hint("quizz") == "did you mean 'quiz'?"
