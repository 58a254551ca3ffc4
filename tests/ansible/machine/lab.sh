#!/bin/bash
# lab.sh FOLDER: holds the network and the process ids of a set of machines, until its input ends.
#
# Prints the process id of their first process, and their control group. The input ends with the test's
# process at the latest. All machines then end with that first process, and FOLDER and the control group are
# removed.
set -euo pipefail

if [ "$1" = --inside ]; then
    # /proc is still the outer one, so this is the process id that the test can use.
    read -r outer_id _ </proc/self/stat
    mount -t proc proc /proc
    ip link set lo up
    ip link add lab type bridge
    ip address add 192.0.2.1/24 dev lab
    ip link set lab up
    echo "$outer_id $2"
    # The shell reaps orphans while it waits.
    cat >/dev/null
    exit
fi

folder=$1
own=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)
group=${own%/}/${folder##*/}

clean_up() {
    rm -rf "$folder"
    find "$group" -depth -type d -delete
}

trap clean_up EXIT
# An interrupt from the terminal is for the test, which then closes the input.
trap '' INT
mkdir "$group"
unshare --net --pid --mount --kill-child bash "$0" --inside "$group"
