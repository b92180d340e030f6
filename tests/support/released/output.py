"""Compares JSON output with that of a release."""

ROW_KEYS = ("name", "pid", "id", "digest", "account", "day")
RENAMED_COMMANDS = {"mint": "account supply", "model list": "model ls"}


def current_words(command):
    """Splits a release's command line, with today's name for its subcommand."""
    return RENAMED_COMMANDS.get(command, command).split()


def subset_assertion(any_value):
    """Returns a function which asserts that the new JSON contains the old.

    The new JSON may add keys and rows, in any order. The keys in `any_value` only have to exist.
    """

    def assert_subset(old, new, path=""):
        if isinstance(old, dict):
            for key, value in old.items():
                assert key in new, f"{path}.{key}"
                if key not in any_value:
                    assert_subset(value, new[key], f"{path}.{key}")
        elif isinstance(old, list) and old and isinstance(old[0], dict):
            keys = [key for key in ROW_KEYS if key in old[0]]
            assert_subset(_by_keys(old, keys), _by_keys(new, keys), path)
        else:
            assert new == old, f"{path}: {new!r}, was {old!r}"

    return assert_subset


def _by_keys(rows, keys):
    return {tuple(row.get(key) for key in keys) or index: row for index, row in enumerate(rows)}
