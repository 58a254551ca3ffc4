#!/bin/sh
# Prints `PROCESS GAUGE VALUE` for each process of Basalt on a node. A process is named with its start time,
# so a restart begins new series.
objects='volumes|snapshots|backups|pool_(volumes|snapshots|deleted_volumes)|target_(connections|subsystems)'
objects="$objects|control_watches|operator_objects|initiator_volumes|mover_jobs"
wanted="^basalt_($objects|pool_used_bytes|volume_replicas_in_sync|operator_leader)\$"
grep -ls '^basalt' /proc/[0-9]*/comm | while read -r file; do
    folder=${file%/comm}
    process=$(awk '{ gsub(/[()]/, "", $2); print $2 ":" $1 "@" $22 }' "$folder/stat") || continue
    port=$(sed -zn 's/^--metrics-listen=.*://p' "$folder/cmdline" | tr -d '\0')
    {
        awk '/^Rss(Anon|Shmem)/ { sum += $2 } END { print "memory_mib", sum / 1024 }' "$folder/status"
        set -- "$folder"/fd/*
        echo descriptors $#
        [ -z "$port" ] ||
            timeout 10 nsenter --net="$folder/ns/net" \
                busybox wget -Y off -qO- "http://127.0.0.1:$port/metrics" |
            awk -F '[{ ]' -v wanted="$wanted" '
                /^[a-z]/ { sums["series"]++ }
                $1 ~ wanted { sums[$1] += $NF }
                END { for (name in sums) printf "%s %.0f\n", name, sums[name] }'
    } | sed "s/^/$process /"
done
