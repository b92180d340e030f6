"""Makes model calls that cost one cent each, one for each line of the file `limit`.

Usage: `stepped_agent.py JOURNAL ACCOUNT job|service`

A job makes one call once the limit reaches its index. A service makes one for each step of the
limit, however often it restarts. Both record what they did in the directory JOURNAL.
"""

import json
import os
import sys
import time
from http.client import HTTPConnection
from urllib.parse import urlsplit

journal, account, kind = sys.argv[1:]


def read(name):
    with open(f"{journal}/{name}") as file:
        return file.read().split()


def append(path, number):
    with open(path, "a") as file:
        file.write(f"{number}\n")


def call(step):
    while step > len(read("limit")):
        time.sleep(0.2)
    prompt = "[[output_tokens=900]]".ljust(4 * 399, ".")
    messages = [{"role": "user", "content": prompt}]
    body = {"model": "gpt-4o", "messages": messages, "max_tokens": 900, "user": account}
    url = urlsplit(os.environ["OPENAI_BASE_URL"])
    connection = HTTPConnection(url.netloc)
    headers = {"Authorization": f"Bearer {os.environ['OPENAI_API_KEY']}"}
    connection.request("POST", f"{url.path}/chat/completions", json.dumps(body), headers)
    response = connection.getresponse()
    text = response.read().decode()
    if response.status != 200:
        sys.exit(text)
    append(f"{journal}/calls", step)


index = int(os.environ.get("MAXWELL_INDEX", "1"))
append(f"{journal}/starts", index)
while kind == "service":
    call(len(read("calls")) + 1)
call(index)
append(f"result-{index}", index)
