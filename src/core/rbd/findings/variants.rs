//! Variants of findings, for cases that a code's default texts do not fit. Each row has the texts
//! that differ and says when its remedy is safe. A rule picks a variant and fills in the details.

use crate::rbd::findings::codes::Code;
use crate::rbd::findings::remedy_kind::RemedyKind;
use crate::rbd::findings::safe_when::SafeWhen;
use crate::rbd::findings::severity::Severity;

/// A row of the variant table. The texts have placeholders in braces: `{pool}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VariantRow {
    pub name: &'static str,
    pub code: Code,
    pub safe: SafeWhen,
    /// `None`, here and in the following fields, means the code's default.
    pub severity: Option<Severity>,
    pub kind: Option<RemedyKind>,
    pub summary: Option<&'static str>,
    pub remedy: Option<&'static str>,
}

/// Generates the enum and its table from one list. A variant has one field per placeholder: the
/// compiler rejects a placeholder without a field, and a field that no text uses.
///
/// `Name { place } SafeWhen as Severity by RemedyKind summary "…" remedy "…";`
macro_rules! variants {
    ($( $code:ident { $(
        $name:ident $({ $($place:ident),* })? $safe:ident
            $(as $severity:ident)? $(by $kind:ident)?
            $(summary $summary:literal)?
            $(remedy $remedy:literal)?;
    )* } )*) => {
        /// A variant of a finding, with the values for its placeholders.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Variant {
            $($( $name $({ $($place: String),* })?, )*)*
        }

        impl Variant {
            /// Every row, in the order of the codes.
            pub const ROWS: &'static [VariantRow] = &[$($( row!(
                $code $name $safe [$($severity)?] [$($kind)?] [$($summary)?] [$($remedy)?]
            ), )*)*];

            pub fn row(&self) -> &'static VariantRow {
                match self {
                    $($( Self::$name { .. } => &row!(
                        $code $name $safe [$($severity)?] [$($kind)?] [$($summary)?] [$($remedy)?]
                    ), )*)*
                }
            }

            /// Returns the summary and the remedy, filled in. `None` means the code's default.
            pub fn texts(&self) -> (Option<String>, Option<String>) {
                match self {
                    $($( Self::$name $({ $($place),* })? => {
                        (option!($(format!($summary))?), option!($(format!($remedy))?))
                    } )*)*
                }
            }
        }
    };
}

macro_rules! row {
    ($code:ident $name:ident $safe:ident
        [$($severity:ident)?] [$($kind:ident)?] [$($summary:literal)?] [$($remedy:literal)?]) => {
        VariantRow {
            name: stringify!($name),
            code: Code::$code,
            safe: SafeWhen::$safe,
            severity: option!($(Severity::$severity)?),
            kind: option!($(RemedyKind::$kind)?),
            summary: option!($($summary)?),
            remedy: option!($($remedy)?),
        }
    };
}

macro_rules! option {
    () => {
        None
    };
    ($value:expr) => {
        Some($value)
    };
}

