"""Boot setup, which turns `maxwell.toml` into the daemon's settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from maxwell.config.parse import load_fleet
from maxwell.errors import ConfigError, MaxwellError
from maxwell.node.http.certificate import self_signed_certificate
from maxwell.node_image.runtime.boot_setup import prepare
from maxwell.node_image.runtime.layout import Layout, Settings

MEMBER = '[node]\npower = "65.432W"\n[cluster]\njoin = "tls://box:hunter2@nats.example:4222"\n'


def boot(layout: Layout, text: str) -> Settings:
    layout.settings.unlink(missing_ok=True)
    layout.config.write_text(text)
    return prepare(layout)


def test_settings_keep_the_exact_cap_and_hide_the_password(layout: Layout) -> None:
    settings = boot(layout, MEMBER)
    assert f"--power 65432mW --name {settings.name}" in " ".join(settings.options)
    assert settings.environment == {"MAXWELL_JOIN": "tls://box:hunter2@nats.example:4222"}
    assert settings.cluster == "tls://nats.example:4222"
    assert "hunter2" not in layout.last_boot.read_text()


def test_name_survives_its_removal_from_the_file(layout: Layout) -> None:
    assert boot(layout, "").name == boot(layout, "").name
    assert boot(layout, '[node]\nname = "box-1"').name == "box-1"
    assert boot(layout, "").name == "box-1"


def test_no_truncation_drops_the_cap_or_the_cluster(layout: Layout) -> None:
    boot(layout, MEMBER)
    before = layout.last_boot.read_bytes()
    for length in range(len(MEMBER.rstrip())):
        with pytest.raises(ConfigError) as caught:
            boot(layout, MEMBER[:length])
        assert caught.value.code in ("MX2220", "MX2221")
        assert not layout.settings.exists()
    assert layout.last_boot.read_bytes() == before


def test_cap_and_cluster_can_be_removed_explicitly(layout: Layout) -> None:
    boot(layout, MEMBER)
    settings = boot(layout, '[node]\npower = "unlimited"\n[cluster]\njoin = "none"')
    assert (settings.limit, settings.cluster, settings.environment) == ("", "", {})
    assert boot(layout, "") == settings


def test_corrupt_record_requires_every_remembered_setting(layout: Layout) -> None:
    boot(layout, MEMBER)
    layout.last_boot.write_text("")
    with pytest.raises(ConfigError, match="name is missing"):
        boot(layout, MEMBER)
    assert boot(layout, MEMBER.replace("[node]", '[node]\nname = "box"')).name == "box"


def test_unwritable_state_partition_is_reported(layout: Layout) -> None:
    layout.last_boot.parent.write_text("not a directory")
    with pytest.raises(MaxwellError) as caught:
        boot(layout, "")
    assert caught.value.code == "MX2224"


def test_certificates_saved_as_utf16_are_copied_as_utf8(layout: Layout, tmp_path: Path) -> None:
    certificate = self_signed_certificate(tmp_path, ["nats.example"])
    pem, key = Path(certificate.path).read_text(), Path(certificate.key).read_text()
    for name, text in (("cert.pem", pem), ("key.pem", key)):
        layout.config.with_name(name).write_text(text, "utf-16", newline="\r\n")
    keys = 'ca_file = "cert.pem"\ncert_file = "cert.pem"\nkey_file = "key.pem"'
    environment = boot(layout, MEMBER + keys).environment
    assert Path(environment["MAXWELL_NATS_KEY"]).read_text() == key
    assert Path(environment["SSL_CERT_FILE"]).read_text().startswith(pem)


@pytest.mark.parametrize(
    ("key", "content", "expected"),
    [
        ("ca_file", None, "does not exist"),
        ("ca_file", "text", "no valid PEM certificate"),
        ("env_key_file", "text", "64 hexadecimal digits"),
        ("creds_file", "text", "no valid user NKey seed"),
        ("cert_file", "text", "failed to load the client certificate"),
        ("key_file", "text", "requires cert_file"),
    ],
)
def test_invalid_credential_file_names_its_line(
    layout: Layout, key: str, content: str | None, expected: str
) -> None:
    if content is not None:
        layout.config.with_name("file").write_text(content)
    with pytest.raises(ConfigError, match=rf"maxwell\.toml:5: \[cluster\]: {key}: .*{expected}"):
        boot(layout, f'{MEMBER}{key} = "file"')
    assert not layout.last_boot.exists()


def test_syntax_error_in_daemon_config_hides_secrets(layout: Layout) -> None:
    layout.config.with_name("node.toml").write_text("[node]\nseed = hunter2")
    with pytest.raises(ConfigError, match=r"node\.toml:2: invalid TOML") as caught:
        boot(layout, '[node]\ndaemon_config = "node.toml"')
    assert "hunter2" not in f"{caught.value.message} {caught.value.hint}"


def test_heat_key_adds_to_the_daemon_config(layout: Layout) -> None:
    def fleet(text: str):
        return load_fleet(Path(boot(layout, f"[node]\n{text}").options[-1]), use="node")

    assert fleet('heat = "log"').heat.log_only
    layout.config.with_name("node.toml").write_text('[node]\ncore_power = "5W"')
    both = fleet('heat = "on"\ndaemon_config = "node.toml"')
    assert (both.heat.sensor, both.heat.log_only, both.node.core_power_mw) == ("auto", False, 5_000)
    layout.config.with_name("node.toml").write_text('[heat]\nsensor = "simulated"')
    assert fleet('daemon_config = "node.toml"').heat.simulated
    with pytest.raises(ConfigError, match=r"has \[heat\]"):
        fleet('heat = "off"\ndaemon_config = "node.toml"')


def test_daemon_config_cannot_set_the_cap(layout: Layout) -> None:
    text = '[node]\ndaemon_config = "node.toml"'
    layout.config.with_name("node.toml").write_text('[node]\ncore_power = "5W"')
    assert "core_power" in Path(boot(layout, text).options[-1]).read_text()
    layout.config.with_name("node.toml").write_text('[node]\npower = "5W"')
    with pytest.raises(ConfigError, match="sets power or budget"):
        boot(layout, text)
