"""Answers the question in its argument with LangChain and a shell."""

import subprocess
import sys

from langchain_core.messages import HumanMessage
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI


@tool
def bash(command: str) -> str:
    """Runs a shell command."""
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    return done.stdout


model = ChatOpenAI(model="gpt-4.1-mini").bind_tools([bash])


def solve(question: str) -> object:
    messages = [HumanMessage(question)]
    while (message := model.invoke(messages)).tool_calls:
        messages += [message, *map(bash.invoke, message.tool_calls)]
    return message.content


if __name__ == "__main__":
    print(solve(sys.argv[1]))
