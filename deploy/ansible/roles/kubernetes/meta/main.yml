---
galaxy_info:
  author: The Basalt authors
  description: Installs and operates Basalt in an existing Kubernetes cluster, through its Helm chart.
  license: Apache-2.0
  min_ansible_version: "2.16"
dependencies:
  - basalt.storage.defaults
