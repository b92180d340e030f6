"""openai-agents with a shell in an E2B sandbox."""

import asyncio

from agents.extensions.sandbox.e2b import E2BSandboxClient, E2BSandboxClientOptions
from agents.sandbox import SandboxAgent, SandboxRunConfig
from agents.sandbox.capabilities import Shell

from agents import RunConfig, Runner

agent = SandboxAgent(name="Assistant", model="gpt-4o-mini", capabilities=[Shell()])
patient = dict.fromkeys(("keepalive_s", "fast_op_s", "cleanup_s", "snapshot_tar_s"), 600)
options = E2BSandboxClientOptions(sandbox_type="e2b", timeout=3_600, timeouts=patient)
config = RunConfig(sandbox=SandboxRunConfig(client=E2BSandboxClient(), options=options))
print(asyncio.run(Runner.run(agent, "What is 6 * 7?", run_config=config)).final_output)
