# Puts the package and the snippet on every node, one after another; upgrades them where they are there. No guest is attached.
- ansible.builtin.import_playbook: all-there.yml

- name: The package on every node
  hosts: nodes
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  vars:
    rbd_preflight_cache: /var/cache/rbd-preflight
  tasks:
    - ansible.builtin.import_tasks: tasks/nobody-lost.yml
    - name: Make a place for the package
      ansible.builtin.file: { path: "{{ rbd_preflight_cache }}", state: directory, mode: "0755" }
    - name: Copy the package
      ansible.builtin.copy: { src: "{{ rbd_preflight_deb }}", dest: "{{ rbd_preflight_cache }}/rbd-preflight.deb", mode: "0644" }
    - name: Install the package
      ansible.builtin.script: ../on-node {{ '--dry-run' if ansible_check_mode else '' }} install {{ rbd_preflight_cache }}/rbd-preflight.deb
      register: rbd_preflight_step
      changed_when: rbd_preflight_step.stdout is search('changed:|would:')
      check_mode: false

- name: The snippet on every node
  hosts: nodes
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_tasks: tasks/nobody-lost.yml
    - name: See under which names it is asked for
      ansible.builtin.script: ../on-node asked {{ rbd_preflight_storage | default('') | quote }}
      register: rbd_preflight_files
      changed_when: false
      check_mode: false
    - ansible.builtin.import_tasks: tasks/place.yml
