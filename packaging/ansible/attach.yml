# Attaches every guest with RBD disks, once every node of the cluster has the package and the snippet.
- ansible.builtin.import_playbook: all-there.yml

- name: The snippet on every node, before any guest is attached
  hosts: nodes
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_tasks: tasks/nobody-lost.yml
    - name: Every node of the cluster is in the inventory, by its name there
      ansible.builtin.assert:
        that: rbd_preflight_left_out | length == 0
        quiet: true
        fail_msg: "{{ rbd_preflight_left_out | join(', ') }}: of this cluster too. Attached guests do not start on a node without the snippet: add it to the inventory, or name it in rbd_preflight_without."
      vars:
        rbd_preflight_left_out: "{{ rbd_preflight_members.stdout_lines | map('regex_replace', ' .*', '') | difference(groups.nodes) | difference(rbd_preflight_without | default([])) }}"
    - name: See under which names it will be asked for
      ansible.builtin.script: ../on-node wanted {{ rbd_preflight_storage | default('') | quote }}
      register: rbd_preflight_files
      changed_when: false
      check_mode: false
    - ansible.builtin.import_tasks: tasks/place.yml

- name: The guests
  hosts: nodes
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_tasks: tasks/nobody-lost.yml
    # Each node is tried: its guests are of no other node's concern.
    - name: Attach this node's guests
      ansible.builtin.script: ../on-node {{ '--dry-run' if ansible_check_mode else '' }} attach {{ rbd_preflight_storage | default('') | quote }}
      register: rbd_preflight_step
      changed_when: rbd_preflight_step.stdout is search('changed:|would:')
      check_mode: false
