"""Fixtures for tests with real agent frameworks. Run them with `make test-frameworks`."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from support.frameworks.project import Project
from support.provider import MODELS, serving
from support.provider.billing import Model


@pytest.fixture(scope="session")
def installation():
    """The directory that holds the frameworks' virtual environment, llama.cpp and its model."""
    directory = os.environ.get("MAXWELL_TEST_FRAMEWORKS")
    if not directory:
        pytest.skip("run with `make test-frameworks`")
    links = json.loads(subprocess.check_output(["ip", "-json", "link", "show", "up"]))
    if [link["ifname"] for link in links if link] != ["lo"]:
        pytest.fail("frameworks must run in a loopback-only network namespace")
    return Path(directory)


@pytest.fixture
def project(installation, tmp_path):
    return Project(installation / "venv", tmp_path)


@pytest.fixture
def harness_project(installation, tmp_path):
    """A project with the packages in requirements/harnesses.txt."""
    return Project(installation / "harnesses", tmp_path)


@pytest.fixture
def provider(monkeypatch):
    # The default model of the pinned openai-agents, at the price in litellm's table.
    monkeypatch.setitem(MODELS, "gpt-5.6-luna", Model(128_000, {"default": "0.2 0.02 1.2"}))
    with serving() as server:
        yield server
