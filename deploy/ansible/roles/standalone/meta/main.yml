---
galaxy_info:
  author: The Basalt authors
  description: Runs Basalt as systemd units, without Kubernetes.
  license: Apache-2.0
  min_ansible_version: "2.16"
dependencies:
  - basalt.storage.defaults
