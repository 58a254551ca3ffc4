#!/bin/sh
# Removes the link that enables a service. Its data, its certificates and its user stay.
set -e

if [ "$1" = purge ]; then
    rm -f "/etc/systemd/system/multi-user.target.wants/$DPKG_MAINTSCRIPT_PACKAGE.service"
fi
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi
