# The settings of rbd-preflight on this node. Every setting below is commented out, and shows its built-in value.
#
# Settings for all nodes of the cluster go in /etc/pve/rbd-preflight.yaml. A node's own file overrides the cluster's
# file. Within one file, `guests` overrides `storages`, and both override the top level. Times are in seconds, unless
# you add a unit, as in `2m`.
#
# `check`, `doctor` and the task log of each start report every mistake in the settings, with its file and line.
# - A line that the tool does not understand is usually skipped with a warning.
# - If such a line might mean "do not touch", the tool stops repairing until you correct it. In the section of a guest
# or a storage, this affects only that guest or storage.
# - A line might mean "do not touch" if it gives `mode` or `change` a wrong value, as in `mode: chek`. An unknown line
# also counts if it has a word such as `off`, `no`, `not`, `never`, `only`, `disable`, `exclude` or `skip`. Text that is
# not ASCII usually counts too, because it might say the same in another language.
# - The name of a guest or a storage without a colon counts too, such as the 516 in `guests: {516, 517: {mode: off}}`.
# - If one section sets `mode` twice, the more cautious mode counts, whichever comes first. The most cautious is `off`,
# then `report`, `check` and `repair`. So to turn repairs on, edit the existing line instead of adding another.
# - Write remarks as `#` comments. The tool does not know a key such as `note`, so `note: no backup` stops repairs
# because of the word `no`. Do not rely on a remark to forbid changes, though. Write `mode: check` for that.
# - While a file is not valid YAML, the tool repairs nothing, and uses the file's last valid version. It still obeys a
# `mode: off` or an `ignore` in the broken file. If there is no valid version, it uses the lines that it can read.

# What the hook, the services and the commands `repair` and `start` may do. They only repair a disk in the mode `repair`.
# To allow that for one guest, set the mode in that guest's section, as in `guests: {516: {mode: repair}}`.
# - `off`: Nothing is checked, unless you name the guest in `rbd-preflight check`.
# - `report`: The hook checks the disks for at most 5 seconds, and only logs what it would have done. It changes
# nothing, defers no start, and lets the guest start even with `on_error: block`.
# - `check`: No disk is changed, but the hook refuses a start that would fail or put data at risk. If Ceph comes up late
# after a boot, the tool still brings the guests back (see `late_start`).
# - `repair`: The tool works as with `check`, and also fixes what is safe to fix.
#mode: repair

# What happens to a start if the tool cannot finish its check, for example because the hook is stuck, librbd is missing,
# or a settings file is unreadable or larger than 1 MiB.
# - `allow`: The guest starts as it would without the tool.
# - `block`: The guest does not start.
#on_error: allow

# The time limit for the whole hook. If Ceph is still unavailable by then, the hook refuses a start by hand. If HA is
# starting the guest, the hook lets Proxmox VE try the start anyway, as it would without the tool. For a start at boot,
# see `late_start`. In a start at boot or by HA, the hook can exceed this limit by up to `watcher_grace` (see below).
# That happens if Ceph comes back just before the limit, and the hook then has to wait for Ceph to drop a dead client.
#deadline: 120

# The time limit for a single check, by hand or in the hook.
#check_deadline: 30

# The time limit for a single rbd command.
#command_timeout: 60

# How long the first attempt to connect to Ceph may take. Retries wait longer, up to `check_deadline`. After a stop,
# the hook also waits for `check_deadline` if the guest could otherwise not start again.
#connect_timeout: 10

# How long the hook may spend on rebuilding object maps. For the repairs at boot, this is the limit for all guests
# together. With 0, maps are only rebuilt when you run `rbd-preflight repair`.
#rebuild_deadline: 60

# How long to wait if another client has an image open, but may already be dead. Ceph drops a dead client after about 30
# seconds, but begins to count anew whenever an OSD of the image stops or returns. A start by HA therefore waits for 70
# seconds, within the same total limit (see `deadline`). If you set a value, even 40, it applies to HA too.
#watcher_grace: 40

# If Ceph is not ready at boot, the tool defers a guest's start until Ceph serves its disks. This is how long after the
# boot it keeps trying. 0 turns deferred starts off. At boot, the hook then waits for Ceph until `deadline`, and lets
# Proxmox VE try the start. If Ceph is still not ready, that start fails, and the tool does not retry it.
#late_start: 86400

# If a guest's start is held up for longer than this, and somebody has stepped in, the tool leaves the guest to that
# person. To step in is to type in a terminal on the node, begin a task in the web interface, add a guest or a drive, or
# run `rbd-preflight start --all --onboot`. A value above `late_start` turns this rule off, which also suits a site
# whose automation logs in with a password or creates disks.
# A longer time is a risk: until it is over, the tool starts the guest even if you have restored a copy under another
# VMID, or are using its disks in a way that the tool cannot see. Two guests then have the same addresses, or write to
# the same disk. So turn a guest's automatic start off before you replace it.
#leave_to_person_after: 300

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
# - `locks`: break the lock of a dead client, as a repair of its own. With `false`, the tool skips only this step. The
# lock is still broken as soon as `rbd map`, QEMU or one of the other repairs needs the image.
#change:
#  features: true
#  journaling: true
#  object_map: true
#  locks: true

# The codes of findings that should not stop a start, such as `kernel-too-old`. These findings become warnings. The tool
# still never changes an image that is in use.
# - Never list a code that protects data, such as `in-use-elsewhere`. The tool would obey, and start the guest despite
# the risk. These codes are in findings.md, under "What `start --ignore` refuses".
# - Lists are not merged, so only one list applies. Within a file, a guest's list replaces the general list. The node's
# file takes precedence, so even its general list replaces a guest's list in the cluster's file.
# - Some codes also cover more specific ones. For example, `cluster-auth-failed` covers `keyring-missing`, and
# `cluster-unreachable` covers `monitor-name-unresolved`.
#ignore: []

# The disks that several guests write to on purpose, such as `[scsi1]` with a cluster file system. Put this setting under
# `guests`, for each of these guests. Another guest with that disk then no longer keeps this one from starting. That
# holds for any storage, for a passed-through disk, and for a container's mount point outside Ceph, such as `[mp0]`.
# The exception is a deferred start with a disk on Ceph: if the other guest is only started by hand, it still keeps this
# one down while it runs or if its config has changed, because it may be in use for a rescue.
# For a VM's disk on Ceph, the hook lets the VM start no matter which other clients write to it. The image must not have
# the feature exclusive-lock (create it with `rbd create --image-shared`). Keep it on a storage without `krbd`, because
# Proxmox VE turns that feature on when it maps an image.
#shared_disks: []

# The IP addresses of hosts that only read images, such as a backup server. The guest may then start while a client on
# such a host has its disk open. List only hosts that never write, because the tool cannot tell whether a client is
# about to write. The client still stops a start in these cases:
# - The image lacks the feature exclusive-lock.
# - The client owns the image's lock.
# - The client is a kernel client.
# - The host is a node of this Proxmox VE cluster, or the hook has noted on the image that a guest uses it from that
# host.
#readers: []

# Settings for the disks on one storage. You can use `mode`, `features`, `change` and `ignore` here. If a guest has
# disks on several storages, each disk follows its own storage's settings.
#storages:
#  my-ceph-storage:
#    mode: check

# Settings for one guest, by its VMID. You can use every key above here, except `storages`. A file may have several
# `guests` lines or blocks, even for the same guest. They are read as one section. Tools that load and write YAML keep
# only the last of them, so use a single section if you edit the file with such a tool.
#guests:
#  100:
#    deadline: 300
