---
galaxy_info:
  author: The Basalt authors
  description: Connects a host to Basalt volumes with Linux's NVMe host.
  license: Apache-2.0
  min_ansible_version: "2.16"
dependencies:
  - basalt.storage.defaults
