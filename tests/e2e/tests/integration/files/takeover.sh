# shellcheck shell=bash
# A crash, and then a mount on another machine: one with another boot id and host name.
truncate --size 64M disk one two
files format disk
files format one two --volume db --size 32Mi
touch boot
mount --bind boot /proc/sys/kernel/random/boot_id

become() {
    echo "$1" >boot
    echo "$1" >/proc/sys/kernel/hostname
}

check() {
    become first
    start "$@"
    echo data >m/file
    sync m/file
    crash
    become second
    refused 'not unmounted on "first"' files mount "$@" m
    start "$@" --take-over
    grep -qx data m/file
    stop umount m
    become first
    start "$@"
    stop umount m
}

check disk
check two one --volume db
