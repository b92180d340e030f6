"""A file behind a closed directory is not taken for a missing one."""

import os
import tempfile
from pathlib import Path

import pytest

from maxwell.errors import ConfigError
from maxwell.gateway.shared.tariff_file import read_tariff_file
from maxwell.node.http.certificate import CERTIFICATE_FILE, self_signed_certificate
from maxwell.records.api.auth_token import load_or_create_token
from maxwell.runtimes.command.confine import bubblewrap_sandbox
from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
from support.cluster.carried_job import NOBODY


@pytest.fixture
def link():
    """A link to a file in a directory that the current user cannot search."""
    user = os.geteuid()
    os.seteuid(user or NOBODY)
    try:
        with tempfile.TemporaryDirectory(dir="/tmp") as name:
            closed = Path(name, "closed")
            closed.mkdir()
            (closed / "file").touch()
            closed.chmod(0)
            Path(name, "link").symlink_to(closed / "file")
            yield Path(name, "link")
    finally:
        os.seteuid(user)


def test_tariff_is_not_ignored(link):
    with pytest.raises(ConfigError, match="Permission denied"):
        read_tariff_file(link, wanted=False)


def test_token_is_not_replaced(link):
    with pytest.raises(ConfigError, match="Permission denied"):
        load_or_create_token(link)
    assert link.is_symlink()


def test_certificate_is_not_replaced(link):
    certificate = link.rename(link.with_name(CERTIFICATE_FILE))
    with pytest.raises(ConfigError, match="Permission denied"):
        self_signed_certificate(link.parent, ["localhost"])
    assert certificate.is_symlink()


@pytest.fixture
def bubblewrap(monkeypatch):
    """Probes it now, because it does not run with a changed effective user."""
    found = bubblewrap_sandbox.recent_bubblewrap()
    monkeypatch.setattr(bubblewrap_sandbox, "recent_bubblewrap", lambda: found)


def test_sandbox_does_not_start_without_hiding_a_path(bubblewrap, link):
    confinement = Confinement(hidden=(link.readlink(),))
    environ = {"PATH": "/usr/bin:/bin", "HOME": "/nonexistent"}
    with pytest.raises(PermissionError, match="closed/file"):
        confinement.wrap(["/bin/true"], environ=environ, cwd=link.parent, gateway_address=None)
