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
_SELECT_GATEWAY: Final = f"""\
set -f
maxwell_url=${{{GATEWAY_VARIABLE}-}}
[ -z "$maxwell_url" ] || for maxwell_word in $(export -p); do
    case ${{maxwell_word%%=*}} in "" | [0-9]* | *[!A-Za-z0-9_]*) continue ;; esac
    case ${{maxwell_word#*=}} in
        ?{KEY_PREFIX}* | ?"$maxwell_url"[!0-9]*)
            maxwell_names="$maxwell_names ${{maxwell_word%%=*}}" ;;
    esac
done
set +f"""
"""Selects variables by their quoted values, because a job can name further model servers."""
_MOVE_TO_ARGUMENTS: Final = """\
for maxwell_name in $maxwell_names; do
    eval "maxwell_is_set=\\${$maxwell_name+yes} maxwell_value=\\${$maxwell_name-}"
    [ -z "$maxwell_is_set" ] || set -- "$@" "$maxwell_name" "$maxwell_value"
    unset "$maxwell_name"
done"""
_EXPORT_ARGUMENTS: Final = (
    r'while [ $# -ge 2 ]; do eval "$1=\${$1-\$2}"; export "$1"; shift 2; done'
)
"""A single line, so that the shell's errors have the script's own line numbers."""


def shell_command(script: str) -> list[str]:
    """Returns a command that runs a script with all of the sandbox's variables."""
    return ["/bin/sh", "-c", _ANY_SHELL, script]


def step_command(script: str, own_variables: Container[str]) -> list[str]:
    """Returns the command of a RUN step, whose files the template keeps.

    The variables of the gateway and the proxy reach its shell as arguments, and apply unless the
    image's profile sets them. The template's `own_variables` are left unchanged.
    """
    names = [name for name in (*_GATEWAY_SETTINGS, *_PROXY_VARIABLES) if name not in own_variables]
    outer = [f"maxwell_names='{' '.join(names)}'", _SELECT_GATEWAY, _MOVE_TO_ARGUMENTS, _ANY_SHELL]
    # Without a trap, the last command may replace the shell, and with it the initial environment.
    inner = [_EXPORT_ARGUMENTS, "trap : EXIT", script]
    return ["/bin/sh", "-c", "\n".join(outer), "; ".join(inner)]
