"""Two grants share a rate limit from another network namespace, across a crash of the node.

The scenario runs in a new namespace whose only link leads to the clients' namespace.
"""

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.conformance.deployment import Daemon, clean_environment
from support.conformance.key_calls import remote_url
from support.program import await_true
from support.provider import Limiter, serving

HOST = "192.0.2.1"
THREADS = {"alice": 4, "bob": 24}
LIMITS_MICROUSD = {"alice": 110_000, "bob": 130_000}
RESERVATION_MICROUSD_MAX = 4_000
AGENT = """
import sys, uuid, openai
from concurrent.futures import ThreadPoolExecutor

name, threads = sys.argv[1], int(sys.argv[2])
client = openai.OpenAI(max_retries=20)

def work(_):
    while True:
        messages = [{"role": "user", "content": f"<<{name}>> {uuid.uuid4()} [[output_tokens=40]]"}]
        try:
            client.chat.completions.create(model="gpt-4o", max_tokens=40, messages=messages)
        except openai.APIStatusError as error:
            return error.status_code

input("ready\\n")
print(set(ThreadPoolExecutor(threads).map(work, range(threads))))
"""


@pytest.mark.timeout(300)
def test_two_remote_grants_share_a_rate_limit_and_survive_a_crash(tmp_path):
    if subprocess.call(["sh", "-c", "unshare -Urn ip link add near type veth peer name far"]):
        pytest.skip("cannot link network namespaces")
    command = ["unshare", "-Urn", sys.executable, "-m", "conformance.test_remote_keys", tmp_path]
    environ = clean_environment({"PYTHONPATH": os.pathsep.join(sys.path)})
    subprocess.run(command, env=environ, check=True)


def scenario(root: Path, stack: ExitStack) -> None:
    def start(*command: str, **options) -> subprocess.Popen:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        process = stack.enter_context(subprocess.Popen(command, **pipes, **options))
        stack.callback(process.kill)
        assert process.stdout.readline() == b"ready\n"
        return process

    laptop = start("unshare", "-n", "sh", "-c", "echo ready; exec cat")
    away = f"nsenter -n -t {laptop.pid}"
    link = f"""
        ip link set lo up; ip link add near type veth peer name far netns {laptop.pid}
        ip address add {HOST}/24 dev near; ip link set near up
        {away} ip address add 192.0.2.2/24 dev far; {away} ip link set far up
    """
    subprocess.run(["sh", "-ec", link], check=True)
    provider = stack.enter_context(serving())
    provider.traffic.limiter = Limiter("openai", requests=10, window_s=1)
    daemon = Daemon(root / "node", "--http", "7654", environ=provider.environ("openai"))
    daemon.start()
    stack.callback(daemon.stop)
    daemon.await_ready()
    agents = []
    for name, threads in THREADS.items():
        limit = f"{LIMITS_MICROUSD[name] / 1e6}USD"
        token = daemon.request("grant", "new", "--for", name, "--spend-max", limit).strip()
        url = f"https://{HOST}:7654/#{remote_url(daemon).partition('#')[2]}"
        script = 'exec env -i $("$0" -m maxwell grant env) "$0" -c "$@"'
        command = (*away.split(), "sh", "-c", script, sys.executable, AGENT, name, str(threads))
        environ = clean_environment({"MAXWELL_NODE": url, "MAXWELL_GRANT": token})
        agents.append(start(*command, env=environ))
    for agent in agents:
        agent.stdin.write(b"\n")

    def served() -> list[str]:
        return [call.marker for call in list(provider.traffic.log) if call.status == 200]

    def check_shares() -> None:
        first = len(served())
        await_true("both are served", lambda: set(served()[first:]) == set(THREADS))
        first = len(served()) + 30  # Skips the burst that the provider allows.
        await_true("100 more calls are served", lambda: len(served()) >= first + 100)
        shares = Counter(served()[first : first + 100])
        print(shares)  # noqa: T201
        assert min(shares[name] for name in THREADS) >= 0.85 * max(shares.values())

    check_shares()
    daemon.restart(signal.SIGKILL)
    check_shares()
    assert [agent.stdout.read() for agent in agents] == [b"{402}\n"] * 2
    invoiced = Counter()
    for name, line in zip(served(), provider.invoice.lines, strict=True):
        invoiced[name] += line.cost_microusd
    grants = json.loads(daemon.request("grant", "ls", "--json"))
    billed = {grant["holder"]: grant["spent_microusd"] for grant in grants}
    print(invoiced, billed)  # noqa: T201
    for name, limit in LIMITS_MICROUSD.items():
        assert limit - RESERVATION_MICROUSD_MAX <= billed[name] <= limit
        # A call that the crash interrupts is billed at its reservation.
        assert 0 <= billed[name] - invoiced[name] <= THREADS[name] * RESERVATION_MICROUSD_MAX


if __name__ == "__main__":
    with ExitStack() as resources:
        scenario(Path(sys.argv[1]), resources)
