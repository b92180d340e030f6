"""Answers the question in its argument with OpenAI's SDK and a shell."""

import json
import subprocess
import sys

from openai import OpenAI

PARAMETERS = {"type": "object", "properties": {"command": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "bash", "parameters": PARAMETERS}}]
client = OpenAI()


def solve(question: str) -> object:
    messages = [{"role": "user", "content": question}]
    while True:
        reply = client.chat.completions.create(model="gpt-4.1-mini", messages=messages, tools=TOOLS)
        message = reply.choices[0].message
        if not message.tool_calls:
            return message.content
        messages.append(message.model_dump(exclude_none=True))
        for call in message.tool_calls:
            command = json.loads(call.function.arguments)["command"]
            done = subprocess.run(
                ["bash", "-c", command], capture_output=True, text=True, check=False
            )
            messages.append({"role": "tool", "tool_call_id": call.id, "content": done.stdout})


if __name__ == "__main__":
    print(solve(sys.argv[1]))
