"""Starts the shell of a build's command, and keeps the build's keys and ports out of its files.

Harnesses save the initial environment of a RUN step, `/proc/$$/environ`, as that of the image, and
set it for every later command. By then, the variables of the build's sandbox are out of date.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.aws_settings import REGION_VARIABLES
from maxwell.gateway.shared.environment import GATEWAY_VARIABLE, KEY_PREFIX, TOOL_SEARCH_VARIABLE
from maxwell.gateway.shared.providers import SERVERS_VARIABLE

if TYPE_CHECKING:
    from collections.abc import Container

_GATEWAY_SETTINGS: Final = (SERVERS_VARIABLE, TOOL_SEARCH_VARIABLE, *REGION_VARIABLES)
_PROXY_VARIABLES: Final = (
    *("http_proxy", "https_proxy", "no_proxy"),
    *("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"),
)
_ANY_SHELL: Final = (
    '[ -x /bin/bash ] && exec /bin/bash -l -c "$0" /bin/bash "$@"; '
    'exec /bin/sh -c "$0" /bin/sh "$@"'
)
_UNSET_GATEWAY: Final = f"""\
set -f
maxwell_url=${{{GATEWAY_VARIABLE}-}}
[ -z "$maxwell_url" ] || for maxwell_word in $(export -p); do
    case ${{maxwell_word%%=*}} in "" | [0-9]* | *[!A-Za-z0-9_]*) continue ;; esac
    case ${{maxwell_word#*=}} in
        ?{KEY_PREFIX}* | ?"$maxwell_url"[!0-9]*) unset "${{maxwell_word%%=*}}" ;;
    esac
done
set +f"""
"""Selects variables by their quoted values, because a job can name further model servers."""


def shell_command(script: str) -> list[str]:
    """Returns a command that runs a script with all of the sandbox's variables."""
    return ["/bin/sh", "-c", _ANY_SHELL, script]


def step_command(script: str, own_variables: Container[str]) -> list[str]:
    """Returns the command of a RUN step, whose files the template keeps.

    It has none of the gateway's variables. Those of the proxy reach its shell as arguments, and
    apply unless the image's profile sets them. The template's `own_variables` are left unchanged.
    """
    outer, inner = [_UNSET_GATEWAY], list[str]()
    outer += [f"unset {name}" for name in _GATEWAY_SETTINGS if name not in own_variables]
    for name in _PROXY_VARIABLES:
        if name not in own_variables:
            outer.append(f'set -- "$@" "${{{name}-}}"; unset {name}')
            inner.append(f'[ -z "$1" ] || export {name}="${{{name}-$1}}"; shift')
    # Without a trap, the last command may replace the shell, and with it the initial environment.
    inner += ["trap : EXIT", script]
    return ["/bin/sh", "-c", "\n".join([*outer, _ANY_SHELL]), "; ".join(inner)]
