"""A job that runs a shell script."""

from support.conformance.job import Job


class ShellJob(Job):
    """Runs `files["script"]`, which starts much sooner than Python and writes no journal."""

    def command(self, directory):
        return ["sh", "script"]
