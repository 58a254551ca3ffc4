---
galaxy_info:
  author: The Basalt authors
  description: Prepares the operating system of a host for Basalt.
  license: Apache-2.0
  min_ansible_version: "2.16"
dependencies:
  - role: basalt.storage.defaults
