# Every node of one cluster, by its name there.
nodes:
  hosts:
    pve1: { ansible_host: 192.0.2.11 }
    pve2: { ansible_host: 192.0.2.12 }
    pve3: { ansible_host: 192.0.2.13 }
  vars:
    ansible_user: root
    # Built by packaging/build-deb; a path on this machine, seen from the playbooks.
    rbd_preflight_deb: ../../target/debian/rbd-preflight_0.5.0_amd64.deb
    # The storage for the snippet: a directory that every node has, even while Ceph is down.
    # Empty for the one that `rbd-preflight attach` chooses, which is usually local.
    rbd_preflight_storage: ""
    # Nodes that are left out although they are of the cluster: guests that are attached do not start there.
    rbd_preflight_without: []
