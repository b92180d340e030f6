"""Header names in `secret_headers` are case-insensitive."""

import pytest

from maxwell.config import parse_fleet
from maxwell.errors import ConfigError


def test_one_header_cannot_have_two_variables(tmp_path):
    def parse(headers):
        rule = {"name": "r", "url": "https://example.com/", "secret_headers": headers}
        return parse_fleet({"request": [rule]}, tmp_path, use="node")

    assert parse({"X-Key": "A", "x-key": "A"}).requests
    with pytest.raises(ConfigError, match="'X-Key' and 'x-key' name the same header") as caught:
        parse({"X-Key": "A", "x-key": "B"})
    assert caught.value.code == "MX1007"
