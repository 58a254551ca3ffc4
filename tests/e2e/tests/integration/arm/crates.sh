# Test programs from folders of the host. Variables: SHARES and PROGRAMS, one a line, and SKIPPED, arguments
# for each program.
modprobe -a 9p 9pnet_virtio loop
index=0
while read -r folder; do
    mkdir -p "$folder"
    mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 "share$index" "$folder"
    index=$((index + 1))
done <<<"$SHARES"

export TMPDIR=/mnt
# Tests open thousands of sockets, and no service manager has raised the kernel's limit.
ulimit -n 65536
failed=
while IFS=$'\t' read -r folder program; do
    name=${folder##*/}/${program##*/}
    host-call running "${name%-*}"
    step "${name%-*}"
    (
        # A child that one test starts would hold the flock locks of another, and some tests measure the
        # memory of their process.
        [[ ! $folder =~ /(reactor|device-uring|daemon|xdp|device-nvmf)$ ]] || export RUST_TEST_THREADS=1
        # A thread without a subscriber can make tracing disable a log line that another test expects, and a
        # test that spins takes the processor from the emulated cryptography of another.
        [[ $folder != */nvmf-tcp ]] || export RUST_TEST_THREADS=1
        # shellcheck disable=SC2086 # Lists of options.
        cd "$folder" && "$program" $SKIPPED </dev/null
    ) || failed+=" ${name%-*}"
done <<<"$PROGRAMS"
[ -z "$failed" ] || fail "${failed# }"
step "done"
