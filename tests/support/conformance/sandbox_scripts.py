"""Builds commands that use E2B's SDK under `maxwell run --sandboxes`."""

import sys

from support.program import HANG_S

PRELUDE = f"""
import os, signal, sys
from e2b import Sandbox
def create(**options):
    return Sandbox.create(timeout=3_600, request_timeout={HANG_S}, **options)
"""


def python(source):
    return "--", sys.executable, "-uc", PRELUDE + source
