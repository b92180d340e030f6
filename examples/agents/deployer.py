"""An agent that is stuck: its tools never report anything new, and it never gives up."""

from agent import solve


def get_status(name: str) -> str:
    """Returns the status of a deployment."""
    return f"{name}: pending"


def get_logs(name: str) -> str:
    """Returns the new log lines of a deployment."""
    return f"{name}: no new lines"


print(solve("Find out why the deployment 'web' has not started.", get_status, get_logs))
