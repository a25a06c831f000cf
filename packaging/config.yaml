# The settings of rbd-preflight on this node. Every setting below is commented out, and shows its built-in value.
#
# Settings for all nodes of the cluster go in /etc/pve/rbd-preflight.yaml. A node's own file overrides the cluster's
# file. Within one file, `guests` overrides `storages`, and both override the top level. Times are in seconds, unless
# you add a unit, as in `2m`.
#
# `check`, `doctor` and the task log of each start report every mistake in the settings, with its file and line.
# - A line that the tool does not understand is usually skipped with a warning.
# - If the line might mean "do not touch", as `mode: chek` or `repairs: off` might, the tool stops repairing until you
# correct it. In the section of a guest or a storage, this affects only that guest or storage.
# - Write remarks as `#` comments. A line such as `note: no backup` stops repairs, because it contains "no".
# - While a file is not valid YAML, the tool repairs nothing, and takes its other settings from the file's last valid
# version.

# What the hook and the services may do:
# - `off`: They do nothing.
# - `report`: The hook checks the disks for at most 5 seconds, and only logs what it would have done. It changes
# nothing, and lets the guest start even with `on_error: block`.
# - `check`: No disk is changed, but the hook refuses a start that would fail or put data at risk. If Ceph comes up late
# after a boot, the tool still brings the guests back (see `late_start`).
# - `repair`: The tool works as with `check`, and also fixes what is safe to fix.
#mode: repair

# What happens to a start if the tool cannot finish its check, for example because the hook is stuck, or a settings
# file is unreadable or larger than 1 MiB.
# - `allow`: The guest starts as it would without the tool.
# - `block`: The guest does not start.
#on_error: allow

# The time limit for the whole hook. If Ceph is still unavailable by then, a start by hand fails, and a start by HA
# continues. For a start at boot, see `late_start`. If Ceph has only just come back, a start at boot or by HA can take
# up to `watcher_grace` longer.
#deadline: 120

# The time limit for a single check, by hand or in the hook.
#check_deadline: 30

# The time limit for a single rbd command.
#command_timeout: 60

# How long the first attempt to connect to Ceph may take. Retries wait longer, up to `check_deadline`.
#connect_timeout: 10

# How long the hook may spend on rebuilding object maps. For the repairs at boot, this is the limit for all guests
# together. With 0, maps are only rebuilt when you run `rbd-preflight repair`.
#rebuild_deadline: 60

# How long to wait if another client has an image open, but may already be dead. Ceph drops a dead client after about 30
# seconds.
#watcher_grace: 40

# If Ceph is not ready at boot, the tool defers a guest's start until Ceph serves its disks. This is how long after the
# boot it keeps trying. 0 turns deferred starts off. A start at boot then waits for Ceph until `deadline` and continues,
# so the guest may stay down.
#late_start: 86400

# Whether the hook maps a guest's krbd disks before the start. The hook maps all of them at once, and retries if a map
# fails. With `false`, Proxmox VE maps them itself.
#map: true

# The image features that krbd disks should have. `pve` stands for exclusive-lock, object-map and fast-diff, which
# Proxmox VE turns on before it maps an image. There is no reason to change this setting, because the tool accepts no
# other set of features.
#features:
#  krbd: pve

# Which kinds of repair the tool may make in the mode `repair`. Set a key to `false` to forbid that kind.
# - `features`: turn image features on or off.
# - `journaling`: turn journaling off if it keeps the kernel from mapping an image that is not mirrored.
# - `object_map`: rebuild invalid object maps.
# - `locks`: break the lock of a dead client. `false` does not protect such a lock, because `rbd map`, QEMU and the
# other repairs still break it when they need it.
#change:
#  features: true
#  journaling: true
#  object_map: true
#  locks: true

# The codes of findings that should not stop a start, such as `kernel-too-old`. These findings become warnings. The tool
# still never changes an image that is in use.
# - Never list a code that protects data, such as `in-use-elsewhere`. The tool would obey, and start the guest despite
# the risk. These codes are in findings.md, under "What `start --ignore` refuses".
# - Lists are not merged. A guest's list replaces the general list, and a list in the node's file replaces the lists in
# the cluster's file.
# - Some codes also cover more specific ones. For example, `cluster-auth-failed` covers `keyring-missing`.
#ignore: []

# The disks that several VMs write to on purpose, with a cluster file system, such as `[scsi1]`. Put this setting under
# `guests`, for each of these VMs. The hook then lets the VM start no matter which other clients write to the disk. The
# image must not have the feature exclusive-lock (create it with `rbd create --image-shared`). Keep it on a storage
# without `krbd`, because Proxmox VE turns that feature on when it maps an image.
#shared_disks: []

# The IP addresses of hosts that only read images, such as a backup server. A client on such a host does not stop a
# start, even if it is about to write. This only applies to images with the feature exclusive-lock. The client still
# stops a start in these cases:
# - It owns the image's lock.
# - It is a kernel client.
# - The host is a node of this cluster, or the image's records show that a guest runs there.
#readers: []

# Settings for the disks on one storage. You can use `mode`, `features`, `change` and `ignore` here. If a guest has
# disks on several storages, each disk follows its own storage's settings.
#storages:
#  my-ceph-storage:
#    mode: check

# Settings for one guest, by its VMID. You can use every key above here, except `storages`.
#guests:
#  100:
#    deadline: 300
