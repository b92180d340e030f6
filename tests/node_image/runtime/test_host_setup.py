"""The network and SSH settings, from `maxwell.toml` to the files of their services."""

from __future__ import annotations

import json
import random
import re

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from maxwell.errors import ConfigError
from maxwell.node_image.build.config_files import read_config_files
from maxwell.node_image.runtime.boot_setup import prepare
from maxwell.node_image.runtime.config import load_config
from maxwell.node_image.runtime.host_setup import prepare_host
from maxwell.node_image.runtime.layout import Failure, Layout, write_record
from maxwell.node_image.runtime.status import StatusPoller, address_conflicts
from maxwell.node_image.runtime.status_text import status_lines


def public(key) -> str:
    return key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


KEY = public(ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32)))
VALUES = {
    "access": {"ssh_keys": f"{KEY} PC\\zoë", "listen": "2001:db8::2", "console": "ttyS1"},
    "network": {
        "interface": "eno1",
        "address": "192.0.2.17/255.255.255.0",
        "gateway": "192.0.2.1",
        "dns": "2001:db8::1",
        "ntp": "time.example",
    },
}


def config(**changes: object) -> str:
    return "".join(
        f"{table}.{key} = {json.dumps(changes.get(key, value))}\n"
        for table, values in VALUES.items()
        for key, value in values.items()
    )


def boot(layout: Layout, text: str) -> str:
    """Runs boot setup, and returns the console's text."""
    for path in (layout.settings, layout.setup_failure, layout.ssh_directory / "host_key"):
        path.unlink(missing_ok=True)
    layout.config.write_text(text, "utf-16", newline="\r\n")
    prepare_host(layout)
    try:
        prepare(layout)
    except ConfigError as error:
        write_record(layout.setup_failure, Failure.from_exception(error))
    return "\n".join(status_lines(StatusPoller(layout).poll(), with_usage=False))


def test_default_changes_nothing(layout: Layout) -> None:
    assert "SSH:         off" in boot(layout, "")
    for path in (layout.ssh_host_key, layout.ssh_directory, layout.systemd_directory):
        assert not path.exists()


def test_settings_reach_their_services(layout: Layout) -> None:
    other = public(ec.generate_private_key(ec.SECP256R1()))
    boot(layout, config(ssh_keys=f"\n{KEY} a comment\r\n\n  {other}\n"))
    assert (layout.ssh_directory / "authorized_keys").read_text() == f"{KEY}\n{other}\n"
    assert "[2001:db8::2]:7654" in prepare(layout).options
    text = "".join(path.read_text() for path in layout.systemd_directory.rglob("*.conf"))
    assert {"Name=eno1", "DHCP=no", "Address=192.0.2.17/24", "Gateway=192.0.2.1"} < {*text.split()}
    assert {"DNS=2001:db8::1", "NTP=time.example"} < {*text.split()}


def test_host_key_is_kept_and_only_a_valid_file_revokes_access(layout: Layout) -> None:
    (fingerprint,) = re.findall(r"SHA256:\S{43}", boot(layout, f'{config()}node.power = "9W"'))
    assert layout.ssh_host_key.stat().st_mode & 0o777 == 0o600
    for broken in (config(ssh_keys=KEY[:-4]), "[access", ""):
        console = boot(layout, broken)
        assert fingerprint in console
        assert "those of the last valid configuration" in console
    for text in ('node.power = "unlimited"', "[access"):
        assert "SSH:         off" in boot(layout, text)
        assert not (layout.ssh_directory / "authorized_keys").exists()
    assert fingerprint in boot(layout, config())
    layout.ssh_host_key.write_text("")
    assert "host key was corrupt" in boot(layout, config())


def test_key_stays_revoked_if_the_rest_of_the_setup_fails(layout: Layout) -> None:
    boot(layout, config())
    for text in ('node.daemon_config = "missing.toml"', "[access"):
        assert "SSH:         off" in boot(layout, text)


def test_ssh_works_without_the_state_partition(layout: Layout) -> None:
    layout.last_boot.parent.write_text("not a directory")
    layout.config.write_text(config())
    prepare_host(layout)
    assert (layout.ssh_directory / "host_key").exists()
    assert "lasts for one boot" in StatusPoller(layout).poll().problems[-1].message


