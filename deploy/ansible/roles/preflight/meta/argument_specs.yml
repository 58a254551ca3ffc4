---
argument_specs:
  main:
    short_description: Check hosts and the inventory
    description:
      - Changes nothing. If any host has a problem, it fails on all, and lists each problem with its remedy.
      - Its variables are those of the role C(basalt.storage.defaults).
    options: {}
