//! The table of finding codes and alarms: name, severity, meaning and remedy.

use crate::rbd::findings::safe_when::SafeWhen;
use crate::rbd::findings::severity::Severity;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

/// A property that all findings with a code share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trait {
    /// The cluster does not serve the disks yet. Proxmox VE waits for it when it maps them.
    AwaitsCluster,
    /// The cluster may answer, or take writes, at any moment.
    MayAnswerLater,
    /// Proxmox VE itself refuses the start, regardless of any repair, so `start` does not try.
    ByProxmoxVe,
    /// A read failed because of a problem on this node, so retrying does not help.
    OfThisNode,
    /// As a warning, it may explain failing or hanging I/O or mappings, or why nothing is repaired.
    MayExplain,
    /// A guest that starts anyway may lose writes, or take the disk from a live client. All codes
    /// that can be `unsafe` have this trait, and so do some blockers.
    RisksData,
    /// The predicted failure may not occur with a newer Proxmox VE, a patched kernel or a retry, so
    /// the refusal message offers to ignore it.
    MayStartAnyway,
    /// Nothing can be done about it.
    NeedsNothing,
    /// As a note it is so common that only `--verbose` shows it.
    Quiet,
}

/// An alarm that `watch` raises for a running guest's disks or for this node. Names and IDs must
/// never change, because users write alerting rules against them.
pub struct Alarm {
    /// The systemd `MESSAGE_ID`, unique to this code.
    pub message_id: &'static str,
    /// A short description that makes sense on its own, used as the mail subject.
    pub headline: &'static str,
    pub meaning: &'static str,
    /// The text for when the alarm clears.
    pub over: &'static str,
    /// What to do about it. A mail may be read hours later, so this has to be safe at any time. If
    /// the guest may have recovered by then, the advice must begin with a check.
    pub remedy: &'static str,
}

/// The placeholder for codes that `watch` never reports.
const NO_ALARM: Alarm = Alarm { message_id: "", headline: "", meaning: "", over: "", remedy: "" };

/// A row of the code table: everything that findings with this code have in common.
struct FindingRow {
    code: Code,
    name: &'static str,
    severity: Severity,
    /// The only other severities that a rule may give the finding.
    other_severities: &'static [Severity],
    traits: &'static [Trait],
    /// The codes under which earlier releases reported its cases. A setting that ignores one of
    /// them ignores this one too.
    earlier: &'static [Code],
    summary: &'static str,
    /// When it is safe to follow the remedy.
    safe: SafeWhen,
    remedy: &'static str,
    alarm: Alarm,
}

/// Generates the enum and its table from one list, so that no code can lack a text. A row:
///
/// ```text
/// ImageMissing "image-missing" Blocker      the code, its name, how grave it is; `Blocker/Note`:
///                                           a note in some cases
///     "the image does not exist"            what is wrong
///     Anytime                               when the remedy is safe
///     "restore the image from a backup";    the remedy
/// ```
macro_rules! codes {
    (
        findings { $(
            $variant:ident $name:literal $severity:ident $(/ $other_severity:ident)*
            $({$($trait:ident)*})?
            $(was $($earlier:ident)*)?
            $summary:literal
            $safe:ident
            $remedy:literal
            $(alarm $($of_finding:literal)*)?;
        )* }
        alarms { $($alarm:ident $alarm_name:literal $gravity:ident $($of_alarm:literal)*;)* }
    ) => {
        /// Identifies a kind of finding or alarm.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $(#[doc = $summary] $variant,)*
            $(#[doc = $alarm_name] $alarm,)*
        }

        /// Every code, the findings in the order in which they are documented.
        const TABLE: &[FindingRow] = &[
            $(FindingRow {
                code: Code::$variant,
                name: $name,
                severity: Severity::$severity,
                other_severities: &[$(Severity::$other_severity),*],
                traits: &[$($(Trait::$trait),*)?],
                earlier: &[$($(Code::$earlier),*)?],
                summary: $summary,
                safe: SafeWhen::$safe,
                remedy: $remedy,
                alarm: alarm!($($($of_finding)*)?),
            },)*
            $(FindingRow {
                code: Code::$alarm,
                name: $alarm_name,
                severity: Severity::$gravity,
                other_severities: &[],
                traits: &[],
                earlier: &[],
                summary: "",
                safe: SafeWhen::Anytime,
                remedy: "",
                alarm: alarm!($($of_alarm)*),
            },)*
        ];
    };
}

macro_rules! alarm {
    () => {
        NO_ALARM
    };
    ($message_id:literal $headline:literal $meaning:literal $over:literal $remedy:literal) => {
        Alarm {
            message_id: $message_id,
            headline: $headline,
            meaning: $meaning,
            over: $over,
            remedy: $remedy,
        }
    };
}

