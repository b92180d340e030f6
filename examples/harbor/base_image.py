"""Finds and restores the WORKDIR of a base image, which Harbor's E2B environment sets to `/`."""

import json
import re
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path

from e2b import Template
from e2b_dockerfile_utils import parse_dockerfile_ast


def base_of(dockerfile: Path) -> str:
    """Returns the image after FROM. Raises `ValueError` if E2B's SDK cannot build the file."""
    template = Template(file_context_path=dockerfile.parent)
    with redirect_stdout(sys.stderr):  # The SDK prints its warnings.
        definition = template.from_dockerfile(dockerfile.read_text(encoding="utf-8"))
    image = json.loads(Template.to_json(definition))["fromImage"]
    if "$" in image or image == "scratch":
        raise ValueError(f"FROM must name an image, not {image!r}")
    return image


def local_name(image: str) -> str:
    """Returns the name under which `maxwell image ls` lists a registry's image."""
    image = re.sub(r"^(index\.)?docker\.io/(library/(?=[^/]+$))?", "", image)
    image, _, digest = image.partition("@sha256:")
    repository = re.sub(r":[^/:]+$", "", image)
    if digest:
        return f"{repository}:{digest[:12]}"
    return f"{image}:latest" if image == repository else image


def workdir_of(image: str) -> str:
    """Returns the WORKDIR of the image that the node will give to Harbor."""
    if workdir := _stored_workdir(image):
        return workdir
    # Unlike `maxwell image import`, a build pulls an image that the node may evict later.
    Template.build(Template().from_image(image), "harbor-base")
    if workdir := _stored_workdir(image):
        return workdir
    raise ValueError(f"`maxwell image ls` does not list {image}")


def _stored_workdir(image: str) -> str | None:
    name = local_name(image)
    listing = json.loads(subprocess.check_output(["maxwell", "image", "ls", "--json"]))
    for stored in listing["images"]:
        if name in stored["names"]:
            return (stored["config"] or {}).get("workdir") or "/"
    return None


def with_workdir(dockerfile: str, workdir: str) -> str:
    """Returns a Dockerfile's text with a WORKDIR instruction right after FROM."""
    instructions = parse_dockerfile_ast(dockerfile).instructions
    (end_line,) = (one.end_line for one in instructions if one.name == "FROM")
    lines = dockerfile.split("\n")
    lines.insert(end_line, f"WORKDIR {workdir}")
    return "\n".join(lines)
