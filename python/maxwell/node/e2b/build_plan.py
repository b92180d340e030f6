"""Turns the steps of a build request into commands, and into the settings of the template.

`Settings.apply` takes the steps in order, tracks their variables, user and directory, and returns
an `Action` for each step that needs a command.

Some clients save a RUN step's initial environment, `/proc/$$/environ`, in the image, and set it for
every later command. By then, the keys and ports of the build's gateway and proxy are out of date.
So `step_command` starts the step's shell without those variables, and exports them afterwards.
"""

from __future__ import annotations

import posixpath
import re
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple

import msgspec

from maxwell.gateway.shared.aws_settings import REGION_VARIABLES
from maxwell.gateway.shared.environment import GATEWAY_VARIABLE, KEY_PREFIX, TOOL_SEARCH_VARIABLE
from maxwell.gateway.shared.providers import SERVERS_VARIABLE
from maxwell.node.e2b.errors import invalid, unsupported
from maxwell.node.e2b.guest_commands import AGENT
from maxwell.node.e2b.template_store import DEFAULT_USER
from maxwell.runtimes.vm.images.process import PATH
from maxwell.util.file_trees.archive.directory_walk import PATH_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from maxwell.runtimes.vm.images.image_file import TemplateInfo

STEPS_MAX: Final = 500
ENV_BYTES_MAX: Final = 128 << 10
VARIABLES_MAX: Final = 1_000
ARCHIVE: Final = "/.maxwell-upload"
"""The path of a COPY step's files in the guest."""
ROOT: Final = "root"
_VARIABLE: Final = re.compile(r"\$(?:([A-Za-z_]\w*)|\{(\w+)(?:(:?)([-+])([^{}]*))?\})", re.ASCII)
_ARGUMENT_COUNTS: Final = {"RUN": (1, 2), "COPY": (2, 4), "WORKDIR": (1, 1), "USER": (1, 2)}
_FIXED_WAIT: Final = re.compile(r"sleep \d+")
_IDLE_COMMAND: Final = re.compile(
    r"((/usr(/local)?)?/bin/)?(sleep \w+|tail -[fF] /dev/null|bash|sh|python3?|node|true)"
)
"""Only keeps a container alive, or is a prompt that exits because it has no input."""
_GATEWAY_SETTINGS: Final = (SERVERS_VARIABLE, TOOL_SEARCH_VARIABLE, *REGION_VARIABLES)
_PROXY_VARIABLES: Final = (
    *("http_proxy", "https_proxy", "no_proxy"),
    *("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"),
)
# A RUN step runs the next four scripts. `_SELECT_GATEWAY` lists the variables to hide,
# `_MOVE_TO_ARGUMENTS` unsets them and passes them on as arguments, `_ANY_SHELL` starts a new shell
# with the script in `$0`, and there `_EXPORT_ARGUMENTS` sets them again.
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


class Step(msgspec.Struct, frozen=True, rename="camel"):
    """One instruction of a template."""

    type: str
    args: list[str] = []
    files_hash: str | None = None
    force: bool | None = None

    @property
    def title(self) -> str:
        return " ".join([self.type, *filter(None, self.args)])[:300]


