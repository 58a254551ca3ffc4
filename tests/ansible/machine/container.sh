#!/bin/bash
# container.sh ROOT FOLDER GROUP LINK: runs systemd on an overlay of ROOT, again after each reboot.
#
# FOLDER holds the overlay, GROUP is the control group to make, and LINK names the port on the lab's bridge.
# The container follows https://systemd.io/CONTAINER_INTERFACE. It has a network of its own, /sys and
# /proc/sys are read-only, /dev has no disk, and it may neither set the clock nor load modules.
set -euo pipefail
root=$1 folder=$2 group=$3 link=$4
new=$folder/root

read_only() {
    mount --bind -o ro "$1" "$2"
}

make_dev() {
    local name
    mount -t tmpfs -o mode=755 tmpfs "$new/dev"
    for name in null zero full random urandom tty; do
        cp -a "/dev/$name" "$new/dev/"
    done
    mkdir "$new/dev/pts"
    mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts "$new/dev/pts"
    ln -s pts/ptmx "$new/dev/ptmx"
    touch "$new/dev/console" "$folder/console.log"
    mount --bind "$folder/console.log" "$new/dev/console"
}

boot() {
    local name
    mount -t overlay -o "lowerdir=$root,upperdir=$folder/upper,workdir=$folder/work" overlay "$new"
    make_dev
    mount -t proc proc "$new/proc"
    for name in sys sysrq-trigger irq bus; do
        [ ! -e "$new/proc/$name" ] || read_only "$new/proc/$name" "$new/proc/$name"
    done
    cat /proc/sys/kernel/random/uuid >"$folder/boot_id"
    read_only "$folder/boot_id" "$new/proc/sys/kernel/random/boot_id"
    mount -t sysfs -o ro sysfs "$new/sys"
    mount -t cgroup2 cgroup2 "$new/sys/fs/cgroup"
    cd "$new"
    pivot_root . mnt
    /usr/bin/umount --lazy /mnt
    exec /usr/bin/env -i container=lab /usr/bin/setpriv \
        --bounding-set=-sys_time,-sys_module,-sys_rawio,-syslog,-wake_alarm,-audit_control,-audit_read /sbin/init
}

case ${5:-} in
--boot) boot ;;
--connect)
    # Process 1 is the lab's.
    ip link add eth0 type veth peer name "$link" netns 1
    nsenter --target 1 --net ip link set "$link" master lab up
    exec unshare --pid --mount --uts --ipc --cgroup --kill-child bash "$0" "${@:1:4}" --boot
    ;;
esac

mkdir -p "$folder/work" "$new" "$group"
while :; do
    # A network namespace is taken down some time after its last process.
    ip link delete "$link" 2>/dev/null || true
    status=0
    (echo "$BASHPID" >"$group/cgroup.procs" && exec unshare --net bash "$0" "$@" --connect) || status=$?
    # A reboot ends the first process with SIGHUP (reboot(2)).
    [ "$status" = 129 ] || exit "$status"
done
