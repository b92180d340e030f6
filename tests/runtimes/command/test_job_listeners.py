"""A job's exec socket."""

import os
import socket

from maxwell.runtimes.command.confine.mounts import MountPlan
from maxwell.runtimes.command.job_listeners import EXEC_SERVICE, ListenerSpec, open_listeners


def test_long_path_can_be_bound_again_by_a_repeated_start(tmp_path, monkeypatch):
    (directory := tmp_path / ("d" * 200)).mkdir()
    monkeypatch.chdir(directory)
    for _ in range(2):
        ((descriptor, service),) = open_listeners(ListenerSpec(str(directory / "exec"))).items()
        with socket.socket(fileno=descriptor) as listener, socket.socket(socket.AF_UNIX) as client:
            client.connect("exec")
            listener.accept()[0].close()
        assert (service, os.listdir()) == (EXEC_SERVICE, ["exec"])


def test_sockets_of_later_jobs_are_hidden_inside_the_working_directory(tmp_path):
    (directory := tmp_path / "tmp/sockets").mkdir(parents=True)
    mounts = MountPlan(tmp_path, {})
    assert mounts.is_visible(directory / "exec-2")
    mounts.conceal(directory)
    assert not mounts.is_visible(directory / "exec-2")
