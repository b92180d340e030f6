"""The launcher: API token handling and the fallback to the freezer."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from maxwell.errors import NodeError
from maxwell.node_image.runtime.boot_setup import prepare
from maxwell.node_image.runtime.launcher import install_token, launch
from maxwell.node_image.runtime.layout import Layout
from maxwell.node_image.runtime.status import StatusPoller
from maxwell.records.api.auth_token import load_or_create_token


def test_token_is_revoked_when_it_is_removed_from_the_file(layout: Layout) -> None:
    def start(configured: str) -> str:
        install_token(layout.state, configured)
        return load_or_create_token(layout.state / "token")

    generated = start("")
    assert start("") == generated
    assert start("a" * 16) == "a" * 16
    assert start("b" * 16) == "b" * 16
    assert start("") not in (generated, "b" * 16)


@pytest.mark.parametrize(
    ("choice", "code", "schedulers", "state"),
    [
        ("auto", "MX2208", ["kernel", "freezer"], "starting"),
        ("auto", "MX2008", ["kernel", "kernel"], "failed"),
        ("kernel", "MX2208", ["kernel", "kernel"], "failed"),
    ],
)
def test_only_auto_falls_back_and_only_for_scheduler_errors(
    layout: Layout, choice: str, code: str, schedulers: list[str], state: str
) -> None:
    layout.config.write_text(f'[node]\nscheduler = "{choice}"')
    prepare(layout)
    used: list[str] = []

    def up(options: Sequence[str]) -> None:
        used.append(options[-1])
        if len(used) == 1:
            raise NodeError("failed to start", code=code)

    with pytest.raises(NodeError):
        launch(layout, up)
    assert StatusPoller(layout).poll().state == state
    launch(layout, up)
    assert used == schedulers
