"""A client that holds only a grant, and reaches its node over HTTPS."""

import re
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

import maxwell
from maxwell.errors import MaxwellError
from maxwell.records.api.models import NewGrant
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, cli
from support.program import await_true

HTTPS = (*AMPLE_SUPPLY, "--http", "127.0.0.1:0")
ALLOW = "--allow-emulated-tenants"


@dataclass(frozen=True)
class Tenant:
    """A grant, and the URL of the node that its holder connects to."""

    url: str
    grant: str

    @classmethod
    def issue(cls, issuer: Daemon, entry: Daemon | None = None, **terms):
        log = (entry or issuer).log
        pattern = r"MAXWELL_NODE='(https://[^?]*)\?token=[^#]*(#.*)'"
        await_true("the node prints its URL", lambda: re.search(pattern, log.read_text()))
        with maxwell.connect_sync(issuer.state) as node:
            token = node.make_grant(NewGrant(energy="100kJ", **terms)).token
        return cls("".join(re.findall(pattern, log.read_text())[-1]), token)

    def cli(self, *arguments, cwd):
        environ = {"MAXWELL_NODE": self.url, "MAXWELL_GRANT": self.grant}
        return cli(*arguments, cwd=cwd, environ=environ)

    def connect(self):
        return maxwell.connect_sync(self.url, grant=self.grant)


@contextmanager
def rejected(code, text):
    with pytest.raises(MaxwellError, match=text) as raised:
        yield
    assert raised.value.code == code
