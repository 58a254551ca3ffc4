---
galaxy_info:
  author: The Basalt authors
  description: Variables that all roles of Basalt share.
  license: Apache-2.0
  min_ansible_version: "2.16"
dependencies: []
