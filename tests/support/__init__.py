"""Everything that test files share. They import helpers from nowhere else.

The subpackages mirror the directories of `tests`. The modules at this level serve several areas.

PYTEST_DONT_REWRITE: a plugin may import this file before tests/conftest.py has pytest rewrite the
assertions of the helpers.
"""
