"""`maxwell-setup.service`: turns `maxwell.toml` into the node's settings, once per boot.

This service runs as root, because only root can read the boot partition. It never opens a file that
a job could have created. If it fails, systemd does not start the daemon.
"""

from __future__ import annotations

import errno
import os
import shutil
import socket
import sys
from typing import TYPE_CHECKING, Final

from maxwell.cluster.transport.join_option_validation import redact_url
from maxwell.errors import MaxwellError, NodeError
from maxwell.node_image.runtime.boot_files import copy_files
from maxwell.node_image.runtime.config import (
    CREDENTIAL_VARIABLES,
    JOIN_VARIABLE,
    KEEP_BYTES_MIN,
    load_config,
    misplaced_settings,
)
from maxwell.node_image.runtime.host_setup import activate_host, prepare_host
from maxwell.node_image.runtime.last_boot import (
    LastBoot,
    check_nothing_dropped,
    load_last_boot,
    store_last_boot,
)
from maxwell.node_image.runtime.layout import USER, Failure, Layout, Settings, write_record
from maxwell.node_image.runtime.storage import FULL_HINT
from maxwell.units import format_energy, format_power

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.node_image.runtime.config import ImageConfig

KEEP_BYTES_DEFAULT_MAX: Final = 1 << 30
KEEP_DIVISOR: Final = 10
"""By default, audit records and logs each take at most this fraction of the state partition."""
_UNUSABLE_HINT: Final = "attach the disk to another machine and check its last partition with fsck"


def prepare(layout: Layout) -> Settings:
    """Validates the configuration and writes this boot's settings.

    The state partition is changed only after the whole configuration has been accepted.

    Raises:
        MaxwellError: MX2220 or MX2221 for the configuration, MX2222 or MX2224 for the partition.
    """
    config = load_config(layout.config)
    last = load_last_boot(layout)
    check_nothing_dropped(layout, config, last)
    copies = copy_files(config, layout.setup_directory)
    settings = _settings(layout, config, config.name or last.name, copies)
    try:
        store_last_boot(
            layout, LastBoot(settings.name, settings.limit, settings.cluster, config.host)
        )
    except OSError as error:
        message = f"failed to write to the state partition: {error.strerror}"
        if error.errno == errno.ENOSPC:
            raise NodeError(message, code="MX2222", hint=FULL_HINT) from error
        raise NodeError(message, code="MX2224", hint=_UNUSABLE_HINT) from error
    write_record(layout.settings, settings)
    return settings


def _settings(layout: Layout, config: ImageConfig, name: str, copies: dict[str, Path]) -> Settings:
    share = shutil.disk_usage(layout.state_partition).total // KEEP_DIVISOR
    keep_bytes = config.keep_bytes or max(KEEP_BYTES_MIN, min(KEEP_BYTES_DEFAULT_MAX, share))
    address = f"{config.listen}:{config.port}" if config.listen else str(config.port)
    options = ["--state", str(layout.state), "--no-web-ui", "--http", address]
    options += ["--keep", f"{keep_bytes}B"]
    limit = ""
    if config.power_mw is not None:
        options += ["--power", f"{config.power_mw}mW"]
        limit = format_power(config.power_mw)
    elif config.budget_uj is not None:
        options += ["--budget", f"{config.budget_uj}uJ"]
        limit = f"a budget of {format_energy(config.budget_uj)}"
    else:
        options += ["--power", "unlimited"]
    if config.cells is not None:
        # One file may be used for machines of different sizes.
        options += ["--cells", str(min(config.cells, len(os.sched_getaffinity(0))))]
    if "daemon_config" in copies:
        options.append(str(copies["daemon_config"]))
    environment = dict(config.environment)
    cluster = ""
    if config.join:
        options += ["--name", name]
        environment[JOIN_VARIABLE] = config.join
        for key in copies.keys() & CREDENTIAL_VARIABLES.keys():
            environment[CREDENTIAL_VARIABLES[key]] = str(copies[key])
        cluster = redact_url(config.join)
    return Settings(
        name=name,
        port=config.port,
        scheduler=config.scheduler,
        options=tuple(options),
        environment=environment,
        token=config.token,
        show_token=config.show_token,
        limit=limit,
        cluster=cluster,
        listen=config.listen,
        warnings=misplaced_settings(config),
    )


def _check_mounts(layout: Layout) -> None:
    if not layout.state_partition.is_mount() or not os.access(layout.state_partition, os.W_OK):
        message = "the state partition is not mounted, or is read-only"
        raise NodeError(message, code="MX2224", hint=_UNUSABLE_HINT)
    if not layout.config.parent.is_mount():
        hint = "attach the disk to another machine and repair its FAT partition"
        raise NodeError("failed to mount the boot partition", code="MX2220", hint=hint)


def main() -> int:
    """Runs boot setup, and records a failure for the console."""
    layout = Layout()
    try:
        activate_host(layout, prepare_host(layout))
        _check_mounts(layout)
        socket.sethostname(prepare(layout).name)
        for path in layout.setup_directory.iterdir():
            shutil.chown(path, group=USER)
            path.chmod(0o640)
    except Exception as error:
        write_record(layout.setup_failure, Failure.from_exception(error))
        if not isinstance(error, MaxwellError):
            raise
        for each in (error, *error.more):
            hint = f"  hint: {each.hint}\n" if each.hint else ""
            sys.stderr.write(f"{each.code}: {each.message}\n{hint}")
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
