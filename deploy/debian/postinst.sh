#!/bin/sh
# Makes the user and the folders of a service. Only the administrator knows when it may start or restart.
set -e
package=$DPKG_MAINTSCRIPT_PACKAGE

# Arguments: path, mode and group. A folder that exists stays as it is.
folder() {
    [ -d "$1" ] || install -d -m "$2" -g "$3" "$1"
}

if [ "$1" = configure ]; then
    folder /var/lib/basalt 0755 root
    folder /etc/basalt/tls 0755 root
    if [ "$package" = basalt-control ]; then
        systemd-sysusers basalt-control.conf
        folder /etc/basalt/tls/control 0750 basalt
    else
        folder /etc/basalt/tls/node 0700 root
    fi
    if [ -d /run/systemd/system ]; then
        systemctl daemon-reload || true
    fi
fi
