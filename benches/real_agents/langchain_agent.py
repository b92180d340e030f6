"""Answers the question in its argument with LangChain."""

import sys

from langchain_openai import ChatOpenAI

model = ChatOpenAI(model="gpt-4.1-mini")


def solve(question: str) -> object:
    return model.invoke(question).content


if __name__ == "__main__":
    print(solve(sys.argv[1]))
