"""Answers the question in its argument with OpenAI's SDK."""

import sys

from openai import OpenAI

client = OpenAI()


def solve(question: str) -> object:
    messages = [{"role": "user", "content": question}]
    reply = client.chat.completions.create(model="gpt-4.1-mini", messages=messages)
    return reply.choices[0].message.content


if __name__ == "__main__":
    print(solve(sys.argv[1]))
