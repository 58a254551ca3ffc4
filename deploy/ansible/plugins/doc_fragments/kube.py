"""Options that all modules for Kubernetes share."""


class ModuleDocFragment:
    DOCUMENTATION = r"""
options:
  cluster:
    description: Way to the Kubernetes cluster.
    type: dict
    required: true
    suboptions:
      kubeconfig:
        description: Path of the kubeconfig. Empty for the one that kubectl takes by default.
        type: str
        default: ""
      context:
        description: Context of the kubeconfig. Empty for its current one.
        type: str
        default: ""
      namespace:
        description: Namespace of Basalt's pods.
        type: str
        default: basalt
      path:
        description: Folders in which kubectl, helm and kubectl-basalt are looked for before the PATH.
        type: list
        elements: str
        default: []
  timeout:
    description: Seconds that each wait may take.
    type: int
    default: 600
attributes:
  check_mode:
    description: Predicts changes without making them.
    support: full
"""
