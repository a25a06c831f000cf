# Settings of rbd-preflight on this node. Everything below is commented out and shows the built-in value.
#
# The same keys in /etc/pve/rbd-preflight.yaml apply to all nodes of the cluster; a node's own file takes precedence.
# Within one file, `guests` takes precedence over `storages`, and both over the rest. Times are in seconds, or written
# as `90s` or `2m`.
#
# `check`, `doctor` and the task log of each start name every mistake with its file and line.
# - A setting that cannot be understood has no effect. An unknown key, an empty value and a number out of range are
# usually only warnings.
# - If it may be meant to forbid changes (a word such as `off`, `no`, `disable`, `exclude`, `skip` or `read_only`, or a
# wrong value of `mode` or `change`), the tool changes nothing until you correct it. That applies to the guest or
# storage whose section it is in, or else to all guests.
# - Non-ASCII text may mean "off" too, except in a remark (`note`, `comment`, `description`, `owner`, `reason`), where
# only the English words count. A remark has no other effect: to forbid changes, write `mode: check`.
# - While a file is not valid YAML, the tool changes nothing for any guest, and the file's last valid version applies.
# A `mode: off` in the broken file also counts, for its own section, and so do the codes of an `ignore`. If there is no
# last valid version, the file is read line by line.
# - A file with more than 128 brackets open at once, or whose aliases expand to more than 2 MiB, counts as not valid.
# A file larger than 1 MiB is not read at all (see `on_error`).

# What the hook and the services may do:
# - `off`: nothing.
# - `report`: check once, for at most 5 seconds, say what `repair` would have done, and let the start go on, whatever
# `on_error` says. No disk is changed or mapped, and no start is deferred. Disks on storages with another mode keep it.
# - `check`: change no disk, but refuse a start that would fail or put data at risk. Starts are still deferred at boot
# and made later, and guests are handed back to HA.
# - `repair`: also fix what is safe to fix.
#mode: repair

# What happens if the tool cannot finish its check (unreadable settings, no librbd, still busy after the deadline):
# - `allow`: the guest starts as it would without the tool.
# - `block`: it does not start.
#on_error: allow

# Time limit for the whole hook. If the cluster is still not available by then, a start by HA continues, and one by hand
# fails. A start at boot is deferred instead (`late_start`), or continues if that is turned off. If the cluster has only
# just come back, a start at boot or by HA waits up to `watcher_grace` longer for dead clients to be dropped.
#deadline: 120

# Time limit for a check that is run by hand, and for a single reading of the cluster in a hook.
#check_deadline: 30

# Time limit for a single rbd command.
#command_timeout: 60

# How long to wait for the Ceph cluster to answer. Where the tool keeps trying, as in a hook, each retry waits twice as
# long, up to check_deadline.
#connect_timeout: 10

# How long a hook may spend on rebuilding object maps. For the boot unit, this is the limit for all guests together.
# 0 turns these rebuilds off; `rbd-preflight repair` by hand still does them.
#rebuild_deadline: 60

# How long to wait for a watcher that may already be dead. An OSD drops a dead one after about 30 seconds.
#watcher_grace: 40

# After a boot, guests whose disks were not ready are started later, as soon as Ceph serves their disks. This is how
# long the tool keeps trying. 0 turns deferred starts off: each start then waits for Ceph until `deadline`,
# and the guest may stay down.
#late_start: 86400

# Before a start, map the disks that the kernel opens (krbd), all at once and with retries. Proxmox VE then finds them
# mapped and does not map them itself. `false` leaves the mapping to Proxmox VE.
#map: true

# The image features that disks opened by the kernel (krbd) should have. `pve` means what Proxmox VE itself sets before
# each map: exclusive-lock, object-map and fast-diff on kernels since 5.3. You can give a list of names instead, but a
# list that Proxmox VE would undo, or that an existing image cannot be given, is rejected.
#features:
#  krbd: pve

# What may be changed at all if `mode` is `repair`. With `locks: false`, the tool does not break stale locks
# as a separate repair. `rbd map`, QEMU and other changes to the image still take the lock over.
#change:
#  features: true
#  journaling: true
#  object_map: true
#  locks: true

# Codes of findings that should not stop a start, such as `kernel-too-old`. They are still shown, as warnings, and
# every safety rule still applies: an image that somebody uses is never changed. Do not list `in-use-elsewhere`, or
# any other code that `start --ignore` refuses (findings.md lists them), because the start would put data at risk.
# A code also covers those that later
# releases split off from it: `cluster-auth-failed` covers `keyring-missing`, `cluster-unreachable` covers
# `monitor-name-unresolved`. A code that only a newer release knows is skipped with a warning.
# The most specific list applies alone: one for a guest replaces the general one, and one in the node's file replaces
# those in the cluster's.
#ignore: []

# The disks of a VM that several guests write to on purpose, with a cluster file system, such as `[scsi1]`. Set it in
# the section of each of these guests. It admits every writer, and counts only for an image without exclusive-lock
# (`rbd create --image-shared`). Use a storage without `krbd`: Proxmox VE turns that feature on when it maps an image.
#shared_disks: []

# IP addresses of hosts whose clients only read, such as a backup server. Their clients do not stop a start, even one
# that is about to write. This counts only for an image with exclusive-lock, and never for the lock's owner, a kernel
# client, a guest's recorded client, or a known address of a cluster node.
#readers: []

# Settings for the disks of one storage only. Possible here: mode, features, change, ignore.
#storages:
#  my-ceph-storage:
#    mode: check

# Settings for one guest only, by VMID. Every key above is possible here.
#guests:
#  100:
#    deadline: 300
