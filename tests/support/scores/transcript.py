"""Records what happens in a scenario, for pytest to show if it fails."""

import sys


def note(text):
    """Bypasses `sys.stdout`, which collects the CLI's output while a simulated node runs."""
    print(text, file=sys.__stdout__, flush=True)
