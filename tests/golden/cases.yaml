# What an administrator reads of each finding. A case is a change of base.json, the survey of a healthy VM 516 "web" on node pve1 with
# two disks: scsi0 of the storage ceph-vm, opened by QEMU (librbd), and scsi1 of ceph-krbd, mapped by the kernel. NAME.txt is
# what is printed of it.
#
#   - name: NAME            the file's name, and the finding's code if `finds` names no other
#     finds: CODE           or `nothing`, for a guest that looks odd and is healthy
#     when: WHEN            check (the default), hook, after-stop, migration-target, boot, last-try
#     settings: {...}       as in /etc/rbd-preflight/config.yaml
#     survey: {...}         JSON merge patch on base.json: null removes, a list is replaced, or patched by {key or place: patch}
#
# To add one: write it here, run tests/scripts/docs-generate, and read the new text.

pieces:
  no-answer-of-image: &no-answer-of-image { reading: { found: null, unknown: { what: open vms/vm-516-disk-1, errno: 110, message: Connection timed out } } }
  # The monitors say where its header is; the pool wants three copies on three hosts.
  header-placement: &header-placement
    image: { pool: vms, namespace: null, image: vm-516-disk-1 }
    object: rbd_id.vm-516-disk-1
    group: "2.1f"
    osds: [osd.1 on pve2, osd.0 on pve1, osd.2 on pve3]
    spread: &spread { size: 3, min_size: 2, rule: replicated_rule, root: default, bucket: host, buckets: 3, osds: 3 }
  no-answer: &no-answer { known: null, unknown: { what: connect to Ceph as client.admin, errno: 110, message: Connection timed out } }
  io-error: &io-error { known: null, unknown: { what: read the watchers of vms/vm-516-disk-1, errno: 5, message: Input/output error } }
  # Neither disk of a paused guest has a write cache.
  drives: &drives [ &librbd-drive { key: scsi0, driver: librbd, uncached: true, has_written: false }, &krbd-drive { key: scsi1, driver: krbd, uncached: true, has_written: true } ]
  # pve2's QEMU, which has guest 516 open, and its lock.
  watcher: &watcher { address: "10.0.0.12:0/1794231507", client: 804512, cookie: 94560938201088 }
  lock: &lock
    { known: { tag: internal, exclusive: true, lockers: [ { client: client.804512, cookie: auto 94560938201088, address: "10.0.0.12:0/1794231507" } ] } }
  # The lock of this node's kernel client.
  own-lock: &own-lock
    { known: { tag: internal, exclusive: true, lockers: [ { client: client.804120, cookie: auto 18446462598732840961, address: "10.0.0.11:0/492268007" } ] } }
  # Both looks at the images of the pools have found no watch of the lock's owner.
  gone: &gone { open: [], looked_at: 214, unread: [], unwatched_for: 45, watch_timeout: 30 }
  mapping: &mapping
    id: 0
    pool: vms
    namespace: null
    image: vm-516-disk-1
    snapshot: null
    fsid: c0c55799-7178-41aa-804e-6e900331f900
    client_address: 10.0.0.11:0/492268007
    client: 804120
    image_id: 5e2c74b0dc51
    options: name=admin,key=client.admin
    read_only: false
    made_at: 1795300000
  # The same device, mapped before the image had an object map.
  mapping-without-map: &mapping-without-map { <<: *mapping, features: [layering] }
  # What the hook noted after the last start of a guest whose disk was mapped so.
  written-past-map: &written-past-map
    { known: { client: { image: 5e2c74b0dc51, node: pve2, boot: 0d6c1e4a-2f0b-4c55-9a1e-7c0f5a1b2c3d, client: 803977, address: "10.0.0.12:0/2210944", features: [layering] } } }
  written-past-map-here: &written-past-map-here
    { known: { client: { image: 5e2c74b0dc51, node: pve1, boot: 0d6c1e4a-2f0b-4c55-9a1e-7c0f5a1b2c3d, client: 803977, address: "10.0.0.12:0/2210944", features: [layering] } } }
  unused: &unused { holders: { known: [] }, guests: { "516": { known: false } } }
  # Another guest's disk through the same kernel client, and that client on the blocklist.
  neighbour: &neighbour { <<: *mapping, id: 3, image: vm-515-disk-0, image_id: 5df074b0dc51 }
  fenced: &fenced { address: "10.0.0.11:0/492268007", until: "2026-11-23T06:00:00.000000+0000", range: false }
  target: &target
    storage: ceph-krbd
    fsid: c0c55799-7178-41aa-804e-6e900331f900
    spec: { pool: vms, namespace: null, image: vm-516-disk-1 }
    id: 5e2c74b0dc51
    rbd_arguments: [-p, vms, -c, /etc/pve/ceph.conf, --auth_client_required, cephx, -n, client.admin, --keyring, /etc/pve/priv/ceph/ceph-krbd.keyring]
  map: &map { target: *target, change: map, noshare: false, rxbounce: false }
  failed: &failed { action: *map, result: failed }
  aes256k: &aes256k { content: { known: { key: aes256k, newer: 2 } }, accepted: { known: true } }