def test_mistakes_name_their_key_and_cause(layout: Layout) -> None:
    for key, value, expected in [
        ("ssh_keys", [KEY, KEY[:-1]], "value 2: the key is truncated"),
        ("ssh_keys", "", "expected an Ed25519"),
        ("ssh_keys", f"restrict {KEY}", "without options"),
        ("ssh_keys", f"{KEY} a, {KEY} b", "two keys on one line"),
        ("ssh_keys", "-----BEGIN OPENSSH PRIVATE KEY-----\nabc", "found a private key"),
        ("ssh_keys", "---- BEGIN SSH2 PUBLIC KEY ----", "not in OpenSSH format"),
        ("ssh_keys", public(rsa.generate_private_key(65_537, 1_024)), "2,048 bits"),
        ("address", "192.0.2.17", "prefix length"),
        ("address", "192.0.2.0/24", "not a host's address"),
        ("gateway", "192.0.3.1", "not another host in the subnet"),
        ("gateway", "2001:db8::1", "not another host in the subnet"),
        ("dns", "fe80::1%a Domains=b", "invalid IP address"),
        ("dns", [1], "expected text"),
        ("ntp", "a\n[Time]", "invalid server"),
        ("ntp", "192.0.2.256", "invalid server"),
        ("interface", ["eno1", "eno2"], "expected one value"),
        ("listen", "192.0.2.17:7654", "invalid IP address"),
        ("console", "../sda", ""),
    ]:
        layout.config.write_text(config(**{key: value}))
        with pytest.raises(ConfigError, match=rf"maxwell\.toml:\d+: .*{key}.*{expected}"):
            load_config(layout.config)


def test_no_value_adds_lines_to_a_generated_file(layout: Layout) -> None:
    generator = random.Random(0)
    values = [*VALUES["access"].items(), *VALUES["network"].items()]
    fragments = [*"\n\r\\% \t\0=/:[*!A1é\u2028", "\nDHCP=yes", "%\rDNS=a", ""]
    for _ in range(150):
        key, value = generator.choice(values)
        at = generator.choice([len(value), generator.randrange(len(value))])
        value = value[:at] + generator.choice(fragments) + value[at + generator.randrange(2) :]
        layout.config.write_text(config(**{key: value}))
        try:
            host = load_config(layout.config).host
        except ConfigError:
            continue
        for word in (host.interface, *host.addresses, *host.gateways, *host.dns, *host.ntp):
            assert re.fullmatch(r"[\w.:/-]+", word, re.ASCII)
        assert all(re.fullmatch(r"ssh-ed25519 [A-Za-z0-9+/]{68}", key) for key in host.ssh_keys)


def test_network_files_from_other_systems(layout: Layout) -> None:
    text = "[Match]\nName=a \\\n  b\n"
    path = layout.config.with_name("99 lan.NETWORK")
    path.write_text(text, "utf-16", newline="\r\n")
    path.with_name("._lan.network").write_bytes(b"\0\5")
    boot(layout, "")
    (copy,) = (layout.systemd_directory / "network").iterdir()
    assert (copy.name, copy.read_bytes()) == ("10-boot-99 lan.network", text.encode())
    assert set(read_config_files(layout.config)) == {"maxwell.toml", "99 lan.network"}
    path.write_text("[Match]\nName a")
    assert "NETWORK:2: expected [Section] or Key=Value" in boot(layout, "")
    path.write_text("[Network]")
    assert "has no [Match] section" in boot(layout, "")
    path.rename(path.with_name("lan.network.txt"))
    assert "found lan.network.txt instead of" in boot(layout, "")


def test_variable_named_like_a_setting_is_kept_with_a_warning(layout: Layout) -> None:
    assert "warning: gateway is in [env]" in boot(layout, '[env]\ngateway = "a"')
    assert prepare(layout).environment == {"gateway": "a"}


def test_address_on_two_ports_is_reported() -> None:
    assert not address_conflicts(["192.0.2.17/24"], ["192.0.2.17", "192.0.2.18"])
    assert address_conflicts(["2001:db8::2/64"], ["[2001:db8::2]"] * 2)
