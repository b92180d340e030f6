"""Points E2B's SDK at a node."""

from contextlib import contextmanager

import pytest
from e2b import SandboxException

import maxwell
from maxwell.records.api.models import NewGrant
from support.program import HANG_S

E2B = ("--e2b", "0", "--allow-emulated-tenants")
PATIENT = {"timeout": HANG_S}


def options_from(text):
    variables = dict(line.split("=", 1) for line in text.splitlines())
    options = {name.removeprefix("E2B_").lower(): value for name, value in variables.items()}
    return options | {"request_timeout": HANG_S, "debug": False}


def operator_of(node):
    return options_from((node.state / "e2b.env").read_text())


def tenant_of(node, **terms):
    """Returns a new grant's token, and the SDK's options for it."""
    with maxwell.connect_sync(node.state) as client:
        token = client.make_grant(NewGrant(energy="500J", **terms)).token
    return token, options_from(node.request("grant", "e2b", token))


@contextmanager
def refused(text, kind=SandboxException):
    with pytest.raises(kind, match=text):
        yield
