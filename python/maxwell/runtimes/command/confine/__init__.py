"""The bubblewrap sandbox behind `--confine`.

Bubblewrap is widely packaged and unprivileged. WebAssembly runs few of the programs that agents
write, and containers require a daemon, an image and often root.

- The root has an allowlist of paths, because a denylist would expose anything that it missed.
- Files named in arguments are not mounted, or `agent.py ~/.ssh/config` would expose that file.
- `.git`, the virtual environment, Maxwell's cache and the run directory are protected, because the
  user later executes or trusts their contents.
- `.env` files are masked instead of hidden, because programs need their other settings.
- The proxy serves up to 256 connections. It does not intercept TLS, so no client has to trust
  another certificate.
"""
