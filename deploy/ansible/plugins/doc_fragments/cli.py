"""Options that the modules on top of kubectl-basalt share."""


class ModuleDocFragment:
    DOCUMENTATION = r"""
options:
  config:
    description:
      - Settings file of C(kubectl-basalt), which names the members and the certificate.
      - By default, the program reads C(~/.config/basalt/config.toml), or else C(/etc/basalt/cli.toml).
    type: path
  executable:
    description: Name or path of the program.
    type: path
    default: kubectl-basalt
requirements:
  - The package C(basalt-cli) on the host that runs the module, such as a node of the cluster.
"""

    OBJECT = r"""
options:
  wait:
    description: Whether to wait until the change is in effect.
    type: bool
    default: true
  wait_timeout:
    description: Seconds after which the wait fails. The change is not undone.
    type: int
    default: 600
attributes:
  check_mode:
    description: Compares the options with the cluster. A lack of room shows only in a real run.
    support: full
  diff_mode:
    description: Shows the settings before and after the change.
    support: full
notes:
  - The module is for a cluster without Kubernetes, and refuses one that an operator manages.
  - An option that is left out keeps its present value.
"""
