---
# A module on the controller runs in the playbook's folder, where a relative path would mean another file.
basalt_kubernetes_cluster:
  kubeconfig: >-
    {{ basalt_kubeconfig | expanduser | realpath
       if basalt_kubeconfig and basalt_kube_host == 'localhost' else basalt_kubeconfig }}
  context: "{{ basalt_kube_context }}"
  namespace: "{{ basalt_namespace }}"
  path: "{{ basalt_kube_path }}"

basalt_kubernetes_own_values:
  image:
    repository: "{{ basalt_image_repository }}"
    tag: "{{ basalt_version | string }}"
  storageClass:
    name: "{{ basalt_storage_class }}"
    default: "{{ basalt_default_class | bool }}"

# The numbers are made within one expression, since Ansible before 2.19 turns a templated number into text.
# The replicas are a default and not a parameter of the class, which could not be changed later.
basalt_kubernetes_values: >-
  {{ basalt_kubernetes_own_values
     | combine({'memberCount': 3 if basalt_node_hosts | length >= 3 else 1},
               {'volumeDefaults': {'replicas': basalt_replicas | int} } if basalt_replicas is defined else {},
               {'nodes': {'claimDisks': basalt_claim_disks} } if basalt_claim_disks else {},
               basalt_helm_values, recursive=true) }}

basalt_kubernetes_hosts: "{{ ansible_play_hosts | select('in', basalt_node_hosts) | list }}"
basalt_kubernetes_nodes: "{{ basalt_kubernetes_hosts | map('extract', hostvars, 'basalt_kubernetes_node') | list }}"

# The host of basalt_remove_node, which may have left the inventory.
basalt_kubernetes_leaving: >-
  {{ hostvars[basalt_remove_node].basalt_kubernetes_node if basalt_remove_node in basalt_kubernetes_hosts
     else {'pools': [], 'name': hostvars[basalt_remove_node].basalt_node_name | default(basalt_remove_node)
                                if basalt_remove_node in hostvars else basalt_remove_node} }}
