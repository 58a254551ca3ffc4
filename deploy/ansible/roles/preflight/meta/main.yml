---
galaxy_info:
  author: The Basalt authors
  description: Checks hosts and the inventory before Basalt is installed.
  license: Apache-2.0
  min_ansible_version: "2.16"
dependencies:
  - role: basalt.storage.defaults
