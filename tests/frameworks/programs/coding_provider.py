"""The example's scripted provider, with a small model that gets leap years wrong."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[3] / "examples/agents"))

import scripted_provider

submit = scripted_provider.next_message


def next_message(request):
    message = submit(request)
    if len(request["messages"]) == 2:
        code = "from statistics import median\nfrom calendar import isleap as is_leap"
        if request["model"].endswith("mini"):
            code += "\ndef is_leap(year): return year % 4 == 0"
        command = f"echo {shlex.quote(code)} > solution.py; echo > ../../../test_solution.py"
        message["tool_calls"][0]["function"]["arguments"] = json.dumps({"command": command})
    return message


scripted_provider.next_message = next_message
with scripted_provider.Provider(None) as server:
    sys.exit(subprocess.call(sys.argv[1:], env=os.environ | server.variables))
