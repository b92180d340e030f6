"""Runs the CLI against a node of a real cluster."""

from support.program import maxwell


def run(node, project, command, *arguments):
    result = maxwell(command, "--node", str(node.state), *arguments, cwd=project)
    assert result.code == 0, result.err
    return result.out.decode()
