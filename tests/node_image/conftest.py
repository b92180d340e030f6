"""Fixtures for tests that boot the node image.

MAXWELL_TEST_NODE_IMAGE names an image that has never booted. Without it, the session builds one.
"""

import os
from contextlib import ExitStack, closing
from pathlib import Path

import pytest


@pytest.fixture(scope="session")
def node_image(vm_environment, tmp_path_factory):
    if name := os.environ.get("MAXWELL_TEST_NODE_IMAGE"):
        yield Path(name).resolve(strict=True)
        return
    from support.program import maxwell

    path = tmp_path_factory.mktemp("image") / "node.img"
    done = maxwell("image", "node", "-o", path.name, cwd=path.parent, timeout_s=3_600)
    assert done.code == 0, done.err
    yield path
    path.unlink()


def _machine_factory(image, tmp_path_factory):
    from support.node_image.machine import Machine, node_config

    def create(config=None, **options):
        """Returns a stopped `Machine` with this maxwell.toml, by default `node_config()`."""
        machine = Machine(image, tmp_path_factory.mktemp("machine"), **options)
        stack.enter_context(closing(machine))
        machine.write_config(node_config() if config is None else config)
        return machine

    with ExitStack() as stack:
        yield create


@pytest.fixture
def new_machine(node_image, tmp_path_factory):
    """Creates machines that are deleted after the test. Their console logs remain."""
    yield from _machine_factory(node_image, tmp_path_factory)


@pytest.fixture(scope="class")
def new_class_machine(node_image, tmp_path_factory):
    """Creates machines that the tests of one class share."""
    yield from _machine_factory(node_image, tmp_path_factory)
