#!/bin/bash
# First process of a node's namespaces: network, mounts, containerd, kubelet and kube-proxy.
set -euo pipefail
shopt -s nullglob
here=$(dirname "$0")
number=${NODE#node-}
# An address is this prefix and the node's number. The file is that of Nodes::renumber.
prefix=10.77.0.1
[ ! -e renumbered ] || prefix=10.77.0.2
[ $$ = 1 ] || { echo "this script would change the host: power-on.sh runs it in namespaces" >&2; exit 1; }
# shellcheck source=tests/wait/wait.sh
. "$here/../../wait/wait.sh"

ip link add eth0 address "02:00:00:00:00:1$number" type veth peer name "$NODE" netns "$NETWORK"
nsenter --net="$NETWORK" ip link set "$NODE" master nodes up
ip link set lo up
ip address add "$prefix$number/24" dev eth0
ip link set eth0 up
# The control plane has no way out, so no packet leaves the cluster.
ip route add default via 10.77.0.1
for other in 1 2 3; do
    [ "$other" = "$number" ] || ip route add "10.244.$other.0/24" via "$prefix$other"
done
nsenter --net="$NETWORK" ip route replace "10.244.$number.0/24" via "$prefix$number"

mount -t proc proc /proc
echo "$NODE" >/proc/sys/kernel/hostname
echo 1 >/proc/sys/net/ipv4/ip_forward

# Mounted anew, /sys shows this node's network, and its cgroups as the root.
cgroups=$(grep ' /sys/fs/cgroup' /proc/mounts)
umount --lazy /sys
mount -t sysfs sysfs /sys
while read -r source target type options _; do
    mkdir -p "$target"
    mount -t "$type" -o "$options,rw" "$source" "$target"
done <<<"$cgroups"
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir /sys/fs/cgroup/system
    echo $$ >/sys/fs/cgroup/system/cgroup.procs
    echo "+cpu +cpuset +memory +pids" >/sys/fs/cgroup/cgroup.subtree_control
fi

# Shows a folder of the cluster at a path of the node.
show() {
    mkdir -p "$1" "$2"
    mount --no-canonicalize --bind "$1" "$2"
}
mount -t tmpfs tmpfs /run
show "$NODE/lib" /var/lib
show "$NODE/log" /var/log
# On disk, so that clean-up.sh finds the node's loop devices after its death.
show "$NODE/run" /run/basalt
show shared /run/shared
# /dev is the host's, for its loop devices. Its disks are covered, so that no pool is made of one by mistake.
find /dev -xdev -type b ! -name 'loop*' ! -name 'ublk*' -print0 | xargs -0 -r -n 1 mount --bind /dev/null
# Bidirectional mount propagation needs shared mounts. They were made private before, so nothing reaches the
# host.
mount --make-rshared /

# kubelet sets these for the whole kernel unless they have its values (pkg/kubelet/cm, setupKernelTunables).
# It is shown files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    [ -e "/proc/sys/${setting%=*}" ] || continue
    file=$(mktemp --tmpdir=/run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done

mkdir /run/networks
cat >/run/networks/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "dataDir": "/run/addresses", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cp pki/ca.crt /run/ca.crt
sed 's|https://127.0.0.1|https://10.77.0.1|' kubeconfig >/run/kubeconfig

# Go trades memory for time: it collects garbage less often.
export GOGC=400
# containerd listens before it has recovered its containers, and kubelet would end with "server is not
# initialized yet". It logs this line when the recovery is over.
recoveries() { grep -sc 'Start streaming server' "logs/$NODE.containerd.log" || true; }
earlier=$(recoveries)
containerd --config="$here/containerd.toml" &>>"logs/$NODE.containerd.log" &
serves_or_is_gone() { [[ -S /run/containerd/containerd.sock && $(recoveries) -gt $earlier ]] || ! kill -0 "$1"; }
eventually 300 "containerd serves" serves_or_is_gone $!
kill -0 $!
# Before kubelet starts, so that no pod of an earlier run comes back with an old image.
for archive in "$NODE"/images/*; do
    ctr --connect-timeout=2m --namespace=k8s.io images import "$archive"
    rm "$archive"
done
"$NODES/kubelet" --config="$here/kubelet.yaml" --kubeconfig=/run/kubeconfig --node-ip="$prefix$number" \
    --housekeeping-interval=1m &>>"logs/$NODE.kubelet.log" &
# The zeros keep kube-proxy from settings of the whole kernel.
"$NODES/kube-proxy" --kubeconfig=/run/kubeconfig --cluster-cidr=10.244.0.0/16 --conntrack-max-per-core=0 \
    --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0 &>>"logs/$NODE.kube-proxy.log" &
touch "$NODE/ready"
wait -n || echo "a service ended with status $?; its log is beside this one"
