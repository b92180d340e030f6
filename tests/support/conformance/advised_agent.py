"""An agent that runs into the limits about which Maxwell gives advice."""

import json
import sys

AGENT = """
import os, sys, urllib.request

status = 0
for body in sys.argv[1:]:
    try:
        urllib.request.urlopen(urllib.request.Request(
            os.environ["OPENAI_BASE_URL"] + "/chat/completions", body.encode(),
            dict(Authorization="Bearer " + os.environ["OPENAI_API_KEY"]),
        )).read()
    except OSError as error:
        status = 1
        print(error.read().decode())
sys.exit(status)
"""


def agent(*calls):
    return ("--", sys.executable, "-IS", "-c", AGENT, *(json.dumps(call[-1]) for call in calls))
