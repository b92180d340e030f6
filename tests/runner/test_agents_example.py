"""Tests `examples/agents/run.sh`, the agents of `make run`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.program import HANG_S

SCRIPT = Path(__file__).parents[2] / "examples/agents/run.sh"


@pytest.mark.slow  # CI runs this example in `make run`.
def test_whole_crowd_finishes_and_the_high_bidder_pays_a_premium(tmp_path):
    environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    out = subprocess.check_output([SCRIPT], cwd=tmp_path, env=environ, text=True, timeout=HANG_S)
    assert re.search(r"^patient +7 +35 ", out, re.MULTILINE)
    urgent = re.search(r"^urgent +1 +5 +\S+ s +(\S+)$", out, re.MULTILINE)
    assert urgent
    assert 1 < float(urgent[1]) <= 8