class Definition(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The body of the request that starts a build."""

    from_image: str | None = None
    from_template: str | None = None
    from_image_registry: object = None
    force: bool | None = None
    steps: Annotated[list[Step], msgspec.Meta(max_length=STEPS_MAX)] = []
    start_cmd: str | None = None
    ready_cmd: str | None = None

    def check(self) -> None:
        """Raises `E2bError` if the request cannot be built."""
        if self.from_image_registry:
            raise unsupported(
                "registry credentials (fromImageRegistry)",
                "run `skopeo login` or `maxwell image import` on the node",
            )
        if bool(self.from_image) == bool(self.from_template):
            raise invalid("expected either fromImage or fromTemplate")

    def start_and_ready(self, base: TemplateInfo) -> tuple[str, str]:
        """Returns the two commands that every new sandbox runs.

        The SDK adds a wait of 20 s to a Dockerfile's CMD, even if that starts nothing.
        """
        if not self.start_cmd:
            return base.start_command, self.ready_cmd or base.ready_command
        if _IDLE_COMMAND.fullmatch(self.start_cmd) and _FIXED_WAIT.fullmatch(self.ready_cmd or ""):
            return "", ""
        return self.start_cmd, self.ready_cmd or ""


class Action(NamedTuple):
    """A command that changes files. Equal actions on equal files share a cached result."""

    command: list[str]
    user: str = ROOT
    cwd: str = "/"
    env: Mapping[str, str] = {}
    files_hash: str = ""
    """Selects the upload that it needs at `ARCHIVE`."""

    @property
    def is_setting(self) -> bool:
        """Whether it only creates the user or directory of a step, if that is missing."""
        return self.command[:3] in ([AGENT, "build", "user"], [AGENT, "build", "workdir"])


class Settings:
    """The variables, user and directory that the steps so far have selected."""

    def __init__(self, env: Mapping[str, str], user: str = "", workdir: str = "") -> None:
        self.env, self.user, self.workdir = dict(env), user, workdir
        self._arguments: dict[str, str] = {}

    def apply(self, step: Step) -> Action | None:
        """Returns the command of a step, if it has one; raises `E2bError` if it is invalid."""
        kind = step.type.upper()
        if any("\0" in argument for argument in step.args):
            raise invalid("an argument contains a NUL character")
        if kind in {"ENV", "ARG"}:
            return self._set_variables(step.args, self.env if kind == "ENV" else self._arguments)
        if kind not in _ARGUMENT_COUNTS:
            raise unsupported(f"the build step {step.type[:40]!r}")
        fewest, most = _ARGUMENT_COUNTS[kind]
        if not (fewest <= len(step.args) <= most and all(step.args[:fewest])):
            raise invalid(f"{kind}: missing or unexpected arguments")
        first, second, third, fourth = [*step.args, "", "", ""][:4]
        if kind == "RUN":  # Its arguments are the script and the user.
            action = self.shell(first, second)
            return action._replace(command=step_command(first, action.env))
        if kind == "COPY":
            return self._copy(first, second, third, fourth, step.files_hash or "")
        if kind == "USER":
            self.user = self._expand(first)
            return Action([AGENT, "build", "user", self.user])
        workdir = posixpath.join(self.workdir or "/", self._expand(first))
        self.workdir = _short(posixpath.normpath(workdir))
        return Action([AGENT, "build", "workdir", self.workdir, self.user or DEFAULT_USER])

    def shell(self, script: str, user: str = "") -> Action:
        command = shell_command(script)
        user = user or self.user or DEFAULT_USER
        return Action(command, user, self.workdir or "~", self._arguments | self.env)

    def _copy(self, source: str, target: str, owner: str, mode: str, files_hash: str) -> Action:
        if not files_hash:
            raise invalid("COPY: missing filesHash")
        if re.fullmatch(r"(0?[0-7]{1,4})?", mode) is None:
            raise invalid(f"COPY: invalid mode {mode[:20]!r}")
        user, target = self.user or DEFAULT_USER, self._expand(target)
        if not target.startswith("~/"):
            target = posixpath.join(self.workdir or "~", target)
        owner = self._expand(owner) or user
        owner = f"{owner}:{owner}" if owner.isdecimal() else owner
        command = [AGENT, "build", "copy", ARCHIVE, source, target, user, owner, mode]
        return Action(command, files_hash=files_hash)

    def _set_variables(self, words: list[str], variables: dict[str, str]) -> None:
        if len(words) % 2 or not all(name and "=" not in name for name in words[::2]):
            raise invalid("expected pairs of a variable's name and value")
        variables |= dict(zip(words[::2], self._expand_all(words[1::2]), strict=True))
        if len(variables) > VARIABLES_MAX:
            raise invalid(f"there are more than {VARIABLES_MAX:,} variables")
        if sum(len(name) + len(value) for name, value in variables.items()) > ENV_BYTES_MAX:
            raise invalid(f"the variables are larger than {ENV_BYTES_MAX >> 10} KiB")

    def _expand(self, text: str) -> str:
        return _short(self._expand_all([text])[0])

    def _expand_all(self, texts: list[str]) -> list[str]:
        """Replaces `$NAME`, `${NAME}`, `${NAME:-TEXT}` and `${NAME:+TEXT}`, as Docker does."""
        user = (self.user or DEFAULT_USER).partition(":")[0]
        home = "/root" if user in {ROOT, "0"} else f"/home/{user}"
        known = {"PATH": PATH, "HOME": home} | self._arguments | self.env
        room = ENV_BYTES_MAX

        def value_of(match: re.Match[str]) -> str:
            nonlocal room
            name, (colon, operator, other) = match[1] or match[2], match.groups()[2:]
            value = known.get(name, "")
            is_set = bool(value) if colon else name in known
            if operator and is_set == (operator == "+"):  # `+` uses TEXT if set, and `-` if unset.
                return _VARIABLE.sub(value_of, other)
            if (room := room - len(value)) < 0:
                raise invalid(f"the variables are larger than {ENV_BYTES_MAX >> 10} KiB")
            return value

        return [_VARIABLE.sub(value_of, text) for text in texts]


def _short(text: str) -> str:
    """Limits a path or user name, of which each later step may hold a copy."""
    if len(text) > PATH_BYTES_MAX:
        raise invalid(f"a path or user name has more than {PATH_BYTES_MAX:,} characters")
    return text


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
