"""The Debian packages on a machine with systemd, by the steps of docs/guide/standalone.md."""

import os
import re
import subprocess

from waiting import eventually

SETUP = """set -e
cd /root
basalt-certificates init --dir authority --cluster basalt
basalt-certificates issue --dir authority member:1 --address {address}
basalt-certificates issue --dir authority node:a --out /etc/basalt/tls/node
basalt-certificates issue --dir authority cli:admin
install -m 640 -g basalt authority/member-1/* /etc/basalt/tls/control
install -m 600 -D -t /etc/basalt/tls/cli authority/cli-admin/*
printf 'BASALT_%s\\n' CLUSTER_NAME=basalt MEMBER_ID=1 BOOTSTRAP=true API_LISTEN={address}:7440 \\
    PEER_LISTEN={address}:7441 >>/etc/basalt/control.env
printf 'BASALT_%s\\n' NODE=a CONTROL={address}:7440 >>/etc/basalt/node.env
printf '%s\\n' 'control = ["{address}:7440"]' 'tls-ca = "/etc/basalt/tls/cli/ca.crt"' \\
    'tls-cert = "/etc/basalt/tls/cli/tls.crt"' 'tls-key = "/etc/basalt/tls/cli/tls.key"' >/etc/basalt/cli.toml
systemctl enable --now basalt-control basalt-node
kubectl-basalt create node a --address {address} --disk {disk} --wait --deadline-s 120
kubectl-basalt create volume data --size 4Mi --wait
kubectl-basalt verify data --size 1MiB --overwrite
"""
UNITS = "basalt-control.service basalt-node.service"
TLS = "/etc/basalt/tls"
INSTALL = "dpkg -i /root/basalt-*.deb"


def test_a_cluster_runs_hardened_renews_without_a_restart_and_keeps_its_data_through_a_purge(
    lab, programs, tmp_path
):
    xtask = os.environ["BASALT_XTASK"]
    subprocess.run([xtask, "package", "--dev", "--programs", programs, "--out", tmp_path], check=True)
    (a,) = lab.containers("a", disks=1)
    for package in tmp_path.iterdir():
        a.put(package, f"/root/{package.name}")
    a.run(INSTALL)
    assert a.run(f"systemctl is-active {UNITS}; systemctl is-enabled {UNITS}", check=False).split() == [
        *["inactive"] * 2,
        *["disabled"] * 2,
    ]
    assert a.run(f"systemd-analyze verify {UNITS} 2>&1") == ""
    # The machine's dpkg leaves documentation out.
    differing = a.run("dpkg --verify basalt-node basalt-control basalt-cli").splitlines()
    assert [line for line in differing if not line.startswith("missing     /usr/share/doc/")] == []
    for unit, limit in (("basalt-control", 2.0), ("basalt-node", 4.5)):
        rating = re.search(r"exposure level for \S+: ([\d.]+)", a.run(f"systemd-analyze security {unit}"))
        assert rating and float(rating[1]) <= limit
    assert "write /etc/basalt/cli.toml" in a.run("kubectl-basalt delete volume data 2>&1", check=False)
    a.run(SETUP.format(address=a.address, disk=a.disks[0]))

    processes = a.run(f"systemctl show --property MainPID {UNITS}")
    for identity, folder in ((f"member:1 --address {a.address}", "control"), ("node:a", "node")):
        a.run(f"basalt-certificates issue --dir /root/authority {identity} --force --out {TLS}/{folder}")
    a.run("basalt-certificates show --min-days 300 /etc/basalt/tls/*")
    logs = "journalctl --unit basalt-control --unit basalt-node"
    eventually("both reload", lambda: a.run(logs).count("certificates were reloaded") == 2)
    a.run(INSTALL)
    assert a.run(f"systemctl show --property MainPID {UNITS}") == processes

    a.run("kubectl-basalt cordon a --policy accept-outage --wait --deadline-s 120")
    a.run(f"systemctl stop {UNITS}")
    assert a.run(f"systemctl show --value --property Result {UNITS}").split() == ["success"] * 2
    a.run("cp /etc/basalt/*.env /root && dpkg --purge basalt-node basalt-control basalt-cli")
    assert a.run("find /etc/systemd /etc/basalt -name 'basalt-*' -o -name '*.env'") == ""
    a.run(f"{INSTALL} && cp /root/*.env /etc/basalt && systemctl start {UNITS}")
    a.run("kubectl-basalt uncordon a --wait --deadline-s 120 && kubectl-basalt status --wait")
    read = "kubectl-basalt verify data --size 1MiB --check-only >&2 && echo intact"
    eventually("the data is back", lambda: a.run(read, check=False))
