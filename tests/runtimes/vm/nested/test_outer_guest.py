"""Tests the harness's stall detection without booting a guest."""

import socket

import pytest

from support.runtimes.vm.nested.outer_guest import OuterGuest


def test_stalled_guest_fails_with_its_last_output_and_rejects_further_commands(tmp_path):
    console = tmp_path / "console.log"
    console.write_text("last kernel message\n")
    channel, guest_end = socket.socketpair()
    with channel, guest_end:
        guest = OuterGuest(channel, console, stall_timeout_s=0.05)
        guest_end.sendall(b'{"output": "test_boot "}\n')
        with pytest.raises(AssertionError, match=r"stalled: no output for 0\.05 s") as failure:
            guest.run("pytest", "-v")
        for detail in ("pytest -v", "test_boot", "last kernel message"):
            assert detail in str(failure.value)
        with pytest.raises(AssertionError, match=r"an earlier command .* did not finish"):
            guest.run("true")
