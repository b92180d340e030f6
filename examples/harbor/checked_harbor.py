"""Harbor's command line, with an E2B environment that notes whether its sandbox has crashed.

Maxwell reboots a crashed sandbox under the same ID, so Harbor may run the tests on half-done work
without any error. Only the sandbox's metadata tells, and only until Harbor kills it.

Select the environment with `--env __main__:CheckedEnvironment`. This file is a script because a
directory on PYTHONPATH could hide the modules of an agent.
"""

import runpy
from pathlib import Path

from e2b import AsyncSandbox, SandboxState
from harbor.cli.main import app
from harbor.environments.e2b import E2BEnvironment

SANDBOX_FAULTS = runpy.run_path(str(Path(__file__).with_name("reward.py")))["SANDBOX_FAULTS"]


async def find_fault(sandbox: AsyncSandbox) -> str | None:
    """Returns why a sandbox may have lost the agent's work, or None if it has run throughout."""
    try:
        info = await sandbox.get_info()
    except Exception as error:  # The errors of the SDK and its transport have no other common base.
        return f"is gone or unreachable: {type(error).__name__}"
    if "maxwell.restarts" in info.metadata:
        return "has crashed and rebooted"
    if info.state != SandboxState.RUNNING:
        return "has stopped"
    return None


class CheckedEnvironment(E2BEnvironment):
    """Checks the sandbox of an agent or a verifier before it is killed."""

    async def stop(self, delete: bool) -> None:
        try:
            if self._sandbox and (fault := await find_fault(self._sandbox)):
                with (self.trial_paths.trial_dir / SANDBOX_FAULTS).open("a") as file:
                    file.write(f"sandbox {self._sandbox.sandbox_id} {fault}\n")
        finally:
            await super().stop(delete)


if __name__ == "__main__":
    app(prog_name="harbor")