codes! { findings {
    ImageMissing "image-missing" Blocker
        "the image does not exist in its pool"
        MadeSure
        "Find out where the image is: in another pool, under another name, or in a restore that is \
            still running. If it is gone, restore it from a backup to a new VMID: restoring over \
            this guest replaces its other disks too. Remove the disk from the guest's config only \
            if nobody needs its data";
    ImageInTrash "image-in-trash" Blocker was ImageMissing
        "the image is in its pool's trash"
        Anytime
        "restore it from the trash";
    ImageNameLost "image-name-lost" Blocker was ImageMissing
        "the image still exists, but the object that links its name to it is missing"
        Anytime
        "Write that object again. Do not delete the image, and do not remove the disk from the \
            guest's config";
    PoolMissing "pool-missing" Blocker
        "the storage's pool does not exist in the cluster"
        Anytime
        "Correct `pool` in storage.cfg: the pool may have been renamed (`ceph osd pool ls`). If it \
            was deleted, create it again and restore its \
            images from backups";
    NamespaceMissing "namespace-missing" Blocker
        "the storage's namespace does not exist in the pool"
        Anytime
        "Correct `namespace` in storage.cfg. If the namespace was deleted, create it again and \
            restore its images from backups";
    PoolErasureCoded "pool-erasure-coded" Blocker was ImageMissing
        "the storage's own pool is erasure coded, and such a pool cannot hold the metadata of \
            images"
        Anytime
        "set a replicated pool as the storage's `pool`, and the erasure-coded one as its \
            `data-pool`";
    StorageUnknown "storage-unknown" Blocker/Warning/Note
        "the disk's storage is not in storage.cfg"
        Anytime
        "add the storage, or correct the disk's line in the guest's config";
    StorageDisabled "storage-disabled" Blocker/Warning/Note
        "the disk's storage is disabled"
        MadeSure
        "Find out whether the storage was disabled on purpose. If not, enable it";
    StorageNotOnNode "storage-not-on-node" Blocker/Warning/Note
        "the disk's storage is not available on this node"
        Anytime
        "add this node to the storage's `nodes`, or start the guest on a node that has the storage";
    StorageContent "storage-content" Blocker/Warning/Note
        "the disk's storage is not configured for this type of volume"
        Anytime
        "add the type to the storage's `content`";
    ConfigUnreadable "config-unreadable" Blocker
        "Proxmox VE cannot read the guest's config: its parser fails on a line"
        Anytime
        "correct the line";
    VolumeNameInvalid "volume-name-invalid" Blocker/Warning/Note
        "Proxmox VE cannot parse the volume's name and refuses the start"
        Anytime
        "correct the volume's name in the guest's config";
    ClusterUnreachable "cluster-unreachable" Blocker/Unknown {AwaitsCluster MayAnswerLater}
        "the Ceph cluster does not answer this node; Proxmox VE would wait for it indefinitely"
        Anytime
        "Run `ceph -s` on another node. If Ceph answers there, check this node's link and its \
            route to Ceph's network. Otherwise check the monitors, the OSDs and the network \
            between them";
    ClusterAuthFailed "cluster-auth-failed" Blocker/Warning
        "the Ceph cluster refuses the storage's user or key"
        Anytime
        "Compare the storage's keyring with the key that the cluster has for the user (`ceph auth \
            get client.USER`). If they differ, back up the keyring and write the cluster's key to \
            it. If they are the same, see whether `ceph health detail` lists the user under \
            AUTH_BAD_CAPS";
    KeyringUnreadable "keyring-unreadable" Blocker/Warning
        was ClusterAuthFailed ClusterUnreachable
        "Ceph's libraries on this node cannot read the storage's keyring; QEMU and rbd use the \
            same libraries"
        Anytime
        "Rewrite the keyring so that it contains only the key. If the key is of type aes256k, \
            install Ceph 19.2.6, 20.2.4 or later on this node. Never change the key of a user that \
            running guests use";
    KeyringRefusedByPve "keyring-refused-by-pve" Blocker {MayStartAnyway}
        "Proxmox VE's own check rejects the storage's keyring, so Proxmox VE cannot use the storage"
        Anytime
        "Rewrite the keyring so that it contains only `[client.USER]` and, directly below, `key = \
            …`";
    KeyTypeUnsupported "key-type-unsupported" Blocker/Unknown/Warning
        {OfThisNode MayExplain MayStartAnyway}
        was MapFailed
        "this node's kernel cannot use the type of key that the storage's user has"
        Anytime
        "Boot Linux 7.0 or later, or let `rbd-preflight keys renew` give the storage a new user \
            with a key of type aes. The monitors have to allow that type, which is less secure \
            (CVE-2025-30156). Running guests keep using the old user until their next start or \
            live migration, so leave that user and its key alone until then";
    CephConfMissing "ceph-conf-missing" Blocker was ClusterAuthFailed
        "the storage's ceph.conf is missing; QEMU and rbd need it too"
        Anytime
        "restore the file: /etc/pve/ceph.conf, or /etc/pve/priv/ceph/STORAGE.conf for an external \
            cluster";
    CephConfInvalid "ceph-conf-invalid" Blocker/Warning was ClusterAuthFailed
        "the storage's ceph.conf has a line that Ceph cannot parse; QEMU and rbd reject the file \
            too"
        Anytime
        "Correct the line: it has to be a section `[name]`, `name = value`, or a comment after \
            `#`. The file has to be UTF-8, and Ceph 16 accepts only ASCII outside comments and \
            quotes";
    FsidWrong "fsid-wrong" Blocker {MayStartAnyway}
        "Proxmox VE does not find the disk's device, because /etc/pve/ceph.conf does not have the \
            cluster's `fsid`"
        Anytime
        "set `fsid` in the file's [global] section to the ID that `ceph fsid` prints";
    MonitorsNotNamed "monitors-not-named" Blocker/Warning was ClusterAuthFailed
        "none of the cluster's monitors is configured, so QEMU and rbd cannot connect"
        Anytime
        "Set `mon_host` in the [global] section of the storage's ceph.conf. For an external \
            cluster, set the storage's `monhost`";
    MonitorNameUnresolved "monitor-name-unresolved" Blocker/Unknown
        was ClusterAuthFailed ClusterUnreachable
        "a monitor's name does not resolve on this node; Ceph's libraries then do not connect to \
            any monitor"
        Anytime
        "correct the name, add it to /etc/hosts or to DNS, or configure the monitors by their \
            addresses";
    MonhostDropped "monhost-dropped" Warning {MayExplain}
        "Proxmox VE ignores the storage's `monhost` line and uses this node's own cluster instead"
        MadeSure
        "Make sure that the storage's images are in the cluster that this line names, because \
            Proxmox VE uses that cluster once the line is correct. Then write addresses or names \
            without protocol and nonce, separated by commas: `monhost 10.0.0.1,10.0.0.2:6789`";
    MonitorPortWrong "monitor-port-wrong" Blocker/Unknown/Warning/Note {MayExplain}
        was ClusterUnreachable
        "every configured monitor address has the wrong port for its protocol (v1 or v2)"
        Anytime
        "Correct the ports in `monhost` or `mon_host`: msgr2 (v2) uses port 3300, msgr1 (v1) port \
            6789. `ceph mon dump` shows the monitors' addresses";
    MonitorsTooFew "monitors-too-few" Blocker/Unknown {AwaitsCluster MayAnswerLater}
        was ClusterUnreachable
        "the Ceph cluster does not answer this node, which reaches too few of its monitors"
        Anytime
        "Run `ceph -s` on another node. If Ceph answers there, check this node's link and its \
            route to Ceph's network. Otherwise start the missing monitors; `check` shows the error \
            for each monitor, and the commands that start it";
    OsdsSilent "osds-silent" Blocker {AwaitsCluster MayAnswerLater}
        was ClusterUnreachable
        "the cluster's monitors answer, but some or all of its OSDs do not, so the image cannot \
            be read"
        Anytime
        "Start the OSDs that are down; `check` names them, and the commands that start them. If \
            they are running already, check the network between them (`cluster_network`), and the \
            clocks of their hosts";
    MonitorForwarded "monitor-forwarded" Blocker/Unknown was ClusterUnreachable
        "the configured monitor addresses lead to daemons that use other addresses (port \
            forwarding or NAT), so Ceph closes every connection"
        Anytime
        "Configure the monitors' own addresses (`ceph mon dump`), and make sure that this node can \
            reach them. Ceph does not work through port forwarding, NAT or a NodePort";
    PacketsLost "packets-lost" Blocker/Unknown {AwaitsCluster MayAnswerLater}
        was ClusterUnreachable
        "small packets reach the monitor but large ones do not: something on the way probably has \
            a smaller MTU than this node"
        Anytime
        "Set the same MTU on the interfaces and bridges of all nodes, and on every switch and \
            tunnel between them. Until then, lower the MTU of this node (`ip link set DEVICE mtu \
            1500`); reads and writes of running guests may stall for a few seconds";
    KeyringMissing "keyring-missing" Blocker/Warning was ClusterAuthFailed
        "the storage has no keyring, but its cluster requires authentication"
        Anytime
        "write the user's key to the storage's keyring";
    KeyringWithoutUser "keyring-without-user" Blocker/Warning was ClusterAuthFailed
        "the storage's keyring has no key for the storage's user"
        Anytime
        "correct the storage's `username`, or write that user's key to the keyring";
    QemuKeyMissing "qemu-key-missing" Blocker/Note {MayStartAnyway}
        "QEMU does not find the key of the storage's user: as of machine version 10.0, Proxmox VE \
            no longer passes it a keyring"
        Anytime
        "make QEMU read the storage's own keyring, with `rbd-preflight keys repair`";
    QemuKeyOutdated "qemu-key-outdated" Blocker/Unknown {MayStartAnyway}
        "Ceph rejects the key that QEMU uses, which is not the one in the storage's own keyring"
        Anytime
        "make QEMU read the storage's own keyring, with `rbd-preflight keys repair`";
    QemuKeyCopied "qemu-key-copied" Warning
        "QEMU reads a second copy of the storage's key: if Proxmox VE ever changes the key, the \
            guest will no longer start"
        Anytime
        "make QEMU read the storage's own keyring, with `rbd-preflight keys repair`";
    ClusterNotAsked "cluster-not-asked" Unknown {OfThisNode} was LibraryMissing
        "rbd-preflight could not query the Ceph cluster; the problem may be on this node, and the \
            cluster itself may be fine"
        Anytime
        "`seen` shows which step failed, and why. `rbd-preflight doctor` checks what the tool \
            needs on this node (memory, files, options, libraries). Until that is fixed, the \
            guest's disks are not checked";
    NodeBlocklisted "node-blocklisted" Blocker {RisksData}
        "this node's address is on the OSD blocklist, so Ceph rejects every client on it"
        Anytime
        "Find out who put it there and why (an administrator, a fence agent). Until the entry \
            expires or is removed, the guest can only start on another node. If it still runs \
            here, stop it before you start it there, because this node can write again once the \
            entry is gone";
    ClusterPaused "cluster-paused" Blocker {AwaitsCluster} was ClusterUnreachable
        "the Ceph cluster is paused, as is done for a planned power-off; every start would hang"
        MadeSure
        "Make sure that the maintenance is over and all OSDs are up again (`ceph osd tree`). Then \
            end the pause";
    ClusterFull "cluster-full" Blocker {AwaitsCluster MayAnswerLater MayExplain}
        was ClusterUnreachable
        "the image's pool is full: Ceph holds back all writes, including the one that opens an \
            image, so the start hangs"
        Anytime
        "If the pool has reached its quota (`ceph osd pool get-quota POOL`), raise that. If OSDs \
            are full (`ceph osd df`), add OSDs, or raise the full ratio a little (`ceph osd \
            set-full-ratio`), delete what is not needed, and set it back. A start that is still \
            waiting continues once there is room";
    PlacementGroupsInactive "placement-groups-inactive" Blocker
        {AwaitsCluster MayAnswerLater MayExplain MayStartAnyway}
        was ClusterUnreachable
        "placement groups of the image's pool are inactive: reads and writes of the data in them \
            hang until they are active again"
        Anytime
        "Bring back the OSDs that hold them (`ceph health detail`, `ceph osd tree`, `ceph pg PGID \
            query`). Do not mark an OSD as lost, and do not wipe one: it may have the only \
            copy of their data";
    ClusterHealth "cluster-health" Warning/Note {MayExplain Quiet}
        "the Ceph cluster is not healthy"
        Anytime
        "see `ceph health detail`";
    LibraryMissing "library-missing" Unknown {OfThisNode}
        "Ceph's libraries cannot be loaded on this node"
        Anytime
        "install the packages librados2 and librbd1";
    PluginMissing "plugin-missing" Blocker/Unknown {OfThisNode} was ImageUnreadable
        "the image needs a plugin of librbd that this node does not have, so neither QEMU nor `rbd \
            map` can open it here"
        MadeSure
        "Install a Ceph that has the plugin, or start the guest on a node that has it. Remove it \
            from `rbd_plugins` only once no persistent cache on any node holds unwritten data";
    ImageUnreadable "image-unreadable" Unknown
        "the image could not be read"
        Anytime
        "`check` tells you what to do for each error number. Possible causes are missing rights of \
            the storage's user, damaged or missing objects, OSDs that do not respond, and a lack \
            of memory on the node. If the cause is unknown, `check` says what to include in a bug \
            report";
    FactsIncomplete "facts-incomplete" Unknown
        "some properties of the image could not be read"
        Anytime
        "`check` tells you what to do for each error number, as for `image-unreadable`";
    FeaturesUnsupported "features-unsupported" Blocker
        "the image has features that this node's kernel does not support"
        ImageClosed
        "disable the features if Ceph allows it, or set `krbd 0` on the storage";
    JournalingOnKrbd "journaling-on-krbd" Blocker
        "the image has the journaling feature, which no kernel supports"
        ImageClosed
        "disable journaling on the image";
    LockFeaturesMissing "lock-features-missing" Warning
        "the image lacks features that Proxmox VE sets on krbd disks"
        ImageClosed
        "enable them, then rebuild the object maps, oldest snapshot first and the image last";
    ObjectMapInvalid "object-map-invalid" Warning
        "the object map is flagged invalid and therefore not used; only a rebuild fixes that"
        ImageClosed
        "rebuild the object map (but first those of any flagged snapshots, from the oldest \
            on)";
    ObjectMapIncomplete "object-map-incomplete" Unsafe/Warning {RisksData}
        "the image's object map lacks data that the guest has written: after the next start, and \
            in snapshots, backups and clones, that data reads as zeros"
        Anytime
        "Turn the object map off now. The guest can keep running, and works without the map. Then \
            make new backups and clones: the latest ones may contain zeros instead of the guest's \
            data";
    FeatureReset "feature-reset" Note
        "`start` has failed to open the disks, so as a last resort it disables exclusive-lock, \
            object-map and fast-diff, enables them again, and rebuilds the object map"
        ImageClosed
        "reset the features";
    DeepFlattenMissing "deep-flatten-missing" Note {NeedsNothing Quiet}
        "the image lacks the deep-flatten feature; Ceph cannot add it later, but guests start \
            without it"
        Anytime
        "nothing to do";
    ImageNonPrimary "image-non-primary" Blocker {RisksData}
        "the image is the non-primary copy of a mirrored image and cannot be written"
        MadeSure
        "Find out where the guest runs. If the other site is up, start the guest there. Promote \
            the image here only if it was demoted there, or if that site is definitely down: \
            promoting it with `--force` loses what the other site has written since the last sync";
    ImageMigrating "image-migrating" Blocker/Warning {RisksData}
        "a live migration of the image is in progress"
        Anytime
        "finish it with `rbd migration execute` and `rbd migration commit`; `rbd migration abort` \
            would lose everything that was written since the migration began";
    SnapshotsTooMany "snapshots-too-many" Blocker {MayStartAnyway}
        "the image has more snapshots than the kernel supports, so it cannot be mapped"
        MadeSure
        "delete snapshots that nobody needs (`qm listsnapshot`, `qm delsnapshot`), or set `krbd 0` \
            on the storage: librbd can open the image";
    DataPoolMissing "data-pool-missing" Blocker {RisksData}
        "the pool with the image's data is gone; the image can be opened, but every read fails"
        Anytime
        "Find out which pool it was. Unless that pool still exists in another cluster, only a \
            backup brings the data back";
    UnwrittenCache "unwritten-cache" Unsafe {RisksData}
        "the image's last writes are in a persistent write-back cache on another host, not yet in \
            the cluster"
        ImageClosed
        "Start the guest on that host. Or flush the cache there with `rbd persistent-cache flush`, \
            unless the guest has run without it since: the cache would overwrite newer data. \
            Afterwards, `rbd status` shows no dirty cache";
    ImageMirrored "image-mirrored" Note {NeedsNothing Quiet}
        "the image is mirrored to another cluster"
        Anytime
        "nothing to do";
    ManagerTask "manager-task" Note {NeedsNothing}
        "the cluster's manager (ceph-mgr) is working on the image; it is not a second writer, and \
            gives up the lock when asked"
        Anytime
        "nothing to do; `ceph rbd task list` shows its tasks";
    ParentMissing "parent-missing" Blocker
        "an ancestor of the linked clone is missing"
        Anytime
        "restore the parent image and its snapshot";
    ParentUnsupported "parent-unsupported" Blocker
        "an ancestor of the linked clone has features that this node's kernel does not support"
        ImageClosed
        "flatten the clone, or set `krbd 0` on the storage";
    ParentChainTooDeep "parent-chain-too-deep" Blocker
        "the linked clone has more ancestors than the kernel supports"
        ImageClosed
        "flatten the clone or one of its ancestors";
    LockStale "lock-stale" Warning {MayExplain}
        "a client that is gone still owns the image's exclusive lock"
        ImageClosed
        "let librbd break the lock";
    LockOwnerAlive "lock-owner-alive" Unsafe/Warning {RisksData}
        "the owner of the image's lock no longer watches this image, but it is alive and has other \
            images open: breaking the lock would put that client on the OSD blocklist, and its \
            other disks would fail"
        MadeSure
        "If that client's host has just had a network outage, check again in five minutes: the \
            client may still be reconnecting. Otherwise shut down the guests whose disks it has \
            open, and unmap what is left. Once the client is gone, the lock can be broken";
    LockBreakNotPermitted "lock-break-not-permitted" Blocker/Warning {RisksData}
        "the storage's user is not allowed to put the lock's dead owner on the OSD blocklist, so \
            the lock cannot be broken"
        JustChecked
        "give the user `profile rbd` on the monitors";
    RightsMissing "rights-missing" Blocker {RisksData}
        "the storage's user has no access to one of the pools that hold the disk; the guest's \
            reads or writes would fail"
        JustChecked
        "add the pool to the user's caps";
    BlocklistNotPermitted "blocklist-not-permitted" Note
        "the storage's user is not allowed to put clients on the OSD blocklist: if a node crashes, \
            the lock that it leaves behind cannot be broken"
        JustChecked
        "give the user `profile rbd` on the monitors";
    InUseElsewhere "in-use-elsewhere" Unsafe/Warning {RisksData}
        "another client has the image open; starting now would put a second writer on the disk"
        MadeSure
        "If that client has just crashed, Ceph usually drops it within 30 s. If it is copying or \
            restoring the disk, let it finish. Otherwise stop it where it runs, then start the \
            guest";
    InUseAllowed "in-use-allowed" Note/Warning {NeedsNothing}
        "something else has the image open, which does not stop this start; rbd-preflight \
            does not change the image in the meantime"
        Anytime
        "nothing to do";
    InUseUnknown "in-use-unknown" Unknown {RisksData}
        "it is not known whether another client has the image open"
        Anytime
        "`check` tells you what to do for each error number, as for `image-unreadable`. To check \
            by hand, run `rbd status IMAGE`";
    LockExternal "lock-external" Blocker/Warning {RisksData}
        "the image has a lock that was set by hand or by a script"
        MadeSure
        "Find out who set the lock and why. If that program is still running, let it finish: \
            removing the lock puts it on the OSD blocklist, which cuts it off from all its images. \
            Once you are sure that the lock is no longer needed, remove it with `rbd lock rm`";
    BlocklistExpireSet "blocklist-expire-set" Warning/Blocker {MayExplain RisksData}
        "rbd_blocklist_expire_seconds is set, so librbd cannot break a stale lock (Ceph tracker \
            54613)"
        Anytime
        "remove rbd_blocklist_expire_seconds from the monitors' configuration (`ceph config rm`) \
            and from ceph.conf";
    ImageShared "image-shared" Warning
        "more than one disk uses this image"
        Anytime
        "make sure that only one of the guests runs at a time, or give each disk its own image";
    ImageOrphaned "image-orphaned" Note
        "the image is named after a guest that does not exist in this cluster"
        MadeSure
        "before you remove it, find out whether it belongs to another cluster that uses the pool, \
            to a backup, to a guest that is being restored, or to a program that attaches \
            volumes only while it needs them";
    LockDying "lock-dying" Blocker/Note {RisksData}
        "a client that is on the OSD blocklist still has the image open; Ceph will drop it soon"
        Anytime
        "Ceph usually drops a dead client within 30 s";
    NodeClientBlocklisted "node-client-blocklisted" Warning {MayExplain}
        "this node's kernel client is on the OSD blocklist: every disk mapped through it is dead, \
            and so is every new mapping that shares it"
        JustChecked
        "Unmap what is still mapped through it, or map with a separate client (noshare). Never \
            remove the blocklist entry: old writes could still reach the disks";
    MappingDead "mapping-dead" Blocker {RisksData}
        "the image is mapped here through a dead kernel client; Proxmox VE would use that device, \
            and every write would fail"
        Anytime
        "unmap it";
    MappingUnwatched "mapping-unwatched" Unsafe {RisksData}
        "the image is mapped here, but this node's kernel no longer watches it; Proxmox VE would \
            use that device, and the guest would write without a lock and overwrite the data of \
            its own snapshots"
        Anytime
        "unmap it if the watch is still missing a few seconds later; the start maps it again";
    GuestPaused "guest-paused" Blocker {RisksData}
        "the guest is paused because of an I/O error, and stays paused until it is resumed"
        Anytime
        "Rescue the guest before its next backup, because the end of a backup would power it off. \
            The rescue gives dead disks a new Ceph client and resumes the guest, which sees no \
            error"
        alarm "af96408feed94d89a57ef618e30e61d9"
        "guest is paused after an I/O error"
        "a read or write of a disk failed, and QEMU paused the guest. The guest has seen no error, \
            and stays paused until it is resumed"
        "the guest runs again, or was stopped"
        "`rbd-preflight rescue VMID` gives dead disks a new Ceph client and resumes the guest, or \
            says what prevents that. Run it before the guest's next backup: when a backup ends, \
            Proxmox VE powers off a guest that is still paused";
    DiskDead "disk-dead" Blocker {RisksData}
        "the guest is running, but this disk is dead"
        JustChecked
        "shut the guest down and start it again; a reboot inside the guest does not help"
        alarm "8c436e91536044948fd85a086198a1f0"
        "disk is dead"
        "a running guest's disk uses a Ceph client that is on the OSD blocklist, so every \
            read and write fails"
        "the disk is no longer used through the dead client"
        "`rbd-preflight check VMID` says whether the guest can be saved while it runs. If it \
            cannot, and the disk is still dead, shut the guest down and start it again";
    DevicePathTaken "device-path-taken" Blocker {RisksData}
        "there is a regular file where Proxmox VE expects the disk's device; it may contain data \
            that was meant for the disk"
        GuestStopped
        "Move the file away before the node reboots, since it exists only in memory, and look at \
            what it contains. The next start then creates the link to the device";
    MappingBusy "mapping-busy" Unsafe/Warning {RisksData}
        "the image is mapped on this node, and something other than the guest has the device open"
        Anytime
        "If a copy or a restore is using the device, let it finish. Then unmount or stop whatever \
            still has the device open, and unmap it";
    MappingOtherImage "mapping-other-image" Unsafe/Warning {RisksData}
        "the device that Proxmox VE would use for the disk belongs to another image"
        Anytime
        "unmap it, so that the start maps the disk's own image; no data is changed";
    MappingReadOnly "mapping-read-only" Blocker/Warning {RisksData}
        "the image is mapped here read-only; Proxmox VE would use that device, and the guest could \
            not write to it"
        Anytime
        "unmap it; the start maps it again";
    MappingLeftover "mapping-leftover" Note
        "the image is still mapped on this node from an earlier use; Proxmox VE would use that \
            device"
        Anytime
        "unmap it";
    NotMapped "not-mapped" Note {Quiet}
        "the image is not mapped yet"
        Anytime
        "map it";
    MapFailed "map-failed" Blocker {MayStartAnyway}
        "the kernel could not map the image"
        Anytime
        "`check` tells you what to do for each error number. If the cause is unknown, it lists \
            what was ruled out and what to include in a bug report";
    // `ceph osd crush tunables hammer` may move a lot of data, while
    // `ceph osd rm-pg-upmap-items PGID` moves one placement group.
    KernelTooOld "kernel-too-old" Blocker {MayStartAnyway} was ClusterUnreachable MapFailed
        "this node's kernel lacks features of Ceph's protocol that the cluster requires of its \
            clients"
        Anytime
        "Boot a newer kernel, or turn off the cluster's setting that this kernel does not support. \
            `check` names that setting, and `ceph osd crush show-tunables` or \
            `ceph osd dump | grep upmap` shows it. Be aware that such a change can move data";
    MapOptionUnknown "map-option-unknown" Blocker {MayStartAnyway} was MapFailed
        "`rbd map` is given an option that this node's rbd or kernel does not support"
        Anytime
        "remove the option from `rbd_default_map_options` (`rbd config image ls`, `rbd config pool \
            ls`, ceph.conf, `ceph config dump`), or boot a kernel that supports it";
    KernelKeyringRefused "kernel-keyring-refused" Blocker was MapFailed
        "the kernel's keyring accepts no new keys"
        Anytime
        "check the quota for root's keys (`cat /proc/key-users`, `sysctl kernel.keys.root_maxkeys \
            kernel.keys.root_maxbytes`), and whether a container or a security module forbids \
            add_key(2)";
    MsModeMismatch "ms-mode-mismatch" Blocker/Warning
        {MayStartAnyway} was ClusterUnreachable MapFailed
        "no monitor has an address for the protocol that `rbd map` asks for (ms_mode)"
        Anytime
        "If the monitors have msgr1 (v1) only, run `ceph mon enable-msgr2`. If they have msgr2 \
            (v2) only, set `ms_mode=prefer-crc` in the pool's rbd_default_map_options. Leave \
            `monhost` and ceph.conf as they are: a client that is given an address where no \
            monitor listens will hang";
    CommandUnknown "command-unknown" Unknown was MapFailed
        "this release of Ceph does not know a command or an option that rbd-preflight used; the \
            image itself may be fine"
        Anytime
        "This does not stop the start. Update rbd-preflight, or open an issue with the text \
            after `seen` and the release (`rbd --version`)";
    ObjectMapBroken "object-map-broken" Blocker {RisksData}
        "the image's object map is missing or has the wrong size, so the kernel cannot map the \
            image"
        ImageClosed
        "rebuild the object map, or disable the feature if a snapshot's map is invalid too";
    KernelModuleMissing "kernel-module-missing" Blocker
        "the kernel's rbd module cannot be loaded on this node"
        Anytime
        "boot a kernel that has it, or install the running kernel's modules";
    UdevLinkMissing "udev-link-missing" Blocker {MayStartAnyway}
        "the image is mapped, but the link in /dev/rbd-pve that Proxmox VE looks for is missing"
        Anytime
        "check that systemd-udevd is running and that 50-rbd-pve.rules and ceph-rbdnamer-pve are \
            installed (package libpve-storage-perl)";
    CloudinitBeforeHook "cloudinit-before-hook" Note
        "Proxmox VE opens this image before it calls the hook, so the hook comes too late for it"
        Anytime
        "run `rbd-preflight repair` before you start the guest";
    NoshareAdded "noshare-added" Note
        "rbd-preflight added noshare to the image's map options while a kernel client was dead; \
            that is no longer needed"
        Anytime
        "restore the image's map options";
    MappedHere "mapped-here" Note {NeedsNothing Quiet}
        "this node's kernel has the image mapped"
        Anytime
        "nothing to do while the guest starts or runs";
    GuestRunning "guest-running" Note
        "the guest is running on this node; nothing is changed while it runs"
        Anytime
        "to change something, shut the guest down first";
    GuestOnOtherNode "guest-on-other-node" Note
        "the guest belongs to another node; nothing is changed from here"
        Anytime
        "run the command on that node";
    GuestLocked "guest-locked" Blocker {ByProxmoxVe}
        "the guest's config is locked; Proxmox VE will not start it"
        MadeSure
        "Wait for the task that locked it. If no such task of the guest is running on any node, \
            the lock was left behind: remove it with `qm unlock VMID` or `pct unlock VMID`";
    TaskRunning "task-running" Note {NeedsNothing}
        "a task of Proxmox VE is working on the guest, so what is found now may not last"
        Anytime
        "nothing to do";
    GuestTemplate "guest-template" Note {NeedsNothing}
        "the guest is a template; its images are never changed"
        Anytime
        "nothing to do";
    QuorumMissing "quorum-missing" Blocker/Warning {ByProxmoxVe MayExplain}
        "this node has no quorum: Proxmox VE refuses new starts, and rbd-preflight changes nothing"
        Anytime
        "Bring back the cluster's other nodes or their network (`pvecm status`, `systemctl status \
            corosync`). Proxmox VE can start guests again as soon as the cluster has a majority";
    HookscriptMissing "hookscript-missing" Blocker/Note {ByProxmoxVe}
        "the guest's hookscript is missing or not executable; Proxmox VE refuses to start the guest"
        MadeSure
        "Copy the file back to this node; another node may have it. Remove the hookscript from the \
            guest's config only if nobody needs it";
    CicustomMissing "cicustom-missing" Blocker/Note {ByProxmoxVe}
        "a snippet for the guest's cloud-init image is missing; Proxmox VE refuses to start the \
            guest"
        Anytime
        "copy the file back to this node, or remove it from the guest's `cicustom`";
    IsoMissing "iso-missing" Blocker/Note {ByProxmoxVe} was ResourceMissing
        "an ISO image in one of the guest's drives is not on this node; Proxmox VE refuses to \
            start the guest"
        JustChecked
        "copy the file to this node, or leave the drive empty";
    VolumeMissing "volume-missing" Blocker/Note {ByProxmoxVe} was ResourceMissing
        "a disk of the guest on a storage other than Ceph is missing; Proxmox VE refuses to start \
            the guest"
        MadeSure
        "Mount the storage on this node (`pvesm status` shows which one is off), or bring the file \
            back. Remove the disk from the guest's config only if nobody needs its data";
    FirmwareMissing "firmware-missing" Blocker/Note {ByProxmoxVe}
        "a file of the guest's UEFI firmware is not on this node; Proxmox VE refuses every start"
        Anytime
        "install the package that has it";
    DiskOptionsRefused "disk-options-refused" Blocker {ByProxmoxVe}
        "QEMU refuses the disk's options: `aio=native` requires cache.direct=on"
        Anytime
        "take `aio=native` out of the disk's line, or set its cache to `none` or `directsync`";
    GuestStateUnknown "guest-state-unknown" Warning {MayExplain}
        "it is not known whether the guest is running or whether the cluster has quorum; nothing \
            is changed"
        Anytime
        "check that /etc/pve is mounted and responds (`systemctl status pve-cluster corosync`), \
            then try again. If pve-cluster has failed, `journalctl -u pve-cluster` says why";
    NotChecked "not-checked" Note {Quiet}
        "not checked: mode: off"
        Anytime
        "`rbd-preflight check VMID` checks the guest all the same";
    HookOff "hook-off" Note
        "the hook is off for this guest: nothing is checked or repaired before it starts"
        Anytime
        "if that is not intended, remove the setting";
    ReportOnly "report-only" Note
        "the hook would not act (`mode: report`): it repairs nothing and refuses no start"
        Anytime
        "set `mode: repair` when you want it to";
    LastStartFailed "last-start-failed" Warning
        "the guest's last start failed, and it has not been started since"
        Anytime
        "Fix what the error names, unless you have already, and start the guest. This warning \
            stays until a start succeeds";
    ProcessStuck "process-stuck" Warning
        "a process from the VM's last run is stuck in the kernel; until it ends, every start fails \
            with \"timeout waiting on systemd\""
        Anytime
        "Check again in a few minutes: the process may only be waiting for a slow storage. If it \
            stays, bring back the storage or device that it waits for: no signal ends it before \
            that. If that is not possible, move the other guests away and reboot the node";
    ShareOffline "share-offline" Blocker/Warning
        was HookscriptMissing CicustomMissing IsoMissing VolumeMissing
        "a file of the guest is on a share whose server does not answer; Proxmox VE refuses to \
            start the guest"
        Anytime
        "bring back the server, or the network to it (`pvesm status`)";
    BaseSnapshotMissing "base-snapshot-missing" Warning
        "the template's image lacks its base snapshot, so no linked clone can be made"
        Anytime
        "make full clones instead; one of them can become a new template";
    ResourceMissing "resource-missing" Blocker/Unknown/Warning/Note
        "this node lacks something that the guest needs"
        Anytime
        "provide what is missing, or let the guest start on other nodes only (HA: a strict node \
            affinity rule)";
    HaRuleForbids "ha-rule-forbids" Blocker/Unknown
        "an HA rule keeps the guest off this node"
        Anytime
        "if that is not intended, change the rule (`ha-manager rules list`), or on Proxmox VE 8 \
            the group (`ha-manager groupconfig`)";
    HaError "ha-error" Blocker/Warning {ByProxmoxVe}
        "the HA manager has given up on the guest after failed starts, and refuses to start it"
        GuestStopped
        "Fix what made the starts fail. Then clear the error: set the guest to disabled, and start \
            it";
    DiskDropped "disk-dropped" Warning/Blocker {ByProxmoxVe}
        "Proxmox VE ignores this disk's line in the config, and starts the guest without the disk"
        Anytime
        "correct the line";
    DiskDetached "disk-detached" Warning
        "the VM has no disk to boot from, but it has one that is not attached"
        JustChecked
        "if the VM should boot from it, attach it again and put it first in the boot order";
    BootOrderSkipsDisks "boot-order-skips-disks" Warning
        "the boot order has none of this VM's disks: the VM starts, and says \"No bootable device\""
        JustChecked
        "put the disk that the system is on into the boot order";
    ImageSmaller "image-smaller" Warning
        "the image is smaller than the guest's config says"
        MadeSure
        "Find out whether a restore, an import or a move of the disk was interrupted (see the \
            guest's task history), and run it again. If the image was made smaller on purpose, \
            `qm disk rescan` or `pct rescan` corrects the config";
    StorageLineDropped "storage-line-dropped" Warning {MayExplain}
        "Proxmox VE ignores or misreads a line of storage.cfg that one of this guest's storages \
            depends on"
        Anytime
        "correct the line";
    ConfigLineDropped "config-line-dropped" Note/Warning
        "Proxmox VE ignores or misreads a line in one of its configuration files"
        Anytime
        "correct the line";
} alarms {
    UnlockedWrites "unlocked-writes" Blocker
        "b4e8934338dc457b958b94c289a9acb7"
        "guest writes without a lock"
        "a running guest's disk is mapped through a client that was fenced, and whose blocklist \
            entry is now gone. Writes succeed again, but without a lock, so another client may \
            write to the disk too. The guest's writes also corrupt new snapshots"
        "the disk is no longer used through that client, or the guest is paused"
        "if `rbd-preflight check VMID` still reports the disk, shut the guest down and start it \
            again; a reboot inside the guest does not help";
    ClientDead "client-dead" Blocker
        "8e01b9b83b334bf186470ef391d0de9d"
        "kernel client is dead"
        "a kernel client of this node is on the OSD blocklist: all disks mapped through it are \
            dead, and so is every new mapping that shares it"
        "no running guest's disk is mapped through the dead client any more"
        "run `rbd-preflight check VMID` for each affected guest, and shut down those whose disks \
            are still dead and cannot be rescued. For as long as the client is dead, start guests \
            only with `rbd-preflight start VMID`";
    NodeFenced "node-fenced" Blocker
        "75450f8880684268a1e42b80c27a22d8"
        "node is cut off from Ceph"
        "the OSD blocklist has an entry for this whole node: none of its clients can read or write"
        "the entry for this node is gone, or no guest that runs here has a disk in that Ceph \
            cluster"
        "find out who fenced the node and why before you start anything here; rbd-preflight never \
            removes the entry";
    IoErrors "io-errors" Blocker
        "5a31408741ac4bca85c193c5da3f03fb"
        "reads or writes fail"
        "the kernel log shows failed reads or writes of a mapped disk: the guest has seen I/O \
            errors, unless it pauses at them"
        "no read or write has failed for five minutes, or the device is gone"
        "check the guest's file systems; `rbd-preflight check VMID` shows the cause";
    WatchLost "watch-lost" Warning
        "98888560600746bbb3b2e32eefa6676e"
        "disk is not safe from a second writer"
        "Ceph no longer lists this node as a user of a running guest's image, so another client \
            may take the image's lock"
        "Ceph lists this node as a user again, or the image is no longer used here"
        "`rbd-preflight check VMID` says whether the guest may still reconnect, as after a network \
            outage. If so, wait until Ceph has been reachable for five minutes. Only if `check` \
            still reports the disk, make sure that the guest runs nowhere else, \
            then shut it down and start it again";
    ClusterSilent "cluster-silent" Warning
        "5fc66977e3e04753b77cf920c7bdda14"
        "Ceph does not answer this node"
        "a Ceph cluster that holds disks of running guests does not answer this node: their reads \
            and writes may hang"
        "the cluster answers again, or no guest that runs here has a disk in it"
        "run `ceph -s` on another node of that cluster. If Ceph is healthy there, check this \
            node's link and its route to Ceph's network. Otherwise check the monitors and the OSDs";
    PveUnreadable "pve-unreadable" Warning
        "2304179d285b48138f91ada052e8330a"
        "Proxmox VE's files cannot be read"
        "Proxmox VE's files cannot be read, so it is not known which guests run here. The \
            watcher still checks the guests that it knew before"
        "Proxmox VE's files can be read again"
        "check `journalctl -u pve-cluster`, or the settings file that is named";
    CannotLook "cannot-look" Warning
        "bc1a96fa817d47aebd56f2e456ba838a"
        "disks cannot be watched"
        "a problem on this node keeps the watcher from checking the disks: a library, a permission \
            or a file"
        "the disks can be checked again, or no longer need to be"
        "fix the problem that is named; `rbd-preflight doctor` shows more";
    BlocklistEntry "blocklist-entry" Note
        "88b9437b80d3478b9e04e0abefa0bb52"
        "clients of this node are on the OSD blocklist"
        "the OSD blocklist has entries for earlier clients of this node; as far as is known, no \
            running guest uses one of them. Crashed guests, broken locks and a failover of \
            ceph-mgr leave such entries behind"
        "the entries are gone, their clients have turned out to be in use, or no guest that runs \
            here has a disk in that Ceph cluster"
        "nothing, if you know the cause";
} }

