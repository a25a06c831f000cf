# The settings of rbd-preflight on this node. Every setting below is commented out, and shows its built-in value.
#
# To apply a setting to all nodes of the cluster, put it in /etc/pve/rbd-preflight.yaml. A node's own file takes
# precedence over the cluster's file. Within one file, a setting under `guests` takes precedence over one under
# `storages`, and both take precedence over a setting at the top level. Times are in seconds, unless you add a unit, as
# in `90s` or `2m`.
#
# `check`, `doctor` and the task log of each start report every mistake in the settings, with its file and line.
# - A setting that the tool does not understand has no effect. An unknown key, an empty value or a number that is out
# of range usually causes only a warning.
# - If a mistake looks like an attempt to forbid changes, the tool changes nothing until you correct it. A mistake in
# the section of a guest or a storage affects only that guest or storage. Anywhere else, it affects all guests.
# - A wrong value of `mode` or `change` looks like such an attempt. The same goes for a mistake that contains a word
# such as `off`, `no`, `disable`, `exclude`, `skip` or `read_only`. Non-ASCII text counts too, because it may mean
# "off" in another language.
# - You can write remarks in any language under the keys `note`, `comment`, `description`, `owner` and `reason`. A
# remark has no effect, unless it contains one of those English words. Do not rely on a remark to forbid changes. Write
# `mode: check` instead.
# - While a file is not valid YAML, the tool changes nothing for any guest. It uses the last valid version of the file,
# and adds each `mode: off` and each code under `ignore` from the broken version, for the section that they are in. If
# there is no earlier valid version, the tool uses the lines that it can understand.
# - A file also counts as not valid if it has more than 128 brackets open at once, or if its aliases expand to more
# than 2 MiB. A file larger than 1 MiB is not read at all, and `on_error` then decides whether guests start.

# What the hook and the services may do:
# - `off`: They do nothing.
# - `report`: The hook checks the disks once, for at most 5 seconds, and logs what it would have done in the mode
# `repair`. It then lets the guest start, even with `on_error: block`. No disk is changed or mapped, and no start is
# deferred. If the guest also has disks on a storage with another mode, that mode still applies to those disks.
# - `check`: No disk is changed, but the hook refuses a start that would fail or put data at risk. If Ceph comes up late
# after a boot, the tool still defers starts (see `late_start`), and still asks HA to retry guests that HA gave up on.
# - `repair`: The tool does everything that it does in the mode `check`, and also fixes what is safe to fix.
#mode: repair

# What happens to a start if the tool cannot finish its check. For example, the settings may be unreadable, librbd may
# be missing, or the hook may still be busy after its deadline.
# - `allow`: The guest starts as it would without the tool.
# - `block`: The guest does not start.
#on_error: allow

# The time limit for the whole hook. If Ceph has only just come back, a start at boot or by HA can take up to
# `watcher_grace` longer, while it waits for Ceph to drop dead clients. If Ceph is still unavailable at the deadline,
# the result depends on who started the guest:
# - A start by hand fails.
# - A start by HA continues.
# - A start at boot continues if you have set `late_start: 0`. Otherwise it is deferred, without waiting this long.
#deadline: 120

# The time limit for a check that you run by hand. In the hook, which may check several times, it limits each check.
#check_deadline: 30

# The time limit for a single rbd command.
#command_timeout: 60

# How long to wait for the Ceph cluster to answer. When the tool retries, as the hook does, each attempt waits twice as
# long as the previous one, up to `check_deadline`.
#connect_timeout: 10

# How long the hook may spend on rebuilding object maps. For the repairs at boot, this is the limit for all guests
# together. 0 turns off the rebuilds in the hook and at boot. `rbd-preflight repair` still rebuilds the maps when you
# run it by hand.
#rebuild_deadline: 60

# How long to wait if another client has an image open, but may already be dead. Ceph stops listing a dead client as a
# watcher of the image after about 30 seconds.
#watcher_grace: 40

# How long after a boot the tool keeps trying to start guests that are waiting for Ceph. If a guest's disks are not
# ready at boot, its start is deferred, and the tool starts the guest as soon as Ceph serves the disks. 0 turns deferred
# starts off. Each start then waits for Ceph until `deadline`, and the guest may stay down.
#late_start: 86400

# Whether the hook maps a guest's krbd disks before the start. The hook maps all of them at once, and retries if a map
# fails. Proxmox VE then finds the disks already mapped. With `false`, Proxmox VE maps them itself.
#map: true

# The image features that krbd disks should have. `pve` stands for the features that Proxmox VE itself turns on before
# it maps an image: exclusive-lock, object-map and fast-diff, on Linux 5.3 and later. You can give a list of feature
# names instead. The tool rejects a list that Proxmox VE would undo, or that cannot be applied to an existing image.
#features:
#  krbd: pve

# Which kinds of repair the tool may make in the mode `repair`. Set a key to `false` to forbid that kind.
# - `features`: turn image features on or off.
# - `journaling`: turn journaling off if it keeps the kernel from mapping an image that is not mirrored.
# - `object_map`: rebuild invalid object maps.
# - `locks`: break the lock of a dead client. `false` only forbids this as a repair of its own. `rbd map`, QEMU and the
# other repairs still take such a lock over.
#change:
#  features: true
#  journaling: true
#  object_map: true
#  locks: true

# The codes of findings that should not stop a start, such as `kernel-too-old`. These findings are still shown, as
# warnings. All safety rules still apply, so the tool still does not change an image that is in use.
# - Do not list `in-use-elsewhere`, or any other code that `start --ignore` refuses, because the start would put data at
# risk. findings.md lists these codes.
# - Lists are not merged. A guest's list replaces the general list, and a list in the node's file replaces the lists in
# the cluster's file.
# - A code also covers the more specific codes that were split off from it. For example, `cluster-auth-failed` covers
# `keyring-missing`, and `cluster-unreachable` covers `monitor-name-unresolved`.
# - A code that only a newer release knows is skipped with a warning.
#ignore: []

# The disks of a VM that several guests write to on purpose, with a cluster file system. An example is `[scsi1]`. Put
# this setting under `guests`, in the section of each of these VMs. The hook then lets the VM start no matter which
# other clients write to the disk. The setting only applies to an image without the feature exclusive-lock
# (`rbd create --image-shared`). Keep the image on a storage without `krbd`, because Proxmox VE turns exclusive-lock on
# when it maps an image.
#shared_disks: []

# The IP addresses of hosts that only read images, such as a backup server. A client on one of these hosts does not stop
# a start. The tool takes your word for it, and cannot tell if such a client is about to write. The setting only applies
# to images with the feature exclusive-lock. A client on a listed host still stops a start in these cases:
# - It owns the image's lock.
# - It is a kernel client.
# - Its address is known to belong to a node of this cluster, or the hook has recorded a guest's client at that address.
#readers: []

# Settings that apply only to the disks on one storage. You can use `mode`, `features`, `change` and `ignore` here.
#storages:
#  my-ceph-storage:
#    mode: check

# Settings that apply only to one guest, by its VMID. You can use every key above here, except `storages`.
#guests:
#  100:
#    deadline: 300
