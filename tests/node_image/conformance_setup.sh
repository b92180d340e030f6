#!/bin/sh
# Runs as root in the node image, once the conformance disk is mounted at /mnt. Prepares the system
# for support/conformance/systemd_plugin.py.
set -eu

# Add the suite's packages. Those of the image, including Maxwell, take precedence.
site=$(echo /opt/maxwell/lib/python3*/site-packages)
mount -t overlay overlay -o "lowerdir=$site:/mnt/site-packages" "$site"

# Scenarios start the image's own unit with another command line, and restart it themselves.
# They hold replies back across a restart, so the unit must not wait for those.
units=/run/systemd/system
cp /usr/lib/systemd/system/maxwell.service "$units/conformance@.service"
mkdir "$units/conformance@.service.d"
cat >"$units/conformance@.service.d/command.conf" <<'END'
[Service]
ExecStart=
ExecStart=/bin/sh /run/conformance/%i.sh
Restart=no
ExecStopPost=
KillMode=mixed
END
install -d -o maxwell -g maxwell /run/conformance /var/lib/conformance
chown maxwell /mnt

# The suite runs as the daemon's user, who cannot otherwise start units.
install -m 4755 /usr/bin/systemctl /mnt/systemctl
