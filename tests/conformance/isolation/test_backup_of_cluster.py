"""A backup of a cluster's node has no variables of portable jobs and batches in plain text."""

from support.conformance.deployment import cli


def test_backup_discloses_no_variables_of_carried_jobs(shared_deployment, tmp_path):
    node = ("--node", shared_deployment("cluster").home.state)
    (work := tmp_path / "work").mkdir()
    submit = ("submit", *node, "--carry", "--env", "API_KEY=a-secret")
    jobs = {"backed-up-job": (), "backed-up-batch": ("--count", "3", "--parallel", "1")}
    for name, options in jobs.items():
        done = cli(*submit, "--name", name, *options, "--", "sleep", "999", cwd=work)
        assert done.code == 0, done.err
    done = cli("backup", *node, "b.db", cwd=tmp_path)
    assert cli("kill", *node, *jobs, cwd=work).code == 0
    assert done.code == 0, done.err
    assert b"a-secret" not in (tmp_path / "b.db").read_bytes()
