"""Runs a gateway in front of the mock of Amazon Bedrock."""

from __future__ import annotations

import os
from contextlib import closing, contextmanager

import boto3
import pytest

from maxwell.gateway.shared.environment import without_keys
from support.gateway.harness import GatewayHarness, ThreadGateway
from support.scripted.bedrock import Bedrock

KEYS = {"AWS_ACCESS_KEY_ID": "AKIANODE", "AWS_SECRET_ACCESS_KEY": "node-secret"}


@pytest.fixture
def bedrock():
    with Bedrock() as server:
        yield server


@pytest.fixture
def start(bedrock, monkeypatch):
    """Starts a gateway, and yields a client that has only the program's environment."""

    @contextmanager
    def start(purse, *, has_token=False, is_confined=False, **options):
        environ = bedrock.environ(has_token=has_token) | {"MAXWELL_TARIFF": "/nonexistent"}
        steps = []
        gateway = ThreadGateway(purse, on_step=steps.append, has_socket=is_confined)
        with closing(GatewayHarness(gateway, environ)) as run:
            for name in [name for name in os.environ if name.startswith("AWS_")]:
                monkeypatch.delenv(name)
            files = dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"), os.devnull)
            for name, value in (without_keys(environ) | run.variables | files).items():
                monkeypatch.setenv(name, value)
            with closing(boto3.Session().client("bedrock-runtime", **options)) as client:
                yield client, steps

    return start


def settled(steps):
    return [step.call for step in steps if step.step == "settled"]
