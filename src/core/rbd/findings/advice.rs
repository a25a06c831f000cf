//! Advice that is not tied to one finding code: texts shared by several findings, the advice of
//! `doctor`, and hints that commands print when they cannot continue.

use crate::rbd::findings::safe_when::SafeWhen;

/// A row of the advice table. The text has placeholders in braces: `{pool}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdviceRow {
    pub name: &'static str,
    pub safe: SafeWhen,
    pub text: &'static str,
}

/// Generates the enum and its table from one list, as `variants!` does.
macro_rules! advice {
    ($( $name:ident $({ $($place:ident),* })? $safe:ident $text:literal; )*) => {
        /// A piece of advice, with the values for its placeholders.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Advice {
            $( $name $({ $($place: String),* })?, )*
        }

        impl Advice {
            pub const ROWS: &'static [AdviceRow] = &[$(
                AdviceRow { name: stringify!($name), safe: SafeWhen::$safe, text: $text },
            )*];

            pub fn row(&self) -> &'static AdviceRow {
                match self {
                    $( Self::$name { .. } => &AdviceRow {
                        name: stringify!($name),
                        safe: SafeWhen::$safe,
                        text: $text,
                    }, )*
                }
            }

            /// Returns the text with its placeholders filled in.
            pub fn text(&self) -> String {
                match self {
                    $( Self::$name $({ $($place),* })? => format!($text), )*
                }
            }
        }
    };
}

