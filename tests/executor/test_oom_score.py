"""The signal proxy changes the OOM score only of the sandbox's processes."""

import os
import socket
from pathlib import Path

import pytest

from maxwell.executor.confine.oom_score import raise_oom_score


def socket_pair():
    return [end.detach() for end in socket.socketpair()]


@pytest.mark.parametrize("create", [socket_pair, os.pipe])
def test_descriptor_that_names_no_descendant_is_only_closed(create):
    score = Path("/proc/self/oom_score_adj")
    before = score.read_text()
    kept, sent = create()
    os.set_blocking(kept, False)
    raise_oom_score(sent)
    with open(kept, "rb") as reply:
        assert (reply.read(), score.read_text()) == (b"", before)