/// The codes that were split off from each code.
static SPLIT_OFF: LazyLock<BTreeMap<Code, Vec<Code>>> = LazyLock::new(|| {
    let mut all: BTreeMap<Code, Vec<Code>> = BTreeMap::new();
    for row in TABLE {
        row.earlier.iter().for_each(|earlier| all.entry(*earlier).or_default().push(row.code));
    }
    all
});

/// Codes that earlier releases reported and this one does not. They concern Proxmox VE 6 kernels.
pub const RETIRED: [&str; 1] = ["features-unwanted"];

impl Code {
    /// Returns the codes that were split off from this one. Earlier releases report their cases
    /// under this code.
    pub fn split_off(self) -> &'static [Self] {
        SPLIT_OFF.get(&self).map_or(&[], Vec::as_slice)
    }

    /// Every finding, in the order in which they are documented.
    pub fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().filter(|row| !row.summary.is_empty()).map(|row| row.code)
    }

    /// Returns all codes that `watch` reports, the most severe first.
    pub fn alarms() -> impl Iterator<Item = Self> {
        TABLE.iter().filter(|row| !row.alarm.headline.is_empty()).map(|row| row.code)
    }

    pub fn alarm(self) -> &'static Alarm {
        &self.row().alarm
    }

    fn row(self) -> &'static FindingRow {
        &TABLE[self as usize]
    }

    /// The stable kebab-case name.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    /// Returns the default severity.
    pub fn severity(self) -> Severity {
        self.row().severity
    }

    /// Returns the severities that it can have besides the default.
    pub fn other_severities(self) -> &'static [Severity] {
        self.row().other_severities
    }

    /// What it means, in one sentence.
    pub fn summary(self) -> &'static str {
        self.row().summary
    }

    /// What fixes it, in words.
    pub fn remedy(self) -> &'static str {
        self.row().remedy
    }

    /// When it is safe to follow the remedy.
    pub fn safe_when(self) -> SafeWhen {
        self.row().safe
    }

    pub fn has(self, wanted: Trait) -> bool {
        self.row().traits.contains(&wanted)
    }

    /// Whether ignoring it can put data at risk. `start --ignore` refuses such a code.
    pub fn risks_data(self) -> bool {
        self.has(Trait::RisksData)
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::all().find(|code| code.name() == name)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Serialize for Code {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl<'de> Deserialize<'de> for Code {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        let row = TABLE.iter().find(|row| row.name == name);
        row.map(|row| row.code).ok_or_else(|| D::Error::custom(format!("there is no code {name}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_code_that_is_unsafe_in_any_case_risks_data_and_is_never_offered() {
        for code in Code::all() {
            let variants =
                crate::rbd::findings::variants::Variant::ROWS.iter().filter(|row| row.code == code);
            let mut all = vec![code.severity()];
            all.extend(code.other_severities());
            all.extend(variants.filter_map(|row| row.severity));
            assert!(
                !all.contains(&Severity::Unsafe) || code.risks_data(),
                "{code} lacks RisksData"
            );
        }
        for code in Code::all().filter(|code| code.has(Trait::MayStartAnyway)) {
            assert!(!code.risks_data(), "{code}");
        }
    }

    /// A mail is read when there is time for it.
    #[test]
    fn no_alarm_has_a_guest_restarted_that_may_have_recovered() {
        for code in Code::alarms() {
            let remedy = code.alarm().remedy;
            let checks = remedy.find("rbd-preflight check").unwrap_or(usize::MAX);
            assert!(remedy.find("shut ").is_none_or(|shut| checks < shut), "{code}: {remedy}");
        }
    }

    #[test]
    fn every_code_has_a_name_of_its_own_and_sentences_without_a_full_stop() {
        let mut names = BTreeSet::new();
        for code in Code::all() {
            assert_eq!(Code::from_name(code.name()), Some(code));
            assert!(code.name().chars().all(|c| c.is_ascii_lowercase() || c == '-'), "{code}");
            assert!(names.insert(code.name()), "{code} twice");
            for text in [code.summary(), code.remedy()] {
                assert!(!text.is_empty() && !text.ends_with('.'), "{code}: {text}");
            }
            let only_points =
                ["see the detail", "see what"].iter().any(|words| code.remedy().starts_with(words));
            assert!(!only_points, "{code}: {}", code.remedy());
        }
    }
}