advice! {
    // By the errno that Ceph answered with.
    CompareCaps Anytime
        "the storage's user is not allowed to do that: compare `ceph auth get client.USER` with \
            what it needs, `mon 'profile rbd' osd 'profile rbd pool=POOL'`";
    PartOfImageMissing Anytime
        "part of the image is missing: see `rbd info` and `rbd snap ls --all`; delete nothing, \
            since the rest of its data may be intact";
    KeepDataWithoutHeader Anytime
        "Unless the image is just being created or removed, restore the disk from a backup, as a \
            new image. Do not remove this one: that deletes what is left of its data. A header \
            that is copied from another image gives a linked clone a disk of zeros";
    OsdReadError Anytime
        "an OSD could not read it: see `ceph health detail` for damaged placement groups, and the \
            OSDs' logs";
    NoAnswerInTime Anytime
        "Ceph did not answer in time: see `ceph health detail` and `ceph osd tree` for OSDs and \
            placement groups that do not serve requests, and check that this node's network and \
            firewall let it reach every OSD; `connect_timeout` sets how long to wait";
    ClientBlocklisted Anytime
        "this node's client was put on the OSD blocklist in the meantime: see `ceph osd blocklist \
            ls`";
    NodeLacksResources Anytime
        "this node lacks memory, open files or processes: see `free`, `ulimit -a` and the limits \
            of the service that started this";
    OsdsTooOld Anytime
        "the cluster's OSDs do not know this request: see `ceph versions` for OSDs that are older \
            than the client";
    PluginNotLoaded Anytime
        "librbd could not load a plugin: see what `rbd info` says, and `rbd_plugins` in `rbd \
            config pool ls` and in ceph.conf";
    HeaderNotUnderstood Anytime
        "the image's header could not be understood: see whether `rbd info` reads it; it may be \
            damaged, or made by a newer Ceph (`ceph versions`)";
    TryAgainAfter { advice } Anytime
        "{advice}; then try again";
    RunWithMoreTime Anytime
        "rbd-preflight ran out of time or threads: run it again with a longer `--deadline` when \
            the node is less busy";
    ReportUnknownCause { ruled_out, vmid } Anytime
        "rbd-preflight does not know the cause (ruled out: {ruled_out}). Please file an issue with \
            the file that `rbd-preflight check {vmid} --save-survey {vmid}.json` writes and the \
            output of `rbd-preflight doctor --json`: they contain names and addresses, but no keys";
    // The summaries of a finding about a storage's key, for a VM whose QEMU connects without it.
    KeyNotNeededByStart { storage } Anytime
        "the key of the storage {storage} is missing or rejected, so backups and snapshots will \
            fail; this VM does not need it to start";
    KeyPerhapsNeededByStart { storage } Anytime
        "the key of the storage {storage} is missing or rejected, so backups and snapshots will \
            fail; the start fails too if the VM's machine version is older than 10.0";
    KeyPerhapsNeededByEfiDisk { storage } Anytime
        "the key of the storage {storage} is missing or rejected, so backups and snapshots will \
            fail; this VM may still start, unless Proxmox VE needs that key for its EFI disk";
    // Replaces the advice of a finding that follows from another.
    CorrectCauseFirst { cause } Anytime
        "This probably follows from {cause}: correct that first, and then check again";
    // Added to advice about a storage with a `monhost`.
    AdministerExternalCluster Anytime
        "The cluster is external, and `ceph` needs its admin key: run `ceph` on one of that \
            cluster's nodes, or add `--keyring ADMIN_KEYRING`";
    RunInExternalCluster Anytime
        "The cluster is external: run `ceph` on one of that cluster's nodes";
    ReachExternalCluster { options } Anytime
        "To reach the external cluster, `rbd` needs the options `{options}`";
    ChooseCluster Anytime
        "The guest has disks in several clusters: run `ceph` on a node of the one in question";
    CheckSlowMonitors Anytime
        "Check whether the monitors keep their quorum (`ceph daemon mon.ID mon_status` on a \
            monitor's node), and whether their disks are slow";
    // A node that is cut off sees the same as one whose cluster is down.
    AskAnotherNode Anytime
        "Run `ceph -s` on another node. If Ceph answers there, check this node's link and its \
            route to Ceph's network (`ip -br link`, `ip route`)";
    CompareMonhost Anytime
        "The monitors may also have moved: compare the storage's `monhost` with the addresses \
            that `ceph mon dump` lists";
    // By the result of connecting to a monitor's address.
    MonitorNotListening { addresses } Anytime
        "Connections to {addresses} are refused: start the monitor there (`systemctl reset-failed \
            'ceph*'`, then `systemctl start ceph-mon.target`), or check whether a firewall rejects \
            them. If the monitor does not start, its log says why (`journalctl -u ceph-mon@ID`, \
            and ceph-mon.ID.log in /var/log/ceph): its address may have changed, or its disk may \
            be full";
    ExternalMonitorNotListening { addresses } Anytime
        "Connections to {addresses} are refused: start the monitor there, with the tools that \
            manage the external cluster, or check whether a firewall rejects them. If the monitor \
            does not start, its log says why: its address may have changed, or its disk may be \
            full";
    MonitorWithoutRoute { addresses } Anytime
        "There is no route to {addresses}: check whether that host is on, and the network to it";
    MonitorOutOfReach { addresses } Anytime
        "Connections to {addresses} do not get through: check whether that host is on, and \
            whether a firewall drops them";
    MonitorHangs { addresses } Anytime
        "Connections to {addresses} are accepted, but nothing is sent: check that monitor's log \
            and disk";
    // By who manages the cluster's daemons.
    StartOsds Anytime
        "Start the OSDs that are down: on their hosts, run `systemctl reset-failed 'ceph*'`, then \
            `systemctl start ceph-osd.target`. If an OSD was not activated at boot, `ceph-volume \
            lvm activate --all` starts it. If one does not start, its log says why (`journalctl \
            -u ceph-osd@OSD_ID`)";
    StartExternalOsds Anytime
        "Start the OSDs that are down, with the tools that manage the external cluster. If one \
            does not start, its log says why";
    RestartOsd { number } JustChecked
        "restart it on its host: `systemctl reset-failed ceph-osd@{number}`, then `systemctl \
            restart ceph-osd@{number}`";
    RestartExternalOsd JustChecked
        "restart it with the tools that manage the external cluster";
    // For placement groups whose current data is on no OSD of the cluster.
    RecoverGroups Anytime
        "To recover the data, export each group from such a disk with `ceph-objectstore-tool`, and \
            import it into the first OSD that `ceph pg map PGID` names, while that OSD is stopped. \
            Never run `ceph osd force-create-pg` or `ceph osd lost` before that: both give up the \
            data. Only if those disks cannot be read, restore the guest from a backup";
    // For a cluster without any OSD.
    MonitorsPerhapsNew Anytime
        "Do not wipe any disk, and do not create OSDs or pools. If this cluster has had OSDs, its \
            monitors were made anew, and their store can be rebuilt from the old OSDs: see \
            \"Recovery using OSDs\" in Ceph's guide to troubleshooting monitors. Otherwise check \
            that the storage's monitors are those of the right cluster";
    // Put before the advice of a finding about OSDs.
    OsdsKeptDown { scope, advice } MadeSure
        "The flag `noup`{scope} keeps OSDs from joining the cluster after they start. It is \
            normally set for maintenance; once that is over, unset the flag. If the problem \
            remains: {advice}";
    OsdsKeptUp { advice } MadeSure
        "The flag `nodown` keeps Ceph from marking dead OSDs down. It is normally set for \
            maintenance; once that is over, unset the flag. {advice}";
    // By the errno that a map failed with.
    PartOfMapMissing Anytime
        "something that the map needs is missing, such as the image, a parent of it, or its object \
            map: `rbd info` and `rbd object-map check` read them";
    KernelLacksMemory Anytime
        "the kernel lacks memory: see `free` and `dmesg`";
    MapOptionsRefused Anytime
        "the kernel does not accept the map's options: see `rbd_default_map_options` in the \
            cluster and in ceph.conf";
    MapOfDeadClient Anytime
        "this node's kernel client is on the OSD blocklist: see `ceph osd blocklist ls`; \
            `rbd-preflight repair` gives the disk a client of its own";
    MapTimedOut Anytime
        "the map did not finish in time: see `ceph health detail`, and `dmesg` for what the kernel \
            is waiting for";
    IfNotThat { advice, otherwise } Anytime
        "{advice}; if that is not it: {otherwise}";
    // For a missing image, when another pool has an image of the same name.
    DiskPerhapsMoved MadeSure
        "Was the disk moved to the image that was found? That may also be an old copy, or belong \
            to another cluster's guest, so check its size and date. If it is the disk, write the \
            storage of that pool into the disk's line in the guest's config; add such a storage \
            if there is none";
    PoolPerhapsRenamed MadeSure
        "Was the pool renamed? The image that was found may also be an old copy, or belong to \
            another cluster's guest, so check its size and date. If it is the disk, rename the \
            pool back, or set its new name as `pool` in storage.cfg and in the user's caps";
    // For a disk whose content may be lost, by what it holds.
    NewTpmLocksOut Anytime
        "A new TPM state has none of the old keys: a guest that encrypts its disks with them, as \
            BitLocker does, is locked out unless you have its recovery key";
    NewEfiDisk Anytime
        "A new EFI disk loses only the VM's boot entries and Secure Boot keys, but BitLocker may \
            then ask for its recovery key";
    NewCloudInitImage Anytime
        "This image needs no backup: if you remove the cloud-init drive and add it again, Proxmox \
            VE generates it anew from the config";
    UsedByOtherGuest { owner, vmid, key } MadeSure
        "{owner} is using the disk. If the disk belongs there, as after a hot-plug, the line \
            `{key}` in the config of guest {vmid} is stale: remove that line, and do not delete \
            the disk. Otherwise detach the disk from the other guest, or shut that guest down";
    // For a client that has the image open. A process is named only if it is known to be that
    // client.
    UsedByThisKernel Anytime
        "This node's kernel has the image mapped (`rbd device list`)";
    UsedByProcessHere { program } Anytime
        "It is on this node: {program} has the image open";
    UsedSomewhereHere Anytime
        "It is on this node, but its process could not be identified";
    // This node may be the NAT gateway of other machines, so even its own address proves nothing.
    LostInReboot Anytime
        "No process on this node has the image open. If the client was lost in the reboot, Ceph \
            usually drops it within 30 s. If it stays, look for it on machines that reach Ceph \
            through this node";
    LostWithItsProcess Anytime
        "No process on this node has the image open. If the client has exited, Ceph usually \
            drops it within 30 s. If it stays, look for it on machines that reach Ceph through \
            this node";
    UsedBehindNat Anytime
        "Ceph sees every host behind the NAT at this address, so look for the client on all of \
            them. Do not put it on the OSD blocklist: it may be a running guest";
    PowerOffFencedNode { node } MadeSure
        "If HA has fenced {node}, but that node has kept running without a reboot, the guest may \
            still be running there: power {node} off";
    LookForMapping { host, vmid } Anytime
        "The image may just have been left mapped: `rbd device list` on {host} shows that, and \
            `rbd-preflight check {vmid}` there says what to do";
    FenceLostHost { commands } MadeSure
        "Only if its host is off for good: {commands} cuts that client off from the cluster for an \
            hour, including every other disk it has open";
    ListSharedDisk { vmid, key } MadeSure
        "Only if the guests share this disk on purpose, with a cluster file system: set \
            `shared_disks: [{key}]` for guest {vmid} (or extend its list), which admits every \
            writer and so would destroy an ordinary file system";
    ListReaders { hosts } MadeSure
        "Only if its host never writes to images, as with a backup server: set \
            `readers: [{hosts}]` (or extend that list), which also admits a restore or a VM there \
            that has not written yet";
    // A `lock:` in the guest's config. An hour later a new task may have set the same one.
    WaitForLockTask { what, task } Anytime
        "{what}. Wait for the task {task} to end";
    WaitForTask { task } Anytime
        "wait for the task {task} to end, and check again";
    UnmountContainer { vmid } MadeSure
        "`pct mount` has mounted the container's file systems on its node. Once nobody needs them \
            there, `pct unmount {vmid}` unmounts them and removes the lock";
    UnlockLeftBehind { what, condition, unlock, after } JustChecked
        "{what}. No such task is running on any node. While that is so{condition}, `{unlock}` \
            removes the lock that was left behind{after}";
    UnlockIfLeftBehind { what, unknown, condition, unlock, after } MadeSure
        "{what}. Wait for the task to end{unknown}. If no such task of this guest is running on \
            any node (`pvesh get /cluster/tasks`){condition}, `{unlock}` removes the lock that was \
            left behind{after}";
    // Problems that the guest's hook or the start itself resolves.
    HookRepairsFirst Anytime
        "the guest's hook does that before the start";
    AttachForRepair Anytime
        "attach rbd-preflight to the guest: its hook fixes that before the start";
    QemuBreaksLock Anytime
        "QEMU breaks the lock when it first writes to the disk";
    // For object maps that are flagged invalid, or newer than one that is.
    NextStartRebuilds ImageClosed
        "rebuild the object map (but first those of any flagged snapshots, from the oldest \
            on); in `mode: repair`, the next start does that";
    OnlyRepairRebuilds { vmid, why } ImageClosed
        "rebuild the object map (but first those of any flagged snapshots, from the oldest \
            on); only `rbd-preflight repair {vmid}` does that, because {why}";
    RebuildByHand { closed } MadeSure
        "Make sure that {closed}. Then rebuild the maps with the command below, which takes the \
            oldest snapshot first and the image last. If it fails, run it again before you start \
            the guest or roll back";
    RebuildParentByHand { closed } MadeSure
        "Stop any clones of this disk first, and make sure that {closed}. Then rebuild the maps \
            with the command below, which takes the oldest snapshot first and the image last. If \
            it fails, run it again before you start a guest or roll back";
    NoRollbackForNow Anytime
        "Do not roll this disk back or clone its snapshots while its maps cannot be rebuilt. If \
            it has been rolled back, check the guest's data";
    KeepFlagsForGroup Anytime
        "Do not rebuild the image's map by hand, or a rollback of the group would make the disk \
            read zeros. The flagged maps do no harm, but fast-diff is off until the group's \
            snapshots are gone and the maps are rebuilt";
    EnableWithoutRebuild ImageClosed
        "enable them, but rebuild no object map while the image has snapshots of a group";
    // What `repair` and the hook do.
    MapAgain Anytime
        "map it again";
    MapAgainWithOwnClient Anytime
        "map it again, with a kernel client of its own (noshare)";
    // TCP may wait 120 s at each end before it retransmits.
    WaitForReconnect Anytime
        "Wait until Ceph has been reachable for five minutes: after a network outage, QEMU can \
            take that long to reconnect, and the guest then continues by itself. Only if this is \
            still reported after that, shut the guest down and start it again; a reboot inside the \
            guest does not help. Waiting does not help if the storage's key was changed since the \
            guest started";
    // For guests that run on a blocklisted kernel client. An hour later they may have recovered.
    RestartOnDeadClient JustChecked
        "Guests that run on the dead client cannot write. Run `rbd-preflight check VMID` for \
            each: it says whether the guest can be rescued, or needs a restart";
    StartMetadataServer Anytime
        "Start a metadata server of the CephFS (`ceph fs status` in its cluster shows them). \
            Proxmox VE then mounts the storage by itself";
    RestoreAfterLostMigration MadeSure
        "Restore the disk from a backup. Ceph can neither open the new image nor go back to the \
            old one, and the new one has only the parts that were copied or written since the \
            migration began";
    BringStorageBack Anytime
        "Bring the storage back (`pvesm status` shows its state). The file is probably still on it";
    StartGuestsThatAreDown Anytime
        "`rbd-preflight start --all --onboot` lists the guests that are down, and asks whether to \
            start them";
    StartGuestsLeftToYou MadeSure
        "If you have replaced a guest or are using its disks, turn its automatic start off. When \
            Ceph is back, run `rbd-preflight start --all --onboot` on each node where guests wait \
            for you";
    TurnStartOffBeforeReplacing Anytime
        "Turn a guest's automatic start off before you replace it or use its disks";
    StartRefusedGuest { vmid } MadeSure
        "If you are sure that guest {vmid} can run all the same, `rbd-preflight start {vmid}` \
            starts it";
    ShareDiskOnPurpose { vmid } MadeSure
        "If the two are meant to write to that disk at the same time, list it in the setting \
            `shared_disks` of guest {vmid}";
    ScriptHasNotRun { vmid, tool } Anytime
        "The hookscript of guest {vmid} has not run yet; the guest's next start runs it, as does \
            `{tool} start {vmid}`";
    UndoFirstPreStart Anytime
        "Its own hookscript has run for each try, without a post-stop in between. If the script \
            cannot run twice and the guest is still down, undo what its first pre-start has set up";
    FixAndStartAgain { vmid } Anytime
        "Fix that, and run `rbd-preflight start {vmid}` again";
    StartAfterBackup { vmid } Anytime
        "Wait for the backup to end, and run `rbd-preflight start {vmid}` again";
    ClearHaError { command } Anytime
        "`{command}` clears that state and starts it. Fix the cause before you run that";
    FollowHaRequest Anytime
        "`ha-manager status` shows whether HA is working, and how far it has got";
    // `qm stop` would not do: HA ignores it for a guest that it has not begun to start.
    WithdrawHaRequest { command } GuestStopped
        "To withdraw the request, run `{command}`";
    StartByScript { script, command } MadeSure
        "HA was not asked. Only if the guest's own hookscript, {script}, stops that client: \
            `{command}` runs the script, and the hook checks again after it. If the client is \
            still there, HA tries other nodes, and leaves the guest in the state `error`";
    StartWithoutScript { command } MadeSure
        "Put the script back. Only if nobody needs it, this starts the \
            guest without it, and keeps rbd-preflight's hook: `{command}`";
    AskRescue Anytime
        "`rbd-preflight rescue VMID --dry-run` says whether a guest can go on";
    StartByTool { vmid } Anytime
        "Start it with `rbd-preflight start {vmid}`, which repairs what it can and explains the \
            rest";
    StartByToolIfItFails { vmid } Anytime
        "If its next start fails, use `rbd-preflight start {vmid}`";
    StartByHand { vmid, mode } Anytime
        "With `mode: {mode}`, rbd-preflight repairs nothing. If the guest does not start, give it \
            `mode: repair` as `rbd-preflight check {vmid}` explains, and use `rbd-preflight start \
            {vmid}`";
    // For a guest whose mode withholds repairs, by what the settings file has already.
    AllowRepairs { vmid, file } Anytime
        "To allow repairs on all disks of this guest, add the line `guests: {{{vmid}: {{mode: \
            repair}}}}` to the end of {file}";
    AllowRepairsInSection { vmid, place } Anytime
        "To allow repairs on all disks of this guest, change the mode of guest {vmid} to `repair` \
            in {place}";
    AllowRepairsDespiteOff { allow, storages } Anytime
        "{allow}. That overrides `mode: off` for its disks on {storages}, so they may be changed \
            too";
    CorrectSettingsFirst { place } Anytime
        "To allow repairs, first correct the mistake in {place}";
    AllowAndRun { allow, command, vmid } Anytime
        "{allow}. Then run `rbd-preflight {command} {vmid}`";
    StartBesideDeadClient Anytime
        "while the client is dead, start these guests with `rbd-preflight start VMID`; if a guest \
            does not have `mode: repair`, first follow `rbd-preflight check VMID`";
    RestoreMapOptions { guests } Anytime
        "rbd-preflight repair {guests}";
    DetachAgain { vmid } Anytime
        "run `rbd-preflight detach {vmid}` again later";
    // After a refused start. Ignoring a finding is not offered if that would put data at risk.
    CheckForMore { vmid } Anytime
        "`rbd-preflight check {vmid}` shows more";
    TryAgainAfterPeering Anytime
        "If the other client has just died, try again in a minute: Ceph's 30 s begin anew whenever \
            an OSD of the image stops or returns";
    StartIgnoring { vmid, codes } MadeSure
        "If you are sure that the guest can start anyway, `rbd-preflight start {vmid} --ignore \
            {codes}` lets it through once";
    IgnoreReasons { vmid, codes, file } MadeSure
        "If you are sure that the guest can start anyway, add the line `guests: {{{vmid}: \
            {{ignore: [{codes}]}}}}` to the end of {file}, and remove it afterwards: it lets every \
            later start through too";
    // `keys`: a Ceph user that a storage used previously.
    RemoveUnusedUser { command } MadeSure
        "Programs that connect only now and then, such as a nightly backup, are not visible here. \
            Check them, then run `{command}`.";
    // Alternatives to a refused `rescue`. An hour later the guest may be running again.
    MigrateInstead { vmid } Anytime
        "`qm migrate {vmid} NODE --online` moves it to a node whose kernel client is alive";
    RestartInstead { command } JustChecked
        "It needs a restart: `{command}`";
    SuspendFirst { command } JustChecked
        "`{command}` pauses it; then run this command again";
    LeaveBackupRunning Anytime
        "Do not stop the backup: when it ends, Proxmox VE powers off a guest that is still paused \
            by an I/O error. If that happens, start the guest again.";
    AllowAndAskRescue { unread, allow, vmid } Anytime
        "{unread}. {allow}. Then `rbd-preflight rescue {vmid} --dry-run` says whether the guest \
            can be saved";
    RescueAgain Anytime
        "Run this command again once that is fixed";
    // Shown instead of a report if the guest's config is gone.
    RestoreFromTrash { rbd } Anytime
        "`{rbd} trash restore POOL/ID` brings an image back, until the trash is purged";
    RecreateLostGuest { vmid } MadeSure
        "If another cluster uses this pool too, they may be its guest's. Otherwise restore the \
            guest's config, or create guest {vmid} anew without disks and run `qm disk rescan \
            --vmid {vmid}` (`pct rescan` for a container): it adds them as unused disks, which you \
            can attach";
    // `doctor`: node checks. Restarting these services does not affect running guests.
    OnlyOnNode Anytime
        "run it on a node; `rbd-preflight check --survey FILE` reads a node's saved survey here";
    RestartPmxcfs Anytime
        "systemctl restart pve-cluster";
    DoctorAsRoot Anytime
        "sudo rbd-preflight doctor";
    InstallPackage { package } Anytime
        "apt install {package}";
    ReinstallPackage { package } Anytime
        "apt install --reinstall {package}";
    KernelLogAsRoot Anytime
        "run rbd-preflight as root, outside of a container";
    ListWouldAct Anytime
        "`journalctl -t rbd-preflight CODE=would-act` lists the starts and stops at which it would \
            have done something";
    ShowFolder { folder } Anytime
        "findmnt -T {folder}; ls -ld {folder}";
    EnableService { unit } Anytime
        "systemctl enable --now {unit}";
    EnableBootUnit Anytime
        "systemctl enable rbd-preflight-boot.service";
    LoadModule Anytime
        "modprobe rbd; uname -r";
    KeepTime Anytime
        "systemctl enable --now chrony; chronyc tracking";
    EditFile { file } Anytime
        "editor {file}";
    UpgradeNodes { nodes } Anytime
        "install the same release on {nodes} as on this node, or upgrade this node";
    // `doctor`: guest checks.
    AttachGuests { guests } Anytime
        "rbd-preflight attach {guests}";
    UpdateSnippets Anytime
        "rbd-preflight attach --update";
    MakeExecutable { path } Anytime
        "chmod 755 {path}";
    MoveHookscript Anytime
        "Put the script directly into a storage's snippets directory, such as \
            /var/lib/vz/snippets. Then set the guest's `hookscript` to STORAGE:snippets/NAME";
    AttachOnOtherStorage { vmid, storage } Anytime
        "On the guest's node, move rbd-preflight's snippet to a storage that all nodes have: \
            `rbd-preflight attach {vmid} --storage {storage} --yes`";
    EnableStorage { storage } MadeSure
        "Unless the storage has to stay disabled, enable it: `pvesm set {storage} --disable 0`";
    AddNodeToStorage { storage } Anytime
        "add this node to the `nodes` of the storage {storage}";
    RestoreOwnHookscript { vmid, ours } MadeSure
        "put it back; or, if nobody needs it, use rbd-preflight's own snippet alone: qm set {vmid} \
            --hookscript {ours} (pct for a container)";
    // An hour later the VMID may belong to a new guest.
    ForgetHookscript { command } JustChecked
        "{command}";
    AttachOrForget { vmid, file } MadeSure
        "if it is this guest's, rbd-preflight attach {vmid}; otherwise rm {file}";
    RunHookscriptToo { vmid } MadeSure
        "to run it too: rbd-preflight detach {vmid}, set it as the guest's hookscript, \
            rbd-preflight attach {vmid}";
    AsOtherNodeSays { text } Anytime
        "{text}";
    PauseOnError { guests } Anytime
        "rbd-preflight attach {guests} --pause-on-error";
    TurnCachesOff Anytime
        "give these disks the cache mode `none`, and turn librbd's caches off for their images and \
            pools; this takes effect when a guest is stopped and started. Until then, restart a \
            guest that has paused on an I/O error, and do not resume it";
    RenewQemu Anytime
        "stop and start them, or migrate them live; a reboot inside the guest does not help";
    UpgradeQemu { release } Anytime
        "upgrade pve-qemu-kvm to {release} or later on each node; then stop and start the guests, \
            or migrate them live; a reboot inside the guest does not help";
    // `doctor`: storage checks.
    Inspect { command } Anytime
        "{command}";
    CheckAllGuests Anytime
        "`rbd-preflight check --all` looks for the cause";
    CreateNamespace { command } MadeSure
        "check the storage's `namespace`; if it was never created, {command}";
    EndRemoval { name, command } MadeSure
        "once no task is removing {name} and nobody needs its data, finish the removal: {command}";
    CheckGuestOfImage Anytime
        "`rbd-preflight check` of the image's guest says what helps";
    // `ceph auth caps` overwrites all caps of the user, based on those read during the check.
    ReplaceCaps { command } JustChecked
        "{command}";
    CompareAndReplaceCaps { command, compare } MadeSure
        "{compare}: {command}";
    RemoveBlocklistExpiry { command, conf } Anytime
        "{command}; grep -n rbd_blocklist_expire_seconds {conf}";
    UpgradeForKeyType Anytime
        "Upgrade libpve-storage-perl to 9.1.9 or later on every node, which needs Proxmox VE 9. \
            Older versions reject every key of type aes256k, so rewriting the keyring does not \
            help";
    KeyringNotInConf { keyring, section, file } Anytime
        "set `keyring = {keyring}` in the section [{section}] of {file}";
    RepairQemuKey { command } Anytime
        "{command}";
    // Hints that a command prints when it finishes or cannot continue. They may be read much later,
    // in a terminal or a task log. `check`, `repair`, `rescue`, `undo`, `leave` and `attach` check
    // again before they change anything, so it is always safe to suggest them.
    RunThere { node, command, vmid } Anytime
        "it is on {node}: run `rbd-preflight {command} {vmid}` there";
    SameOnOtherNodes { guests, command } Anytime
        "On other nodes: {guests}; `rbd-preflight {command} --all` there does the same for them.";
    MoreInDoctor { count } Anytime
        "and {count} more: `rbd-preflight doctor`";
    DoctorShowsWhat Anytime
        "`rbd-preflight doctor` shows what to do";
    DoctorOnceBack Anytime
        "the node is offline; `rbd-preflight doctor` checks it once it is back";
    ShowCorosync Anytime
        "this node has not connected to its cluster yet (`systemctl status corosync`)";
    ListGuests Anytime
        "`qm list` and `pct list` show this node's guests, `rbd-preflight help` the commands";
    ListRuns Anytime
        "`rbd-preflight history` lists its runs";
    CheckSavedSurvey Anytime
        "`rbd-preflight check --survey FILE` still works, with a survey that was saved on a node";
    RunAsRoot { otherwise } Anytime
        "run it as root or with sudo; {otherwise}";
    SaveSurvey Anytime
        "`rbd-preflight check VMID --save-survey FILE` writes a survey";
    SurveyInstead { vmid } Anytime
        "the survey is what `rbd-preflight check {vmid} --save-survey FILE` writes";
    LeaveAndReboot Anytime
        "to reboot, use `rbd-preflight leave --wait && reboot`";
    MoveGuestsByHand { guests } Anytime
        "If a guest does not leave by itself, migrate it or shut it down by hand: {guests}";
    InstallProgram { command } Anytime
        "`{command}`";
    InstallMailer Anytime
        "install a mail transfer agent, such as postfix";
    StartThere { node, vmid } Anytime
        "run there: ssh {node} rbd-preflight start {vmid}";
    // A misnamed settings file may be the reason why changes are forbidden.
    RenameSettings MadeSure
        "rename it, or delete it if nobody wants these settings";
    // After `check`.
    RepairMarked { vmid } Anytime
        "`rbd-preflight repair {vmid}` fixes what is marked `repair:`; --dry-run shows how.";
    SaveWhilePaused { command } Anytime
        "`{command}` saves the guest while it is paused.";
    // For a change that was not made.
    RepairMakesIt Anytime
        "there was no time for it before the start; `rbd-preflight repair` does it";
    RepairTakesLock { vmid } Anytime
        "its lock was left behind; `rbd-preflight repair {vmid}` takes it over";
    // In the log of `watch`. Without --dry-run, `rescue` would resume the guest if it can by then.
    RescueSaysWhy { vmid } Anytime
        "`rbd-preflight rescue {vmid} --dry-run` says why";
    // `undo`. A running guest loses its lock if features are disabled on its image.
    UndoThis { run } Anytime
        "`rbd-preflight undo {run}` takes this back.";
    UndoFirst { run } Anytime
        "run {run} changed it later: undo that one first";
    PutBackByHand MadeSure
        "if it is still the same image and its guest is stopped, restore by hand what \
            `rbd-preflight history` shows";
    // The run may be old, and its VMID may belong to another guest by now.
    TakeBackHookscript { command, vmid } MadeSure
        "if guest {vmid} is still the one of that run, `rbd-preflight {command} {vmid}` takes it \
            back";
    ShowLinesOfBefore Anytime
        "`rbd-preflight history --json` has their previous lines";
    // `attach` and the hook: a guest's own script that is recorded for this VMID.
    KeepOrForgetHookscript { vmid, file } MadeSure
        "if it is this guest's, `rbd-preflight attach {vmid}` keeps it; otherwise `rm {file}` \
            forgets it";
    WriteHookscriptDown { file } MadeSure
        "write its volume ID to {file}, or delete that file if the guest had no hookscript";
    // Proxmox VE does not start a guest whose hookscript is missing.
    RemoveOtherSnippet MadeSure
        "choose another --storage, or remove the file if no guest uses it";
    AttachAfterTask Anytime
        "try again when that task has ended";
    RecordAgain Anytime
        "`rbd-preflight attach --update` tries again";
    AfterPauseOnError Anytime
        "After an I/O error such a guest stays paused until `rbd-preflight rescue VMID` resumes \
            it. HA considers it running, and does not start it elsewhere. If a backup of the guest \
            ends while it is paused, Proxmox VE powers it off. The watcher reports the pause: \
            `systemctl enable --now rbd-preflight-watch.service`. For a guest that is running now, \
            this takes effect after a stop and start or a live migration; a reboot inside the \
            guest is not enough.";
    // `defaults`: this affects only images that are created afterwards.
    SetDefaults Anytime
        "`rbd-preflight defaults --set` writes it to /etc/pve/ceph.conf, for images created from \
            then on";
    RemoveStrongerDefault { command } Anytime
        "`{command}` first";
    RemoveStrongerLine Anytime
        "remove it first";
    // `keys`. A guest that is stopped and started again is down for a moment, and loses nothing.
    RenewKey { storage, why } Anytime
        "`rbd-preflight keys renew {storage}`, because {why}";
    RefreshKey Anytime
        "Migrate each live, or stop and start it";
    ConfirmNewKey { program } MadeSure
        "Disconnected clients and copies of the old key elsewhere are not visible here. Check \
            them. Then `{program}` shows the command that confirms the new key.";
    DoNotConfirmYet { why } Anytime
        "Do not confirm it yet: {why}.";
    NeverInPlace Anytime
        "Never change it in place: they would freeze when the OSDs next restart.";
    LeaveKeyAsItIs { why } Anytime
        "{why}, so leave its key as it is.";
    // The second `keys renew` finds the key, and tries the user before it switches the storage.
    MakeUserElsewhere { create, add, renew } Anytime
        "Run there: `{create}`; copy the file here, and run: `{add} && {renew}`";
    WriteStorageConf { keyring, storage } Anytime
        "write `[global]` and `keyring = {keyring}` into /etc/pve/priv/ceph/{storage}.conf first";
    SeparateKeyring { keyring, user, conf } Anytime
        "Set `keyring = {keyring}` under `[client.{user}]` in {conf} first";
    CopyUserOptions { old, new, conf } Anytime
        "Give `[client.{new}]` in {conf} the same values as `[client.{old}]`, and run this \
            command again";
    CopyMonitorOptions { dump, set } Anytime
        "`{dump}` shows them. Give the new user the same values with `{set}`, and run this command \
            again";
    InitializePool { command } Anytime
        "Create a disk on the storage, or run `{command}`. Then run this command again";
    // QEMU may find no key between the two steps.
    RemoveKeyLine MadeSure
        "if nothing else needs that line, remove it, and run this command again immediately: until \
            then, guests may not start";
    UndoRenewal { run } Anytime
        "`rbd-preflight keys` shows who still uses it; `rbd-preflight undo {run}` takes this back.";
}
