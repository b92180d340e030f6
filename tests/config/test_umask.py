"""A umask is never silently read in the wrong base."""

import pytest

from maxwell.config import fleet_warnings, load_fleet, parse_fleet
from maxwell.errors import ConfigError

LAYOUTS = {
    "table": '[[process]]\nname = "p"\ncommand = ["true"]\numask = {}\n',
    "inline": 'process = [{{ name = "p", command = ["true", "umask = 0o77"], "umask"={} }}]',
    "second": '[[process]]\nname = "o"\ncommand = ["true"]\numask = 0o115\n'
    '[[process]]\nname = "p"\ncommand = ["true"]\numask = {} # umask = 0o77\n',
}


@pytest.fixture(params=LAYOUTS)
def read(request, tmp_path):
    def read(literal):
        (tmp_path / "fleet.toml").write_text(LAYOUTS[request.param].format(literal))
        return load_fleet(tmp_path / "fleet.toml").processes[-1].umask

    return read


@pytest.mark.parametrize(
    ("literal", "code", "advice"),
    [
        ("77", "MX1006", "write 0o077"),
        ("+2_7", "MX1006", "write 0o027"),
        ("22", "MX1006", "write 0o022"),
        ("777", "MX1006", "write 0o777"),
        ("027", "MX1002", "0o027 for octal"),
        ("0077", "MX1002", "0o027 for octal"),
        ('"027"', "MX1004", "write 0o027"),
        ('"0o077"', "MX1004", "write 0o077"),
        ('"u=rwx,go="', "MX1004", "such as 0o027"),
        ("true", "MX1004", "such as 0o027"),
        ("-1", "MX1006", "such as 0o027"),
        ("0o1000", "MX1006", "0o"),
    ],
)
def test_other_spellings_are_rejected_with_the_octal_form(read, literal, code, advice):
    with pytest.raises(ConfigError, match=r"fleet\.toml:\d+: .*umask") as caught:
        read(literal)
    assert caught.value.code == code
    assert advice in caught.value.hint


@pytest.mark.parametrize("literal", ["0o077", "0o115", "0o33", "0x4d", "0b1_0110", "0", "7", "18"])
def test_unambiguous_integers_are_accepted(read, literal):
    assert read(literal) == int(literal, 0)


def test_usual_masks_from_a_toml_writer_are_accepted(read):
    assert (read(0o027), read(0o077)) == (0o027, 0o077)


def test_every_integer_is_accepted_from_python(tmp_path):
    processes = [{"name": f"p{n}", "command": ["true"], "umask": n} for n in range(0o1000)]
    fleet = parse_fleet({"process": processes}, tmp_path, use="submission")
    assert [process.umask for process in fleet.processes] == list(range(0o1000))


@pytest.mark.parametrize("umask", [77, 27, 0o077, 0o027, 0o022, 0])
def test_parsed_umask_that_looks_decimal_warns(tmp_path, umask):
    process = {"name": "p", "command": ["true"], "umask": umask}
    fleet = parse_fleet({"process": [process]}, tmp_path, use="submission")
    found = [text for text in fleet_warnings(fleet) if text.startswith("p: umask")]
    assert [f"write 0o0{umask}" in text for text in found] == [True] * (umask in (77, 27))


def test_leading_zero_in_another_number_is_named(tmp_path):
    (tmp_path / "fleet.toml").write_text("[[process]]\ncount = 010\n")
    with pytest.raises(ConfigError, match="count = 010") as caught:
        load_fleet(tmp_path / "fleet.toml")
    assert "leading zero" in caught.value.hint
