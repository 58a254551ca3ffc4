# JSON-RPC attaches the disk TWO and serves it over soft-RoCE: namespace 1 as it is, and a volume of a store
# on namespace 2. The words of rdma.sh come before this script.

# `rpc METHOD PARAMS` prints the result of a call that must succeed. PARAMS is an expression of jq.
rpc() {
    jq -cn "{id: 1, method: \"$1\", params: $2}" | socat -t 180 - UNIX-CONNECT:/run/rpc >/run/rpc.log
    jq -ce .result /run/rpc.log || fail "$1" >&2
}
serve() {
    : >/run/ready
    basaltd serve --cores=0,1 --no-pin --rpc-socket=/run/rpc "$@" >/run/ready 2>>/run/basaltd.log &
    daemon=$!
    eventually 180 "basaltd is ready" is_ready
}
load_both() {
    connect --nr-io-queues=2
    namespace whole RPC 1
    namespace volume RPC 2
    load --filename="$whole" "$@"
    load --filename="$volume" --offset=4m "$@"
}
export NQN
listener='{nqn: env.NQN, listen_address: {trtype: "rdma", traddr: env.ADDRESS, trsvcid: env.PORT}}'

modprobe -a dummy vfio_iommu_type1 vfio-pci
ip link add wire up type dummy
ip address add "$ADDRESS/24" dev wire
add_device
namespace disk TWO 1
namespace disk TWO 2
basaltd disk bind serial:TWO

step "calls make the target"
serve
rpc bdev_nvme_attach_controller '{name: "Nvme0", trtype: "pcie", traddr: "0000:00:11.0"}'
rpc bdev_lvol_create_lvstore '{bdev_name: "Nvme0n2", lvs_name: "store"}'
rpc bdev_lvol_create '{lvs_name: "store", lvol_name: "volume", size_in_mib: 16, thin_provision: true}'
rpc nvmf_create_transport '{trtype: "rdma"}'
rpc nvmf_create_subsystem '{nqn: env.NQN, serial_number: "RPC", allow_any_host: true}'
rpc nvmf_subsystem_add_ns '{nqn: env.NQN, namespace: {bdev_name: "Nvme0n1"}}'
rpc nvmf_subsystem_add_ns '{nqn: env.NQN, namespace: {bdev_name: "store/volume"}}'
rpc nvmf_subsystem_add_listener "$listener"
load_both

step "the saved configuration serves the same data"
for part in bdev nvmf; do
    rpc framework_get_config "{name: \"$part\"}" | jq "{subsystem: \"$part\", config: .}"
done | jq -s '{subsystems: .}' >/run/saved
nvme disconnect --nqn="$NQN"
stop
serve --json=/run/saved
load_both --verify_only

step "a listener takes its connections with it"
rpc nvmf_subsystem_remove_listener "$listener"
is_cut_off() { [[ $(states) == *connecting* ]]; }
eventually 180 "the host has lost its connection" is_cut_off
nvme disconnect --nqn="$NQN"

step "the kernel reads the same from the detached disk"
rpc bdev_nvme_detach_controller '{name: "Nvme0"}'
basaltd disk release serial:TWO
namespace disk TWO 1
load --filename="$disk" --verify_only
stop
