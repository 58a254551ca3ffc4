---
basalt_disconnected: "{{ basalt_volumes | selectattr('state', 'defined') | selectattr('state', '==', 'disconnected') }}"
basalt_agent_file: "{{ role_path }}/../../plugins/module_utils/connect_paths.py"
