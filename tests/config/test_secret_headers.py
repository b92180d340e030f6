"""Header names in `secret_headers` are case-insensitive."""

from maxwell.config import fleet_warnings, parse_fleet


def test_one_header_with_two_variables_warns(tmp_path):
    def warnings(headers):
        rule = {"name": "r", "url": "https://example.com/", "secret_headers": headers}
        fleet = parse_fleet({"request": [rule]}, tmp_path, use="node")
        return [text for text in fleet_warnings(fleet) if "secret_headers" in text]

    assert not warnings({"X-Key": "A", "x-key": "A"})
    (warning,) = warnings({"x-key": "B", "X-Key": "A"})
    assert "'X-Key' is ignored, because 'x-key' names the same header" in warning
