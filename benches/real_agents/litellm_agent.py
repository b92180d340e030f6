"""Answers the question in its argument with LiteLLM."""

import sys

import litellm


def solve(question: str) -> object:
    messages = [{"role": "user", "content": question}]
    reply = litellm.completion(model="openai/gpt-4.1-mini", messages=messages)
    return reply.choices[0].message.content


if __name__ == "__main__":
    print(solve(sys.argv[1]))
