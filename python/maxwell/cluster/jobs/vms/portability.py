"""Decides whether a VM that was submitted without `--carry` can become a cluster job."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.jobs.spec import is_portable
from maxwell.config.job_rules import requests_vm
from maxwell.config.task_images import varies_by_task
from maxwell.gateway.engine.bypass.bypass_detection import provider_variables
from maxwell.gateway.shared.providers import server_variables
from maxwell.util.host_port import parse_allowlist
from maxwell.util.ip_classification import is_loopback

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.records.api.models import Submission

PINNED_WARNING: Final = "the VM cannot move to another node: "


def is_plain_vm(submission: Submission) -> bool:
    """Returns whether a submission is a single VM or a batch of VMs without `--carry`."""
    process = submission.process or {}
    is_vm = requests_vm(process) and "command" in process
    return is_vm and not submission.carry and submission.sandbox is None


def pin_reason(submission: Submission, config: ProcessConfig) -> str:
    """Returns why a VM would behave differently as a cluster job, or an empty string."""
    env = dict(config.env)
    keys = provider_variables(filter(env.get, env), server_variables(env))
    hosts = parse_allowlist(config.allow_hosts)
    stdin = str(config.stdin or "")
    reasons = {
        "its directory was uploaded by a remote client": submission.directory,
        "its --image has placeholders": varies_by_task(config.image),
        "it uses --dir": config.dirs,
        "it uses --judge without --carry": config.judge,
        "it uses --publish": config.publish,
        "it reads your standard input; use --input FILE, or redirect from /dev/null": (
            submission.attach
        ),
        "its input is not a regular file": stdin and not os.path.isfile(stdin),
        "it uses --model-server": config.model_servers,
        "it uses your provider settings, which only --carry stores in the cluster": keys,
        "it uses env_file": "env_file" in (submission.process or {}),
        "it may connect to this node's loopback address": any(is_loopback(h) for h, _ in hosts),
        "the jobs of a batch share one directory; --carry gives each a copy": (
            config.is_template or config.index
        ),
        "it restarts forever; with --carry, results arrive only when it is killed": (
            config.restart == "always"
        ),
        "it uses --on-exhausted pause; with --carry, a node restart would end the pause": (
            config.on_broke == "pause"
        ),
        "it uses this node's resources": not is_portable(replace(submission, carry=True)),
    }
    return next((reason for reason, applies in reasons.items() if applies), "")
