"""Entry point of the daemon's API process: `python -m maxwell.cli.api_server_main CONFIG_JSON`."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from functools import partial
from pathlib import Path

import msgspec

from maxwell.records.api.auth_token import ReloadingToken
from maxwell.records.api.state_dir import CLUSTER_VARIABLE, TOKEN_VARIABLE
from maxwell.util.descriptor_limit import raise_descriptor_limit
from maxwell.util.startup_imports import startup_imports

with startup_imports():
    from maxwell.node.http.app import ApiProcessConfig, serve


def main() -> None:
    """Runs the API process. The only argument is a JSON-encoded `ApiProcessConfig`."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    setup = msgspec.json.decode(sys.argv[1], type=ApiProcessConfig)
    raise_descriptor_limit()  # Each streaming client holds a connection.
    token = ReloadingToken(os.environ[TOKEN_VARIABLE], Path(setup.token) if setup.token else None)
    join_cluster = None
    if (cluster_config := os.environ.pop(CLUSTER_VARIABLE, None)) is not None:
        with startup_imports():
            from maxwell.cluster.member_setup import join

        join_cluster = partial(join, cluster_config)
    asyncio.run(serve(setup, token, join_cluster))


if __name__ == "__main__":
    main()
