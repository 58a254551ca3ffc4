# Linux's nvme-rdma against our target, and our host against Linux's nvmet and our target.

# refused ADDRESS WORDS [WRAPPER...]: the daemon does not listen there, and says so.
refused() {
    { ! timeout 60 "${@:3}" basaltd serve --nqn="$NQN" --allow-any-host --device=null --listen="rdma://$1:$PORT" >/run/refused.log 2>&1 &&
        grep -q "$2" /run/refused.log; } || fail "no refusal with: $2"
}

step "missing requirements"
: >/tmp/librdmacm.so.1
refused "$OWN" "cannot load librdmacm" env LD_LIBRARY_PATH=/tmp
refused "$OWN" "no RDMA device"
add_device
refused "$OWN" "limited to 8192 KiB" prlimit --memlock=8388608 setpriv --bounding-set=-ipc_lock
refused 10.0.2.15 "GID for 10.0.2.15"
start --listen="$OWN:$PORT" --listen=rdma://0.0.0.0:4421
refused "$OWN" "another RDMA listener"

step nvmet
modprobe -a nvmet-rdma brd
mountpoint -q /sys/kernel/config || mount -t configfs configfs /sys/kernel/config
subsystem=/sys/kernel/config/nvmet/subsystems/$NQN-linux
nvmet_port=/sys/kernel/config/nvmet/ports/1
mkdir "$subsystem" "$subsystem/namespaces/1" $nvmet_port
echo 1 >"$subsystem/attr_allow_any_host"
echo -n /dev/ram0 >"$subsystem/namespaces/1/device_path"
echo 1 >"$subsystem/namespaces/1/enable"
echo rdma >$nvmet_port/addr_trtype
echo ipv4 >$nvmet_port/addr_adrfam
echo "$OWN" >$nvmet_port/addr_traddr
echo 4430 >$nvmet_port/addr_trsvcid
ln -s "$subsystem" $nvmet_port/subsystems/

together discover
# shellcheck disable=SC2086 # Lists of options.
nvme discover $fabric >/run/discovery.log || fail "nvme discover"
found=$(awk '/^(trtype|trsvcid|traddr):/ { printf "%s ", $2 }' /run/discovery.log)
[ "$found" = "rdma 4420 $ADDRESS tcp 4420 $ADDRESS rdma 4421 $ADDRESS " ] || fail "discovery tells $found"

step "our host"
verify() { kubectl-basalt verify --size=512KiB "$@" >/run/verify.log 2>&1 || fail "verify $*"; }
verify --address="rdma://$ADDRESS:4430" --nqn="$NQN-linux" --overwrite --block-size=4KiB --seed=2
verify --address="rdma://$ADDRESS:4430" --nqn="$NQN-linux" --overwrite
verify --address="rdma://$ADDRESS:4421" --nqn="$NQN" --overwrite
verify --address="$ADDRESS:$PORT" --nqn="$NQN" --check-only
together "Linux's host"
cmp -n $((512 << 10)) /dev/ram0 /run/disk || fail "the two targets hold different data"
connect
nvme ana-log "$disk" | grep -E 'state\s*:\s*optimized' >/dev/null || fail "ANA log"
load --filename="$disk" --offset=8m

together "SIGKILL with writes in flight"
kill -STOP "$daemon"
host-call meet
load --filename="$disk" --offset=16m --size=1m &
writer=$!
# A slow guest may have given the controller up before a write is seen in flight.
is_stalled() { grep -q '[1-9]' /sys/block/nvme*/inflight || ! is_live; }
eventually 180 "a write is in flight" is_stalled
host-call meet
kill -KILL "$daemon"
wait "$daemon" || true
start
eventually 180 "the writer has ended" has_ended $writer
wait $writer
dmesg | grep 'Successfully reconnected' >/dev/null || fail "the host did not connect again"
load --filename="$disk" --offset=8m --verify_only
nvme disconnect --nqn="$NQN" >/dev/null

together end
eventually 180 "the target has no connections" no_connections
stop
