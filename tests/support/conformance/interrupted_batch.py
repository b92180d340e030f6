"""A batch whose agents are interrupted in a call that the provider holds."""

import json
import signal
import sys

from support.conformance.deployment import cli, output_of, spawn, terminate
from support.program import (
    HANG_S,
    await_true,
    children_of,
    descendants,
    is_running,
    kill,
    read_cmdline,
)

AGENT = """
import json, os, sys, urllib.error, urllib.request

task, steps, held_step, *options = sys.argv[1:]
seen = []
for step in range(int(steps)):
    settings = ["output_tokens=900", f"hold={int(step == int(held_step))}", *options]
    note = open("note.txt").read() if step == 2 and os.path.exists("note.txt") else ""
    text = f"{task} after {seen[-1:]} {note} [[{' '.join(settings)}]]"
    body = {"model": "gpt-4o", "max_tokens": 900, "messages": [{"role": "user", "content": text}]}
    request = urllib.request.Request(
        os.environ["OPENAI_BASE_URL"] + "/chat/completions",
        json.dumps(body).encode(),
        {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"]},
    )
    reply = json.load(urllib.request.urlopen(request))
    if reply["choices"][0]["finish_reason"] != "stop":
        sys.exit("the reply was cut")
    seen.append(reply["id"])
print("done", *seen)
"""
"""Each call costs nearly a cent, and names the last reply, whose ID differs from call to call."""
JUDGE = "--judge=grep -q done"
RUN = ("--run", "out")


def agent(steps, held_step=-1, *options):
    return ("--", sys.executable, "-IS", "agent.py", "{id}", steps, held_step, *options)


def await_held_calls(provider, count=1):
    def are_held():
        return sum(bool(one.behavior.hold) for one in provider.requests) >= count

    await_true("the calls are held", are_held)


def is_agent(pid):
    """The shared process has the same flags."""
    command = read_cmdline(pid)
    return b"-IS" in command and b"boot.py" not in command


def interrupt(provider, *words, fault=signal.SIGINT, tasks=1, judge=JUDGE):
    """Starts a batch, and stops it during its tasks' held calls."""
    words = ("run", "--name=kept", "--out=out", "--tasks=tasks.csv", judge, *words)
    process = spawn(*words, environ=provider.environ("openai"))
    try:
        await_held_calls(provider, tasks)
        agents = list(filter(is_agent, descendants(process.pid)))
        if fault == "crash":
            (node,) = children_of(process.pid, b"--cancel-batches")
            process.send_signal(signal.SIGSTOP)
            kill(node)
        process.send_signal(signal.SIGKILL if fault == "crash" else fault)
        await_true("the agent has died", lambda: not any(map(is_running, agents)))
        provider.release.set()
        process.wait(HANG_S)
    finally:
        terminate(process)


def resume(provider, *words):
    return cli("resume", *RUN, *words, environ=provider.environ("openai"))


def rows(*where):
    return json.loads(output_of("report", *(where or RUN), "--json"))
