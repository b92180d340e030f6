"""Makes model calls with the key of a grant."""

import json
import os
import re
from urllib.error import HTTPError
from urllib.request import Request, urlopen

BODY = {"model": "gpt-4o", "max_tokens": 50, "messages": [{"role": "user", "content": "hello"}]}


def remote_url(daemon) -> str:
    return "".join(re.findall(r"(https://\S+/)\S*(#sha256=\w+)", daemon.log.read_text())[-1])


def ask(conversation: str = "", environ=os.environ) -> int:
    headers = {
        "Authorization": f"Bearer {environ['OPENAI_API_KEY']}",
        "Content-Type": "application/json",
        "X-Maxwell-Conversation": conversation,
    }
    url = environ["OPENAI_BASE_URL"] + "/chat/completions"
    try:
        response = urlopen(Request(url, json.dumps(BODY).encode(), headers))
    except HTTPError as error:
        response = error
    with response:
        response.read()
        return response.status
