import runpy
from pathlib import Path

import pytest

CHECKS = sorted(Path(__file__).parent.glob("*_checks.py"))


@pytest.mark.native
@pytest.mark.parametrize("path", CHECKS, ids=lambda path: path.stem)
def test_checks_refuse_to_run_outside_the_guest(path):
    with pytest.raises(pytest.fail.Exception, match="only in an emulated guest"):
        runpy.run_path(str(path))
