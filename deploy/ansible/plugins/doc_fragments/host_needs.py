"""Options that describe a host's part in the cluster."""


class ModuleDocFragment:
    DOCUMENTATION = """
options:
  platform:
    description: Whether Basalt runs in Kubernetes, or as systemd units.
    type: str
    choices: [kubernetes, standalone]
    required: true
  groups:
    description: Parts that the host has in the cluster.
    type: list
    elements: str
    choices: [node, member, client]
    required: true
  address:
    description: Address at which the other hosts reach this one.
    type: str
    default: ""
  transports:
    description: Transports that the host serves or uses.
    type: list
    elements: str
    choices: [tcp, rdma, iscsi]
    default: []
  iommu:
    description: Whether the host needs an IOMMU and vfio-pci.
    type: bool
    default: false
"""
