---
- name: Import the images
  basalt.storage.kube_images:
    folder: "{{ basalt_image_archives }}"
    required: >-
      {{ ['basalt-operator', 'basalt-control', 'basaltd', 'basalt-csi', 'basalt-initiator']
         | map('regex_replace', '^', basalt_kubernetes_values.image.repository ~ '/')
         | map('regex_replace', '$', ':' ~ basalt_kubernetes_values.image.tag) | list }}
    runtime: "{{ basalt_container_runtime }}"
    socket: "{{ basalt_containerd_socket }}"
  when: basalt_image_archives | length > 0