cases:
  # ------------------------------------------------------------------------------------------- what is not there
  - name: image-missing
    survey: { disks: { scsi1: { reading: image_missing } } }
  - name: image-missing-of-an-efi-disk
    finds: image-missing
    survey: { disks: { scsi0: { key: efidisk0, role: efi, reading: image_missing } } }
  - name: image-missing-of-a-tpm
    finds: image-missing
    survey: { disks: { scsi1: { key: tpmstate0, role: tpm, reading: image_missing } } }
  - name: image-missing-of-a-containers-root
    finds: image-missing
    survey: { guest: { kind: lxc }, disks: { scsi0: { key: rootfs, role: rootfs, access: krbd, reading: image_missing }, scsi1: { key: mp0, role: mountpoint } } }
  - name: image-missing-of-a-kubernetes-volume
    finds: image-missing
    survey: { disks: { scsi0: { volid: "ceph-vm:vm-9999-pvc-4f2a61c0", image: vm-9999-pvc-4f2a61c0, reading: image_missing } } }
  - name: image-missing-of-one-that-was-renamed
    finds: image-missing
    survey: { disks: { scsi1: { reading: image_missing, namesakes: [ { image: base-516-disk-1, unused: true } ] } } }
  - name: image-missing-of-one-that-was-renamed-and-is-in-use
    finds: image-missing
    survey: { disks: { scsi1: { reading: image_missing, namesakes: [ { image: base-516-disk-1, unused: false } ] } } }
  - name: image-missing-with-others-of-the-guest
    finds: image-missing
    survey: { disks: { scsi1: { reading: image_missing, namesakes: [ { image: vm-516-disk-3, unused: true }, { image: vm-516-disk-4, unused: false } ] } } }
  - name: image-missing-with-several-that-may-be-it
    finds: image-missing
    survey: { disks: { scsi1: { reading: image_missing, namesakes: [ { image: old-vm-516-disk-1, unused: true }, { image: copy-of-vm-516-disk-1, unused: true } ] } } }
  - name: image-missing-of-cloud-init
    finds: image-missing
    survey: { disks: { scsi1: { key: ide2, role: cloudinit, cdrom: true, before_hook: true, volid: "ceph-krbd:vm-516-cloudinit", image: vm-516-cloudinit, reading: image_missing } } }
  - name: pool-erasure-coded
    survey: { disks: { scsi1: { reading: pool_erasure_coded } } }
  - name: image-in-trash
    survey: { disks: { scsi1: { reading: { found: null, in_trash: [ { id: 5e2c74b0dc51, source: user, deleted: 1795300000, kept_until: 1795900000 } ] } } } }
  - name: image-in-trash-twice
    finds: image-in-trash
    survey: { disks: { scsi1: { reading: { found: null, in_trash: [ { id: 5e2c74b0dc51, source: user, deleted: 1795300000, kept_until: 1795900000 }, { id: 61aa74b0dc51, source: user, deleted: 1795100000, kept_until: 1795100000 } ] } } } }
  - name: image-missing-of-a-suspended-guests-memory
    finds: image-missing
    survey: { guest: { lock: suspended }, disks: { scsi1: { key: vmstate, role: vmstate, volid: "ceph-krbd:vm-516-state-suspend-2026-11-23", image: vm-516-state-suspend-2026-11-23, access: librbd, reading: image_missing } } }
  - name: image-in-trash-by-its-removal
    finds: image-in-trash
    survey: { disks: { scsi1: { reading: { found: null, in_trash: [ { id: 5e2c74b0dc51, source: removing, deleted: 1795300000, kept_until: 1795300000 } ] } } } }
  - name: image-name-lost
    survey: { disks: { scsi1: { reading: { found: null, name_lost: 5e2c74b0dc51 } } } }
  - name: pool-missing
    survey: { disks: { scsi1: { reading: pool_missing } } }
  - name: namespace-missing
    survey:
      storages: { ceph-krbd: { section: { namespace: prod } } }
      disks: { scsi1: { namespace: prod, reading: namespace_missing } }
  - name: parent-missing
    survey: { disks: { scsi1: { reading: { found: null, parent_missing: { what: open vms/vm-516-disk-1, errno: 2, message: "the image is there, but its parent vms/base-900-disk-0 is not" } } } } }
  - name: parent-missing-further-up
    finds: parent-missing
    survey:
      disks:
        scsi1: { reading: { found: { parents: { known: [ { spec: { pool: vms, namespace: null, image: base-900-disk-0 }, id: 51aa74b0dc51, snapshot: __base__, trashed: false, features: { unknown: { what: open vms/base-900-disk-0, errno: 2, message: No such file or directory } } } ] } } } }

  # ------------------------------------------------------------------------------- what Proxmox VE refuses by itself
  - name: storage-unknown
    survey: { guest: { refusals: [ { key: scsi2, volid: "ceph-old:vm-516-disk-2", storage: ceph-old, kind: storage-unknown, message: storage 'ceph-old' does not exist } ] } }
  - name: storage-unknown-since-its-line-is-not-read
    finds: storage-unknown
    survey:
      guest:
        refusals: [ { key: scsi2, volid: "ceph-old:vm-516-disk-2", storage: ceph-old, kind: storage-unknown, message: storage 'ceph-old' does not exist } ]
        notes: [ { storage: ceph-old, file: /etc/pve/storage.cfg, line: 12, text: "Proxmox VE ignores this line: a section begins with `rbd: ceph-old`" } ]
  - name: storage-unknown-of-a-plugin
    finds: storage-unknown
    survey: { guest: { refusals: [ { key: scsi2, volid: "san:vm-516-disk-2", storage: san, kind: storage-unknown, message: storage 'san' does not exist, foreign_type: sanplugin } ] } }
  - name: storage-disabled
    survey: { guest: { refusals: [ { key: scsi1, volid: "ceph-krbd:vm-516-disk-1", storage: ceph-krbd, kind: storage-disabled, message: storage 'ceph-krbd' is disabled } ] } }
  - name: storage-not-on-node
    survey: { guest: { refusals: [ { key: scsi1, volid: "ceph-krbd:vm-516-disk-1", storage: ceph-krbd, kind: storage-not-on-node, message: storage 'ceph-krbd' is not available on node 'pve1' } ] } }
  - name: storage-content
    survey: { guest: { refusals: [ { key: scsi1, volid: "ceph-krbd:vm-516-disk-1", storage: ceph-krbd, kind: content-missing, message: storage 'ceph-krbd' does not support content-type 'images' } ] } }
  - name: volume-name-invalid
    survey: { guest: { refusals: [ { key: scsi2, volid: "ceph-krbd:disk-516", storage: ceph-krbd, kind: volume-name-invalid, message: unable to parse rbd volume name 'disk-516' } ] } }
  - name: config-unreadable
    survey: { guest: { parser_dies: { file: /etc/pve/nodes/pve1/qemu-server/516.conf, line: 14, text: "Proxmox VE's parser fails here: the key `snapshots` is where Proxmox VE wants to put this snapshot" } } }
  - name: disk-detached
    survey: { disks: [], guest: { disks: [], detached: ["ceph-vm:vm-516-disk-0"] } }
  - name: disk-dropped
    survey: { guest: { notes: [ { disk: scsi2, file: /etc/pve/nodes/pve1/qemu-server/516.conf, line: 9, text: "Proxmox VE ignores scsi2: no option is called ` size`" } ] } }
  - name: disk-dropped-of-a-containers-root
    finds: disk-dropped
    survey:
      disks: []
      guest: { kind: lxc, notes: [ { disk: rootfs, file: /etc/pve/nodes/pve1/lxc/516.conf, line: 4, text: "Proxmox VE ignores rootfs: `8m` is no size" } ] }
  - name: storage-unknown-behind-a-byte-order-mark
    finds: storage-unknown
    survey:
      guest:
        storages_behind_mark: [ceph-old]
        refusals: [ { key: scsi2, volid: "ceph-old:vm-516-disk-2", storage: ceph-old, kind: storage-unknown, message: storage 'ceph-old' does not exist } ]
  - name: storage-line-dropped
    survey: { guest: { notes: [ { storage: ceph-krbd, file: /etc/pve/storage.cfg, line: 12, text: "Proxmox VE ignores krbd of the storage ceph-krbd: `yes` is not valid" } ] } }
  - name: config-line-dropped
    survey: { guest: { notes: [ { file: /etc/pve/nodes/pve1/qemu-server/516.conf, line: 9, text: "Proxmox VE ignores this line (`scsi2`): it is not `key: value`" } ] } }

  # --------------------------------------------------------------------------------------------- the cluster, the keys
  - name: cluster-unreachable
    survey: { clusters: { "0": *no-answer } }
  - name: cluster-unreachable-by-its-only-monitor
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm:
          connection: { mon_host: 10.0.0.11 }
          way: &one-monitor
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "monhost", text: 10.0.0.11 }
            hosts: [ { name: 10.0.0.11, protocol: any, found: { at: [10.0.0.11] } } ]
            knocks: [ { address: "10.0.0.11:3300", asked: v2, answer: silence } ]
        ceph-krbd: { connection: { mon_host: 10.0.0.11 }, way: *one-monitor }
  - name: cluster-unreachable-since-its-monitors-have-moved
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm: &moved-monitors
          section: { monhost: 10.0.0.21 10.0.0.22 }
          connection: { mon_host: "10.0.0.21,10.0.0.22" }
          way:
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "monhost", text: "10.0.0.21,10.0.0.22" }
            knocks:
              - { address: "10.0.0.21:3300", asked: v2, answer: { failed: { what: connect, errno: 113, message: No route to host } } }
              - { address: "10.0.0.22:3300", asked: v2, answer: { failed: { what: connect, errno: 111, message: Connection refused } } }
        ceph-krbd: *moved-monitors
  - name: cluster-not-asked-in-time-without-a-route
    finds: cluster-not-asked
    survey:
      clusters: { "0": { known: null, unknown: { origin: late, what: connect to Ceph as client.admin, message: no answer reached this node in time } } }
      storages:
        ceph-vm: &without-a-route
          way:
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: 10.0.0.21 }
            knocks: [ { address: "10.0.0.21:3300", asked: v2, answer: { failed: { what: connect, errno: 101, message: Network is unreachable } } } ]
        ceph-krbd: *without-a-route
  - name: cluster-not-asked-in-time-although-the-monitors-answer
    finds: cluster-not-asked
    survey:
      clusters: { "0": { known: null, unknown: { origin: late, what: connect to Ceph as client.admin, message: no answer reached this node in time } } }
      storages:
        ceph-vm: &without-a-login
          way:
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: 10.0.0.1 }
            knocks: [{ address: "10.0.0.1:3300", asked: v2, answer: { ceph: v2 } }]
        ceph-krbd: *without-a-login
  - name: monitors-not-named-in-an-empty-list
    finds: monitors-not-named
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 22, message: Invalid argument } } }
      storages:
        ceph-vm: &with-an-empty-list
          way:
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: "[]" }
        ceph-krbd: *with-an-empty-list
  - name: cluster-not-asked-in-time-without-a-name-server
    finds: cluster-not-asked
    survey:
      clusters: { "0": { known: null, unknown: { origin: late, what: connect to Ceph as client.admin, message: no answer reached this node in time } } }
      storages:
        ceph-vm: &without-a-name-server
          way:
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: "mon1, mon2, mon3" }
            hosts:
              - { name: mon1, protocol: any, found: { at: [10.0.0.11] } }
              - { name: mon2, protocol: any, found: { not_now: no answer yet } }
              - { name: mon3, protocol: any, found: { not_now: no answer yet } }
        ceph-krbd: *without-a-name-server
  - name: cluster-unreachable-from-outside-its-network
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm: { way: &outside { conf: { known: { path: /etc/pve/ceph.conf } }, named: { by: "/etc/pve/ceph.conf, line 4", text: 10.77.0.1 }, hosts: [ { name: 10.77.0.1, protocol: any, found: { at: [10.77.0.1] } } ], network_without_us: 10.77.0.0/24 } }
        ceph-krbd: { way: *outside }
  - name: cluster-unreachable-after-its-monitors-have-moved
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm: { way: &old-addresses { conf: { known: { path: /etc/pve/ceph.conf } }, named: { by: "/etc/pve/ceph.conf, line 4", text: 10.0.0.1 }, hosts: [ { name: 10.0.0.1, protocol: any, found: { at: [10.0.0.1] } } ], moved_to: [10.0.1.1] } }
        ceph-krbd: { way: *old-addresses }
  - name: cluster-unreachable-without-a-quorum
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm:
          way: &no-quorum
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: 10.0.0.11 }
            hosts: [ { name: 10.0.0.11, protocol: any, found: { at: [10.0.0.11] } } ]
            knocks: [ { address: "10.0.0.11:3300", asked: v2, answer: { ceph: v2 } } ]
        ceph-krbd: { way: *no-quorum }
  - name: cluster-unreachable-behind-a-relay
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm:
          way: &relay
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: 10.0.0.11 }
            hosts: [ { name: 10.0.0.11, protocol: any, found: { at: [10.0.0.11] } } ]
            knocks: [ { address: "10.0.0.11:3300", asked: v2, answer: { ceph: v2 }, seen_as: "10.0.0.99:41000" } ]
        ceph-krbd: { way: *relay }
  - name: cluster-unreachable-in-the-hook-by-the-map
    finds: cluster-unreachable
    when: hook
    survey: { history: [ { <<: *failed, errno: 110, message: "error 110 (ETIMEDOUT, Connection timed out): rbd: sysfs write failed | rbd: map failed: (110) Connection timed out" } ] }
  - name: cluster-unreachable-in-the-hook-by-the-last-map
    finds: cluster-unreachable
    when: hook
    survey: { history: [ &unanswered-map { <<: *failed, errno: 110, message: "error 110 (ETIMEDOUT, Connection timed out): rbd: sysfs write failed | rbd: map failed: (110) Connection timed out" }, *unanswered-map, *unanswered-map ] }
  - name: cluster-auth-failed
    survey: { clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 13, message: Permission denied } } } }
  - name: cluster-auth-failed-for-a-vm-that-starts-without-that-key
    finds: cluster-auth-failed
    survey:
      storages:
        ceph-vm:
          connection: { keyring: null, is_of_qemu: true }
          keyring: null
          unusable_key: &unusable-key
            connection: { conf: /etc/pve/ceph.conf, user: admin, keyring: /etc/pve/priv/ceph/ceph-vm.keyring }
            keyring: { content: { known: { key: aes } }, accepted: { known: true } }
            failure: { what: connect to Ceph as client.admin, errno: 13, message: Permission denied }
            by_blockdev: true
  - name: cluster-auth-failed-for-a-vm-whose-machine-version-is-unknown
    finds: cluster-auth-failed
    survey:
      storages: { ceph-vm: { connection: { keyring: null, is_of_qemu: true }, keyring: null, unusable_key: { <<: *unusable-key, by_blockdev: null } } }
  - name: cluster-auth-failed-since-cephx-is-off
    finds: cluster-auth-failed
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 13, message: Permission denied } } }
      storages:
        ceph-vm: { way: &keyless { conf: { known: { path: /etc/pve/ceph.conf } }, named: { by: "/etc/pve/ceph.conf, line 4", text: 10.0.0.1 }, without_key: true } }
        ceph-krbd: { way: *keyless }
  - name: cluster-auth-failed-by-ceph-conf
    finds: cluster-auth-failed
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 13, message: Permission denied } } }
      storages:
        ceph-vm: &without-cephx { connection: { conf_authentication: none } }
        ceph-krbd: *without-cephx
  - name: cluster-not-asked-by-another-user-than-root
    finds: cluster-not-asked
    survey: { clusters: { "0": { known: null, unknown: { origin: own, what: look for /etc/pve/priv/ceph/ceph-krbd.keyring, errno: 13, message: Permission denied } } } }
  - name: keyring-unreadable
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 5, message: Input/output error } } }
      storages: { ceph-krbd: { keyring: { content: { known: { key: { malformed: { line: 2, why: its key is cut off } } } }, accepted: { known: true } } } }
  - name: keyring-refused-by-pve
    survey: { storages: { ceph-krbd: { keyring: { content: { known: { key: aes } }, accepted: { known: false } } } } }
  - name: keyring-refused-by-pve-for-the-type-of-its-key
    finds: keyring-refused-by-pve
    survey: { storages: { ceph-krbd: { keyring: { <<: *aes256k, accepted: { known: false }, accepts_aes256k: false } } }, node: { kernel: { takes_aes256k: { known: true } } } }
  - name: keyring-refused-by-pve-perhaps-for-the-type-of-its-key
    finds: keyring-refused-by-pve
    survey: { storages: { ceph-krbd: { keyring: { <<: *aes256k, accepted: { known: false } } } }, node: { kernel: { takes_aes256k: { known: true } } } }
  - name: key-type-unsupported
    survey: { storages: { ceph-krbd: { keyring: *aes256k } } }
  - name: key-type-unsupported-by-its-age
    finds: key-type-unsupported
    survey:
      storages: { ceph-krbd: { keyring: *aes256k } }
      node: { kernel: { takes_aes256k: { known: null, unknown: { what: ask the kernel for keys of type aes256k, message: libceph is not loaded } } } }
  - name: key-type-unsupported-by-its-age-for-a-container
    finds: key-type-unsupported
    survey:
      guest: { kind: lxc }
      storages: { ceph-krbd: { keyring: *aes256k } }
      node: { kernel: { takes_aes256k: { known: null, unknown: { what: ask the kernel for keys of type aes256k, message: libceph is not loaded } } } }
  - name: ceph-conf-missing
    survey: { clusters: { "0": { known: null, unknown: { origin: conf, what: read /etc/pve/ceph.conf, errno: 2, message: No such file or directory } } } }
  - name: cluster-not-asked
    survey: { clusters: { "0": { known: null, unknown: { origin: own, what: create a client of Ceph, errno: 12, message: Cannot allocate memory } } } }
  - name: library-missing
    survey: { clusters: { "0": { known: null, unknown: { origin: library, what: open librados.so.2, message: "cannot open shared object file: No such file or directory" } } } }
  - name: node-blocklisted
    survey: { clusters: { "0": { known: { blocklist: { known: [ { address: "10.0.0.11:0/0", until: "2026-11-23T06:00:00.000000+0000", range: false } ] } } } } }
  - name: node-blocklisted-by-a-range
    finds: node-blocklisted
    survey: { clusters: { "0": { known: { blocklist: { known: [ { address: "10.0.0.0:0/24", until: "2026-11-23T06:00:00.000000+0000", range: true } ] } } } } }
  - name: cluster-paused
    survey:
      clusters:
        "0": { known: { health: { known: { status: HEALTH_WARN, checks: [ [OSDMAP_FLAGS, "pauserd,pausewr,noout flag(s) set"] ] } } } }
      disks:
        scsi0: { reading: { found: null, unknown: { origin: late, what: open and read vms/vm-516-disk-0, errno: null, message: no answer in time } } }
        scsi1: { reading: { found: null, unknown: { origin: late, what: open and read vms/vm-516-disk-1, errno: null, message: no answer in time } } }
  - name: cluster-paused-with-nodown
    finds: cluster-paused
    survey: { clusters: { "0": { known: { health: { known: { status: HEALTH_WARN, checks: [ [OSDMAP_FLAGS, "pauserd,pausewr,nodown,noout flag(s) set"] ] } } } } } }
  - name: fsid-wrong
    survey: { storages: { ceph-krbd: { device_fsid: "" } } }
  - name: data-pool-missing
    survey: { disks: { scsi1: { reading: { found: { data_pool: { unknown: { what: look for the data pool of vms/vm-516-disk-1, errno: 2, message: No such file or directory } } } } } } }
  - name: cluster-full
    survey:
      clusters:
        "0": { known: { full_pools: { known: [vms] }, health: { known: { status: HEALTH_ERR, checks: [ [OSD_FULL, 1 full osd(s)], [POOL_FULL, 1 pool(s) full] ] } } } }
  - name: cluster-full-in-the-data-pool-alone
    finds: cluster-full
    survey:
      clusters:
        "0": { known: { full_pools: { known: [vms-ec] }, health: { known: { status: HEALTH_ERR, checks: [ [POOL_FULL, 1 pool(s) full] ] } } } }
      disks: { scsi0: { reading: { found: { data_pool: { known: { name: vms-ec, readable: { known: true } } } } } } }
  - name: cluster-health
    survey: { clusters: { "0": { known: { health: { known: { status: HEALTH_WARN, checks: [ [PG_AVAILABILITY, "Reduced data availability: 3 pgs inactive"], [OSD_DOWN, 1 osds down] ] } } } } } }
  - name: cluster-health-of-an-error-that-stops-no-start
    finds: cluster-health
    survey: { clusters: { "0": { known: { health: { known: { status: HEALTH_ERR, checks: [ [MGR_MODULE_ERROR, "Module 'devicehealth' has failed"], [OSD_SCRUB_ERRORS, 1 scrub errors] ], errors: [MGR_MODULE_ERROR, OSD_SCRUB_ERRORS] } } } } } }
  - name: cluster-health-that-stops-no-start
    finds: cluster-health
    survey: { clusters: { "0": { known: { health: { known: { status: HEALTH_WARN, checks: [ [MON_CLOCK_SKEW, "clock skew detected on mon.pve3"] ] } } } } } }
  - name: cluster-health-of-keys
    finds: cluster-health
    survey: { clusters: { "0": { known: { health: { known: { status: HEALTH_WARN, checks: [ [AUTH_INSECURE_KEYS_ALLOWED, keys of an insecure type are allowed] ] } } } } } }
  - name: blocklist-expire-set
    survey: { clusters: { "0": { known: { blocklist_expire_seconds: { known: 60 } } } } }
  - name: blocklist-expire-set-with-a-lock-to-break
    finds: blocklist-expire-set
    survey:
      clusters: { "0": { known: { blocklist_expire_seconds: { known: 60 } } } }
      disks: { scsi0: { lock_owner: *gone, reading: { found: { lock: *lock } } } }

  # --------------------------------------------------------------------------------------------------- what was not read
  - name: image-unreadable-since-qemu-splits-its-name
    finds: image-unreadable
    survey: { disks: { scsi1: { volid: "ceph-vm:vm-516-disk-1@monday", image: vm-516-disk-1@monday, storage: ceph-vm, access: librbd, krbd_storage: false, read_only: true, split_by_qemu: true, reading: image_missing } } }
  - name: image-unreadable
    survey: { disks: { scsi1: { reading: { found: null, unknown: { what: open vms/vm-516-disk-1, errno: 5, message: Input/output error } } } } }
  - name: image-missing-its-header
    finds: image-missing
    survey: &no-header { disks: { scsi1: { reading: { found: null, unknown: { what: open vms/vm-516-disk-1, errno: 2, message: its header rbd_header.5e3f9a1b2c4d is missing } } } } }
  - name: image-unreadable-without-its-header-in-the-hook
    finds: image-unreadable
    when: hook
    survey: *no-header
  - name: facts-incomplete
    survey: { disks: { scsi1: { reading: { found: { snapshots: { known: null, unknown: { what: read the snapshots of vms/vm-516-disk-1, errno: 110, message: Connection timed out } } } } } } }
  - name: in-use-unknown
    survey: { disks: { scsi1: { reading: { found: { watchers: *io-error } } } } }
  - name: in-use-unknown-of-a-mirrored-image
    finds: in-use-unknown
    survey:
      disks:
        scsi1:
          mirror_daemons: { unknown: { what: look for rbd-mirror at the pool vms, errno: 1, message: Operation not permitted } }
          reading: { found: { watchers: { known: [*watcher] }, mirroring: { known: { mode: snapshot, state: enabled, primary: true } } } }

  # ------------------------------------------------------------------------------------------------------------- features
  - name: features-unsupported
    survey: { node: { kernel: { release: 4.15.18-30-pve, version: [4, 15], supported: { known: [layering, striping, exclusive-lock, data-pool] } } } }
  - name: features-unsupported-for-good
    finds: features-unsupported
    survey: { disks: { scsi1: { reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, dirty-cache] } } } } }
  - name: journaling-on-krbd
    survey: { disks: { scsi1: { reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, journaling] } } } } }
  - name: journaling-on-krbd-perhaps-mirrored
    finds: journaling-on-krbd
    survey:
      disks:
        scsi1:
          reading:
            found:
              features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, journaling]
              mirroring: { known: null, unknown: { what: read the mirroring of vms/vm-516-disk-1, errno: 110, message: Connection timed out } }
  - name: lock-features-missing
    survey: { disks: { scsi1: { reading: { found: { features: [layering, deep-flatten] } } } } }
  - name: lock-features-missing-since-a-run-has-taken-them-off
    finds: lock-features-missing
    survey: { disks: { scsi1: { taken_off: { run: 20261123T061500Z-4711, features: [exclusive-lock, object-map, fast-diff] }, reading: { found: { features: [layering, deep-flatten] } } } } }
  - name: lock-features-missing-not-allowed
    finds: lock-features-missing
    settings: { change: { features: false } }
    survey: { disks: { scsi1: { reading: { found: { features: [layering, deep-flatten] } } } } }
  - name: object-map-invalid
    survey: { disks: { scsi0: { reading: { found: { flags: { known: { object_map_invalid: true, fast_diff_invalid: true } } } } } } }
  - name: object-map-invalid-in-an-older-snapshot
    finds: object-map-invalid
    survey: &older-snapshot-invalid
      disks:
        scsi0:
          reading:
            found:
              snapshots:
                known:
                  - { id: 4, name: monday, namespace: user, protected: false, flags: { known: { object_map_invalid: true, fast_diff_invalid: true } } }
                  - { id: 9, name: friday, namespace: user, protected: false, flags: { known: { object_map_invalid: false, fast_diff_invalid: false } } }
  - name: object-map-invalid-in-an-older-snapshot-and-only-checked
    finds: object-map-invalid
    when: hook
    settings: { mode: check }
    survey: *older-snapshot-invalid
  - name: object-map-invalid-in-a-protected-snapshot
    finds: object-map-invalid
    survey:
      disks:
        scsi1:
          reading:
            found:
              snapshots: &protected-and-invalid
                known:
                  - { id: 4, name: monday, namespace: user, protected: true, flags: &flagged { known: { object_map_invalid: true, fast_diff_invalid: true } } }
  - name: object-map-invalid-in-a-template
    finds: object-map-invalid
    survey: { guest: { template: true }, disks: { scsi0: { reading: { found: { snapshots: *protected-and-invalid } } } } }
  - name: object-map-invalid-in-a-snapshot-of-a-mirrored-disk
    finds: object-map-invalid
    survey:
      disks:
        scsi0:
          reading:
            found: &mirrored-with-flag
              mirroring: { known: { mode: snapshot, state: enabled, primary: true } }
              snapshots: { known: [ { id: 4, name: monday, namespace: user, protected: false, flags: *flagged } ] }
  - name: object-map-invalid-in-a-snapshot-of-a-group
    finds: object-map-invalid
    survey:
      disks:
        scsi0:
          reading:
            found:
              flags: *flagged
              snapshots: &of-a-group { known: [ { id: 4, name: .group.2_10a3_10b7, namespace: group, protected: false, flags: *flagged } ] }
  - name: object-map-invalid-in-a-snapshot-of-a-mirrored-group
    finds: object-map-invalid
    survey: { disks: { scsi0: { reading: { found: { <<: *mirrored-with-flag, snapshots: *of-a-group } } } } }
  - name: lock-features-missing-beside-a-snapshot-of-a-group
    finds: lock-features-missing
    survey: { disks: { scsi1: { reading: { found: { features: [layering, deep-flatten], snapshots: *of-a-group } } } } }
  - name: object-map-invalid-and-mapped-before-the-hook
    finds: object-map-invalid
    survey: { disks: { scsi1: { before_hook: true, reading: { found: { flags: *flagged } } } } }
  - name: object-map-invalid-not-allowed
    finds: object-map-invalid
    settings: { change: { object_map: false } }
    survey: { disks: { scsi1: { reading: { found: { flags: { known: { object_map_invalid: true, fast_diff_invalid: true } } } } } } }
  - name: object-map-invalid-and-being-rebuilt
    finds: object-map-invalid
    survey:
      disks:
        scsi1:
          reading:
            found:
              flags: { known: { object_map_invalid: true, fast_diff_invalid: true } }
              watchers: { known: [*watcher] }
              marks: { known: { rebuild: { image: 5e2c74b0dc51, node: pve2, client: 804512, address: "10.0.0.12:0/1794231507" } } }
  - name: object-map-invalid-in-the-hook-and-too-large
    finds: object-map-invalid
    when: hook
    survey: { disks: { scsi1: { reading: { found: { objects: 26843545, size: 112589990684262, flags: { known: { object_map_invalid: true, fast_diff_invalid: true } } } } } } }
  - name: object-map-incomplete
    survey:
      node: { running: { known: true }, kernel: { mappings: { known: [*mapping-without-map] } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: object-map-incomplete-before-a-start
    finds: object-map-incomplete
    survey: { disks: { scsi1: { reading: { found: { marks: *written-past-map } } } } }
  - name: object-map-incomplete-beside-another-refusal
    finds: object-map-incomplete
    survey: { disks: { scsi0: { reading: { found: { watchers: { known: [*watcher] } } } }, scsi1: { reading: { found: { marks: *written-past-map } } } } }
  - name: object-map-incomplete-and-not-allowed
    finds: object-map-incomplete
    settings: { change: { object_map: false } }
    survey: { disks: { scsi1: { reading: { found: { marks: *written-past-map } } } } }
  - name: object-map-incomplete-after-a-live-migration
    finds: object-map-incomplete
    survey:
      node: { running: { known: true }, kernel: { mappings: { known: [*mapping] } } }
      disks: { scsi1: { linked_device: rbd0, reading: { found: { marks: *written-past-map-here } } } }
  - name: object-map-incomplete-after-a-live-migration-and-only-checked
    finds: object-map-incomplete
    settings: { mode: check }
    survey:
      node: { running: { known: true }, kernel: { mappings: { known: [*mapping] } } }
      disks: { scsi1: { linked_device: rbd0, reading: { found: { marks: *written-past-map-here } } } }
  - name: object-map-incomplete-of-a-guest-that-runs-elsewhere
    finds: object-map-incomplete
    survey:
      guest: { node: pve2 }
      disks: { scsi1: { reading: { found: { marks: *written-past-map, watchers: { known: [ { address: "10.0.0.12:0/2210944", client: 803977, cookie: 1 } ] } } } } }
  - name: object-map-incomplete-of-a-guest-that-has-moved-here
    finds: object-map-incomplete
    survey: { node: { running: { known: true } }, disks: { scsi1: { reading: { found: { marks: *written-past-map } } } } }
  - name: object-map-incomplete-of-a-container
    finds: object-map-incomplete
    when: hook
    survey:
      guest: { kind: lxc }
      node: { kernel: { mappings: { known: [*mapping-without-map] } }, mapping_users: { "0": *unused } }
      disks: { scsi1: { before_hook: true, linked_device: rbd0 } }
  - name: feature-reset
    when: last-try
  - name: deep-flatten-missing
    survey: { disks: { scsi0: { reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff] } } } } }

  # --------------------------------------------------------------------------------------------- mirroring, migration, clones
  - name: image-non-primary
    survey: { disks: { scsi1: { reading: { found: { mirroring: { known: { mode: snapshot, state: enabled, primary: false } } } } } } }
  - name: image-mirrored
    survey: { disks: { scsi1: { reading: { found: { mirroring: { known: { mode: snapshot, state: enabled, primary: true } } } } } } }
  - name: image-mirrored-by-its-journal
    finds: image-mirrored
    survey:
      disks: { scsi1: { reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, journaling], mirroring: { known: { mode: journal, state: enabled, primary: true } } } } } }
  - name: unwritten-cache
    survey: { disks: { scsi0: { reading: { found: &cached { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, dirty-cache], unwritten: { known: { host: pve2, path: /mnt/nvme/rbd-pwl.vms.5e2c74b0dc51.pool } } } } } } }
  - name: unwritten-cache-that-was-not-read
    finds: unwritten-cache
    survey: { disks: { scsi0: { reading: { found: { <<: *cached, unwritten: *io-error } } } } }
  - name: unwritten-cache-of-a-krbd-disk
    finds: unwritten-cache
    survey: { disks: { scsi1: { reading: { found: *cached } } } }
  - name: unwritten-cache-on-the-guests-node
    finds: unwritten-cache
    survey: { disks: { scsi0: { reading: { found: { <<: *cached, unwritten: { known: { host: pve1, path: /mnt/nvme/rbd-pwl.vms.5e2c74b0dc51.pool } } } } } } }
  - name: image-migrating
    survey: { disks: { scsi1: { reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, migrating], migration: { known: prepared } } } } } }
  - name: image-migrating-under-librbd
    finds: image-migrating
    survey: { disks: { scsi0: { reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, migrating], migration: { known: executing } } } } } }
  - name: image-migrating-without-its-old-pool
    finds: image-migrating
    survey:
      disks:
        scsi1:
          migration: { destination: &migrated { pool: fast, namespace: null, image: vm-516-disk-1 }, is_copied: true, is_source_gone: true }
          reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, migrating], migration: { known: null, unknown: &no-source { what: read the migration of vm-516-disk-1, errno: 2, message: No such file or directory } } } }
  - name: image-in-trash-by-a-migration
    finds: image-in-trash
    survey:
      disks:
        scsi1:
          migration: { destination: *migrated, is_copied: false, is_source_gone: false }
          reading: { found: null, in_trash: [ { id: 5e2c74b0dc51, source: migration, deleted: 1795300000, kept_until: 1795300000 } ] }
  - name: pool-missing-after-a-migration
    finds: pool-missing
    survey: { disks: { scsi1: { reading: pool_missing, migration: { destination: *migrated, is_copied: true, is_source_gone: true } } } }
  - name: pool-missing-during-a-migration
    finds: pool-missing
    survey: { disks: { scsi1: { reading: pool_missing, migration: { destination: *migrated, is_copied: false, is_source_gone: true } } } }
  - name: parent-missing-of-a-migration
    finds: parent-missing
    survey: { disks: { scsi1: { reading: { found: null, unknown: *no-source }, migration: { destination: *migrated, is_copied: false, is_source_gone: true } } } }
  - name: parent-unsupported
    survey:
      disks: { scsi1: { reading: { found: { parents: { known: [ { spec: { pool: vms, namespace: null, image: base-900-disk-0 }, id: 51aa74b0dc51, snapshot: __base__, trashed: false, features: { known: [layering, striping, data-pool] } } ] } } } } }
      node: { kernel: { supported: { known: [layering, exclusive-lock, object-map, fast-diff, deep-flatten] } } }
  - name: snapshots-too-many-of-a-parent
    finds: snapshots-too-many
    survey:
      disks: { scsi1: { reading: { found: { parents: { known: [ { spec: { pool: vms, namespace: null, image: base-900-disk-0 }, id: 51aa74b0dc51, snapshot: __base__, trashed: false, features: { known: [layering] }, snapshots: 511 } ] } } } } }
  - name: parent-chain-too-deep
    survey:
      disks:
        scsi1:
          reading:
            found:
              parents:
                known:
                  - &parent { spec: { pool: vms, namespace: null, image: base-900-disk-0 }, id: 51aa74b0dc51, snapshot: __base__, trashed: false, features: { known: [layering] } }
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent
                  - *parent

  # ------------------------------------------------------------------------------------------------------ locks and users
  - name: in-use-elsewhere-by-a-client-from-before-a-reboot
    finds: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.11:0/77": "this node, before its reboot" } }
      disks: { scsi0: { reading: { found: { watchers: { known: [ { address: "10.0.0.11:0/77", client: 4127, cookie: 1 } ] } } } } }
  - name: in-use-elsewhere-by-a-process-of-this-node
    finds: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.11:0/77": "this node: process 4711 (rbd-nbd)" } }
      disks: { scsi0: { reading: { found: { watchers: { known: [ { address: "10.0.0.11:0/77", client: 4127, cookie: 1 } ] } } } } }
  - name: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.12:0/1794231507": "node pve2, with guest 516" } }
      disks: { scsi1: { reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } }
  - name: in-use-elsewhere-by-another-vm-here
    finds: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.12:0/1794231507": "this node: process 4711 (kvm, guest 515)" } }
      disks: { scsi0: { shared_with: [515], reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } }
  - name: in-use-elsewhere-by-another-nodes-vm
    finds: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.12:0/1794231507": "node pve2, with guest 515" } }
      disks: { scsi0: { shared_with: [515], reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } }
  - name: in-use-allowed-during-a-copy
    finds: in-use-allowed
    survey:
      node:
        whereabouts: { "10.0.0.12:0/1794231507": "this node: process 4711 (qemu-img)" }
        copied_disks: [scsi0]
        client_evidence: { watch_owners: [ { pid: 4711, cookies: [94560938201088], purposes: { scsi0: read } } ] }
      disks: { scsi0: { reading: { found: { watchers: { known: [*watcher] } } } } }
  - name: in-use-elsewhere-perhaps-on-purpose
    finds: in-use-elsewhere
    survey: { disks: { scsi0: { shared_with: [517], reading: { found: { features: [layering, deep-flatten], watchers: { known: [*watcher] } } } } } }
  - name: in-use-elsewhere-perhaps-by-a-backup-server
    finds: in-use-elsewhere
    survey: { disks: { scsi0: { reading: { found: { marks: { known: {} }, watchers: { known: [*watcher] } } } } } }
  - name: in-use-elsewhere-during-a-backup
    finds: in-use-elsewhere
    when: hook
    survey:
      guest: { lock: backup }
      node: { client_evidence: { is_backup_of_stopped_vm: true } }
      disks: { scsi0: { reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } }
  - name: in-use-allowed
    survey: { disks: { scsi0: { read_only: true, reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } } }
  - name: in-use-elsewhere-ignored
    finds: in-use-elsewhere
    settings: { ignore: [in-use-elsewhere] }
    survey: { disks: { scsi1: { reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } } }
  - name: lock-dying
    survey:
      clusters: { "0": { known: { blocklist: { known: [ { address: "10.0.0.12:0/1794231507", until: "2026-11-23T06:00:00.000000+0000", range: false } ] } } } }
      disks: { scsi1: { reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } }
  - name: lock-dying-after-a-failed-start
    finds: lock-dying
    survey:
      node:
        whereabouts: { "10.0.0.11:0/2907551482": "this node, where no process has it open" }
        client_evidence:
          failed_start:
            note: { at: { secs: 7200, nanos: 0 }, images: { c0c55799-7178-41aa-804e-6e900331f900/vms/5e1b6b8b4567: [] } }
            failed_at: { secs: 7201, nanos: 0 }
            now: { secs: 7211, nanos: 0 }
            watch_timeout: { known: { secs: 30, nanos: 0 } }
            unowned_cookies: { known: [140192430251296] }
      disks: { scsi0: { reading: { found: { watchers: { known: [ { address: "10.0.0.11:0/2907551482", client: 804633, cookie: 140192430251296 } ] } } } } }
  - name: lock-dying-of-a-killed-qemu
    finds: lock-dying
    survey: { disks: { scsi0: { reading: { found: { lost_client: &killed { client: 804633, address: "10.0.0.11:0/2907551482", watches: true, qemu: 4711 } } } } } }
  - name: lock-stale-of-a-killed-qemu
    finds: lock-stale
    survey:
      disks:
        scsi0:
          reading:
            found:
              lost_client: *killed
              lock: { known: { tag: internal, exclusive: true, lockers: [ { client: client.804633, cookie: auto 140192430251296, address: "10.0.0.11:0/2907551482" } ] } }
  - name: lock-stale
    survey: { disks: { scsi1: { lock_owner: *gone, reading: { found: { lock: *lock } } } } }
  - name: lock-stale-of-a-fenced-owner
    finds: lock-stale
    survey:
      clusters: { "0": { known: { blocklist: { known: [ { address: "10.0.0.12:0/1794231507", until: "2026-11-23T06:00:00.000000+0000", range: false } ] } } } }
      disks: { scsi0: { reading: { found: { lock: *lock } } } }
  - name: lock-stale-on-a-read-only-disk
    finds: lock-stale
    when: hook
    survey: { disks: { scsi0: { read_only: true, lock_owner: { <<: *gone, unwatched_for: 0 }, reading: { found: { lock: *lock } } } } }
  - name: lock-stale-before-the-second-look
    finds: lock-stale
    survey: { disks: { scsi1: { lock_owner: { <<: *gone, unwatched_for: 0 }, reading: { found: { lock: *lock } } } } }
  - name: lock-stale-at-boot
    finds: lock-stale
    when: boot
    survey: { disks: { scsi1: { lock_owner: { <<: *gone, unwatched_for: 0 }, reading: { found: { lock: *lock } } } } }
  - name: lock-stale-owner-unknown
    finds: lock-stale
    survey:
      disks:
        scsi1: { lock_owner: { <<: *gone, unread: ["list the images of vms-archive: error 1 (EPERM, Operation not permitted)"] }, reading: { found: { lock: *lock } } }
  - name: lock-stale-with-expiring-blocklist
    finds: lock-stale
    survey:
      clusters: { "0": { known: { blocklist_expire_seconds: { known: 60 } } } }
      disks: { scsi1: { lock_owner: *gone, reading: { found: { lock: *lock } } } }
  - name: lock-owner-alive
    survey: { disks: { scsi1: { lock_owner: { <<: *gone, open: [vms/vm-611-disk-0] }, reading: { found: { lock: *lock } } } } }
  - name: lock-owner-alive-here
    finds: lock-owner-alive
    survey:
      node:
        kernel: { mappings: { known: [ *neighbour ] } }
        mapping_users: { "3": { holders: { known: [] }, guests: { "515": { known: true } } } }
      disks:
        scsi1:
          reading: { found: { lock: { known: { tag: internal, exclusive: true, lockers: [ { client: client.804120, cookie: auto 18446462598732840961, address: "10.0.0.11:0/492268007" } ] } } } }
  - name: lock-break-not-permitted
    survey:
      storages: { ceph-vm: { connection: { user: vms }, caps: { known: { mon: allow r, osd: profile rbd pool=vms } } } }
      disks: { scsi0: { lock_owner: *gone, reading: { found: { lock: *lock } } } }
  - name: lock-break-not-permitted-by-the-map
    finds: lock-break-not-permitted
    when: hook
    survey:
      storages: { ceph-krbd: { connection: { user: vms } } }
      history:
        - <<: *failed
          errno: 13
          message: "error 13 (EACCES, Permission denied): rbd: sysfs write failed | rbd: map failed: (13) Permission denied"
          kernel_log: ["rbd: rbd0: breaking header lock owned by client804512", "rbd: rbd0: failed to blocklist client804512: -13"]
  - name: lock-external
    survey: { disks: { scsi1: { reading: { found: { lock: { known: { tag: "", exclusive: true, lockers: [ { client: client.804512, cookie: backup-2026-11-23, address: "10.0.0.21:0/2288" } ] } } } } } } }
  - name: lock-external-without-exclusive-lock
    finds: lock-external
    survey:
      disks: { scsi0: { reading: { found: { features: [layering, deep-flatten], lock: { known: { tag: "", exclusive: true, lockers: [ { client: client.804512, cookie: backup-2026-11-23, address: "10.0.0.21:0/2288" } ] } } } } } }
  - name: image-shared
    survey: { disks: { scsi1: { shared_with: [517] } } }
  - name: in-use-elsewhere-despite-shared-disks
    finds: in-use-elsewhere
    settings: { guests: { 516: { shared_disks: [scsi0] } } }
    survey: { disks: { scsi0: { shared_with: [517], reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } } }
  - name: image-shared-within-the-guest
    finds: image-shared
    survey: { disks: { scsi0: { image: vm-516-disk-1, volid: "ceph-vm:vm-516-disk-1", reading: { found: { id: 5e2c74b0dc51 } } } } }

  # -------------------------------------------------------------------------------------------- the kernel and its mappings
  - name: node-client-blocklisted
    survey: &incident
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        kernel: { mappings: { known: [*neighbour] } }
        mapping_users: { "3": { holders: { known: [ { process: { device: rbd3, process: { pid: 4711, command: kvm, guest: 515 } } } ] }, guests: { "515": { known: true } } } }
  - name: node-client-blocklisted-in-the-hook
    finds: node-client-blocklisted
    when: hook
    survey: *incident
  - name: node-client-blocklisted-under-a-guest-with-two-disks
    finds: node-client-blocklisted
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        kernel: { mappings: { known: [*neighbour, { <<: *mapping, id: 4, image: vm-515-disk-1, image_id: 5df174b0dc51 }] } }
        mapping_users:
          "3": { holders: { known: [] }, guests: { "515": { known: true } } }
          "4": { holders: { known: [] }, guests: { "515": { known: true } } }
  - name: node-client-blocklisted-and-left-over
    finds: node-client-blocklisted
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        kernel: { mappings: { known: [*neighbour] } }
        mapping_users: { "3": { holders: { known: [] }, guests: { "515": { known: false } } } }
  - name: node-client-blocklisted-perhaps-shared
    finds: node-client-blocklisted
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      storages: { ceph-krbd: { keyring_written: 1795350000 } }
      node:
        kernel: { mappings: { known: [*neighbour] } }
        mapping_users: { "3": { holders: { known: [] }, guests: { "515": { known: true } } } }
  - name: node-client-blocklisted-not-shared
    finds: node-client-blocklisted
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        kernel: { mappings: { known: [ { <<: *mapping, id: 3, image: vm-515-disk-0, image_id: 5df074b0dc51, options: "name=admin,key=client.admin,rxbounce" } ] } }
        mapping_users: { "3": { holders: { known: [] }, guests: { "515": { known: true } } } }
  - name: node-client-blocklisted-not-shared-and-left-over
    finds: node-client-blocklisted
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        kernel: { mappings: { known: [ { <<: *mapping, id: 3, image: vm-515-disk-0, image_id: 5df074b0dc51, options: "name=admin,key=client.admin,rxbounce" } ] } }
        mapping_users: { "3": { holders: { known: [] }, guests: { "515": { known: false } } } }
  - name: node-client-blocklisted-under-this-guest
    finds: node-client-blocklisted
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        running: { known: true }
        kernel: { mappings: { known: [ { <<: *mapping, options: "name=admin,key=client.admin,rxbounce" } ] } }
        mapping_users: { "0": { holders: { known: [] }, guests: { "516": { known: true } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-dead
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node: { kernel: { mappings: { known: [*mapping] } }, mapping_users: { "0": *unused } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-dead-of-a-container-that-is-stopping
    finds: mapping-dead
    when: hook
    survey:
      guest: { kind: lxc }
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { mount: { device: rbd0, at: /var/lib/lxc/516/rootfs, seen_by: { pid: 4711, command: lxc-start, guest: 516 } } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { key: rootfs, role: rootfs, before_hook: true, linked_device: rbd0 } }
  - name: disk-dropped-that-qemu-has-not-opened
    finds: disk-dropped
    survey: { node: { running: { known: true }, qemu: { known: { status: running, unopened: [scsi0] } } } }
  - name: ha-error
    survey: { node: { ha_error: true } }
  - name: ha-error-since-an-image-is-missing
    finds: ha-error
    survey: { node: { ha_error: true }, disks: { scsi1: { reading: image_missing } } }
  - name: ha-error-of-another-nodes-guest-whose-disk-is-open
    finds: ha-error
    survey:
      guest: { node: pve2 }
      node: { ha_error: true }
      disks: { scsi0: { reading: { found: { watchers: { known: [ { address: "10.0.0.12:0/1794231507", client: 804512, cookie: 1 } ] } } } } }
  - name: mapping-unwatched
    survey:
      node: { kernel: { mappings: { known: [*mapping] } }, mapping_users: { "0": *unused } }
      disks: { scsi1: { linked_device: rbd0, unwatched_for: 3600 } }
  - name: disk-dead
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node: { running: { known: true }, kernel: { mappings: { known: [*mapping] } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: disk-dead-twice
    finds: disk-dead
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        running: { known: true }
        kernel: { mappings: { known: [*mapping, { <<: *mapping, id: 1, image: vm-516-disk-0, image_id: 5e1b6b8b4567 }] } }
      disks: { scsi0: { storage: ceph-krbd, access: krbd, linked_device: rbd1 }, scsi1: { linked_device: rbd0 } }
  - name: disk-dead-of-a-paused-guest
    finds: disk-dead
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        running: { known: true }
        kernel: { mappings: { known: [*mapping] } }
        qemu: { known: { status: io-error, failed: { scsi1: failed }, pausing: [scsi1], drives: *drives } }
      disks: { scsi1: { linked_device: rbd0, reading: { found: { lock: *own-lock } } } }
  - name: disk-dead-of-a-guest-that-will-pause
    finds: disk-dead
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        running: { known: true }
        kernel: { mappings: { known: [*mapping] } }
        qemu: { known: { status: running, pausing: [scsi1], drives: *drives } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: disk-dead-beside-one-that-has-just-lost-its-watch
    finds: disk-dead
    survey:
      clusters: &fenced-kernel { "0": { known: { blocklist: { known: [*fenced] } } } }
      node: &will-pause
        running: { known: true }
        kernel: { mappings: { known: [*mapping] } }
        qemu: { known: { status: running, pausing: [scsi0, scsi1], drives: *drives } }
      disks: { scsi0: { unwatched_for: 5 }, scsi1: { linked_device: rbd0 } }
  - name: disk-dead-beside-one-without-a-watch
    finds: disk-dead
    survey: { clusters: *fenced-kernel, node: *will-pause, disks: { scsi0: { unwatched_for: 25 }, scsi1: { linked_device: rbd0 } } }
  - name: disk-dead-of-a-paused-guest-whose-efi-disk-is-mapped
    finds: disk-dead
    survey:
      clusters: *fenced-kernel
      node: &paused-on-dead-device
        running: { known: true }
        kernel: { mappings: { known: [*mapping] } }
        qemu: { known: { status: io-error, failed: { scsi1: failed }, pausing: [scsi1], drives: *drives } }
      disks: { scsi1: { role: efi, linked_device: rbd0, reading: { found: { lock: *own-lock } } } }
  - name: disk-dead-of-a-paused-guest-that-has-seen-errors
    finds: disk-dead
    survey:
      clusters: *fenced-kernel
      node:
        <<: *paused-on-dead-device
        qemu: { known: { status: io-error, failed: { scsi0: failed }, pausing: [scsi0], drives: [ *librbd-drive, { <<: *krbd-drive, has_shown_errors: true } ] } }
      disks: { scsi1: { linked_device: rbd0, reading: { found: { lock: *own-lock } } } }
  - name: disk-dead-of-a-paused-guest-during-its-backup
    finds: disk-dead
    survey:
      guest: { lock: backup }
      clusters: *fenced-kernel
      node: { <<: *paused-on-dead-device, running_tasks: [ { kind: vzdump, vmid: null } ] }
      disks: { scsi1: { linked_device: rbd0, reading: { found: { lock: *own-lock } } } }
  - name: task-running-while-a-start-opens-the-disks
    finds: task-running
    survey:
      node: { running: { known: true }, running_tasks: [ { kind: qmstart, vmid: 516 } ] }
      disks: { scsi0: { unwatched_for: 0 } }
  - name: task-running-while-a-stop-leaves-the-lock
    finds: task-running
    survey:
      node: { running_tasks: [ { kind: qmstop, vmid: 516 } ] }
      disks: { scsi0: { reading: { found: { lock: *lock } } } }
  - name: task-running-beside-a-writer-on-another-node
    finds: in-use-elsewhere
    survey:
      guest: { lock: clone }
      node: { running_tasks: [ { kind: qmclone, vmid: 100 } ], whereabouts: { "10.0.0.12:0/1794231507": "node pve2, with guest 517" } }
      disks: { scsi0: { reading: { found: { lock: *lock, watchers: { known: [*watcher] } } } } }
  - name: disk-dead-with-a-write-cache
    finds: disk-dead
    survey:
      clusters: { "0": { known: { blocklist: { known: [*fenced] } } } }
      node:
        running: { known: true }
        kernel: { mappings: { known: [*mapping] } }
        qemu: { known: { status: running, pausing: [scsi1], drives: [ *librbd-drive, { <<: *krbd-drive, uncached: false } ] } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: disk-dead-of-qemus-own-client
    finds: disk-dead
    survey:
      clusters: { "0": { known: { blocklist: { known: [ { address: "10.0.0.12:0/1794231507", until: "2026-11-23T06:00:00.000000+0000", range: false } ] } } } }
      node: { running: { known: true }, qemu: { known: { status: io-error, failed: { scsi0: failed }, pausing: [scsi0], drives: *drives } } }
      disks: { scsi0: { librbd_cache: { known: null }, unwatched_for: 25, reading: { found: { lock: *lock } } } }
  - name: disk-dead-of-a-qemu-that-a-signal-has-stopped
    finds: disk-dead
    survey:
      node: { running: { known: true }, stopped_qemu: 4711 }
      disks: { scsi0: { unwatched_for: 25 } }
  - name: disk-dead-without-a-watch
    finds: disk-dead
    survey:
      node: { running: { known: true } }
      disks: { scsi0: { unwatched_for: 25 } }
  - name: disk-dead-and-written-without-a-lock
    finds: disk-dead
    survey:
      node: { running: { known: true }, kernel: { mappings: { known: [*mapping] } }, qemu: { known: { status: running } } }
      disks: { scsi1: { linked_device: rbd0, unwatched_for: 25 } }
  - name: disk-dead-and-locked-by-another-node
    finds: disk-dead
    survey:
      node: { running: { known: true }, kernel: { mappings: { known: [*mapping] } }, qemu: { known: { status: running } } }
      disks: { scsi0: { unwatched_for: 25 }, scsi1: { linked_device: rbd0, unwatched_for: 25, reading: { found: { lock: *lock } } } }
  - name: disk-dead-for-a-moment
    finds: disk-dead
    survey:
      node: { running: { known: true }, kernel: { mappings: { known: [*mapping] } }, qemu: { known: { status: running } } }
      disks: { scsi1: { linked_device: rbd0, unwatched_for: 5 } }
  - name: disk-dead-of-a-paused-guest-that-would-write-without-a-lock
    finds: disk-dead
    survey:
      node:
        running: { known: true }
        kernel: { mappings: { known: [*mapping] } }
        qemu: { known: { status: io-error, failed: { scsi1: failed }, pausing: [scsi1], drives: *drives } }
      disks: { scsi1: { linked_device: rbd0, unwatched_for: 25 } }
  - name: device-path-taken
    survey:
      disks: { scsi1: { file_at_link: 2147483648 } }
  - name: device-path-taken-while-the-guest-runs
    finds: device-path-taken
    survey:
      node: { running: { known: true } }
      disks: { scsi1: { file_at_link: 2147483648 } }
  - name: mapping-busy-of-a-disk-that-qemu-opens
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [ { <<: *mapping, image: vm-516-disk-0, image_id: 5e1b6b8b4567 } ] } }
        mapping_users: { "0": { holders: { known: [ { mount: { device: rbd0, at: /mnt/rescue, seen_by: null } } ] }, guests: { "516": { known: false } } } }
  - name: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { mount: { device: rbd0p1, at: /mnt/rescue, seen_by: null } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-busy-in-another-vm
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { process: { device: rbd0, process: { pid: 4711, command: kvm, guest: 515 } } } ] }, guests: { "515": { known: true }, "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0, shared_with: [515] } }
  - name: mapping-busy-for-a-moment
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { process: { device: rbd0, process: { pid: 4711, command: dd, guest: null } } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-busy-inside-the-kernel
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { kernel: { device: rbd0 } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-busy-by-what-no-look-shows
    finds: mapping-busy
    when: hook
    survey:
      node:
        kernel: { mappings: { known: [ { <<: *mapping, image: vm-516-disk-0, image_id: 5e1b6b8b4567 } ] } }
        mapping_users: { "0": *unused }
      history:
        - &refused
          action:
            target: { storage: "", fsid: c0c55799-7178-41aa-804e-6e900331f900, spec: { pool: vms, namespace: null, image: vm-516-disk-0 }, id: 5e1b6b8b4567, rbd_arguments: [] }
            change: unmap
            device: 0
          result: failed
          errno: 16
          message: "error 16 (EBUSY, Device or resource busy): rbd: sysfs write failed | rbd: unmap failed: (16) Device or resource busy"
        - *refused
        - *refused
  - name: mapping-busy-by-lvm
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { block: { device: dm-3, name: data-home } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-busy-by-multipath
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { block: { device: dm-3, name: mpatha, maker: multipath } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-busy-by-luks
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { block: { device: dm-3, name: secret, maker: luks } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-other-image
    survey:
      node: { kernel: { mappings: { known: [ { <<: *mapping, image_id: 61aa74b0dc51 } ] } }, mapping_users: { "0": *unused } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-other-image-that-is-open-for-a-moment
    finds: mapping-other-image
    survey:
      node:
        kernel: { mappings: { known: [ { <<: *mapping, image_id: 61aa74b0dc51 } ] } }
        mapping_users: { "0": { holders: { known: [ { process: { device: rbd0, process: { pid: 4711, command: dd, guest: null } } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-other-image-that-is-open
    finds: mapping-other-image
    survey:
      node:
        kernel: { mappings: { known: [ { <<: *mapping, image_id: 61aa74b0dc51 } ] } }
        mapping_users: { "0": { holders: { known: [ { process: { device: rbd0, process: { pid: 4711, command: kvm, guest: 520 } } } ] }, guests: { "520": { known: true } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-read-only
    survey:
      node: { kernel: { mappings: { known: [ { <<: *mapping, read_only: true } ] } }, mapping_users: { "0": *unused } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-leftover
    survey:
      node: { kernel: { mappings: { known: [*mapping] } }, mapping_users: { "0": *unused } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapped-here
    when: hook
    survey:
      node: { kernel: { mappings: { known: [*mapping] } }, mapping_users: { "0": *unused } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: not-mapped
    when: hook
  - name: not-mapped-since-the-client-is-dead
    finds: not-mapped
    survey: *incident
  - name: not-mapped-after-a-stop
    finds: not-mapped
    when: after-stop
    survey: &incident-with-cloud-init
      <<: *incident
      disks:
        scsi1: &cloud-init { key: ide2, role: cloudinit, cdrom: true, before_hook: true, volid: "ceph-krbd:vm-516-cloudinit", image: vm-516-cloudinit, map_option_levels: { known: { inherited: "" } }, reading: { found: { marks: { known: {} } } } }
  - name: cloudinit-before-hook-on-a-dead-client
    finds: cloudinit-before-hook
    survey: *incident-with-cloud-init
  - name: cloudinit-before-hook-of-a-container-in-mode-report
    finds: cloudinit-before-hook
    settings: { mode: report }
    survey:
      <<: *incident
      guest: { kind: lxc }
      disks: { scsi1: { key: rootfs, role: rootfs, before_hook: true } }
  - name: cloudinit-before-hook-of-a-running-vm
    finds: cloudinit-before-hook
    survey:
      <<: *incident
      disks: { scsi1: { <<: *cloud-init, linked_device: rbd0 } }
      node: &running-beside-dead-client
        running: { known: true }
        kernel: { mappings: { known: [ { <<: *mapping, client_address: "10.0.0.11:0/77", options: "name=admin,key=client.admin,noshare" }, *neighbour ] } }
        mapping_users: { "0": { holders: { known: [] }, guests: { "516": { known: true } } }, "3": { holders: { known: [] }, guests: { "515": { known: true } } } }
  - name: cloudinit-before-hook-of-a-running-container
    finds: cloudinit-before-hook
    survey:
      <<: *incident
      node: *running-beside-dead-client
      guest: { kind: lxc }
      disks: { scsi1: { key: rootfs, role: rootfs, before_hook: true, linked_device: rbd0 } }
  - name: noshare-added
    survey:
      disks:
        scsi1: &with-noshare
          <<: *cloud-init
          map_options: { known: noshare }
          map_option_levels: { known: { own: noshare, inherited: "" } }
          reading: { found: { marks: { known: { map_options: { had: null, wrote: noshare } } } } }
  - name: noshare-added-and-still-needed
    finds: noshare-added
    survey: { <<: *incident, disks: { scsi1: *with-noshare } }
  - name: map-failed
    when: hook
    survey:
      history:
        - &failed-again
          <<: *failed
          errno: 5
          message: "error 5 (EIO, Input/output error): rbd: sysfs write failed | rbd: map failed: (5) Input/output error"
          kernel_log: ["rbd: image vm-516-disk-1: failed to get header lockers: -5"]
        - *failed-again
        - *failed-again
  - name: map-failed-and-tried-again
    finds: map-failed
    when: hook
    survey: { history: [*failed-again] }
  - name: map-failed-since-the-client-is-dead
    finds: map-failed
    when: hook
    survey:
      history:
        - { <<: *failed, errno: 108, message: "error 108 (ESHUTDOWN, Cannot send after transport endpoint shutdown): rbd: sysfs write failed | rbd: map failed: (108) Cannot send after transport endpoint shutdown" }
  - name: map-failed-with-a-client-of-its-own
    finds: map-failed
    when: hook
    survey:
      history:
        - action: { <<: *map, noshare: true }
          result: failed
          errno: 108
          message: "error 108 (ESHUTDOWN, Cannot send after transport endpoint shutdown): rbd: sysfs write failed"
  - name: ms-mode-mismatch
    when: hook
    survey:
      history:
        - { <<: *failed, errno: 2, message: "error 2 (ENOENT, No such file or directory): rbd: failed to get mon address (possible ms_mode mismatch) | rbd: map failed: (2) No such file or directory" }
  - name: command-unknown
    when: hook
    survey: { history: [ { <<: *failed, errno: 1, message: "exit code 1: rbd: unrecognised option '--auth_client_required'" } ] }
  - name: object-map-broken
    when: hook
    survey:
      history:
        - <<: *failed
          errno: 2
          message: "error 2 (ENOENT, No such file or directory): rbd: sysfs write failed | rbd: map failed: (2) No such file or directory"
          kernel_log: ["rbd: rbd0: post-acquire action failed: -2"]
  - name: kernel-module-missing
    when: hook
    survey: { node: { kernel: { module_loaded: false, load_failure: "modprobe rbd: exit 1: modprobe: FATAL: Module rbd not found in directory /lib/modules/6.14.8-2-pve" } } }
  - name: udev-link-missing
    when: hook
    survey:
      node: { kernel: { mappings: { known: [*mapping] } }, mapping_users: { "0": *unused } }
  - name: cloudinit-before-hook
    when: hook
    survey:
      disks:
        scsi1: { key: ide2, role: cloudinit, cdrom: true, before_hook: true, volid: "ceph-krbd:vm-516-cloudinit", image: vm-516-cloudinit, reading: { found: { features: [layering] } } }

  # -------------------------------------------------------------------------------------------------------------- the guest
  - name: guest-running
    survey: { node: { running: { known: true } } }
  - name: in-use-elsewhere-while-the-guest-runs-here
    finds: in-use-elsewhere
    survey:
      node: &beside-pve2
        running: { known: true }
        whereabouts: { "10.0.0.12:0/1794231507": "node pve2", "10.0.0.11:0/77": "this node" }
      disks: &two-qemus
        scsi0: { reading: { found: { lock: *lock, watchers: { known: [*watcher, { address: "10.0.0.11:0/77", client: 4127, cookie: 94560938201000 }] } } } }
  - name: guest-running-on-both-nodes-of-a-migration
    finds: guest-running
    survey: { guest: { lock: migrate }, node: *beside-pve2, disks: *two-qemus }
  - name: guest-running-on-a-shared-disk
    finds: guest-running
    settings: { guests: { 516: { shared_disks: [scsi0] } } }
    survey:
      node: *beside-pve2
      disks:
        scsi0: { reading: { found: { features: [layering], watchers: { known: [*watcher, { address: "10.0.0.11:0/77", client: 4127, cookie: 94560938201000 }] } } } }
  - name: guest-paused
    survey:
      node: { running: { known: true }, qemu: { known: { status: io-error, failed: { scsi1: failed }, pausing: [scsi1], drives: *drives } } }
  - name: guest-paused-without-space
    finds: guest-paused
    survey:
      node: { running: { known: true }, qemu: { known: { status: io-error, failed: { scsi1: nospace }, pausing: [scsi1], drives: *drives } } }
  - name: guest-paused-with-a-write-cache
    finds: guest-paused
    survey:
      node:
        running: { known: true }
        qemu: { known: { status: io-error, failed: { scsi1: failed }, pausing: [scsi1], drives: [ { <<: *librbd-drive, has_written: true }, *krbd-drive ] } }
      disks: { scsi0: { librbd_cache: { known: by_pool } } }
  - name: guest-paused-with-an-unknown-cache
    finds: guest-paused
    survey:
      node:
        running: { known: true }
        qemu: { known: { status: io-error, failed: { scsi1: failed }, pausing: [scsi1], drives: [ { <<: *librbd-drive, has_written: true }, *krbd-drive ] } }
      disks: { scsi0: { librbd_cache: { unknown: { what: read librbd's cache settings, errno: 110, message: Connection timed out } } } }
  - name: guest-paused-too-late-to-rescue
    finds: guest-paused
    survey:
      clusters: { "0": { known: { blocklist: { known: [ { <<: *fenced, until: "2026-11-23T05:04:00.000000+0000" } ] } } } }
      node:
        running: { known: true }
        kernel: { mappings: { known: [*mapping] } }
        qemu: { known: { status: io-error, failed: { scsi1: failed }, pausing: [scsi1], drives: *drives } }
      disks: { scsi1: { linked_device: rbd0, reading: { found: { lock: *own-lock } } } }
  - name: guest-paused-and-changed-by-others
    finds: guest-paused
    survey:
      node:
        running: { known: true }
        qemu: { known: { status: io-error, failed: { scsi0: failed }, pausing: [scsi0], written: [scsi0] } }
  - name: guest-on-other-node
    survey: { guest: { node: pve2 } }
  - name: guest-on-other-node-that-is-off
    finds: guest-on-other-node
    survey: { guest: { node: pve2 }, node: { owner_away: offline } }
  - name: guest-on-other-node-that-is-off-and-has-a-disk
    finds: guest-on-other-node
    survey: { guest: { node: pve2 }, node: { owner_away: offline, left_behind: [scsi2] } }
  - name: guest-on-other-node-that-was-renamed
    finds: guest-on-other-node
    survey: { guest: { node: pve2 }, node: { owner_away: no_member } }
  - name: guest-on-other-node-that-is-cut-off
    finds: guest-on-other-node
    survey:
      guest: { node: pve2 }
      node: { owner_away: offline }
      disks: { scsi0: { reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } }
  - name: guest-locked
    survey: { guest: { lock: snapshot }, disks: { scsi1: { reading: { found: { features: [layering] } } } } }
  - name: guest-locked-by-an-import
    finds: guest-locked
    survey: { guest: { lock: import } }
  - name: guest-locked-for-a-backup
    finds: guest-locked
    survey: { guest: { lock: backup } }
  - name: guest-locked-by-a-task
    finds: guest-locked
    survey: { guest: { lock: migrate }, node: { lock_task: { known: "`qmigrate` on pve2" } } }
  - name: guest-locked-and-running
    finds: guest-locked
    survey: { guest: { lock: migrate }, node: { running: { known: true } } }
  - name: guest-template
    survey: { guest: { template: true }, disks: { scsi1: { reading: { found: { features: [layering] } } } } }
  - name: base-snapshot-missing
    survey: { guest: { template: true }, disks: { scsi0: { volid: "ceph-vm:base-516-disk-0", image: base-516-disk-0 } } }
  - name: not-checked
    settings: { mode: "off" }
  - name: not-checked-on-one-storage
    finds: not-checked
    settings: { storages: { ceph-krbd: { mode: "off" } } }
  - name: not-checked-on-a-storage-in-report
    finds: not-checked
    when: hook
    settings: { storages: { ceph-krbd: { mode: report } } }
    survey: { disks: { scsi1: *no-answer-of-image } }
  - name: report-only
    settings: { mode: report }
    survey: { disks: { scsi1: { reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, journaling] } } } } }
  - name: report-only-on-one-storage
    finds: report-only
    settings: { storages: { ceph-krbd: { mode: report } } }
  - name: hook-off
    settings: { mode: "off" }
    survey: { checked_despite: [ { origin: "/etc/pve/rbd-preflight.yaml:3" } ] }
  - name: hook-off-for-one-storage
    finds: hook-off
    settings: { storages: { ceph-krbd: { mode: "off" } } }
    survey:
      checked_despite: [ { storage: ceph-krbd, origin: "/etc/pve/rbd-preflight.yaml:3" } ]
      disks: { scsi1: { reading: { found: { features: [layering, deep-flatten] } } } }
  - name: last-start-failed
    survey:
      node:
        beyond_disks:
          failed_start:
            age: 200
            error: "start failed: QEMU exited with code 1"
            cause: "kvm: cannot set up guest memory 'pc.ram': Cannot allocate memory"
            log: "/var/log/pve/tasks/0/UPID:pve1:0000ABCD:00012345:6B03C850:qmstart:516:root@pam:"
            config_changed: true
  - name: process-stuck
    survey: { node: { beyond_disks: { stuck_processes: [ { pid: 4711, command: kvm, function: rpc_wait_bit_killable, modules: [sunrpc, nfsv4] } ] } } }
  - name: share-offline
    survey: { node: { beyond_disks: { offline_files: [ { option: hookscript, volid: "nas:snippets/mine.pl", failure: &nas-is-off { what: "connect to 10.0.0.9:2049", errno: 113, message: No route to host } } ] } } }
  - name: share-offline-with-an-iso-image
    finds: share-offline
    survey:
      guest: { isos: { ide2: "nas:iso/debian.iso" } }
      node: { beyond_disks: { offline_files: [ { option: ide2, volid: "nas:iso/debian.iso", failure: *nas-is-off } ] } }
  - name: resource-missing
    survey: { node: { beyond_disks: { lacks: [ { key: net0, kind: other, severity: blocker, text: "bridge 'vmbr7' does not exist" } ] } } }
  - name: resource-missing-perhaps
    finds: resource-missing
    survey: { node: { beyond_disks: { lacks: [ { key: net0, kind: other, severity: warning, text: "bridge 'vmbr7' does not exist" } ] } } }
  - name: config-line-dropped-of-a-device
    finds: config-line-dropped
    survey: { node: { beyond_disks: { lacks: [ { key: net0, kind: line-dropped, severity: warning, text: "line 7: the value of `bridge` is not the name of a bridge" } ] } } }
  - name: resource-missing-kvm
    finds: resource-missing
    survey: { node: { beyond_disks: { lacks: [ { key: kvm, kind: kvm, severity: blocker, text: there is no /dev/kvm } ] } } }
  - name: resource-missing-memory
    finds: resource-missing
    survey: { node: { beyond_disks: { lacks: [ { key: memory, kind: memory, severity: warning, text: "the guest needs 512 GiB, but this node has 70.7 GiB of memory and swap" } ] } } }
  - name: resource-missing-newer-qemu
    finds: resource-missing
    survey: { node: { beyond_disks: { lacks: [ { key: machine, kind: newer-qemu, severity: blocker, text: "the guest needs pc-q35-10.1, but this node's QEMU has the versions 2.4 to 9.2" } ] } } }
  - name: resource-missing-older-qemu
    finds: resource-missing
    survey: { node: { beyond_disks: { lacks: [ { key: machine, kind: older-qemu, severity: blocker, text: "the guest needs pc-i440fx-2.11, but this node's QEMU has the versions 5.0 to 11.0" } ] } } }
  - name: quorum-missing
    survey: { node: { quorate: { known: false } }, disks: { scsi1: { reading: { found: { features: [layering] } } } } }
  - name: guest-state-unknown
    survey: { node: { running: { known: null, unknown: { what: read /proc/4711/cmdline, errno: 13, message: Permission denied } } } }
  - name: lock-features-missing-on-a-migration-target
    finds: lock-features-missing
    when: migration-target
    survey: { disks: { scsi1: { reading: { found: { features: [layering, deep-flatten] } } } } }

  # ------------------------------------------------------------------------------------------------------ the manager's tasks
  - name: manager-task
    survey:
      disks:
        scsi1:
          manager: { clients: { known: ["10.0.0.12:0/1794231507"] }, task: { known: "Flattening image vms/vm-516-disk-1" } }
          reading: { found: { watchers: { known: [*watcher] } } }

  # ------------------------------------------------------------------------------------------------ the way to the monitors
  - name: ceph-conf-invalid
    survey:
      clusters: { "0": { known: null, unknown: { origin: conf, what: read /etc/pve/ceph.conf, errno: 22, message: Invalid argument } } }
      storages:
        ceph-vm: { way: &junk { conf: { known: { path: /etc/pve/ceph.conf, junk: 7 } }, named: null } }
        ceph-krbd: { way: *junk }
  - name: ceph-conf-invalid-with-a-monitor-twice
    finds: ceph-conf-invalid
    survey:
      clusters: { "0": { known: null, unknown: { origin: conf, what: use /etc/pve/ceph.conf, message: "line 4: `mon_host` names 10.0.0.11:3300 twice; Ceph's programs on this node abort there" } } }
  - name: monitors-not-named
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 2, message: No such file or directory } } }
      storages:
        ceph-vm: { way: &unnamed { conf: { known: { path: /etc/pve/ceph.conf } }, named: null } }
        ceph-krbd: { way: *unnamed }
  - name: monitor-name-unresolved
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 22, message: Invalid argument } } }
      storages:
        ceph-vm:
          way: &unresolved
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: "mon1, mon2" }
            hosts:
              - { name: mon1, protocol: any, found: { at: [10.0.0.11] } }
              - { name: mon2, protocol: any, found: { unknown: Name or service not known } }
        ceph-krbd: { way: *unresolved }
  - name: monhost-dropped
    survey: { storages: { ceph-krbd: { section: { monhost_dropped: { line: 12, text: "[v2:10.0.0.1:3300/0]" } } } } }
  - name: monhost-dropped-so-an-image-is-missing
    finds: monhost-dropped
    survey:
      storages: { ceph-krbd: { section: { monhost_dropped: { line: 12, text: "[v2:10.0.0.1:3300/0]" } } } }
      disks: { scsi1: { reading: image_missing } }
  - name: monhost-dropped-so-the-key-is-rejected
    finds: monhost-dropped
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 13, message: Permission denied } } }
      storages:
        ceph-krbd: { section: { monhost_dropped: { line: 12, text: "[v2:10.0.0.1:3300/0]" } } }
        ceph-vm: { section: { monhost_dropped: { line: 18, text: "[v2:10.0.0.1:3300/0]" } } }
  - name: storage-line-dropped-so-an-image-is-missing
    finds: storage-line-dropped
    survey:
      guest:
        notes:
          - { storage: ceph-krbd, file: /etc/pve/storage.cfg, line: 11, text: "Proxmox VE ignores krbd of the storage ceph-krbd: doubled" }
          - { storage: ceph-krbd, file: /etc/pve/storage.cfg, line: 12, text: "Proxmox VE ignores namespace=team of the storage ceph-krbd: it has no value" }
      storages: { ceph-krbd: { section: { ignored_lines: { namespace: { line: 12, text: team } } } } }
      disks: { scsi1: { reading: image_missing } }
  - name: ceph-conf-invalid-on-the-node
    finds: ceph-conf-invalid
    survey: { storages: { ceph-krbd: &rejected-conf { rejected_conf: { path: /etc/ceph/ceph.conf, junk: 3, why: "the file's last line does not end with a newline" } } } }
  - name: ceph-conf-invalid-on-the-node-but-not-needed
    finds: ceph-conf-invalid
    survey: { storages: { ceph-vm: *rejected-conf } }
  - name: monitor-port-wrong
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm:
          way: &wrong-port
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: "v1:10.0.0.11:3300" }
            hosts: [ { name: 10.0.0.11, port: 3300, protocol: v1, found: { at: [10.0.0.11] } } ]
            knocks: [ { address: "10.0.0.11:3300", asked: v1, answer: { ceph: v2 } } ]
        ceph-krbd: { way: *wrong-port }
  - name: monitors-too-few
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm:
          way: &too-few
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: "10.0.0.11 10.0.0.12 10.0.0.13" }
            hosts: [ { name: 10.0.0.11, protocol: any, found: { at: [10.0.0.11] } } ]
            knocks:
              - { address: "10.0.0.11:3300", asked: v2, answer: { ceph: v2 } }
              - { address: "10.0.0.12:3300", asked: v2, answer: { failed: { what: connect, errno: 111, message: Connection refused } } }
              - { address: "10.0.0.13:3300", asked: v2, answer: { failed: { what: connect, errno: 113, message: No route to host } } }
        ceph-krbd: { way: *too-few }
  - name: monitors-too-few-and-one-rejects-the-key
    finds: monitors-too-few
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 13, message: Permission denied } } }
      storages: { ceph-vm: { way: *too-few }, ceph-krbd: { way: *too-few } }
  - name: osds-silent
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 3, down: [osd.0 on pve1, osd.2 on pve3], noup: true } } } }
      disks: { scsi1: { reading: { found: null, unknown: { what: open and read vms/vm-516-disk-1, errno: 110, message: Connection timed out } } } }
  - name: osds-silent-behind-a-firewall
    finds: osds-silent
    survey:
      clusters:
        "0":
          known:
            osds: { known: { all: 3, silent: [ { osd: osd.2 on pve3, knock: { address: "10.0.0.13:6800", asked: any, answer: { failed: { what: connect, errno: 110, message: Connection timed out } } } } ] } }
      disks: { scsi1: { reading: { found: null, unknown: { what: open and read vms/vm-516-disk-1, errno: 110, message: Connection timed out } } } }
  - name: osds-silent-since-they-offer-another-mode
    finds: osds-silent
    survey:
      clusters: { "0": { known: { osds: { known: { all: 3, only_mode: secure } } } } }
      disks: { scsi1: { reading: { found: null, unknown: { what: open and read vms/vm-516-disk-1, errno: 110, message: Connection timed out } } } }
  - name: osds-silent-since-one-of-them-hangs
    finds: osds-silent
    survey:
      clusters: { "0": { known: { osds: { known: { all: 3 } }, header_placements: [ { <<: *header-placement, silent: &hanging [ { osd: osd.1 on pve2, knock: { address: "10.0.0.12:6800", asked: any, answer: silence } } ] } ] } } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-a-replica-is-dead-or-out-of-reach
    finds: osds-silent
    survey:
      clusters:
        "0":
          known: &dead-replica
            osds: { known: { all: 3 } }
            header_placements: [ { <<: *header-placement, silent: [ { osd: osd.2 on pve3, knock: { address: "10.0.0.13:6800", asked: any, answer: { failed: { what: connect, errno: 111, message: Connection refused } } } } ] } ]
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-nodown-keeps-a-dead-one-up
    finds: osds-silent
    survey:
      clusters: { "0": { known: { <<: *dead-replica, health: { known: { status: HEALTH_WARN, checks: [ [OSDMAP_FLAGS, "nodown flag(s) set"] ] } } } } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-they-do-not-reach-each-other
    finds: osds-silent
    survey:
      clusters:
        "0":
          known:
            health: { known: { status: HEALTH_WARN, checks: [ [PG_AVAILABILITY, "Reduced data availability: 1 pg inactive, 1 pg peering"] ] } }
            inactive_pools: { known: [ { pool: vms, count: 1, groups: ["pg 2.1f is stuck peering for 2m, current state peering, last acting [1,0,2]"] } ] }
            osds: { known: { all: 3 } }
            header_placements: [ { <<: *header-placement, silent: [] } ]
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-one-that-is-down-has-the-newest-copy
    finds: osds-silent
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 3, down: [osd.1 on pve2] } }, header_placements: [ { <<: *header-placement, osds: [osd.0 on pve1, osd.2 on pve3], unfound: true } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-for-a-reason-that-is-not-known
    finds: osds-silent
    survey: { disks: { scsi1: *no-answer-of-image } }
  - name: placement-groups-inactive-since-no-osd-has-the-class
    finds: placement-groups-inactive
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 3 } }, header_placements: [ { <<: *header-placement, osds: [], spread: { <<: *spread, rule: fast, device_class: ssd, buckets: 0, osds: 0 } } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: placement-groups-inactive-since-there-is-one-osd
    finds: placement-groups-inactive
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 1 } }, header_placements: [ { <<: *header-placement, osds: [osd.0 on pve1], spread: { <<: *spread, buckets: 1, osds: 1 } } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: placement-groups-inactive-since-there-is-one-host
    finds: placement-groups-inactive
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 3 } }, header_placements: [ { <<: *header-placement, osds: [osd.0 on pve1], spread: { <<: *spread, buckets: 1, osds: 3 } } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: monitor-forwarded
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm:
          way: &forwarded
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: "10.0.0.11:30789" }
            hosts: [ { name: 10.0.0.11, port: 30789, protocol: any, found: { at: [10.0.0.11] } } ]
            knocks: [ { address: "10.0.0.11:30789", asked: any, answer: { ceph: v1 }, goes_by: "10.244.1.7:6789" } ]
        ceph-krbd: { way: *forwarded }
  - name: packets-lost
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-vm:
          way: &lost
            conf: { known: { path: /etc/pve/ceph.conf } }
            named: { by: "/etc/pve/ceph.conf, line 4", text: "10.0.0.11" }
            hosts: [ { name: 10.0.0.11, protocol: any, found: { at: [10.0.0.11] } } ]
            knocks: [ { address: "10.0.0.11:3300", asked: v2, answer: { ceph: v2 } } ]
            lost: 9000
        ceph-krbd: { way: *lost }
  - name: keyring-missing
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.admin, errno: 95, message: Operation not supported } } }
      storages: { ceph-vm: { connection: { keyring: null }, keyring: null }, ceph-krbd: { connection: { keyring: null }, keyring: null } }
  - name: keyring-without-user
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.vms, errno: 13, message: Permission denied } } }
      storages:
        ceph-vm: { section: { username: vms }, connection: { user: vms }, keyring: { content: { known: { key: no_key, others: [client.admin] } } } }
        ceph-krbd: { section: { username: vms }, connection: { user: vms }, keyring: { content: { known: { key: no_key, others: [client.admin] } } } }
  - name: keyring-without-user-since-its-name-has-a-prefix
    finds: keyring-without-user
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.client.vms, errno: 13, message: Permission denied } } }
      storages:
        ceph-vm: { section: { username: client.vms }, connection: { user: client.vms }, keyring: { content: { known: { key: no_key, others: [client.vms] } } } }
        ceph-krbd: { section: { username: client.vms }, connection: { user: client.vms }, keyring: { content: { known: { key: no_key, others: [client.vms] } } } }
  - name: rights-missing
    survey:
      storages: { ceph-vm: { connection: { user: vms }, caps: { known: { mon: profile rbd, osd: profile rbd pool=vms } } } }
      disks: { scsi0: { reading: { found: { data_pool: { known: { name: vms-ec, readable: { known: false } } } } } } }
  - name: rights-missing-in-caps-that-no-daemon-parses
    finds: rights-missing
    survey:
      storages: { ceph-vm: { connection: { user: vms }, caps: { known: { mon: profile rbd, osd: "profile rbd pool=vms, osd blacklist" } } } }
      disks: { scsi0: { reading: { found: null, unknown: { what: open vms/vm-516-disk-0, errno: 1, message: Operation not permitted } } } }
  - name: blocklist-not-permitted
    survey: { storages: { ceph-vm: { connection: { user: vms }, caps: { known: { mon: allow r, osd: profile rbd pool=vms } } } } }
  - name: blocklist-not-permitted-by-caps-that-no-daemon-parses
    finds: blocklist-not-permitted
    survey: { storages: { ceph-vm: { connection: { user: vms }, caps: { known: { mon: allow r, osd: "profile rbd pool=vms, osd blacklist" } } } } }

  # ------------------------------------------------------------------------- what Proxmox VE or the kernel refuses, and why
  - name: placement-groups-inactive
    survey:
      clusters:
        "0":
          known:
            health: { known: { status: HEALTH_WARN, checks: [ [PG_AVAILABILITY, "Reduced data availability: 3 pgs inactive"] ] } }
            inactive_pools: { known: [ { pool: vms, count: 3, groups: ["pg 2.1f is stuck inactive for 5m, current state unknown, last acting []"] } ] }
      disks: { scsi1: { reading: { found: null, unknown: { what: open vms/vm-516-disk-1, errno: 110, message: Connection timed out } } } }
  - name: placement-groups-inactive-while-the-images-can-be-read
    finds: placement-groups-inactive
    survey: { clusters: { "0": { known: { inactive_pools: { known: [ { pool: vms, count: 1, groups: ["pg 2.1f is down, acting [3]"] } ] } } } } }
  - name: placement-groups-inactive-only-for-the-manager
    finds: placement-groups-inactive
    survey:
      clusters:
        "0":
          known: &unknown-group
            health: { known: { status: HEALTH_WARN, checks: [ [PG_AVAILABILITY, "Reduced data availability: 1 pg inactive"] ] } }
            inactive_pools: { known: [ &pool-with-unknown-group { pool: vms, count: 1, cause: osd-unheard, groups: ["pg 2.1f is stuck inactive for 5m, current state unknown, last acting []"] } ] }
            osds: { known: { all: 3 } }
  - name: placement-groups-inactive-that-no-osd-reports
    finds: placement-groups-inactive
    survey: { clusters: { "0": { known: { <<: *unknown-group, inactive_pools: &not-on-its-osd { known: [ { <<: *pool-with-unknown-group, cause: not-on-its-osd } ] } } } } }
  - name: placement-groups-inactive-since-their-osd-was-purged
    finds: placement-groups-inactive
    survey: { clusters: { "0": { known: &purged { <<: *unknown-group, inactive_pools: *not-on-its-osd, osds: { known: { all: 3, removed: [osd.3] } } } } } }
  - name: placement-groups-inactive-since-the-osd-with-the-header-was-purged
    finds: placement-groups-inactive
    survey: { clusters: { "0": { known: *purged } }, disks: { scsi1: *no-answer-of-image } }
  - name: placement-groups-inactive-since-osds-are-down-or-purged
    finds: placement-groups-inactive
    survey: { clusters: { "0": { known: { <<: *purged, osds: { known: { all: 3, down: [osd.1 on pve2], removed: [osd.3] } } } } } }
  - name: placement-groups-inactive-since-osds-have-just-gone-down
    finds: placement-groups-inactive
    survey:
      clusters:
        "0":
          known: &just-down
            health: { known: { status: HEALTH_WARN, checks: [ [OSD_DOWN, 2 osds down] ] } }
            inactive_pools: { known: [ { pool: vms, count: 5, cause: waiting, is_early: true, groups: ["pg 2.1f is undersized+degraded+peered, acting [0]"] } ] }
            osds: { known: { all: 4, down: [osd.2 on pve3, osd.3 on pve4] } }
  - name: placement-groups-inactive-since-a-flag-keeps-a-hosts-osds-down
    finds: placement-groups-inactive
    survey: { clusters: { "0": { known: { <<: *just-down, osds: { known: { all: 4, down: [osd.2 on pve3, osd.3 on pve4], noup_groups: [pve3] } } } } } }
  - name: placement-groups-inactive-since-too-few-osds-are-left
    finds: placement-groups-inactive
    survey: { clusters: { "0": { known: { <<: *just-down, health: { known: { status: HEALTH_OK, checks: [] } }, osds: { known: { all: 2, removed: [osd.2, osd.3] } } } } } }
  - name: placement-groups-inactive-although-all-osds-are-up
    finds: placement-groups-inactive
    survey:
      clusters: { "0": { known: { <<: *unknown-group, inactive_pools: { known: [ { pool: vms, count: 8, cause: incomplete, groups: ["pg 2.1f is down, acting [0]"] } ] } } } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-all-are-down-and-their-groups-inactive
    finds: osds-silent
    survey:
      clusters:
        "0":
          known:
            health: { known: { status: HEALTH_WARN, checks: [ [OSD_DOWN, 3 osds down], [PG_AVAILABILITY, "Reduced data availability: 32 pgs stale"] ] } }
            inactive_pools: { known: [ { pool: vms, count: 32, cause: waiting, groups: ["pg 2.1f is stuck stale for 2m, current state stale+undersized+peered, last acting [2]"] } ] }
            osds: &all-down { known: { all: 3, down: [osd.0 on pve1, osd.1 on pve2, osd.2 on pve3] } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-the-clocks-differ
    finds: osds-silent
    survey:
      clusters: { "0": { known: { osds: *all-down, clock_skew: { monitor: pve2, seconds: 10800 } } } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-the-monitors-time-out
    finds: osds-silent
    survey:
      clusters:
        "0":
          known:
            blocklist: { known: null, unknown: { what: "ask the monitors for `osd blocklist ls`", errno: 110, message: Connection timed out } }
            health: { known: null, unknown: { origin: late, what: "ask the monitors for `health`", message: there was no answer in time } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-they-restarted-under-noup-and-nodown
    finds: osds-silent
    survey:
      clusters:
        "0":
          known:
            health: &noup-and-nodown { known: { status: HEALTH_WARN, checks: [ [OSDMAP_FLAGS, "noup,nodown flag(s) set"] ] } }
            osds: { known: { all: 3, noup: true } }
            header_placements: [ { <<: *header-placement, silent: [] } ]
      disks: { scsi1: *no-answer-of-image }
  - name: cluster-health-under-noup-and-nodown
    finds: cluster-health
    survey: { clusters: { "0": { known: { health: *noup-and-nodown } } } }
  - name: cluster-full-since-osds-are-full
    finds: cluster-full
    survey:
      clusters:
        "0":
          known: &full-osds
            full_pools: { known: [vms] }
            health: { known: { status: HEALTH_ERR, checks: [ [OSD_FULL, 1 full osd(s)], [POOL_FULL, 1 pool(s) full] ] } }
            osds: { known: { all: 3, full: [osd.1 on pve2], full_ratio: 9500 } }
  - name: cluster-full-although-the-ratio-was-raised
    finds: cluster-full
    survey: { clusters: { "0": { known: { <<: *full-osds, osds: { known: { all: 3, full: [osd.1 on pve2], full_ratio: 9600 } } } } } }
  - name: cluster-full-by-its-quota
    finds: cluster-full
    survey: { clusters: { "0": { known: { full_pools: { known: [vms] }, pools_over_quota: [vms], health: { known: { status: HEALTH_WARN, checks: [ [POOL_FULL, 1 pool(s) full] ] } } } } } }
  - name: pool-missing-since-the-monitors-are-new
    finds: pool-missing
    survey: { clusters: { "0": { known: { osds: { known: { all: 0 } } } } }, disks: { scsi0: { reading: pool_missing }, scsi1: { reading: pool_missing } } }
  - name: placement-groups-inactive-in-a-new-pool-of-new-monitors
    finds: placement-groups-inactive
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 0 } }, header_placements: [ { <<: *header-placement, osds: [], spread: { <<: *spread, buckets: 0, osds: 0 } } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: disk-dropped-perhaps
    finds: disk-dropped
    survey:
      guest: { notes: [ { disk: scsi0, may_be_newer: true, file: /etc/pve/nodes/pve1/qemu-server/516.conf, line: 9, text: "Proxmox VE 9.2 ignores scsi0, but a newer one may accept it: the value of `aio` is not one of native, threads, io_uring" } ] }
      disks: { scsi0: { pve_drops: { why: "the value of `aio` is not one of native, threads, io_uring", unknown_option: false, unknown_choice: true } } }
  - name: config-line-dropped-perhaps
    finds: config-line-dropped
    survey: { guest: { notes: [ { may_be_newer: true, file: /etc/pve/nodes/pve1/qemu-server/516.conf, line: 9, text: "Proxmox VE 9.2 ignores scsi0, but a newer one may accept it: unknown option future" } ] } }
  - name: storage-line-dropped-perhaps
    finds: storage-line-dropped
    survey: { guest: { notes: [ { storage: ceph-krbd, may_be_newer: true, file: /etc/pve/storage.cfg, line: 12, text: "Proxmox VE 9.2 ignores content of the storage ceph-krbd, but a newer one may accept it: `images,newtype` is not valid" } ] } }
  - name: kernel-too-old
    when: hook
    survey:
      history:
        - &too-old
          <<: *failed
          errno: 110
          message: "error 110 (ETIMEDOUT, Connection timed out): rbd: sysfs write failed | rbd: map failed: (110) Connection timed out"
          kernel_log: ["libceph: mon0 (1)10.0.0.11:6789 feature set mismatch, my 106b84a842a42 < server's 40106b84a842a42, missing 400000000000000"]
        - *too-old
        - *too-old
  - name: map-failed-since-messages-are-not-signed
    finds: map-failed
    when: hook
    survey: { history: [ { <<: *failed, errno: 110, message: "error 110 (ETIMEDOUT, Connection timed out): rbd: sysfs write failed", kernel_log: ["libceph: read_partial_message 0000000012ab34c0 signature check failed", "libceph: osd0 (1)10.0.0.11:6801 bad crc/signature", "libceph: read_partial_message 0000000012ab34c1 signature check failed", "libceph: osd0 (1)10.0.0.11:6801 bad crc/signature", "libceph: read_partial_message 0000000012ab34c2 signature check failed", "libceph: osd0 (1)10.0.0.11:6801 bad crc/signature"] } ] }
  - name: map-option-unknown
    when: hook
    survey: { history: [ { <<: *failed, errno: 22, message: "error 22 (EINVAL, Invalid argument): rbd: unknown map option 'nonsense' | rbd: couldn't parse map options" } ] }
  - name: kernel-keyring-refused
    when: hook
    survey:
      history:
        - &no-room { <<: *failed, errno: 122, message: "error 122 (EDQUOT, Disk quota exceeded): rbd: failed to add secret 'client.admin' to kernel | rbd: map failed: (122) Disk quota exceeded" }
        - *no-room
        - *no-room
  - name: firmware-missing
    survey: { node: { snippets: [ { option: bios, volid: /usr/share/pve-edk2-firmware/OVMF_CODE.fd, refused: { known: "EFI base image '/usr/share/pve-edk2-firmware/OVMF_CODE.fd' not found" } } ] } }
  - name: disk-options-refused
    survey: { disks: { scsi1: { native_aio_cached: true } } }
  - name: boot-order-skips-disks
    survey: { guest: { boot_order: { order: [scsi0, ide2, net0], gone: [scsi0], disks: [virtio0] } } }
  - name: boot-order-skips-disks-of-which-there-are-several
    finds: boot-order-skips-disks
    survey: { guest: { boot_order: { order: [ide0, net0], gone: [ide0], disks: [scsi0, scsi1] } } }
  - name: boot-order-skips-disks-perhaps-on-purpose
    finds: boot-order-skips-disks
    survey: { guest: { boot_order: { order: [net0], disks: [scsi0] } } }
  - name: image-smaller
    survey: { disks: { scsi0: { named_size: 34359738368, reading: { found: { size: 67108864, objects: 16 } } } } }
  - name: config-line-dropped-of-a-snapshot-that-is-half-deleted
    finds: config-line-dropped
    survey: { guest: { unfinished_snapshots: [daily] } }
  - name: hookscript-missing
    survey: { guest: { hookscript: "local:snippets/mine.pl" }, node: { snippets: [ { option: hookscript, volid: "local:snippets/mine.pl", refused: { known: "script 'local:snippets/mine.pl' does not exist (/var/lib/vz/snippets/mine.pl: No such file or directory)" } } ] } }
  - name: hookscript-missing-its-permission
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: hookscript, volid: "local:snippets/mine.pl", fault: { not_executable: { path: /var/lib/vz/snippets/mine.pl } }, refused: { known: "script 'local:snippets/mine.pl' is not executable (/var/lib/vz/snippets/mine.pl)" } } ] } }
  - name: hookscript-missing-from-the-snippets-directory
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: hookscript, volid: "local:iso/mine.pl", fault: misplaced, refused: { known: "'local:iso/mine.pl' is not in the snippets directory" } } ] } }
  - name: hookscript-missing-on-a-disabled-storage
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: hookscript, volid: "local:snippets/rbd-preflight", fault: { storage_off: { is_disabled: true, instead: local-btrfs } }, refused: { known: "storage 'local' is disabled" } } ] } }
  - name: hookscript-missing-on-a-storage-of-other-nodes
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: hookscript, volid: "data:snippets/mine.pl", fault: { storage_off: { is_disabled: false, instead: local } }, refused: { known: "storage 'data' is not available on node 'pve1'" } } ] } }
  - name: hookscript-missing-its-interpreter
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: hookscript, volid: "local:snippets/mine.py", missing_interpreter: /usr/bin/python2.7, refused: { known: "/var/lib/vz/snippets/mine.py begins with `#!/usr/bin/python2.7`" } } ] } }
  - name: last-start-failed-in-a-hookscript
    finds: last-start-failed
    survey:
      node:
        beyond_disks:
          failed_start:
            age: 200
            error: "hookscript error for 516 on pre-start: command '/var/lib/vz/snippets/mine.pl 516 pre-start' failed: exit code 1"
            cause: binding the GPU
            log: "/var/log/pve/tasks/0/UPID:pve1:0000ABCD:00012345:6B03C850:qmstart:516:root@pam:"
            config_changed: false
  - name: hookscript-missing-that-another-calls
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: earlier hookscript, volid: "local:snippets/mine.pl", refused: { known: "script 'local:snippets/mine.pl' does not exist" } } ] } }
  - name: hookscript-missing-perhaps
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: hookscript, volid: "local:snippets/mine.pl", refused: &unread { unknown: { what: read /etc/pve/storage.cfg, errno: 5, message: Input/output error } } } ] } }
  - name: hookscript-missing-that-is-our-own
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: hookscript, volid: "local:snippets/rbd-preflight", refused: { known: "script 'local:snippets/rbd-preflight' is not executable (/var/lib/vz/snippets/rbd-preflight)" } } ] } }
  - name: cicustom-missing
    survey: { node: { snippets: [ { option: cicustom user, volid: "local:snippets/user.yml", refused: { known: "volume 'local:snippets/user.yml' does not exist" } } ] } }
  - name: cicustom-missing-perhaps
    finds: cicustom-missing
    survey: { node: { snippets: [ { option: cicustom user, volid: "local:snippets/user.yml", refused: *unread } ] } }
  - name: data-pool-missing-of-cloud-init
    finds: data-pool-missing
    survey: { disks: { scsi1: { key: ide2, role: cloudinit, cdrom: true, before_hook: true, volid: "ceph-krbd:vm-516-cloudinit", image: vm-516-cloudinit, reading: image_missing, lost_data_pool: vms-data } } }
  - name: rights-missing-by-the-word-of-an-osd
    finds: rights-missing
    survey: { storages: { ceph-krbd: { connection: { user: vms }, caps: null, may_write: { known: false } } } }
  - name: volume-missing
    survey:
      guest: { files: { scsi2: "usb:516/vm-516-disk-2.raw" } }
      node: { snippets: [ { option: scsi2, volid: "usb:516/vm-516-disk-2.raw", refused: { known: "unable to activate storage 'usb' - directory is expected to be a mount point but is not mounted: '/mnt/usb'" } } ] }
  - name: volume-missing-perhaps
    finds: volume-missing
    survey:
      guest: { files: { scsi2: "usb:516/vm-516-disk-2.raw" } }
      node: { snippets: [ { option: scsi2, volid: "usb:516/vm-516-disk-2.raw", refused: *unread } ] }
  - name: iso-missing
    survey:
      guest: { isos: { ide2: "local:iso/debian.iso" } }
      node: { snippets: [ { option: ide2, volid: "local:iso/debian.iso", refused: { known: "volume 'local:iso/debian.iso' does not exist (/var/lib/vz/template/iso/debian.iso)" } } ] }
  - name: share-offline-without-a-metadata-server
    finds: share-offline
    survey:
      clusters: &no-mds { "0": { known: { health: { known: { status: HEALTH_ERR, checks: [ [MDS_ALL_DOWN, 1 filesystem is offline] ] } } } } }
      guest: { isos: { ide2: "cephfs:iso/debian.iso" } }
      node: { snippets: [ { option: ide2, volid: "cephfs:iso/debian.iso", unmounted: own_cephfs, refused: { unknown: { what: look at /mnt/pve/cephfs/template/iso/debian.iso, message: "the storage is not mounted; Proxmox VE mounts it at the start" } } } ] }
  - name: hookscript-missing-on-a-storage-that-is-not-mounted
    finds: hookscript-missing
    survey: { node: { snippets: [ { option: hookscript, volid: "nas:snippets/mine.pl", unmounted: other, refused: { known: "script 'nas:snippets/mine.pl' does not exist (/mnt/pve/nas/snippets/mine.pl)" } } ] } }
  - name: iso-missing-perhaps
    finds: iso-missing
    survey:
      guest: { isos: { ide2: "local:iso/debian.iso" } }
      node: { snippets: [ { option: ide2, volid: "local:iso/debian.iso", refused: *unread } ] }
  - name: quorum-missing-in-the-hook
    finds: quorum-missing
    when: hook
    survey: { node: { quorate: { known: false } } }
  - name: cluster-full-in-the-hook
    finds: cluster-full
    when: hook
    survey:
      clusters:
        "0": { known: { full_pools: { known: [vms] }, health: { known: { status: HEALTH_ERR, checks: [ [OSD_FULL, 1 full osd(s)], [POOL_FULL, 1 pool(s) full] ] } } } }
  - name: ms-mode-mismatch-before-the-map
    finds: ms-mode-mismatch
    survey: { clusters: { "0": { known: { only_protocol: v2 } } } }
  - name: qemu-key-missing
    survey: { storages: { ceph-vm: { qemu_keyring: { paths: [/etc/pve/priv/ceph.client.admin.keyring], by_blockdev: true } } } }
  - name: qemu-key-missing-in-an-external-storages-conf
    finds: qemu-key-missing
    survey:
      storages:
        ceph-vm:
          section: { monhost: 10.0.1.1, username: vms }
          connection: { mon_host: 10.0.1.1, user: vms, conf: /etc/pve/priv/ceph/ceph-vm.conf }
          qemu_keyring: { paths: [/etc/pve/priv/ceph-vm.client.vms.keyring], by_blockdev: true }
  - name: qemu-key-missing-perhaps
    finds: qemu-key-missing
    survey: { storages: { ceph-vm: { qemu_keyring: { paths: [/etc/pve/priv/ceph.client.admin.keyring] } } } }
  - name: qemu-key-missing-since-the-keyring-is-another-users
    finds: qemu-key-missing
    survey:
      clusters: { "0": { known: null, unknown: { what: connect to Ceph as client.vms, errno: 13, message: Permission denied } } }
      storages:
        ceph-krbd: &other-user { section: { username: vms }, connection: { user: vms }, keyring: { content: { known: { key: no_key, others: [client.admin] } } } }
        ceph-vm: { <<: *other-user, qemu_keyring: { paths: [/etc/pve/priv/ceph.client.vms.keyring], by_blockdev: true } }
  - name: qemu-key-outdated
    survey: { storages: { ceph-vm: { connection: { user: vms }, second_key: { path: /etc/pve/priv/ceph.client.vms.keyring, same: false, accepted: { known: false }, by_blockdev: true } } } }
  - name: qemu-key-copied
    survey: { storages: { ceph-vm: { connection: { user: vms }, second_key: { path: /etc/pve/priv/ceph.client.vms.keyring, same: true, by_blockdev: true } } } }

  # ------------------------------------------------------- what lies next to the causes above, and needs another answer
  - name: osds-silent-since-one-hangs-while-another-is-down
    finds: osds-silent
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 5, down: [osd.4 on pve5] } }, header_placements: [ { <<: *header-placement, silent: *hanging } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: guest-on-other-node-that-went-off-during-a-backup
    finds: guest-on-other-node
    survey: { guest: { node: pve2, lock: backup }, node: { owner_away: offline } }
  - name: guest-on-other-node-that-is-off-with-a-container
    finds: guest-on-other-node
    survey:
      guest: { kind: lxc, node: pve2 }
      node: { owner_away: offline }
      disks: { scsi0: { key: rootfs, role: rootfs, access: krbd }, scsi1: { key: mp0, role: mountpoint } }
  - name: image-smaller-of-a-containers-volume
    finds: image-smaller
    survey:
      guest: { kind: lxc }
      disks: { scsi0: { key: rootfs, role: rootfs, access: krbd }, scsi1: { key: mp0, role: mountpoint, named_size: 214748364800 } }
  - name: healthy-with-uefi-variables-that-are-smaller-than-their-line-says
    finds: nothing
    survey: { disks: { scsi0: { key: efidisk0, role: efi, named_size: 4194304, reading: { found: { size: 1048576, objects: 1 } } } } }
  - name: pool-erasure-coded-of-cloud-init
    finds: pool-erasure-coded
    survey: { disks: { scsi1: { key: ide2, role: cloudinit, cdrom: true, before_hook: true, volid: "ceph-krbd:vm-516-cloudinit", image: vm-516-cloudinit, reading: pool_erasure_coded } } }
  - name: healthy-with-data-in-an-erasure-coded-pool
    finds: nothing
    survey:
      storages: { ceph-krbd: { section: { data_pool: vms-ec } } }
      disks: { scsi1: { reading: { found: { features: [layering, exclusive-lock, object-map, fast-diff, deep-flatten, data-pool], data_pool: { known: { name: vms-ec, readable: { known: true } } } } } } }
  - name: config-line-dropped-of-a-containers-half-deleted-snapshot
    finds: config-line-dropped
    survey:
      guest: { kind: lxc, unfinished_snapshots: [vzdump] }
      disks: { scsi0: { key: rootfs, role: rootfs, access: krbd }, scsi1: { key: mp0, role: mountpoint } }
  - name: placement-groups-inactive-since-few-osds-have-the-class
    finds: placement-groups-inactive
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 3 } }, header_placements: [ { <<: *header-placement, osds: [osd.1 on pve2], spread: { <<: *spread, rule: fast, device_class: ssd, buckets: 1, left_out: 2, osds: 1 } } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: placement-groups-inactive-since-one-host-has-the-class
    finds: placement-groups-inactive
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 9 } }, header_placements: [ { <<: *header-placement, osds: [osd.1 on pve2], spread: { <<: *spread, rule: fast, device_class: ssd, buckets: 1, left_out: 2, osds: 3 } } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: placement-groups-inactive-since-the-osds-were-taken-out
    finds: placement-groups-inactive
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 3 } }, header_placements: [ { <<: *header-placement, osds: [], spread: { <<: *spread, buckets: 0, left_out: 3, osds: 0 } } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-the-newest-copy-is-on-one-of-several
    finds: osds-silent
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 5, down: [osd.0 on pve1, osd.1 on pve2] } }, header_placements: [ { <<: *header-placement, osds: [osd.2 on pve3, osd.3 on pve4], unfound: true } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-the-newest-copy-went-with-its-osd
    finds: osds-silent
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 3 } }, header_placements: [ { <<: *header-placement, unfound: true } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: osds-silent-since-one-hangs-in-a-cluster-of-two-sites
    finds: osds-silent
    survey:
      clusters:
        "0": { known: { osds: { known: { all: 4 } }, inactive_pools: { known: [] }, header_placements: [ { <<: *header-placement, osds: [osd.1 on pve2, osd.0 on pve1, osd.2 on pve3, osd.3 on pve4], spread: null, silent: *hanging } ] } }
      disks: { scsi1: *no-answer-of-image }
  - name: mapping-busy-by-lvm-on-multipath
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { block: { device: dm-3, name: mpatha, maker: multipath } }, { block: { device: dm-4, name: data-home, maker: lvm } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-busy-by-lvm-of-the-guest
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { block: { device: dm-10, name: web--vg-swap, maker: lvm } }, { block: { device: dm-9, name: web--vg-root, maker: lvm } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: mapping-busy-by-luks-that-is-mounted
    finds: mapping-busy
    survey:
      node:
        kernel: { mappings: { known: [*mapping] } }
        mapping_users: { "0": { holders: { known: [ { block: { device: dm-3, name: secret, maker: luks } }, { mount: { device: dm-3, at: /mnt/secret, seen_by: null } } ] }, guests: { "516": { known: false } } } }
      disks: { scsi1: { linked_device: rbd0 } }
  - name: firmware-missing-of-an-arm-vm
    finds: firmware-missing
    survey: { node: { snippets: [ { option: bios, volid: /usr/share/pve-edk2-firmware/AAVMF_CODE.fd, refused: { known: "EFI base image '/usr/share/pve-edk2-firmware/AAVMF_CODE.fd' not found" } } ] } }
  - name: guest-on-other-node-that-is-off-while-its-disks-are-not-read
    finds: guest-on-other-node
    survey:
      guest: { node: pve2 }
      node: { owner_away: offline }
      disks: { scsi1: { reading: { found: { watchers: *io-error } } } }
  - name: cluster-health-of-an-osd-that-hangs-with-data-alone
    finds: cluster-health
    survey:
      clusters:
        "0": { known: { inactive_pools: { known: [] }, health: { known: { status: HEALTH_WARN, checks: [ [SLOW_OPS, "14 slow ops, oldest one blocked for 97 sec, osd.1 has slow ops"] ] } } } }
      disks: { scsi1: { reading: { found: { data_pool: { known: { name: vms-ec, readable: { known: true } } } } } } }

  # ------------------------------------------------------------------------- causes that look like other ones at first
  # What Ceph 16.2.15 reported with three OSDs, a limit of 12, and one OSD out.
  - name: placement-groups-inactive-since-the-osds-refuse-more
    finds: placement-groups-inactive
    survey:
      clusters:
        "0":
          known: &refused-groups
            health: { known: { status: HEALTH_WARN, checks: [ [PG_AVAILABILITY, "Reduced data availability: 7 pgs inactive"], [SLOW_OPS, "1 slow ops, oldest one blocked for 74 sec, osd.0 has slow ops"], [TOO_MANY_PGS, "too many PGs per OSD (17 > max 12)"] ] } }
            inactive_pools: { known: [ { pool: vms, count: 2, groups: ["pg 1.0 is stuck inactive for 91s, current state activating+degraded, last acting [1,0]", "pg 1.3 is stuck inactive for 91s, current state activating, last acting [0,1]"] } ] }
            groups_per_osd: { average: 17, warning: 12, limit: 12 }
            osds: { known: { all: 3, activating: 7 } }
            header_placements: [ { <<: *header-placement, group: "1.0", osds: [osd.1 on pve2, osd.0 on pve1], spread: { <<: *spread, size: 2, buckets: 2, left_out: 1, osds: 2 } } ]
      disks: { scsi1: *no-answer-of-image }
  - name: placement-groups-inactive-since-the-osds-refuse-more-in-the-first-minute
    finds: placement-groups-inactive
    survey:
      clusters: { "0": { known: { <<: *refused-groups, header_placements: [], inactive_pools: { known: [] }, health: { known: { status: HEALTH_WARN, checks: [ [TOO_MANY_PGS, "too many PGs per OSD (17 > max 12)"] ] } } } } }
      disks:
        scsi0: { storage: ceph-krbd, reading: { found: null, unknown: { origin: late, what: open and read vms/vm-516-disk-0, message: no answer reached this node in time } } }
        scsi1: *no-answer-of-image
  - name: placement-groups-inactive-since-the-osds-refuse-more-while-the-images-can-be-read
    finds: placement-groups-inactive
    survey: { clusters: { "0": { known: { <<: *refused-groups, osds: null, header_placements: [] } } } }
  # With Ceph 20.2.4, another image opened, and the object with the pool's mirroring did not answer.
  - name: placement-groups-inactive-since-the-osds-refuse-more-and-an-image-is-half-read
    finds: placement-groups-inactive
    survey:
      clusters: { "0": { known: *refused-groups } }
      disks:
        scsi0: { storage: ceph-krbd, reading: { found: { mirroring: { known: null, unknown: { what: read the mirroring of vms/vm-516-disk-0, errno: 110, message: Connection timed out } } } } }
        scsi1: *no-answer-of-image
  # The average is far below the limit, so one OSD may be over it, or the cause is another one.
  - name: placement-groups-inactive-that-stay-activating
    finds: placement-groups-inactive
    survey:
      clusters: { "0": { known: { <<: *refused-groups, groups_per_osd: { average: 17, warning: 12, limit: 36 } } } }
      disks: { scsi1: *no-answer-of-image }
  - name: cluster-unreachable-since-a-firewall-drops-msgr2
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-krbd:
          way:
            <<: *no-quorum
            knocks:
              - { address: "10.0.0.11:3300", asked: v2, answer: { failed: { what: connect, errno: 110, message: Connection timed out } } }
              - &msgr1 { address: "10.0.0.11:6789", asked: v1, answer: { ceph: v1 } }
  - name: cluster-unreachable-while-msgr2-is-refused
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-krbd: { way: { <<: *no-quorum, knocks: [ { address: "10.0.0.11:3300", asked: v2, answer: { failed: { what: connect, errno: 111, message: Connection refused } } }, *msgr1 ] } }
  - name: cluster-unreachable-with-another-error-for-each-monitor
    finds: cluster-unreachable
    survey:
      clusters: { "0": *no-answer }
      storages:
        ceph-krbd:
          way:
            <<: *too-few
            knocks:
              - { address: "10.0.0.11:3300", asked: v2, answer: { failed: { what: connect, errno: 110, message: Connection timed out } } }
              - { address: "10.0.0.12:3300", asked: v2, answer: { failed: { what: connect, errno: 111, message: Connection refused } } }
              - { address: "10.0.0.13:3300", asked: v2, answer: { failed: { what: connect, errno: 113, message: No route to host } } }
  - name: monitor-port-wrong-for-qemu
    finds: monitor-port-wrong
    survey: &without-msgr2
      clusters: { "0": { known: { only_protocol: v1 } } }
      storages: { ceph-vm: { section: { monhost: 10.0.0.21 10.0.0.22 }, qemu_ports: { with_msgr1: "10.0.0.21:6789,10.0.0.22:6789", by_blockdev: true } } }
  - name: monitor-port-wrong-for-qemu-in-the-hook
    finds: monitor-port-wrong
    when: hook
    survey: *without-msgr2
  - name: in-use-elsewhere-behind-the-same-nat
    finds: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.12:0/1794231507": "this node, or another host behind the same NAT" } }
      disks: { scsi0: { reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } }
  - name: in-use-elsewhere-on-a-node-without-the-guest
    finds: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.12:0/1794231507": "node pve2" } }
      disks: { scsi1: { reading: { found: { watchers: { known: [*watcher] }, lock: *lock } } } }
  - name: in-use-elsewhere-by-another-nodes-kernel
    finds: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.12:0/1794231507": "node pve2" } }
      disks: { scsi1: { reading: { found: { watchers: { known: [ { <<: *watcher, cookie: 18446462598732840961 } ] } } } } }
  - name: in-use-elsewhere-on-a-fenced-node-with-a-client-for-each-disk
    finds: in-use-elsewhere
    survey:
      node: { whereabouts: { "10.0.0.12:0/1794231507": "node pve2", "10.0.0.12:0/2204518836": "node pve2" } }
      disks:
        scsi0: { reading: { found: { watchers: { known: [ { <<: *watcher, address: "10.0.0.12:0/2204518836", client: 804513 } ] } } } }
        scsi1: { reading: { found: { watchers: { known: [*watcher] } } } }
  - name: in-use-elsewhere-by-a-kernel-without-exclusive-lock
    finds: in-use-elsewhere
    survey:
      disks: { scsi0: { reading: { found: { features: [layering, deep-flatten], watchers: { known: [ { <<: *watcher, cookie: 18446462598732840961 } ] } } } } }
  - name: in-use-elsewhere-since-this-node-has-it-mapped
    finds: in-use-elsewhere
    survey:
      guest: { node: pve2 }
      node: { kernel: { mappings: { known: [*mapping] } }, mapping_users: { "0": { holders: { known: [] }, guests: {} } } }
      disks: { scsi1: { linked_device: rbd0, reading: { found: { lock: *own-lock, watchers: { known: [ &own-watcher { address: "10.0.0.11:0/492268007", client: 804120, cookie: 18446462598732840961 } ] } } } } }
  - name: in-use-elsewhere-since-this-node-has-it-mapped-while-the-guest-runs
    finds: in-use-elsewhere
    survey:
      guest: { node: pve2 }
      node: { kernel: { mappings: { known: [*mapping] } }, mapping_users: { "0": { holders: { known: [] }, guests: {} } } }
      disks: { scsi1: { linked_device: rbd0, reading: { found: { lock: *lock, watchers: { known: [*own-watcher, *watcher] } } } } }
  - name: rights-missing-to-a-cache-tier
    finds: rights-missing
    survey:
      clusters: { "0": { known: { cache_tiers: { vms: vms-hot } } } }
      storages: &user-of-vms { ceph-krbd: { connection: { user: vms }, caps: { known: { mon: profile rbd, osd: profile rbd pool=vms } } } }
      disks: &refused-image { scsi1: { reading: { found: null, unknown: { what: open vms/vm-516-disk-1, errno: 1, message: Operation not permitted } } } }
  - name: rights-missing-although-the-caps-name-the-pool
    finds: rights-missing
    survey: { storages: *user-of-vms, disks: *refused-image }
  - name: plugin-missing
    survey:
      disks:
        scsi0:
          reading: &not-implemented { found: null, unknown: { what: open vms/vm-516-disk-0, errno: 38, message: Function not implemented } }
          obstacle: { plugin_missing: &pwl-cache { name: pwl_cache, path: /usr/lib/ceph/librbd/libceph_librbd_pwl_cache.so, set_for: pool } }
  - name: plugin-missing-with-writes-in-its-cache
    finds: plugin-missing
    survey: { disks: { scsi0: { reading: *not-implemented, obstacle: { plugin_missing: { <<: *pwl-cache, unwritten: { known: { host: pve2, path: /mnt/pwl/vm-516.pool } } } } } } }
  - name: plugin-missing-here-for-another-nodes-guest
    finds: plugin-missing
    survey: { guest: { node: pve2 }, disks: { scsi0: { reading: *not-implemented, obstacle: { plugin_missing: *pwl-cache } } } }
  - name: image-missing-but-in-another-pool
    finds: image-missing
    survey: { disks: { scsi1: { reading: image_missing, elsewhere: [ &elsewhere { spec: { pool: fast, namespace: null, image: vm-516-disk-1 }, storage: ceph-fast, size: 42949672960, changed: 1795300000 } ] } } }
  - name: pool-missing-since-it-was-renamed
    finds: pool-missing
    survey: { disks: { scsi1: { reading: pool_missing, elsewhere: [ { <<: *elsewhere, storage: null } ] } } }
  - name: pool-erasure-coded-without-overwrites-for-cloud-init
    finds: pool-erasure-coded
    survey: { disks: { scsi1: { key: ide2, role: cloudinit, cdrom: true, before_hook: true, volid: "ceph-krbd:vm-516-cloudinit", image: vm-516-cloudinit, reading: image_missing, obstacle: { no_overwrites: vms-data } } } }
  - name: lock-stale-of-another-nodes-guest
    finds: lock-stale
    survey: { guest: { node: pve2 }, disks: { scsi0: { reading: { found: { lock: *lock } } } } }
