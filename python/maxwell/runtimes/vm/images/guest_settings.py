"""Configures a built image's tools to work without a terminal, and through the job's proxy."""

from __future__ import annotations

from typing import Final

GUEST_SETTINGS: Final = {
    "etc/ssh/ssh_config.d/maxwell.conf": b"Match host *,!localhost,!127.0.0.1,!::1 "
    b'exec "printenv https_proxy"\n'
    b"    ProxyCommand nc.openbsd -X connect -x ${https_proxy#http://} %h %p\n",
    # The proxy serves one request per connection.
    "etc/apt/apt.conf.d/90maxwell": b'Acquire::http::Pipeline-Depth "0";\n'
    b'Acquire::Languages "none";\nAPT::Get::Assume-Yes "true";\n',
    "etc/gitconfig": b"[user]\n\tname = Maxwell\n\temail = user@maxwell.invalid\n",
    "etc/sudoers.d/maxwell": b'Defaults env_keep += "http_proxy https_proxy no_proxy HTTP_PROXY '
    b'HTTPS_PROXY NO_PROXY PIP_* DEBIAN_FRONTEND"\n',
}
