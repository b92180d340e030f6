"""The files that the manual's batch recipes need."""

from support.cli.shell import TUTORIAL, saved_files

FILES = saved_files(TUTORIAL) | saved_files("guides/recipes.md")
