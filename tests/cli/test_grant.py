"""Tests `maxwell grant` and `mint` with the real API server and a fake engine."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from maxwell.market.grants.token import GrantIssuer, Terms, read_grant
from maxwell.node.rpc import messages
from maxwell.records.api.models import Supply
from maxwell.views.credit_supply_format import supply_lines
from support.cli.invocation import Maxwell
from support.node.api_fixtures import child, served
from support.node.fake_engine import ApiFixture

__all__ = ["child", "served"]

TOKEN = GrantIssuer(bytes(32)).sign(
    "alice", Terms(energy_uj=50_000_000, expires_s=int(time.time()) + 86_400)
)


@pytest.fixture
def node(served: ApiFixture, maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch) -> ApiFixture:
    """A node that the CLI discovers by default."""
    monkeypatch.setenv("MAXWELL_NODE", str(served.path))
    monkeypatch.delenv("MAXWELL_GRANT", raising=False)
    return served


def test_grant_is_created_listed_and_revoked(node: ApiFixture, maxwell: Maxwell) -> None:
    created = maxwell(
        "grant", "new", "50J", "--for", "alice", "--expires", "7d", "--spend-max", "1USD"
    )
    assert (created.code, created.out) == (0, "grant\n")
    (request,) = (sent for sent in node.engine.requests if isinstance(sent, messages.MakeGrant))
    assert (request.energy_uj, request.lasts_s, request.cost_microusd) == (
        50_000_000,
        604_800,
        1_000_000,
    )
    listed = maxwell("grant", "ls").out.splitlines()
    assert listed[0].split() == ["id", "holder", "left", "total", "expires", "processes", "account"]
    assert listed[1].startswith("00aa  alice")
    assert maxwell("grant", "revoke", "00aa").out == "00aa\n"
    assert json.loads(maxwell("grant", "ls", "--json").out)[0]["left_uj"] == 4_000_000


def test_a_grant_is_narrowed_without_a_node(
    maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MAXWELL_GRANT", f"{TOKEN}\n")
    digest = f"sha256:{'a' * 64}"
    line = ("--energy", "5J", "--expires", "1h", "--spend-max", "1USD", "--module", digest)
    narrowed = read_grant(maxwell("grant", "narrow", *line).out.strip())
    assert (narrowed.energy_uj, narrowed.cost_microusd, len(narrowed.blocks)) == (
        5_000_000,
        1_000_000,
        2,
    )
    shown = maxwell("grant", "show")
    assert shown.code == 0
    assert "energy   at most 50 J" in shown.out
    assert "balance  unknown: no node is running at" in shown.out
    monkeypatch.delenv("MAXWELL_GRANT")
    refused = maxwell("grant", "narrow", "--energy", "5J")
    assert refused.code == 2
    assert "missing grant token" in refused.err


def test_the_supply_is_shown(node: ApiFixture, maxwell: Maxwell) -> None:
    assert maxwell("account", "supply").out.splitlines() == [
        "minted",
        "  opening      300 J  set by the operator",
        "  power         21 J  of 40 J allowed by the power cap; energy is modelled",
        "now held in",
        "  accounts     250 J",
        "  grants        50 J",
        "  processes      1 J",
        "  burned        15 J",
        "  commons        5 J  premiums, rent, taxes and calls, minus basic income",
    ]
    supply = json.loads(maxwell("account", "supply", "--json").out)
    assert supply["cap_uj"] == 40_000_000


def test_expired_credits_are_described_as_including_remote_jobs(
    node: ApiFixture, maxwell: Maxwell
) -> None:
    """A home node records its payment for a job on another node as expired credits."""
    supply = json.loads(maxwell("account", "supply", "--json").out) | {"expired_credits": 2_610_000}
    assert "jobs on other nodes" in supply_lines(Supply(**supply))[-1]


def test_audit_rejects_invalid_checkpoint_file(maxwell: Maxwell, here: Path) -> None:
    (here / "x").write_text("nothing\n")
    refused = maxwell("audit", ".", "--since", "x")
    assert refused.code == 2
    assert "invalid checkpoint" in refused.err


@pytest.mark.parametrize("text", ["garbage", TOKEN[:200]])
def test_malformed_grant_is_rejected_before_submission(
    node: ApiFixture, maxwell: Maxwell, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    """The owner's socket accepts any token, so the client must reject a malformed grant."""
    monkeypatch.setenv("MAXWELL_GRANT", text)
    refused = maxwell("submit", "samples:hello.wasm")
    assert refused.code == 2
    assert "invalid grant" in refused.err
    assert not node.engine.requests