variants! {
    ImageMissing {
        // The command removes only the config lines that belong to the missing saved memory.
        SavedMemoryMissing Anytime
            summary "the saved memory of the suspended guest is missing"
            remedy "remove `vmstate` and the lock from the guest's config: it then boots from its \
                disks, as after a power cut";
        CloudInitImageMissing Anytime as Note by None
            remedy "nothing to do: Proxmox VE creates it when the guest starts";
        EfiDiskMissing MadeSure
            summary "the image of the EFI disk does not exist in its pool"
            remedy "Find out whether the image is in another pool, or in a backup; some backup \
                programs skip it. It holds the VM's boot entries and Secure Boot keys, and none of \
                its files. If it is gone, remove the line `efidisk0` from the config, and add a \
                new EFI disk with the same `efitype` and `pre-enrolled-keys`. You may then have to \
                add the boot entry again in the firmware's menu, and BitLocker may ask for its \
                recovery key";
        TpmStateMissing { warning } MadeSure
            summary "the image with the TPM's state does not exist in its pool"
            remedy "Find out whether the image is in another pool, or in a backup; some backup \
                programs skip it. If a backup has it, restore that to a new VMID, and move only \
                this disk from there. {warning}. To start with an empty TPM all the same, remove \
                the line `tpmstate0` from the config, and add a new TPM state of the same version";
        RootfsMissing MadeSure
            remedy "Find out where the image is: in another pool, under another name, or in a \
                restore that is still running. The container cannot start without its root file \
                system. If it is gone, restore a backup to a new VMID: restoring over this \
                container can delete its mount points, even those that the backup does not have";
        KubernetesVolumeMissing { key } MadeSure
            remedy "Find out in Kubernetes whether this persistent volume still exists. If it was \
                deleted there, the line `{key}` is stale: remove it from the config. Otherwise \
                look for the image in other pools; backups of this VM may not have it";
        // An hour later a guest may be using the image under its new name.
        ImageRenamed JustChecked
            summary "the image no longer has the name that the guest's config uses"
            remedy "rename the image back to the name in the guest's config, unless another \
                Proxmox VE cluster also uses this pool and has a guest with this VMID";
        RenamedImageInUse MadeSure
            summary "the image no longer has the name that the guest's config uses"
            remedy "Find out who uses the image (`rbd status`). Once nobody does, rename it back \
                to the name in the guest's config (`rbd rename`)";
        SeveralPerhapsRenamed MadeSure
            remedy "Find out whether one of these images is the disk under a new name (`rbd info`, \
                `rbd status`). If so, rename it back once nobody uses it (`rbd rename`). Otherwise \
                restore the disk from a backup";
        OtherImagesOfGuest { rescan } Anytime
            remedy "Check whether one of these images is the disk: `{rescan}` adds them to the \
                guest as unused disks, which you can attach. Otherwise restore the disk from a \
                backup";
        HeaderMissing { advice } Anytime
            summary "the image's header is missing, so it cannot be opened; its data may still be \
                in the pool"
            remedy "{advice}";
    }
    ImageMigrating {
        MigrationCannotEnd { place } GuestStopped
            summary "the image's `rbd migration` to {place} has copied all data, but cannot be \
                committed, because the old pool has been deleted; the kernel cannot map such an \
                image"
            remedy "While the guest is stopped, copy the image with `rbd cp`, which leaves its \
                snapshots behind. Then rename the old image, and give the copy its name (`rbd mv`)";
    }
    ParentMissing {
        MigrationWithoutSource { place, advice } MadeSure
            summary "the old pool of the image's `rbd migration` to {place} was deleted before the \
                data had been copied"
            remedy "{advice}";
    }
    PoolMissing {
        OldPoolGoneAfterCopy { place } MadeSure
            summary "an `rbd migration` has moved the image to {place}, and the storage's pool \
                has been deleted since"
            remedy "All data is in the new place. Name a storage of that pool in the disk's line \
                of the guest's config, or set `pool` in storage.cfg if all disks have moved there";
        OldPoolGoneBeforeCopy { place, advice } MadeSure
            summary "the storage's pool was deleted before the image's `rbd migration` to {place} \
                had copied the data"
            remedy "{advice}";
        ClusterWithoutOsds { advice } Anytime
            summary "the cluster has neither the storage's pool nor any OSD: its monitors may be \
                new, and all data may still be on the old OSDs"
            remedy "{advice}";
    }
    ImageShared {
        ImageTwiceInGuest Anytime
            summary "the guest's config has this image twice"
            remedy "unless that is intended, as for multipath, remove one of the two lines from \
                the config, or correct it if it should name another image; do not delete the disk";
    }
    ImageOrphaned {
        IdleKubernetesVolume Anytime
            summary "the image is a Kubernetes volume, which is in no guest's config while no pod \
                uses it"
            remedy "do not remove it here: it is deleted with its persistent volume in Kubernetes";
    }
    CephConfInvalid {
        ConfAborts Anytime
            summary "the storage's ceph.conf has a line at which QEMU and rbd abort"
            remedy "correct that line";
        DefaultConfInvalid { path } Anytime
            summary "{path} has a line that Ceph cannot parse, so rbd fails during the start"
            remedy "correct that line";
        DefaultConfNotNeededByStart { path } Anytime as Warning
            summary "{path} has a line that Ceph cannot parse, so backups and snapshots will \
                fail; this guest does not need that file to start"
            remedy "correct that line";
    }
    MappingDead {
        ContainerStillStopping Anytime by Wait
            remedy "Try again in a moment: the container has stopped, and its volume is still \
                being unmounted. If this lasts for minutes, find out what keeps the device open";
    }
    ImageInTrash {
        MigratedAway { place } MadeSure
            summary "an `rbd migration` is moving the image to {place}, but the guest's config \
                names the old place"
            remedy "Finish the migration, and keep the old pool until then. Then make the disk's \
                line in the guest's config name the new place, by a storage of its pool";
        SeveralInTrash MadeSure
            remedy "find out which of these images is the guest's disk (`seen` says when each \
                was moved to the trash), and restore only that one";
        RemovalBegun MadeSure
            summary "the removal of the image has begun, and parts of its data may be gone"
            remedy "Restore the disk from a backup. If there is none, do not run `rbd rm` or \
                `rbd trash purge`: the rest of the data can still be copied with `rados`, from the \
                objects that have the image's ID in their names";
    }
    PoolErasureCoded {
        DataPoolWithoutOverwrites JustChecked
            summary "the cloud-init image cannot be created: its data pool is erasure coded and \
                does not allow overwrites"
            remedy "set `allow_ec_overwrites` on the pool; this needs OSDs with BlueStore, and \
                cannot be undone";
    }
    // Without the plugin, a guest does not see what is in a cache, and overwrites it.
    PluginMissing {
        PluginSetAt { name, setting } MadeSure
            remedy "Install a Ceph on this node that has the plugin {name}, or start the guest on \
                a node that has it. If no node has it, remove it from `rbd_plugins` {setting}. \
                If one does, flush the persistent caches there first (`rbd status` shows them): \
                they may hold writes that the cluster does not have yet";
        PluginHoldsWrites { name, host } Anytime
            remedy "Start the guest on {host}, or install a Ceph on this node that has the plugin \
                {name} and check again. Do not remove the plugin from `rbd_plugins`: the image's \
                last writes may only be in its persistent cache";
    }
    ImageUnreadable {
        UnreadImage { advice } Anytime remedy "{advice}";
        NameSplitByQemu Anytime
            remedy "Only machine versions before 10.0 accept such a name, and `rbd` does not. Put \
                a namespace into the storage's `namespace`, and use a clone instead of a snapshot";
    }
    FactsIncomplete {
        UnreadFacts { advice } Anytime remedy "{advice}";
    }
    ObjectMapIncomplete {
        // The guest's device uses the map: krbd fails every write if it is switched off now.
        IncompleteMapInUse { vmid } Anytime
            remedy "Shut the guest down, run `rbd-preflight repair {vmid}`, and start it again. \
                That brings the data back, as the hook does before each start. Then make new \
                backups and clones: the latest ones may contain zeros instead of the guest's data";
        IncompleteMapNotRepaired { vmid } Anytime
            remedy "Shut the guest down, and run `rbd-preflight check {vmid}` again before you \
                start it. Then make new backups and clones: the latest ones may contain zeros \
                instead of the guest's data";
        IncompleteMapElsewhere { vmid, node } Anytime
            remedy "run `rbd-preflight check {vmid}` on node {node}: it prints what helps while \
                the guest runs there";
        IncompleteMapBeforeStart GuestStopped
            remedy "flag the object maps invalid before the guest starts, then rebuild them";
    }
    ImageMirrored {
        MirroredByJournal Anytime as Blocker by Manual
            summary "the image is mirrored by journal, and no kernel can map an image that has a \
                journal"
            remedy "set `krbd 0` on the storage, or mirror the image by snapshots instead";
    }
    SnapshotsTooMany {
        SnapshotsNearlyTooMany MadeSure as Warning
            summary "the image has nearly as many snapshots as the kernel supports; with a few \
                more, it cannot be mapped";
        SnapshotsOfParent ImageClosed
            summary "an ancestor of the linked clone has more snapshots than the kernel supports, \
                so the clone cannot be mapped"
            remedy "flatten the clone, delete snapshots of the ancestor that nobody needs, or set \
                `krbd 0` on the storage";
    }
    DataPoolMissing {
        CloudInitDataPoolMissing Anytime
            summary "the cloud-init image cannot be created: its data pool does not exist"
            remedy "correct the storage's `data-pool` in storage.cfg";
    }
    // A client on another host does not see these writes, and a later flush overwrites its newer
    // data.
    UnwrittenCache {
        WriteCacheUnread ImageClosed as Unknown
            summary "the image's last writes may be in a persistent write-back cache on some host, \
                not yet in the cluster";
        WriteCacheOfKernelDisk { host, flush, status } ImageClosed as Blocker
            remedy "The kernel cannot map an image with such a cache. Flush the cache first, \
                unless the guest has run without it since: run `{flush}` on {host}. That needs \
                librbd's plugin pwl_cache: without it, the command succeeds but does nothing. \
                Afterwards, `{status}` shows no dirty cache";
        WriteCacheOnThisHost Anytime as Note by None
            summary "the image has a persistent write-back cache on the guest's node"
            remedy "nothing to do: the guest starts with it there";
        WriteCacheElsewhere { host, flush, status } ImageClosed
            remedy "Start the guest on {host}. Or flush the cache first, unless the guest has run \
                without it since: run `{flush}` on {host}. That needs librbd's plugin pwl_cache: \
                without it, the command succeeds but does nothing. Afterwards, `{status}` shows no \
                dirty cache";
    }
    GuestPaused {
        // An hour later the guest may run again.
        // A client that an earlier rescue has closed may still own a lock. Only `rescue` knows it.
        TooLateToRescue { vmid } JustChecked
            remedy "If the guest has already been rescued since its start, first try \
                `rbd-preflight rescue {vmid}` again. If the guest is still paused, stop it and \
                start it again. Do not resume it, and do not back it up: a backup resumes it too, \
                or powers it off";
        PausedWithUnknownCache { vmid } Anytime
            remedy "Do not resume the guest by hand or back it up: if this disk has a write cache, \
                writes may be lost. `rbd-preflight rescue {vmid} --dry-run` checks again, and says \
                whether the guest can be saved";
        PausedBeyondRescue { vmid } Anytime
            remedy "Do not resume the guest or back it up. `rescue` cannot give that disk a new \
                client, but `rbd-preflight rescue {vmid} --dry-run` says whether a live migration \
                can still save the guest";
        PausedDuringBackup { vmid } Anytime
            remedy "Do not stop the backup: when it ends, Proxmox VE powers off a guest that is \
                still paused by an I/O error. Try `rbd-preflight rescue {vmid}` now, although it \
                refuses while QEMU runs the backup's job. If the guest is powered off, it has lost \
                only what it had not flushed, and `rbd-preflight start {vmid}` starts it again";
        PausedWithoutSpace Anytime
            summary "the guest is paused because a disk's storage has no space left"
            remedy "Make room on that storage (`pvesm status`, `ceph df`). Then resume the guest, \
                if this check still says the same: QEMU repeats the failed write. Do not back it \
                up before that, because the end of a backup powers it off";
        RescueUntil { until } Anytime
            remedy "Rescue the guest before its next backup, because the end of a backup would \
                power it off. The rescue gives dead disks a new Ceph client and resumes the guest, \
                which sees no error. It is possible until {until}. After that, \
                stop the guest and start it again: if it is resumed, even by a backup, it may \
                write without a lock";
    }
    DiskDead {
        WatchLostJustNow { seconds } Anytime as Warning by Wait
            summary "the guest is running, but nothing on this node watches this disk's image"
            remedy "check again in {seconds} s: a lost watch is normally renewed";
        QemuPerhapsReconnecting { advice } Anytime as Unsafe
            summary "the guest is running, but QEMU has lost its watch on this disk's image; it \
                may still be reconnecting to Ceph"
            remedy "{advice}";
        // Unlike librbd, a kernel client whose blocklist entry has expired does harm while it runs.
        KernelPerhapsReconnecting JustChecked as Unsafe
            summary "the guest is running, and may write to this disk without a lock: another \
                client may write to it too, and new snapshots are overwritten"
            remedy "If this node was cut off from Ceph in the last five minutes, wait that long \
                and check again: the kernel may still be reconnecting. Otherwise shut the guest \
                down and start it again; a reboot inside the guest does not help. Waiting does not \
                help if the storage's key was changed since the guest started";
        PausedWithoutWatch JustChecked as Unsafe
            summary "the guest is paused, and if resumed would write to this disk without a lock: \
                another client may write to it too"
            remedy "stop the guest without resuming it, and start it again";
        WritesWithoutWatch JustChecked as Unsafe
            summary "the guest is running, and can write to this disk without a lock: another \
                client may write to it too, and new snapshots are overwritten";
        DeadOrWithoutWatch JustChecked as Unsafe
            summary "the guest is running, and this disk is either dead or written to without a \
                lock: another client may write to it, and new snapshots are overwritten";
        DeadWhilePaused JustChecked
            summary "the guest is paused, and this disk is dead"
            remedy "stop the guest and start it again: it is too late to save it while it is \
                paused";
        DeadBeyondRescue Anytime
            summary "the guest is paused, and this disk is dead"
            remedy "follow the advice for `guest-paused`";
        DeadBesideLostWatch { seconds } Anytime
            remedy "check again in {seconds} s: the guest can be saved only if its other disks get \
                their watches back";
        RescueWhilePaused Anytime
            summary "the guest is paused, and this disk is dead"
            remedy "`rescue` gives the disk a new client while the guest is paused";
        PauseAndRescue JustChecked
            remedy "pause the guest before it sees an error, and give the disk a new client";
        QemuStopped { pid } Anytime
            summary "the guest's QEMU is stopped by a signal (state T), so it neither uses nor \
                watches this disk"
            remedy "Find out who stopped process {pid}, with SIGSTOP or a debugger. The guest goes \
                on when that process gets SIGCONT. Then check again";
    }
    NodeClientBlocklisted {
        // `rbd unmap` by the image's name: the kernel refuses it for a device that is open.
        UnmapDeadClient Anytime by Automatic
            remedy "unmap everything that is still mapped through it; the next map creates a new \
                client";
        DeadClientReplaced { others } JustChecked by Manual remedy "{others}";
        DeadClientPerhapsShared { why, errno, others } JustChecked by Manual
            remedy "It is not known whether mapping this guest's disks would share the dead client \
                ({why}). A map that fails with {errno} is retried with a kernel client of its own \
                (noshare). {others}";
        DeadClientUnderThisGuest { others } JustChecked by Manual
            summary "a kernel client of this node is on the OSD blocklist: every disk mapped \
                through it is dead; what this guest maps from now on does not share it"
            remedy "{others}";
        DeadClientOfOthers { others } JustChecked by Manual
            summary "a kernel client of this node is on the OSD blocklist; this guest's disks are \
                not mapped through it, and will not share it"
            remedy "Nothing for this guest. {others}";
        DeadClientLeftOver Anytime as Note by None
            summary "a kernel client of this node is on the OSD blocklist; this guest's disks are \
                not mapped through it, and will not share it"
            remedy "nothing to do for this guest";
    }
    MappingBusy {
        // The commands refuse to close what is in use.
        ClaimedByMultipath Anytime
            remedy "Make multipath release the disk; it should not manage RBD disks. Then exclude \
                them in /etc/multipath.conf (`blacklist {{ devnode \"^rbd\" }}`), and run \
                `systemctl reload multipathd`: otherwise it takes the disk again";
        ClaimedByLuks Anytime
            remedy "close the LUKS volume that is open on the disk, then unmap the disk";
        ClaimedByLvm Anytime
            remedy "Deactivate the guest's LVM volumes on this node, which should not use them. \
                Then exclude RBD disks in /etc/lvm/lvm.conf (`devices {{ \
                global_filter=[\"r|/dev/zd.*|\",\"r|/dev/rbd.*|\"] }}`): otherwise LVM takes the \
                disk again. An upgrade may have removed that line";
        HeldInKernel Anytime by Wait
            remedy "Check again in a few seconds: a file system that was just unmounted may \
                still be writing. If a copy or a restore is using the device, let it finish. \
                If the device stays in use, stop what uses it inside the \
                kernel: `zpool status` lists imported pools, `targetcli ls` and `nvmetcli ls` list \
                exports, `lsblk --fs` shows what is on the disk";
        HeldForAMoment Anytime by Wait
            remedy "check again in a few seconds: programs that scan disks (`blkid`, `lsblk`, \
                `pvscan`) open them for a moment";
    }
    MappingOtherImage {
        OtherImageHeldForAMoment Anytime by Wait
            remedy "Check again in a few seconds: programs that scan disks (`blkid`, `lsblk`, \
                `pvscan`) open them for a moment. Then unmap the device, so that the start maps \
                the disk's own image; no data is changed";
    }
    NotMapped {
        NeedsOwnClient { errno, client } Anytime as Blocker by Automatic
            summary "this node's kernel client{client} is dead, so a plain map of the image fails \
                with {errno}"
            remedy "map it with a kernel client of its own (noshare), and leave it mapped for \
                Proxmox VE";
        NeedsNoshare { errno, client } Anytime as Blocker by Automatic
            summary "this node's kernel client{client} is dead, so a plain map of the image fails \
                with {errno}"
            remedy "add noshare to the image's map options for now, so that Proxmox VE maps it \
                with a kernel client of its own";
    }
    CloudinitBeforeHook {
        PlainStartFails { vmid, image } Anytime as Warning by Manual
            summary "a plain start fails: Proxmox VE maps {image} through the dead kernel \
                client before it calls the hook"
            remedy "start the guest with `rbd-preflight start {vmid}`";
        PlainStartMayFail { vmid, image } Anytime as Warning by Manual
            summary "the next start may fail: Proxmox VE may map {image} through the dead \
                kernel client before the hook can prevent it"
            remedy "if that start fails, start the guest with `rbd-preflight start {vmid}`";
        RebootFromInside { vmid } Anytime as Warning by Manual
            summary "a reboot from inside the container may fail: it calls no hook, and maps this \
                volume through the dead kernel client"
            remedy "if the container stays down, start it with `rbd-preflight start {vmid}`";
    }
    NoshareAdded {
        NoshareStillNeeded Anytime by None
            summary "rbd-preflight added noshare to the image's map options because a kernel \
                client was dead; the guest's node restores them once that is no longer needed"
            remedy "nothing to do";
    }
    MapFailed {
        MapFailedFor { advice } Anytime remedy "{advice}";
        MapFailedOfDeadClient { advice } Anytime
            summary "the kernel could not map the image, because the kernel client for it is dead"
            remedy "{advice}";
        MessagesUnsigned Anytime
            summary "the kernel could not map the image, because a message of the cluster had \
                no valid signature"
            remedy "Look for `cephx_sign_messages = false` in the cluster's configuration. Remove \
                it and restart the daemons, or add `nocephx_sign_messages` to \
                `rbd_default_map_options`";
    }
    // `ceph auth caps` overwrites all caps of the user, based on those read during the check.
    RightsMissing {
        CapsUnread { compare } MadeSure
            remedy "{compare}. Then add the pool to the user's caps";
        RefusedDespiteCaps Anytime
            summary "an OSD refuses the storage's user, although its caps seem to allow the request"
            remedy "If the caps were just changed, check again. Otherwise see the OSD's log for \
                what it refuses, and `ceph osd pool ls detail` for other pools that are involved";
        CapsWithBrokenGrants { broken } JustChecked
            remedy "add the pool to the user's caps; the command leaves out grants that no daemon \
                can parse and that invalidate the rest: {broken}";
    }
    BlocklistNotPermitted {
        BlocklistCapsWithBrokenGrants { broken } JustChecked
            remedy "give the user `profile rbd` on the monitors; the command leaves out grants \
                that no daemon can parse and that invalidate the rest: {broken}";
    }
    BootOrderSkipsDisks {
        BootsFromNetwork JustChecked as Note
            summary "the boot order has none of this VM's disks"
            remedy "nothing, if the VM is to boot from the network or from a CD. Otherwise put the \
                disk that the system is on into the boot order";
    }
    StorageLineDropped {
        StorageLinePerhapsDropped Anytime
            summary "storage.cfg has a line for one of this guest's storages that rbd-preflight \
                does not know; a newer Proxmox VE may accept it"
            remedy "correct the line if it is a mistake";
    }
    ConfigLineDropped {
        LinePerhapsDropped Anytime
            summary "a disk's line has an option that rbd-preflight does not know; a newer Proxmox \
                VE may accept it, so the disk is checked like any other"
            remedy "correct the line if it is a mistake: Proxmox VE then starts the guest without \
                the disk";
        // An hour later a task may be working on the snapshot.
        SnapshotUnfinished JustChecked
            summary "a snapshot was not completely created or deleted; Proxmox VE cannot roll back \
                to it"
            remedy "If the guest was unlocked by hand while a snapshot task was running, wait for \
                that task to end. Otherwise delete the snapshot";
        ResourceLineDropped Anytime as Warning
            summary "Proxmox VE ignores a line in the config, and starts the guest without that \
                device or setting"
            remedy "correct the line";
    }
    NotChecked {
        CheckByName { vmid } Anytime
            remedy "`rbd-preflight check {vmid}` checks the guest all the same";
        NotCheckedInReport { vmid } Anytime
            summary "not checked: mode: report"
            remedy "`rbd-preflight check {vmid}` checks the guest all the same";
    }
    HookOff {
        HookOffForStorage { storage } Anytime
            summary "the hook is off for this guest's disks on {storage}: they are not checked or \
                repaired before it starts";
    }
    LastStartFailed {
        StartFailedWith { age, why } Anytime summary "its last start failed {age} ago: {why}";
    }
    ShareOffline {
        IsoShareOffline JustChecked
            summary "an ISO image in one of the guest's drives is on a share whose server does not \
                answer; Proxmox VE refuses to start the guest"
            remedy "bring back the server or the network to it, or leave the drive empty";
        // The file system without a server may be another one of the cluster.
        CephfsWithoutServer { storage, advice } Anytime as Warning
            summary "the guest has a file on the CephFS {storage}, which is not mounted, and Ceph \
                reports a file system without a metadata server; the start fails if it is this one"
            remedy "{advice}";
    }
    HaError {
        HaErrorElsewhere { vmid, node } Anytime as Warning
            remedy "run `rbd-preflight check {vmid}` on node {node}: a client has the guest's \
                disks open, and only that node can tell whether it is the guest";
    }
    NodeBlocklisted {
        NodeInBlocklistedRange Anytime
            summary "this node's address is in a range that is on the OSD blocklist, so Ceph \
                rejects every client on it"
            remedy "Find out who put the range there and why (an administrator, a fence agent). \
                Until it expires or is removed, the guest can only start on a node outside it. \
                Stop the guests in that range first: once it is gone, their nodes can write again. \
                Only `blocklist range rm` removes a range; `blocklist rm` succeeds and does \
                nothing. Use the cluster's admin key, because `profile rbd` does not allow it";
    }
    ResourceMissing {
        KvmMissing Anytime
            summary "this node has no KVM; Proxmox VE refuses to start the VM"
            remedy "Enable virtualization (VT-x or AMD-V) in the node's firmware, or nested \
                virtualization if the node is a VM itself. `journalctl -k -g kvm` shows why the \
                module did not load. With `kvm: 0` the VM runs without KVM, but very slowly";
        MemoryTooSmall Anytime
            summary "the VM has more memory than this node; QEMU fails unless the kernel is set to \
                overcommit"
            remedy "give the VM less memory, or start it on a larger node";
        MachineTooNew Anytime
            summary "this node's QEMU is too old for the VM's machine version"
            remedy "upgrade this node, or start the VM on a node that is upgraded already";
        MachineTooOld MadeSure
            summary "this node's QEMU no longer has the VM's machine version"
            remedy "Make sure that you have a backup, and choose a newer machine version: Windows \
                may then see new devices, and lose its network settings. Saved memory of a \
                suspended VM or a snapshot can only be resumed on a node with an older QEMU";
        ResourceLacking { what } Anytime
            summary "this node lacks something that the guest needs: {what}";
        ResourcePerhapsLacking { what } Anytime
            summary "this node may lack something that the guest needs: {what}";
    }
    DiskDropped {
        DiskPerhapsDropped Anytime
            summary "this disk's line has a value that rbd-preflight does not know; a newer \
                Proxmox VE may accept it, and any other ignores the disk"
            remedy "If the value is a mistake, correct the line. Otherwise upgrade rbd-preflight. \
                Until then, it only checks this disk for a second writer, and neither maps nor \
                repairs it";
        NotOpenInQemu Anytime
            summary "the guest is running without this disk: it is in the config, but QEMU has not \
                opened it"
            remedy "The config was edited, or a hot-plug has failed; nothing is wrong with the \
                image. The guest gets the disk at its next start. If it should not, remove the \
                line from the config";
        RootfsUnread Anytime
            summary "Proxmox VE cannot read the container's `rootfs` line, and refuses to start it";
    }
    StorageUnknown {
        StorageBehindMark { storage } Anytime
            summary "Proxmox VE skips the storage {storage}, because storage.cfg has a byte order \
                mark (U+FEFF) before it"
            remedy "remove the mark; some editors write it, and few show it";
        StorageLineUnread Anytime
            remedy "correct the line of storage.cfg that Proxmox VE does not read as intended";
    }
    GuestOnOtherNode {
        // The command does nothing once the node is back.
        OwnerAway { owner, state, certain } MadeSure as Blocker by Manual
            summary "the guest belongs to {owner}, which {state}, so it cannot start there"
            remedy "make sure that {certain}. Then move the guest's config to this node, and start \
                the guest here";
        OwnerAwayWithDisks { owner, state, disks } Anytime as Blocker by Manual
            summary "the guest belongs to {owner}, which {state} and has some of its disks"
            remedy "Bring {owner} back: this node does not have {disks}. If {owner} is lost for \
                good, run this check on a node that has a replica, or restore the guest from a \
                backup";
        OwnerAwayPerhapsRunning { owner, state } Anytime as Blocker by Manual
            summary "the guest belongs to {owner}, which {state}; it may still run there"
            remedy "After a reboot or a short network outage, wait for {owner} to rejoin by \
                itself. Otherwise bring {owner} back into the cluster, or switch it off, which \
                stops all its guests; then run this check again. Do not move the guest's config \
                before that: the guest would run twice";
    }
    GuestLocked {
        LockedAgainstStart { lock } MadeSure
            summary "the guest's config is locked ({lock}); Proxmox VE will not start it";
        LockedButRepairable Anytime as Note by None
            summary "the guest's config is locked, but its disks can still be repaired"
            remedy "nothing to do";
        LockedByOthers Anytime as Note by None
            summary "the guest's config is locked by another operation; nothing is changed"
            remedy "nothing to do";
    }
    HookscriptMissing {
        HookscriptUnread Anytime as Note by None
            summary "it is not known whether the guest's hookscript exists"
            remedy "nothing to do";
        CalledHookscriptMissing { remove, vmid } MadeSure
            remedy "The guest's hookscript calls this file: copy it back to this node. Only if \
                nobody needs it, remove the hookscript from the guest's config: `{remove}`. Then \
                `rbd-preflight attach {vmid}` attaches the guest without it";
        OwnSnippetMissing { storage, vmid } Anytime
            remedy "This is rbd-preflight's own snippet, which this command writes: \
                `rbd-preflight attach --snippet-only --storage {storage} --yes`. If that storage \
                no longer exists, run `rbd-preflight attach {vmid}` instead";
        HookscriptFileMissing { remove } MadeSure
            remedy "Copy the file back to this node; another node may have it. Only if nobody \
                needs the hookscript, remove it from the guest's config: `{remove}`";
        HookscriptNotExecutable { advice } Anytime
            summary "the guest's hookscript is not executable, so the start fails"
            remedy "{advice}";
        HookscriptMisplaced { advice } Anytime
            summary "the guest's hookscript is not in the snippets directory of a storage; \
                Proxmox VE refuses to start the guest"
            remedy "{advice}";
        HookscriptStorageOff { storage, state, advice } MadeSure
            summary "the guest's hookscript is on the storage {storage}, which is {state}; \
                Proxmox VE refuses to start the guest"
            remedy "{advice}";
        InterpreterMissing { interpreter } Anytime
            summary "the guest's hookscript needs {interpreter}, which this node does not have, so \
                the start fails"
            remedy "install that interpreter, or correct the script's first line; a `\\r` at its \
                end is a Windows line ending";
        HookscriptUnmounted { storage, advice } Anytime
            summary "the guest's hookscript is on the storage {storage}, which is not mounted; \
                Proxmox VE refuses to start the guest"
            remedy "{advice}";
    }
    CicustomMissing {
        CicustomUnread Anytime as Note by None
            summary "it is not known whether a snippet for the guest's cloud-init image exists"
            remedy "nothing to do";
    }
    IsoMissing {
        IsoUnread Anytime as Note by None
            summary "it is not known whether an ISO image in one of the guest's drives exists"
            remedy "nothing to do";
    }
    VolumeMissing {
        VolumeUnread Anytime as Note by None
            summary "it is not known whether a disk of the guest on another storage exists"
            remedy "nothing to do";
    }
    ClusterNotAsked {
        NeedsRoot Anytime
            remedy "run rbd-preflight as root: only root can read that";
        NamesNotResolvedInTime { names } Anytime
            summary "the monitors' names did not resolve in time, so the guest's disks could not \
                be checked"
            remedy "This node's name servers are slow or do not answer. Configure the monitors by \
                their addresses, or add {names} to /etc/hosts on every node";
        NoMonitorReachedInTime { advice } Anytime
            summary "the Ceph cluster does not answer this node, so the guest's disks could not be \
                checked"
            remedy "{advice}";
        LoginNotFinishedInTime { user } Anytime
            summary "the monitors answer, but the login did not finish in time; this node or the \
                cluster may be slow, or the caps of the storage's user may be malformed"
            remedy "See whether `ceph health detail` lists {user} under AUTH_BAD_CAPS. Monitors \
                leave a user waiting if they cannot parse its caps, for example because of a \
                second pair of quotes. Otherwise see whether this node is overloaded, and raise \
                `connect_timeout` if it is often that slow";
    }
    MonitorsNotNamed {
        MonitorListEmpty Anytime
            summary "ceph.conf names no monitor, so QEMU and rbd cannot connect";
    }
    KeyringWithoutUser {
        UsernameWithPrefix { short } Anytime
            remedy "Proxmox VE adds `client.` to `username` itself: write `username {short}`";
    }
    ClusterUnreachable {
        MapUnanswered Anytime by Wait
            summary "the kernel timed out while mapping the image, although the cluster's \
                monitors answer"
            remedy "see `ceph health detail`, and `dmesg` for what the kernel is waiting for";
        NoAddressInNetwork { network, advice } Anytime by Wait
            summary "this node has no address in Ceph's network, {network}, and does not reach \
                the cluster"
            remedy "{advice}. Compare `ip -br a` with /etc/network/interfaces: an upgrade may have \
                renamed the network card. Correct the name there, then run `ifreload -a`";
        MonitorsMoved { by, addresses } Anytime by Wait
            summary "no monitor answers at the addresses in `mon_host`, but one does at \
                {addresses}, which only the monitors' own sections of ceph.conf name"
            remedy "If the monitors have moved, put their new addresses into `mon_host` ({by}): \
                clients read only that";
        MonitorsSilent { advice } Anytime by Wait
            remedy "{advice}";
        OnlyMonitorSilent { advice } Anytime by Wait
            remedy "{advice}. `monhost` names only one monitor: add the cluster's other ones \
                (`ceph mon dump` shows them)";
        MonitorsWithoutQuorum Anytime by Wait
            remedy "A monitor accepts connections but does not answer requests. Check whether \
                enough monitors are running and reach each other to have a quorum (`ceph daemon \
                mon.ID mon_status` on a monitor's node)";
        Msgr2Dropped { addresses } Anytime by Wait
            summary "the monitors answer in msgr1, but connections to {addresses} (msgr2) do not \
                get through"
            remedy "Open that port in the firewalls between this node and the monitors: Ceph's \
                libraries use msgr2 wherever a monitor offers it. If the monitors do not offer it \
                (`ceph mon dump`), check whether they have a quorum instead";
        Msgr2Rejected { addresses } Anytime by Wait
            remedy "The monitors answer in msgr1, but connections to {addresses} (msgr2) are \
                refused. If `ceph mon dump` on a monitor's node lists that port, open it in the \
                firewall. Otherwise check whether enough monitors are running to have a quorum";
        MonitorsBehindRelay Anytime by Wait
            remedy "A monitor accepts connections but does not answer, and something relays them. \
                If that is a port forward, a proxy or a NodePort, configure the monitors by their \
                own addresses (`ceph mon dump`), and make sure that this node can reach those. \
                Otherwise check whether enough monitors are running to have a quorum";
    }
    MonitorPortWrong {
        // An hour later somebody may have changed `monhost`.
        QemuAsksMsgr2 JustChecked
            summary "as of machine version 10.0, Proxmox VE sends QEMU to port 3300 of the \
                monitors, but they only listen on port 6789"
            remedy "Write the port into the storage's `monhost`. Or run `ceph mon enable-msgr2` in \
                the storage's cluster";
    }
    MonitorsTooFew {
        MonitorsMissing { advice } Anytime by Wait
            remedy "{advice}. Ceph needs a majority of its monitors to work";
        RejectedByMinority { advice } Anytime by Wait
            remedy "{advice}. The monitor that rejects the key may belong to another cluster, so \
                keep the keyring. Remove addresses that are no longer this cluster's from \
                `mon_host` or `monhost`, and check again";
    }
    // An hour later cephx may be on again, and then every start needs the keyring.
    ClusterAuthFailed {
        ConfDisagreesOnCephx { needed } JustChecked
            summary "ceph.conf and the cluster's monitors disagree on authentication (cephx)"
            remedy "Set `auth_client_required = {needed}` in /etc/pve/ceph.conf. Do not turn \
                cephx on or off in the cluster while guests are running: they would lose their \
                disks";
        CephxSwitchedOff JustChecked
            remedy "Move the storage's keyring away: Proxmox VE then connects without a key. Do \
                not turn cephx on in the cluster while guests are running: they would lose their \
                disks";
    }
    FeaturesUnsupported {
        DisableUnsupported ImageClosed
            remedy "disable them";
    }
    LockFeaturesMissing {
        FeaturesTakenOff ImageClosed
            summary "rbd-preflight disabled features of the image and was interrupted before it \
                could enable them again";
    }
    ObjectMapInvalid {
        RebuiltNow { node } Anytime by Wait
            summary "rbd-preflight on node {node} is rebuilding the object map"
            remedy "nothing: the guest can start in the meantime";
        SuspectMaps GuestStopped
            summary "a snapshot's object map is invalid while newer ones are still trusted: after \
                a rollback, even an earlier one, the disk may read zeros instead of its data"
            remedy "Run `rbd-preflight repair` before you roll back, or after a rollback \
                before the guest starts. It flags the newer maps too, which brings the data back, \
                and rebuilds all that it can. A start only flags them";
    }
    InUseElsewhere {
        InUseElsewhereBy { advice } MadeSure by Wait
            remedy "{advice}";
        InUseWithoutLock { advice } MadeSure by Wait
            summary "another client has the image open; it is not writing, but could begin at any \
                time"
            remedy "{advice}";
        InUsePerhapsWritten { advice } MadeSure by Wait
            summary "another client has the image open, and may be writing to it"
            remedy "{advice}";
        InUseBesideRunningGuest { node } MadeSure as Warning by Manual
            summary "the guest is running here, but a client on another node has the disk open too"
            remedy "Find out what has it open on {node}. A reader does no harm, but a second \
                writer destroys the file system. If HA has fenced {node}, but that node has kept \
                running without a reboot, the guest may be running twice: power {node} off, and \
                check the guest's file systems";
        InUseDuringBackup { vmid } Anytime as Warning by Hint
            summary "the disk is in use, so its backup may be inconsistent; `qm start {vmid}` \
                during the backup would resume the VM unchecked, as a second writer"
            remedy "do not start the VM until the backup has finished";
        // `rbd unmap` by the image's name: the kernel refuses it for a device that is open.
        LeftMappedHere { owner } Anytime by Manual
            summary "this node still has the image mapped, so rbd-preflight refuses to start the \
                guest on {owner}"
            remedy "unmap it here; nothing on this node has the device open";
    }
    InUseAllowed {
        CopyWillBeInconsistent Anytime as Warning by Hint
            summary "the disk is being copied; the guest can start, but the copy will be \
                inconsistent once it writes"
            remedy "make the copy again from a snapshot, or while the guest is stopped";
    }
    InUseUnknown {
        UnreadUsers { advice } Anytime
            remedy "{advice}";
    }
    LockExternal {
        LockSetByHand { remove } MadeSure
            remedy "Find out who set the lock and why. If that program is still running, let it \
                finish: removing the lock puts it on the OSD blocklist, which cuts it off from all \
                its images. Once you are sure that the lock is no longer needed, remove it: \
                `{remove}`";
    }
    LockStale {
        LockOwnerPerhapsAlive Anytime
            summary "the image's exclusive lock belongs to a client that does not have the image \
                open, and it is not known whether that client is gone"
            remedy "find out whether that client is alive; the lock is broken once it is certainly \
                gone";
        LockBrokenByKernel Anytime by Hint
            remedy "the kernel breaks the lock when it maps the image";
        LockOfFencedOwner ImageClosed
            remedy "let librbd break the lock; its owner is already on the OSD blocklist";
        LockAfterSecondLook { seconds, owner } ImageClosed
            summary "a client that seems to be gone still owns the image's exclusive lock"
            remedy "let librbd break the lock after a second check for its owner in {seconds} s; \
                this puts {owner} on the OSD blocklist, for an hour unless \
                `mon_osd_blocklist_default_expire` says otherwise";
        LockOfDeadOwner { owner } ImageClosed
            remedy "let librbd break the lock; this puts {owner} on the OSD blocklist, for an hour \
                unless `mon_osd_blocklist_default_expire` says otherwise";
        LockLeftByReader Anytime by None
            summary "a client that seems to be gone still owns the image's exclusive lock; this \
                start only reads the disk, and does not wait for it"
            remedy "nothing to do";
        LockLeftAtBoot Anytime by None
            summary "a client that seems to be gone still owns the image's exclusive lock; the \
                guest's start takes it over"
            remedy "nothing to do";
    }
    LockDying {
        WatchOfExitedQemu Anytime as Note by Hint
            summary "Ceph still lists the client of a QEMU that has exited"
            remedy "this does not stop a start; Ceph usually drops a dead client within 30 s";
    }
    LockBreakNotPermitted {
        LockCapsUnread { compare } MadeSure
            remedy "{compare}. Then give the user `profile rbd` on the monitors";
    }
    ClusterHealth {
        SlowOsds { osds } Anytime
            summary "reads and writes are stuck at {osds}: the guest may start, and then hang"
            remedy "It is not known which OSD is at fault: a request also waits at a healthy OSD \
                if another one is slow or out of reach, so do not restart one on suspicion. If \
                this does not pass within minutes, `ceph tell osd.OSD_ID dump_blocked_ops` shows \
                what the requests are waiting for";
        InsecureKeys Anytime by Manual
            remedy "This does not affect reads or writes. Keys of type aes are in use or allowed, \
                and \
                an attacker who has one could create more of them (CVE-2025-30156). Once all \
                clients support the type aes256k, give each storage a new user with a key of \
                that type (`rbd-preflight keys` shows how). Do not change a key that running \
                guests use: their writes would stop at the next restart of the OSDs";
    }
    ClusterPaused {
        PausedWithNodown MadeSure
            remedy "Make sure that the maintenance is over, and unset the flag `nodown`: while it \
                is set, dead OSDs are listed as up. Once all OSDs are up again (`ceph osd tree`), \
                end the pause";
    }
    ClusterFull {
        PoolFullAfterStart Anytime as Warning
            summary "a pool that the guest uses is full: Ceph holds back writes until there is \
                room";
        QuotaReached { pool } Anytime
            remedy "Raise the pool's quota: `ceph osd pool get-quota {pool}` shows it, and `ceph \
                osd pool set-quota {pool} max_bytes SIZE` sets it (or `max_objects`; 0 means no \
                limit). A start that is still waiting then continues";
        // An hour later somebody may have set another ratio.
        OsdsFull { now, raised } JustChecked
            remedy "Raise the full ratio from {now} to {raised} for now: until then, even \
                deleting an image fails. Then make room at once: delete images and snapshots that \
                are not needed, or add OSDs. Afterwards, set the ratio back to {now}";
        OsdsFullAtLimit { now } Anytime
            remedy "Add OSDs, or move data off the full ones (`ceph osd reweight`). Do not raise \
                the full ratio: it is {now} already, and an OSD that runs out of space may not \
                start again. Deleting an image fails as long as an OSD is full";
    }
    PlacementGroupsInactive {
        ImagesAnswer Anytime as Warning
            summary "placement groups with the guest's data are inactive, and reads and writes in \
                them wait until they are active again";
        GroupsOfOsdsDown { start } Anytime
            remedy "{start}. Do not mark an OSD as lost, and do not wipe one: it may have the only \
                copy of the data";
        GroupsPerhapsOnRemovedOsds { advice } MadeSure
            remedy "Do not wipe the disks of the OSDs that were removed: they may have the only \
                copy of the data. {advice}";
        GroupsLost { recovery } Anytime
            summary "no OSD of the cluster has the current data of some placement groups, so the \
                guest's data in them cannot be read or written"
            remedy "Do not wipe or reuse the disks of OSDs that were removed or replaced: they may \
                have the only copy of the data. If OSDs have just started, check again in a \
                minute. {recovery}";
        // The manager's states of the groups may be older than the monitors' map of the OSDs.
        GroupsNotBackYet { recovery } Anytime
            summary "all OSDs are up, but placement groups of the image's pool are not reported \
                as active"
            remedy "Check again in a minute: after OSDs have started, Ceph takes a moment to \
                report their groups. If these groups stay `down` or `incomplete`, their current \
                data may be on the old disk of an OSD that was rebuilt, so do not wipe or reuse \
                such a disk. {recovery}";
        GroupsNotFound Anytime
            summary "no OSD reports some placement groups with the guest's data"
            remedy "If an OSD was removed or replaced, do not wipe its disk: it may have the only \
                copy of these groups. `ceph pg PGID query` only succeeds if an OSD has the group. \
                If it does, check the network between that OSD and the manager";
        GroupsLackOsds Anytime
            remedy "If an OSD was removed, do not wipe its disk until the groups are active. A \
                group that is `undersized` needs more OSDs: mark those in again that are out by \
                mistake (`ceph osd in OSD`), or add new ones. For other states, `ceph pg PGID \
                query` shows what the group is waiting for";
        // An hour later somebody may have set a higher limit.
        GroupsRefused { now, raised } JustChecked
            summary "the OSDs refuse to take more placement groups: reads and writes of the data \
                in the groups that are left over hang"
            remedy "Bring back the OSDs that are out, if there are any (REWEIGHT 0 in `ceph osd \
                tree`), or add OSDs. Until then, raise `mon_max_pg_per_osd` from {now} to \
                {raised}; each group costs an OSD memory. If ceph.conf sets the option, change it \
                there and restart the OSDs one by one. A restart alone does not help";
        GroupsStayActivating Anytime
            summary "placement groups of the image's pool stay `activating`: reads and writes of \
                the data in them hang"
            remedy "Check whether an OSD refuses to take more groups: its log then says `withhold \
                creation of pg`, and `ceph osd df` shows how many it has. If so, bring back the \
                OSDs that are out, or raise `mon_max_pg_per_osd`. Otherwise check the network \
                between the OSDs, and its MTU";
        GroupsStayPeering Anytime
            remedy "The OSDs of these groups are waiting for each other (`peering`). That does \
                not tell which one is at fault, so do not restart one on suspicion. \
                Check the network between the OSDs (`cluster_network`), and whether all of them \
                are running. Do not mark an OSD as lost, and do not wipe one: it may have the \
                only copy of their data";
        // The current device class of the OSDs may be intentional.
        NoOsdForPool { pool, class } MadeSure by Wait
            summary "the CRUSH rule of pool {pool} finds no OSD{class}: nothing in the pool can be \
                read or written"
            remedy "find out whether somebody changed the OSDs' device class (`ceph osd tree` \
                shows it). If so, change it back (`ceph osd crush rm-device-class OSD`, then `ceph \
                osd crush set-device-class CLASS OSD`), or give the pool a rule for the class that \
                they have now; changing the class does not delete data";
        TooFewHostsForPool { pool, wanted, found } Anytime by Wait
            summary "pool {pool} wants copies on {wanted}, but {found}: nothing in the pool can be \
                read or written"
            remedy "add OSDs until the pool can use {wanted}; the data can be used as soon as \
                there are enough";
        // Somebody may have taken an OSD out because its disk fails.
        OsdsLeftOut { pool, wanted, found } MadeSure by Wait
            summary "pool {pool} wants copies on {wanted}, but {found}: nothing in the pool can be \
                read or written"
            remedy "Find out why the rule does not use all OSDs: `ceph osd tree` shows which are \
                out (REWEIGHT 0), and which have the weight 0, another class or another root. If \
                an OSD is fine and was marked out by mistake, run `ceph osd in OSD`. If it has \
                another class, change that, or give the pool another rule. Do not remove an OSD \
                that is out: it may have the only copy of the data";
        // An hour later there may be more hosts, and copies belong on different ones.
        SingleHostForPool { pool, wanted } JustChecked by Wait
            summary "pool {pool} wants copies on {wanted}, but only 1 has OSDs: nothing in the \
                pool can be read or written"
            remedy "add hosts with OSDs. If this is to stay a single node, let the pool put its \
                copies on different OSDs instead";
        GroupsUnreported Anytime as Warning
            summary "Ceph's manager does not hear from some OSDs, so the state of their placement \
                groups is not known; the guest's images can be opened"
            remedy "Check that no firewall closes the manager's ports (6800 and up) to the OSDs' \
                hosts, and that those OSDs are running. If the manager has just started, check \
                again in a minute";
    }
    OsdsSilent {
        OsdsDown { how_many, start } Anytime by Wait
            summary "{how_many} down, so the image cannot be read"
            remedy "{start}. If they are running already, check the network between them \
                (`cluster_network`), and the clocks of their hosts. A start that is still waiting \
                continues once they are up";
        MonitorsTimeOut { advice } Anytime by Wait
            summary "the monitors let this node connect, but requests to them and to the image \
                time out"
            remedy "Compare the clocks of the monitors' nodes (`date` on each): a monitor whose \
                clock is far off keeps the other monitors and the OSDs from working. If the clocks \
                agree: {advice}";
        ClocksApart { skew, advice } Anytime
            summary "the monitors' clocks differ by {skew}, and the image cannot be read"
            remedy "Compare the clocks of the cluster's nodes (`date` on each), and correct those \
                that are wrong: monitors and OSDs do not work together until they agree. If the \
                problem remains: {advice}";
        ObjectUnfound { until, start } Anytime by Wait
            summary "an object that the image needs is missing until {until}"
            remedy "{start}. Never run `mark_unfound_lost` before that: it gives up what was last \
                written there";
        // The disk of an OSD that was removed may still be in a drawer.
        ObjectUnfoundAllUp { group } MadeSure by Wait
            summary "Ceph does not find the newest copy of an object that the image needs, \
                although no OSD is down"
            remedy "Do not wipe the disk of an OSD that was removed: it may have that copy. If an \
                OSD has just been started, check again in a minute. Otherwise find out \
                which OSD was removed last: under `might_have_unfound`, `ceph pg {group} query` \
                lists where the object may be. If the disk of that OSD can still be read, copy \
                the placement group from it to another OSD (`ceph-objectstore-tool`, export and \
                import). Never run `mark_unfound_lost` before that: it gives up what was last \
                written there";
        // An hour later it may be healthy, and another one dead.
        WaitsForOsd { osd, number, restart } JustChecked by Wait
            summary "the image is waiting for {osd}, which does not answer"
            remedy "Check the disk and the log of osd.{number}. If `ceph osd ok-to-stop {number}` \
                says that it can be stopped, {restart}";
        OsdOutOfReach { osd, number, status } MadeSure by Wait
            summary "the image needs {osd}, which is marked up but does not answer this node"
            remedy "Find out on its host whether osd.{number} is running{status}. If it is, check \
                the firewall and the route from this node, and do not mark it down. If it is not, \
                or the host is off, start it, or let the other OSDs take over: `ceph osd down \
                {number}`";
        NoOsdSilent Anytime by Wait
            summary "the image does not answer, although its OSDs accept connections; it is not \
                known which of them is at fault"
            remedy "Do not restart an OSD on suspicion: a request also waits at a healthy OSD that \
                cannot reach the others. Check the network between the OSDs (`cluster_network`) \
                and its MTU; OSDs that are cut off log `heartbeat_check: no reply`. Otherwise \
                check the disk and the log of each OSD of the placement group";
        ImageSilent Anytime by Wait
            summary "the cluster's monitors answer, but the image does not"
            remedy "see `ceph health detail` and `ceph osd tree` for OSDs and placement groups \
                that do not serve requests";
        OsdsOfferNoMode Anytime by Manual
            remedy "Check whether the OSDs offer that mode (`ms_service_mode`). `ms_client_mode = \
                crc secure` in the storage's ceph.conf accepts both modes, as Ceph does by default";
        OsdsOutOfReach Anytime by Wait
            remedy "Check whether these OSDs are running and whether this node can reach their \
                ports (6800 and up): a firewall, a route or a cable may be the cause";
    }
    KeyringRefusedByPve {
        RewriteAndPerhapsUpgrade { rewrite } Anytime
            remedy "{rewrite}. If libpve-storage-perl is older than 9.1.9, it rejects every key of \
                type aes256k. In that case, also upgrade it on every node, which needs Proxmox \
                VE 9";
    }
    KeyTypeUnsupported {
        KeyTypeProbablyUnsupported Anytime
            summary "this node's kernel probably cannot use the type of key that the storage's \
                user has";
        KeyTypeOrLibrbd Anytime
            remedy "Boot Linux 7.0 or later, set `krbd 0` on the storage, or let `rbd-preflight \
                keys renew` give the storage a new user with a key of type aes. The monitors have \
                to allow that type, which is less secure (CVE-2025-30156). Running guests keep \
                using the old user until their next start or live migration, so leave that user \
                and its key alone until then";
    }
    QemuKeyMissing {
        QemuKeyNotInKeyring Anytime
            summary "the storage's keyring has no key for the storage's user, so QEMU finds none"
            remedy "correct the storage's `username`, or write that user's key to the keyring";
    }
}
