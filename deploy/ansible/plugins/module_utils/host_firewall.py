"""Rules of firewalld and ufw that open Basalt's ports to the hosts of the inventory.

A firewall is never switched on, and no rule is ever removed: a run may know only a part of the hosts.
"""

from __future__ import annotations

import ipaddress
import json
import re
from collections.abc import Sequence

from .host_settings import Preparation
from .host_system import HostError

ROCE_PORT = "4791/udp"
# Ports that the operator, the CSI controller and Prometheus reach from the pod network.
POD_PORTS = ("7440/tcp", "9465/tcp", "9466/tcp", "9467/tcp", "9468/tcp")

# Ports, by the address or network that may reach them.
Rules = dict[str, list[str]]


def open_ports(host: Preparation, extra: Sequence[str], sources: Sequence[str], pods: Sequence[str]) -> None:
    """Opens the host's ports and `extra` to `sources`, and some of them to the networks of `pods`."""
    needs, system = host.needs, host.system
    for port in extra:
        if not re.fullmatch(r"[1-9][0-9]{0,4}/(tcp|udp)", port) or int(port[:-4]) > 65535:
            raise HostError(f"basalt_firewall_ports has {port!r}: write a port as 4421/tcp")
    own = [f"{port}/tcp" for port in needs.tcp_ports()] + ([ROCE_PORT] if needs.uses_rdma else [])
    ports = list(dict.fromkeys([*own, *extra]))
    rules = {source(it): [port for port in ports if port in POD_PORTS] for it in pods}
    rules.update({source(it): ports for it in sources})
    has_firewalld = bool(ports) and system.succeeds("firewall-cmd", "--state")
    has_ufw = bool(ports) and "Status: active" in system.execute(["ufw", "status"])[1]
    if (has_firewalld or has_ufw) and needs.platform == "kubernetes" and not pods:
        raise HostError(
            "the firewall is on, and the operator's pod must reach the control plane: set "
            "basalt_pod_networks, for example to [10.244.0.0/16]"
        )
    wide = open_in_firewalld(host, rules) if has_firewalld else set()
    wide |= open_in_ufw(host, rules, extra) if has_ufw else set()
    if exposed := [port for port in ports if port in wide]:
        host.warnings.append(
            f"Other rules of the firewall open {', '.join(exposed)} to all sources. Delete them once the "
            "inventory or basalt_firewall_sources has every host that uses a volume."
        )


def source(text: str) -> str:
    """Returns an address or network as both firewalls print it."""
    try:
        network = ipaddress.ip_network(text)
    except ValueError:
        raise HostError(
            f"basalt_address, basalt_firewall_sources or basalt_pod_networks has {text!r}: write an address "
            "as 192.0.2.7, and a network as 192.0.2.0/24"
        ) from None
    return str(network.network_address if network.num_addresses == 1 else network)


def open_in_ufw(host: Preparation, rules: Rules, extra: Sequence[str]) -> set[str]:
    """Adds the missing rules. Returns the ports that are open to all."""
    present = re.findall(r"^ufw allow (.+?)(?: comment .*)?$", host.system.run("ufw", "show", "added"), re.M)
    # In Kubernetes the pods listen at the Node's address, which may be another one.
    address = host.needs.address if host.needs.platform == "standalone" else ""
    for origin, ports in rules.items():
        # Each call of ufw takes long, so one rule has many ports.
        groups: dict[tuple[str, str], list[int]] = {}
        for port in ports:
            number, protocol = port.split("/")
            is_bound = address and port not in extra and (":" in address) == (":" in origin)
            groups.setdefault((address if is_bound else "any", protocol), []).append(int(number))
        for (to, protocol), numbers in groups.items():
            # A rule of iptables takes at most 15 ports.
            for start in range(0, len(numbers), 15):
                listed = ",".join(map(str, sorted(numbers)[start : start + 15]))
                rule = f"from {origin} to {to} port {listed} proto {protocol}"
                if rule not in present:
                    host.command(f"allow {rule} in ufw", "ufw", "allow", *rule.split(), "comment", "Basalt")
    return {re.sub(r"^to \S+ port (\d+) proto ", r"\1/", rule) for rule in present}


def open_in_firewalld(host: Preparation, rules: Rules) -> set[str]:
    """Adds the missing rules. Returns the ports that are open to all."""
    system, zone = host.system, []
    for link in json.loads(system.run("ip", "-json", "address")):
        if any(own.get("local") == host.needs.address for own in link.get("addr_info", [])):
            status, name, _ = system.execute(["firewall-cmd", f"--get-zone-of-interface={link['ifname']}"])
            zone = [f"--zone={name.strip()}"] if status == 0 else []
    wanted = {
        f'rule family="ipv{6 if ":" in origin else 4}" source address="{origin}" '
        f'port port="{port[:-4]}" protocol="{port[-3:]}" accept': origin
        for origin, ports in rules.items()
        for port in ports
    }
    # A reload would drop the rules that other programs have added at run time.
    for scope, words in (("now", zone), ("at boot", [*zone, "--permanent"])):
        present = system.run("firewall-cmd", *words, "--list-rich-rules").splitlines()
        if missing := [rule for rule in wanted if rule not in present]:
            origins = ", ".join(dict.fromkeys(wanted[rule] for rule in missing))
            additions = [f"--add-rich-rule={rule}" for rule in missing]
            host.command(f"open ports to {origins} in firewalld {scope}", "firewall-cmd", *words, *additions)
    return set(system.run("firewall-cmd", *zone, "--list-ports").split())
