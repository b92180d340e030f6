"""A reused name refers to its latest process, on every node of a cluster."""

from maxwell import connect_sync
from support.conformance.job import toml_table
from support.program import await_true


def test_pinned_process_supersedes_a_finished_job(shared_deployment, tmp_path):
    deployment = shared_deployment("cluster")
    with (
        connect_sync(deployment.home.state) as home,
        connect_sync(deployment.worker.state) as worker,
    ):

        def command(code):
            return ["sh", "-c", f"echo {code}; exit {code}"]

        def assert_latest(code):
            for node in (home, worker):
                await_true(
                    f"ps -a lists exit code {code}",
                    lambda node=node: (
                        ("reused", code)
                        in {(p.name, p.exit_code) for p in node.processes(ended=True)}
                    ),
                )
                assert node.process("reused").wait().exit_code == code
                assert node.process("reused").info().exit_code == code
                assert node.process("reused").communicate()[0] == f"{code}\n".encode()
                assert f"(exit {code})" in node.process("reused").why()

        home.submit(command(71), name="reused", carry=True, cwd=tmp_path).wait()
        home.submit(command(72), name="reused", cwd=tmp_path)
        assert_latest(72)
        fleet = tmp_path / "fleet.toml"
        fleet.write_text(toml_table("[[process]]", {"name": "reused", "command": command(73)}))
        deployment.worker.request("submit", fleet)
        assert_latest(73)
