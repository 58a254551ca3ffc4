---
namespace: basalt
name: storage
version: 0.4.0
description: Installs and operates Basalt, distributed block storage, on Kubernetes or on plain hosts.
readme: README.md
authors:
  - The Basalt authors
license:
  - Apache-2.0
tags:
  - storage
  - linux
  - kubernetes
  - nvme
dependencies: {}
build_ignore:
  - .ansible
  - .ansible-lint
  - "*.tar.gz"
  - "*__pycache__"
