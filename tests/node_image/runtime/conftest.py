"""Fixtures for the node image's services, which run here in a temporary root directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from maxwell.node_image.runtime.layout import Layout


@pytest.fixture
def layout(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    """The directories that the image's mounts and units create."""
    layout = Layout(Path(tmp_path_factory.mktemp("root")))  # Short enough for a Unix socket.
    for path in (layout.config, layout.settings, layout.daemon_failure):
        path.parent.mkdir(parents=True)
    layout.state.mkdir(mode=0o700, parents=True)
    return layout
