//! Maps each row of the findings tables that prints a command to a test. The test shows that the
//! command does what its text says in the situation it is printed for, and that no guest loses
//! data.

/// The evidence that a row's commands help and do no harm.
pub enum Proof {
    /// `tests/FILE.rs` and its test, which causes the fault, runs the commands and checks again.
    Test(&'static str, &'static str),
    /// No test can run the commands, for the given reason.
    Nowhere(&'static str),
}

use Proof::{Nowhere, Test};

/// The reason given for advice that has no command, or only a read-only one.
const ONLY_SHOWS: &str = "it changes nothing";

const BY_SYSTEMD: &str =
    "the lab's Ceph does not run under systemd; see docs/development/testing.md";

const STARTED_BY_THE_TOOL: Proof =
    Test("kernel/before_hook", "a_guest_that_was_already_stopped_is_named_and_started_by_the_tool");

const CURED_IN_MODE_REPORT: Proof =
    Test("kernel/before_hook", "in_mode_report_the_line_that_start_prints_cures_the_incident");

const SETTINGS_ARE_EDITED: Proof =
    Test("unit/settings", "the_advised_edit_allows_repairs_for_one_guest_and_is_no_mistake");

const REQUEST_IS_WITHDRAWN: Proof =
    Test("ceph/start/ha_request", "a_request_that_is_still_queued_can_be_seen_and_withdrawn");

const SCRIPT_STORAGE: &str = "ceph/attach/script_storage";

const HALF_BROKEN: &str = "ceph/placement/half_broken";

const OSDS_COME_BACK: Proof = Test(HALF_BROKEN, "osds_that_are_down_or_kept_down_are_named");

const GROUP_COMES_BACK: Proof =
    Test(HALF_BROKEN, "a_lost_group_is_told_from_one_that_the_manager_does_not_hear_of");

const ROOM_IS_MADE: Proof = Test(HALF_BROKEN, "the_advice_for_a_full_pool_makes_room");

const MONITORS_COME_BACK: Proof =
    Test(HALF_BROKEN, "monitors_that_do_not_start_or_are_new_are_named");

/// The rows of `src/core/rbd/findings` by name: a code, a variant or a piece of advice.
pub const PROOFS: &[(&str, Proof)] = &[
    ("image-missing", Test("ceph/advice", "a_guest_whose_saved_memory_is_gone_boots")),
    ("image-in-trash", Test("ceph/advice", "an_image_comes_back_from_the_trash")),
    ("image-name-lost", Test("ceph/advice", "a_lost_name_leads_to_its_image_again")),
    ("storage-disabled", Test("ceph/advice", "a_storage_is_enabled")),
    ("cluster-auth-failed", Test("ceph/advice", "a_wrong_key_is_replaced_and_kept")),
    (
        "keyring-unreadable",
        Test("ceph/advice", "a_keyring_that_ceph_does_not_read_is_written_anew"),
    ),
    (
        "keyring-refused-by-pve",
        Test("ceph/advice", "a_keyring_that_proxmox_refuses_is_written_anew"),
    ),
    (
        "key-type-unsupported",
        Test("ceph/advice", "a_storage_gets_a_user_with_a_key_of_another_type"),
    ),
    (
        "fsid-wrong",
        Test("ceph/causes", "a_cluster_id_that_proxmox_ve_would_look_in_vain_for_is_named"),
    ),
    ("monitor-name-unresolved", Test("ceph/advice", "the_resolver_is_asked_for_a_monitors_name")),
    ("monhost-dropped", Test("ceph/advice", "monhost_is_written_as_proxmox_takes_it")),
    ("keyring-missing", Test("ceph/advice", "a_missing_keyring_is_written")),
    ("keyring-without-user", Test("ceph/advice", "a_keyring_of_another_user_is_replaced_and_kept")),
    ("qemu-key-missing", Test("ceph/advice", "qemu_is_told_of_the_keyring")),
    (
        "qemu-key-outdated",
        Test("ceph/renew", "a_key_that_proxmox_ve_changes_afterwards_is_found_by_qemu"),
    ),
    (
        "qemu-key-copied",
        Test("ceph/renew", "a_key_that_proxmox_ve_changes_afterwards_is_found_by_qemu"),
    ),
    ("node-blocklisted", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("cluster-full", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("placement-groups-inactive", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("cluster-health", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("lock-features-missing", Test("ceph/advice", "features_and_object_maps_are_changed_by_hand")),
    ("object-map-invalid", Test("ceph/advice", "features_and_object_maps_are_changed_by_hand")),
    ("NextStartRebuilds", Test("ceph/hook", "after_a_stop_no_map_is_rebuilt_however_small_it_is")),
    (
        "OnlyRepairRebuilds",
        Test("ceph/rollback", "one_start_cures_a_disk_that_was_rolled_back_before"),
    ),
    ("SuspectMaps", Test("ceph/rollback", "the_printed_commands_cure_it_too")),
    (
        "RebuildByHand",
        Test("ceph/rollback/snapshots", "a_disk_that_is_mirrored_by_snapshots_comes_to_rest"),
    ),
    (
        "RebuildParentByHand",
        Test(
            "ceph/rollback/snapshots",
            "the_printed_commands_cure_a_disk_with_a_protected_snapshot",
        ),
    ),
    ("NoRollbackForNow", Nowhere(ONLY_SHOWS)),
    (
        "KeepFlagsForGroup",
        Test("ceph/rollback/snapshots", "after_a_rollback_of_its_group_the_guest_reads_its_data"),
    ),
    ("EnableWithoutRebuild", Test("ceph/advice", "features_and_object_maps_are_changed_by_hand")),
    (
        "object-map-incomplete",
        Test("kernel/object_map", "the_command_that_check_prints_helps_while_the_guest_runs"),
    ),
    (
        "IncompleteMapBeforeStart",
        Test("kernel/object_map", "a_container_does_not_start_on_an_object_map_without_its_data"),
    ),
    ("features-unsupported", Test("ceph/advice", "features_and_object_maps_are_changed_by_hand")),
    ("image-non-primary", Test("ceph/advice", "a_demoted_image_is_promoted")),
    ("image-migrating", Test("ceph/advice", "a_migration_is_finished")),
    ("unwritten-cache", Test("ceph/advice", "a_persistent_cache_elsewhere_is_named")),
    ("parent-unsupported", Test("ceph/advice", "a_clone_is_flattened")),
    ("parent-chain-too-deep", Test("ceph/advice", "a_clone_is_flattened")),
    ("lock-stale", Test("ceph/findings", "live_writer_then_dead_writer")),
    (
        "lock-owner-alive",
        Test("kernel/locks", "a_lock_that_this_nodes_living_client_could_not_give_back"),
    ),
    (
        "lock-break-not-permitted",
        Test("ceph/caps", "the_line_lets_a_user_blocklist_and_takes_nothing_from_it"),
    ),
    ("rights-missing", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("blocklist-not-permitted", Test("ceph/advice", "a_user_may_blocklist")),
    ("in-use-elsewhere", Test("ceph/advice", "who_has_an_image_open_is_shown_and_can_be_shut_out")),
    ("in-use-unknown", Test("ceph/advice", "who_has_an_image_open_is_shown_and_can_be_shut_out")),
    ("lock-external", Test("ceph/advice", "a_lock_that_was_set_by_hand_is_removed")),
    ("blocklist-expire-set", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("lock-dying", Test("ceph/advice", "who_has_an_image_open_is_shown_and_can_be_shut_out")),
    ("osds-silent", Test("ceph/connecting", "osds_that_are_down_or_say_nothing_are_named")),
    ("WaitsForOsd", Test("ceph/placement", "an_image_that_waits_for_one_osd_says_for_which")),
    ("OsdOutOfReach", Test("ceph/placement", "a_dead_replica_that_too_few_report_is_named")),
    ("OsdsKeptUp", Test("ceph/placement", "a_dead_replica_that_nodown_keeps_up_is_named")),
    ("PausedWithNodown", Test("ceph/causes", "a_cluster_that_was_paused_is_named_at_once")),
    ("GroupsOfOsdsDown", OSDS_COME_BACK),
    ("OsdsDown", OSDS_COME_BACK),
    ("GroupsLost", GROUP_COMES_BACK),
    ("GroupsNotBackYet", GROUP_COMES_BACK),
    ("RecoverGroups", GROUP_COMES_BACK),
    ("ClocksApart", Nowhere(ONLY_SHOWS)),
    ("CheckSlowMonitors", Nowhere(ONLY_SHOWS)),
    ("StartOsds", Nowhere(BY_SYSTEMD)),
    ("RestartOsd", Nowhere(BY_SYSTEMD)),
    ("StartExternalOsds", Nowhere(ONLY_SHOWS)),
    ("RestartExternalOsd", Nowhere(ONLY_SHOWS)),
    ("ExternalMonitorNotListening", Nowhere(ONLY_SHOWS)),
    ("KeyNotNeededByStart", Nowhere(ONLY_SHOWS)),
    ("KeyPerhapsNeededByStart", Nowhere(ONLY_SHOWS)),
    ("KeyPerhapsNeededByEfiDisk", Nowhere(ONLY_SHOWS)),
    ("GroupsPerhapsOnRemovedOsds", Nowhere(ONLY_SHOWS)),
    ("GroupsNotFound", Nowhere(ONLY_SHOWS)),
    ("GroupsLackOsds", Nowhere(ONLY_SHOWS)),
    ("OsdsFull", ROOM_IS_MADE),
    ("QuotaReached", ROOM_IS_MADE),
    ("OsdsFullAtLimit", Nowhere(ONLY_SHOWS)),
    ("MonitorsPerhapsNew", MONITORS_COME_BACK),
    ("GroupsStayPeering", Nowhere(ONLY_SHOWS)),
    ("ObjectUnfound", Nowhere(ONLY_SHOWS)),
    ("ObjectUnfoundAllUp", Nowhere(ONLY_SHOWS)),
    ("NoOsdForPool", Nowhere(ONLY_SHOWS)),
    ("OsdsLeftOut", Nowhere(ONLY_SHOWS)),
    ("SlowOsds", Nowhere(ONLY_SHOWS)),
    (
        "SingleHostForPool",
        Test("ceph/placement", "a_pool_whose_rule_finds_too_few_osds_is_named_with_what_it_lacks"),
    ),
    (
        "boot-order-skips-disks",
        Test("ceph/guest_settings", "a_boot_order_without_the_disk_is_named_and_mended"),
    ),
    (
        "BootsFromNetwork",
        Test("ceph/guest_settings", "a_boot_order_without_the_disk_is_named_and_mended"),
    ),
    (
        "SnapshotUnfinished",
        Test("ceph/guest_settings", "a_snapshot_that_was_left_half_deleted_is_named_and_removed"),
    ),
    (
        "OwnerAway",
        Test(
            "ceph/guest_settings",
            "the_guest_of_a_dead_node_is_moved_unless_somebody_has_its_disk_open",
        ),
    ),
    (
        "ClaimedByMultipath",
        Nowhere("no test has multipathd; `multipath -f` leaves a device alone that is in use"),
    ),
    (
        "ClaimedByLvm",
        Nowhere("no test has LVM; `dmsetup remove` leaves a device alone that is in use"),
    ),
    (
        "ClaimedByLuks",
        Nowhere("no test has LUKS; `cryptsetup close` leaves a device alone that is in use"),
    ),
    ("firmware-missing", Nowhere("only a node of Proxmox VE has that package to install")),
    (
        "RecreateLostGuest",
        Nowhere("`qm disk rescan` is Proxmox VE's own, and only adds unused disks to the config"),
    ),
    (
        "packets-lost",
        Test(
            "ceph/connecting",
            "packets_that_are_too_large_for_the_way_are_named_and_smaller_ones_help",
        ),
    ),
    ("cluster-paused", Test("ceph/causes", "a_cluster_that_was_paused_is_named_at_once")),
    (
        "snapshots-too-many",
        Test("ceph/causes", "an_image_with_more_snapshots_than_the_kernel_takes_is_not_ready"),
    ),
    (
        "device-path-taken",
        Test("kernel/devices", "an_old_process_that_ends_and_a_file_in_the_devices_place"),
    ),
    (
        "disk-dead",
        Test("ceph/rescue", "a_guest_whose_variables_alone_are_fenced_is_paused_and_saved"),
    ),
    ("not-mapped", Test("kernel/incident", "another_guest_sits_on_the_dead_client")),
    ("ms-mode-mismatch", Test("ceph/advice", "monitors_get_an_address_of_msgr2")),
    (
        "guest-paused",
        Test(
            "ceph/rescue",
            "a_guest_whose_cluster_was_silent_goes_on_with_the_clients_that_it_has",
        ),
    ),
    ("guest-locked", Test("ceph/advice", "a_lock_of_the_config_is_taken_off")),
    ("ha-error", Test("ceph/advice", "a_guest_that_ha_gave_up_is_started")),
    ("quorum-missing", Nowhere("`pvecm status` is Proxmox VE's own, and only shows")),
    ("hookscript-missing", Test("ceph/advice", "a_hookscript_is_taken_out")),
    ("cicustom-missing", Test("ceph/advice", "a_hookscript_is_taken_out")),
    ("IsoShareOffline", Test("ceph/beyond_disks", "a_share_that_is_offline_is_a_blocker")),
    (
        "StorageBehindMark",
        Test("ceph/beyond_disks", "a_byte_order_mark_in_storage_cfg_is_named_and_removed"),
    ),
    ("iso-missing", Test("ceph/advice", "a_drive_is_left_empty")),
    ("disk-detached", Test("ceph/advice", "a_detached_disk_is_attached")),
    ("ha-rule-forbids", Nowhere("`ha-manager rules list` is Proxmox VE's own, and only shows")),
    ("SavedMemoryMissing", Test("ceph/advice", "a_guest_whose_saved_memory_is_gone_boots")),
    ("ImageRenamed", Test("ceph/advice", "an_image_that_was_renamed_by_half_gets_its_name_back")),
    ("image-name-lost", Test("ceph/running", "advice_for_a_running_guest_costs_it_no_record")),
    ("image-migrating", Test("ceph/running", "advice_for_a_running_guest_costs_it_no_record")),
    ("keyring-unreadable", Test("ceph/running", "advice_for_a_running_guest_costs_it_no_record")),
    ("keyring-missing", Test("ceph/running", "advice_for_a_running_guest_costs_it_no_record")),
    ("blocklist-expire-set", Test("ceph/running", "advice_for_a_running_guest_costs_it_no_record")),
    ("storage-disabled", Test("ceph/running", "advice_for_a_running_guest_costs_it_no_record")),
    (
        "journaling-on-krbd",
        Test("ceph/running", "what_would_cost_a_running_guest_data_waits_until_it_is_shut_down"),
    ),
    ("CephxSwitchedOff", Test("ceph/advice", "without_cephx_the_keyring_is_moved_away")),
    ("SnapshotsOfParent", Test("ceph/advice", "a_clone_is_flattened")),
    ("UnmountContainer", Test("ceph/advice", "a_mounted_container_is_unmounted")),
    ("UnlockIfLeftBehind", Test("ceph/advice", "a_lock_of_the_config_is_taken_off")),
    ("UnlockLeftBehind", Test("ceph/advice", "a_lock_of_the_config_is_taken_off")),
    (
        "CalledHookscriptMissing",
        Test(
            "ceph/attach/move_and_restore",
            "the_advice_for_a_deleted_script_leads_to_a_guest_that_starts",
        ),
    ),
    ("HookscriptFileMissing", Test("ceph/advice", "a_hookscript_is_taken_out")),
    ("WriteCacheElsewhere", Test("ceph/advice", "a_persistent_cache_elsewhere_is_named")),
    ("WriteCacheOfKernelDisk", Test("ceph/advice", "a_persistent_cache_elsewhere_is_named")),
    (
        "PauseAndRescue",
        Test("ceph/rescue", "a_guest_whose_variables_alone_are_fenced_is_paused_and_saved"),
    ),
    ("PausedWithUnknownCache", Nowhere(ONLY_SHOWS)),
    ("RescueUntil", Test("ceph/rescue", "the_finding_says_until_when_a_rescue_is_possible")),
    (
        "TooLateToRescue",
        Test("ceph/rescue", "a_guest_that_is_too_late_to_rescue_is_stopped_and_keeps_its_records"),
    ),
    (
        "mapping-dead",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "mapping-busy",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "mapping-leftover",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "mapping-read-only",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "mapping-unwatched",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "mapping-other-image",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "HeldForAMoment",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "HeldInKernel",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "OtherImageHeldForAMoment",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "DeadClientLeftOver",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    ("UnmapDeadClient", Test("kernel/incident", "leftovers_of_the_dead_client_are_unmapped")),
    ("StartByTool", STARTED_BY_THE_TOOL),
    ("StartByToolIfItFails", STARTED_BY_THE_TOOL),
    ("StartByHand", CURED_IN_MODE_REPORT),
    ("AllowAndRun", CURED_IN_MODE_REPORT),
    ("AllowRepairs", SETTINGS_ARE_EDITED),
    ("AllowRepairsDespiteOff", SETTINGS_ARE_EDITED),
    ("CorrectSettingsFirst", Nowhere("an administrator edits the file")),
    ("AllowRepairsInSection", SETTINGS_ARE_EDITED),
    ("StartBesideDeadClient", STARTED_BY_THE_TOOL),
    (
        "RestoreMapOptions",
        Test("ceph/map_options", "what_is_left_over_is_named_by_doctor_and_restored"),
    ),
    ("DetachAgain", Test("ceph/map_options", "detach_works_without_ceph_and_can_be_repeated")),
    ("NeedsOwnClient", Test("kernel/incident", "another_guest_sits_on_the_dead_client")),
    ("MapAgain", Test("kernel/by_hand", "start_tries_again")),
    (
        "MapAgainWithOwnClient",
        Test("kernel/clients", "a_client_that_cannot_be_told_is_met_by_the_map"),
    ),
    ("object-map-broken", Test("kernel/images", "features_and_object_maps_are_fixed")),
    ("feature-reset", Test("kernel/by_hand", "start_ends_the_incident")),
    (
        "SnapshotsNearlyTooMany",
        Test("ceph/causes", "an_image_with_more_snapshots_than_the_kernel_takes_is_not_ready"),
    ),
    ("SeveralInTrash", Test("ceph/advice", "one_of_two_in_the_trash_comes_back")),
    ("CapsWithBrokenGrants", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("BlocklistCapsWithBrokenGrants", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    (
        "CapsUnread",
        Test(
            "ceph/rights",
            "where_the_caps_cannot_be_read_an_osds_own_refusal_is_told_and_nothing_else",
        ),
    ),
    (
        "UsernameWithPrefix",
        Test(
            "ceph/connecting",
            "a_user_whose_prefix_is_doubled_and_a_keyring_of_somebody_else_are_named",
        ),
    ),
    ("DisableUnsupported", Test("ceph/advice", "features_and_object_maps_are_changed_by_hand")),
    (
        "FeaturesTakenOff",
        Test(
            "ceph/unfinished",
            "features_that_a_killed_run_has_taken_off_are_put_back_by_the_next_one",
        ),
    ),
    ("ImagesAnswer", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("PoolFullAfterStart", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    ("InsecureKeys", Test("ceph/advice", "what_concerns_the_whole_cluster")),
    (
        "InUseBesideRunningGuest",
        Test("ceph/advice", "who_has_an_image_open_is_shown_and_can_be_shut_out"),
    ),
    ("InUseElsewhereBy", Test("ceph/advice", "who_has_an_image_open_is_shown_and_can_be_shut_out")),
    ("UnreadUsers", Test("ceph/advice", "who_has_an_image_open_is_shown_and_can_be_shut_out")),
    ("KeyTypeOrLibrbd", Test("ceph/advice", "a_storage_gets_a_user_with_a_key_of_another_type")),
    (
        "KeyTypeProbablyUnsupported",
        Test("ceph/advice", "a_storage_gets_a_user_with_a_key_of_another_type"),
    ),
    ("KeyringNotInConf", Test("ceph/advice", "qemu_is_told_of_the_keyring")),
    (
        "LoginNotFinishedInTime",
        Test(
            "ceph/connecting",
            "caps_that_the_monitors_cannot_parse_are_named_as_a_possible_cause",
        ),
    ),
    ("QemuKeyNotInKeyring", Test("ceph/hidden_causes", "a_username_that_is_not_in_the_keyring")),
    ("LockOwnerPerhapsAlive", Test("ceph/findings", "live_writer_then_dead_writer")),
    (
        "LockCapsUnread",
        Test("ceph/repair", "a_lock_is_broken_once_the_line_for_unread_caps_was_run"),
    ),
    ("LockSetByHand", Test("ceph/advice", "a_lock_that_was_set_by_hand_is_removed")),
    ("OsdsKeptDown", OSDS_COME_BACK),
    (
        "GroupsRefused",
        Test(
            "ceph/placement",
            "groups_that_the_osds_refuse_are_one_finding_and_a_higher_limit_helps",
        ),
    ),
    ("QemuAsksMsgr2", Test("ceph/advice", "monitors_get_an_address_of_msgr2")),
    (
        "DataPoolWithoutOverwrites",
        Test("ceph/guest_settings", "a_storage_whose_own_pool_is_erasure_coded_is_named"),
    ),
    (
        "InUseWithoutLock",
        Test("ceph/causes", "a_backup_that_has_a_snapshot_open_is_refused_but_not_called_a_writer"),
    ),
    (
        "LeftMappedHere",
        Test("kernel/advice", "a_device_is_unmapped_by_its_images_name_and_never_under_a_guest"),
    ),
    (
        "RestoreFromTrash",
        Test("ceph/guest_settings", "a_guest_whose_config_is_gone_is_told_of_its_disks"),
    ),
    (
        "PoolPerhapsRenamed",
        Test(
            "ceph/causes",
            "an_image_of_the_missing_ones_name_in_another_pool_is_named_as_a_question",
        ),
    ),
    ("DiskPerhapsMoved", Nowhere("an administrator edits the guest's config")),
    ("MonitorNotListening", Nowhere(BY_SYSTEMD)),
    ("GroupsStayActivating", Nowhere(ONLY_SHOWS)),
    ("InUsePerhapsWritten", Nowhere(ONLY_SHOWS)),
    (
        "WaitForReconnect",
        Test("ceph/rescue/outage", "a_guest_is_given_time_to_reconnect_after_dropped_packets"),
    ),
    (
        "AskAnotherNode",
        Test("ceph/rescue/outage", "a_guest_is_given_time_to_reconnect_after_dropped_packets"),
    ),
    (
        "UpgradeForKeyType",
        Test("ceph/keys", "a_key_that_only_an_upgrade_makes_acceptable_gets_no_rewrite"),
    ),
    (
        "RewriteAndPerhapsUpgrade",
        Test("ceph/keys", "a_key_that_only_an_upgrade_makes_acceptable_gets_no_rewrite"),
    ),
    ("CorrectCauseFirst", Nowhere("it names no command")),
    ("CompareMonhost", Nowhere(ONLY_SHOWS)),
    ("MonitorWithoutRoute", Nowhere(ONLY_SHOWS)),
    ("MonitorOutOfReach", Nowhere(ONLY_SHOWS)),
    ("MonitorHangs", Nowhere(ONLY_SHOWS)),
    ("UsedBehindNat", Nowhere(ONLY_SHOWS)),
    ("PowerOffFencedNode", Nowhere("it names no command")),
    ("LookForMapping", Nowhere(ONLY_SHOWS)),
    ("PluginNotLoaded", Nowhere(ONLY_SHOWS)),
    ("CheckAllGuests", Nowhere(ONLY_SHOWS)),
    ("CompareCaps", Nowhere(ONLY_SHOWS)),
    ("PartOfImageMissing", Nowhere(ONLY_SHOWS)),
    ("OsdReadError", Nowhere(ONLY_SHOWS)),
    ("NoAnswerInTime", Nowhere(ONLY_SHOWS)),
    ("ClientBlocklisted", Nowhere(ONLY_SHOWS)),
    ("NodeLacksResources", Nowhere(ONLY_SHOWS)),
    ("OsdsTooOld", Nowhere(ONLY_SHOWS)),
    ("HeaderNotUnderstood", Nowhere(ONLY_SHOWS)),
    ("TryAgainAfter", Nowhere(ONLY_SHOWS)),
    ("RunWithMoreTime", Nowhere(ONLY_SHOWS)),
    ("ReportUnknownCause", Nowhere(ONLY_SHOWS)),
    ("PartOfMapMissing", Nowhere(ONLY_SHOWS)),
    ("KernelLacksMemory", Nowhere(ONLY_SHOWS)),
    ("MapOptionsRefused", Nowhere(ONLY_SHOWS)),
    ("MapOfDeadClient", Test("kernel/incident", "another_guest_sits_on_the_dead_client")),
    ("MapTimedOut", Nowhere(ONLY_SHOWS)),
    ("IfNotThat", Nowhere(ONLY_SHOWS)),
    ("UsedByThisKernel", Nowhere(ONLY_SHOWS)),
    ("UsedByProcessHere", Nowhere(ONLY_SHOWS)),
    ("UsedSomewhereHere", Nowhere(ONLY_SHOWS)),
    ("LostInReboot", Nowhere(ONLY_SHOWS)),
    ("LostWithItsProcess", Nowhere(ONLY_SHOWS)),
    (
        "ListSharedDisk",
        Test("ceph/readers", "a_shared_disk_needs_the_setting_that_the_refusal_names"),
    ),
    ("ListReaders", Test("kernel/readers", "a_host_in_readers_is_admitted_until_it_writes")),
    ("FenceLostHost", Test("ceph/advice", "who_has_an_image_open_is_shown_and_can_be_shut_out")),
    ("WaitForLockTask", Nowhere(ONLY_SHOWS)),
    ("HookRepairsFirst", Nowhere(ONLY_SHOWS)),
    ("AttachForRepair", Test("ceph/attach", "a_life_with_the_hook_leaves_the_config_as_it_was")),
    ("QemuBreaksLock", Nowhere(ONLY_SHOWS)),
    ("RestartOnDeadClient", Test("ceph/rescue", "a_fenced_guest_goes_on_without_an_error")),
    ("CheckForMore", Nowhere(ONLY_SHOWS)),
    ("TryAgainAfterPeering", Nowhere(ONLY_SHOWS)),
    ("StartIgnoring", Test("ceph/start", "one_start_is_let_through_past_the_hook")),
    ("IgnoreReasons", Test("ceph/start", "a_guest_of_the_ha_manager_is_sent_to_the_settings")),
    (
        "RemoveUnusedUser",
        Test("ceph/renew", "a_key_changed_in_place_freezes_and_a_renewal_does_not"),
    ),
    ("MigrateInstead", Nowhere("a live migration needs Proxmox VE")),
    (
        "RestartInstead",
        Test("ceph/rescue", "a_guest_that_is_too_late_to_rescue_is_stopped_and_keeps_its_records"),
    ),
    (
        "SuspendFirst",
        Test("ceph/rescue", "a_guest_whose_variables_alone_are_fenced_is_paused_and_saved"),
    ),
    (
        "AllowAndAskRescue",
        Test("ceph/rescue/modes", "a_fenced_guest_with_mode_off_is_told_which_line_to_change"),
    ),
    ("RescueAgain", Nowhere(ONLY_SHOWS)),
    ("OnlyOnNode", Nowhere(ONLY_SHOWS)),
    ("RestartPmxcfs", Nowhere("pmxcfs is Proxmox VE's own")),
    ("DoctorAsRoot", Nowhere(ONLY_SHOWS)),
    ("InstallPackage", Nowhere("apt installs a package")),
    ("ReinstallPackage", Nowhere("apt installs a package again")),
    ("KernelLogAsRoot", Nowhere(ONLY_SHOWS)),
    ("ListWouldAct", Test("ceph/report_mode", "the_journal_lists_the_starts_that_matter")),
    ("ShowFolder", Nowhere(ONLY_SHOWS)),
    ("EnableService", Nowhere("systemd starts a unit of the package")),
    ("EnableBootUnit", Nowhere("systemd enables a unit of the package")),
    ("LoadModule", Test("kernel/start", "the_kernels_module")),
    ("KeepTime", Nowhere("systemd starts the time server")),
    ("EditFile", Nowhere(ONLY_SHOWS)),
    ("UpgradeNodes", Test("ceph/doctor", "a_node_with_another_release_is_named")),
    ("AttachGuests", Test("ceph/attach", "a_life_with_the_hook_leaves_the_config_as_it_was")),
    (
        "UpdateSnippets",
        Test("ceph/attach", "an_upgrade_brings_the_snippet_up_to_date_and_attaches_nobody"),
    ),
    ("AddNodeToStorage", Nowhere(ONLY_SHOWS)),
    ("RestoreAfterLostMigration", Nowhere(ONLY_SHOWS)),
    (
        "MakeExecutable",
        Test(SCRIPT_STORAGE, "a_script_that_is_not_executable_gets_chmod_from_every_command"),
    ),
    (
        "MoveHookscript",
        Test(SCRIPT_STORAGE, "a_script_outside_the_snippets_directory_is_to_be_moved"),
    ),
    (
        "AttachOnOtherStorage",
        Test(
            SCRIPT_STORAGE,
            "a_guest_that_is_attached_on_a_storage_that_is_off_gets_a_command_that_works",
        ),
    ),
    (
        "EnableStorage",
        Test(SCRIPT_STORAGE, "without_such_a_storage_attach_stops_on_9_3_and_warns_before"),
    ),
    (
        "MigratedAway",
        Test(
            "ceph/migration",
            "a_config_that_names_the_old_pool_gets_the_commands_that_finish_the_migration",
        ),
    ),
    (
        "MigrationCannotEnd",
        Test(
            "ceph/migration",
            "a_pool_that_is_deleted_after_the_copy_leaves_an_image_to_be_copied",
        ),
    ),
    (
        "RestoreOwnHookscript",
        Test("ceph/attach", "a_script_on_a_storage_that_was_renamed_stops_the_start_and_is_told"),
    ),
    (
        "ForgetHookscript",
        Test("ceph/attach", "a_hookscript_that_may_be_another_guests_waits_for_roots_word"),
    ),
    (
        "AttachOrForget",
        Test("ceph/attach", "a_hookscript_that_may_be_another_guests_waits_for_roots_word"),
    ),
    (
        "RunHookscriptToo",
        Test(
            "ceph/attach",
            "a_rollback_to_the_first_releases_time_brings_back_the_hookscript_of_then",
        ),
    ),
    ("AsOtherNodeSays", Nowhere(ONLY_SHOWS)),
    (
        "PauseOnError",
        Test("ceph/attach", "disks_are_told_to_pause_the_guest_and_keep_their_other_options"),
    ),
    (
        "TurnCachesOff",
        Test(
            "ceph/rescue/caches",
            "a_cache_is_named_in_advance_and_counts_until_the_guest_is_restarted",
        ),
    ),
    ("RenewQemu", Nowhere("there is no other QEMU here")),
    ("UpgradeQemu", Nowhere("there is no other QEMU here")),
    ("Inspect", Nowhere(ONLY_SHOWS)),
    ("CreateNamespace", Nowhere("it creates an empty namespace")),
    ("EndRemoval", Test("ceph/doctor", "an_image_that_hides_all_others_of_its_storage_is_named")),
    ("CheckGuestOfImage", Nowhere(ONLY_SHOWS)),
    ("ReplaceCaps", Test("ceph/caps", "the_line_lets_a_user_blocklist_and_takes_nothing_from_it")),
    (
        "CompareAndReplaceCaps",
        Test(
            "ceph/rights",
            "where_the_caps_cannot_be_read_an_osds_own_refusal_is_told_and_nothing_else",
        ),
    ),
    (
        "RemoveBlocklistExpiry",
        Test("ceph/running", "advice_for_a_running_guest_costs_it_no_record"),
    ),
    (
        "RepairQemuKey",
        Test("ceph/renew", "a_key_that_proxmox_ve_changes_afterwards_is_found_by_qemu"),
    ),
    ("RunThere", Nowhere(ONLY_SHOWS)),
    (
        "SameOnOtherNodes",
        Test(
            "ceph/attach",
            "attaching_all_guests_puts_the_snippet_where_guests_of_other_nodes_ask_for_it_too",
        ),
    ),
    ("MoreInDoctor", Nowhere(ONLY_SHOWS)),
    ("DoctorShowsWhat", Nowhere(ONLY_SHOWS)),
    ("DoctorOnceBack", Nowhere(ONLY_SHOWS)),
    ("ShowCorosync", Nowhere(ONLY_SHOWS)),
    ("ListGuests", Nowhere(ONLY_SHOWS)),
    ("ListRuns", Nowhere(ONLY_SHOWS)),
    ("CheckSavedSurvey", Nowhere(ONLY_SHOWS)),
    ("RunAsRoot", Nowhere(ONLY_SHOWS)),
    ("SaveSurvey", Test("ceph/repair", "a_survey_can_be_saved_and_diagnosed_anywhere")),
    ("SurveyInstead", Test("ceph/repair", "a_survey_can_be_saved_and_diagnosed_anywhere")),
    ("LeaveAndReboot", Test("ceph/leave", "nodes_that_would_reboot_at_once_go_one_after_another")),
    ("InstallProgram", Nowhere("it copies this program to /usr/sbin")),
    ("RepairMarked", Test("ceph/repair", "a_guest_with_everything")),
    (
        "SaveWhilePaused",
        Test("ceph/rescue", "a_guest_whose_variables_alone_are_fenced_is_paused_and_saved"),
    ),
    (
        "RepairMakesIt",
        Test("ceph/repair", "missing_features_come_and_object_maps_are_rebuilt_snapshots_too"),
    ),
    (
        "RepairTakesLock",
        Test("ceph/repair", "a_dead_writers_lock_is_broken_once_its_watch_is_gone"),
    ),
    ("RescueSaysWhy", Nowhere(ONLY_SHOWS)),
    ("UndoThis", Test("ceph/undo", "a_repair_is_told_undone_and_the_undoing_undone")),
    ("PutBackByHand", Nowhere("what is to be put back depends on the run")),
    ("TakeBackHookscript", Test("ceph/attach", "a_life_with_the_hook_leaves_the_config_as_it_was")),
    ("ShowLinesOfBefore", Nowhere(ONLY_SHOWS)),
    (
        "KeepOrForgetHookscript",
        Test("ceph/attach", "a_hookscript_that_may_be_another_guests_waits_for_roots_word"),
    ),
    (
        "WriteHookscriptDown",
        Test("ceph/attach", "a_hookscript_that_may_be_another_guests_waits_for_roots_word"),
    ),
    (
        "AfterPauseOnError",
        Test("ceph/rescue", "a_guest_whose_variables_alone_are_fenced_is_paused_and_saved"),
    ),
    (
        "SetDefaults",
        Test("ceph/defaults", "the_line_is_written_and_images_made_afterwards_have_those_features"),
    ),
    (
        "RemoveStrongerDefault",
        Test("ceph/defaults", "the_monitors_hold_it_and_a_pool_may_say_otherwise"),
    ),
    ("RenewKey", Test("ceph/renew", "a_key_changed_in_place_freezes_and_a_renewal_does_not")),
    ("RefreshKey", Test("ceph/renew", "a_key_changed_in_place_freezes_and_a_renewal_does_not")),
    ("ConfirmNewKey", Nowhere("the program is Proxmox VE's own")),
    (
        "UndoRenewal",
        Test(
            "ceph/renew",
            "a_clone_keeps_its_parent_in_another_pool_and_client_admin_comes_back_by_undo",
        ),
    ),
    ("DoNotConfirmYet", Nowhere(ONLY_SHOWS)),
    ("NeverInPlace", Test("ceph/renew", "a_key_changed_in_place_freezes_and_a_renewal_does_not")),
    ("LeaveKeyAsItIs", Test("ceph/renew", "a_key_changed_in_place_freezes_and_a_renewal_does_not")),
    (
        "MakeUserElsewhere",
        Test("ceph/renew", "a_user_that_was_made_elsewhere_is_tried_before_the_switch"),
    ),
    ("WriteStorageConf", Nowhere("the file is for a storage whose nodes have a ceph.conf each")),
    ("SeparateKeyring", Test("ceph/two_clusters", "a_replaced_key_is_kept_and_comes_back_by_undo")),
    (
        "CopyUserOptions",
        Test("ceph/two_clusters", "new_disks_are_created_after_a_renewal_as_before"),
    ),
    (
        "CopyMonitorOptions",
        Test("ceph/two_clusters", "new_disks_are_created_after_a_renewal_as_before"),
    ),
    (
        "InitializePool",
        Test("ceph/two_clusters", "new_disks_are_created_after_a_renewal_as_before"),
    ),
    (
        "AdministerExternalCluster",
        Test("ceph/two_clusters", "advice_changes_only_the_cluster_that_it_is_about"),
    ),
    ("ReachExternalCluster", Nowhere(ONLY_SHOWS)),
    ("RunInExternalCluster", Nowhere(ONLY_SHOWS)),
    ("ChooseCluster", Nowhere(ONLY_SHOWS)),
    ("RemoveKeyLine", Nowhere("an administrator edits the file")),
    ("RemoveStrongerLine", Nowhere("an administrator edits the file")),
    ("MoveGuestsByHand", Nowhere(ONLY_SHOWS)),
    ("InstallMailer", Nowhere("apt installs a package")),
    ("StartThere", Nowhere("ssh leads to another node")),
    ("RenameSettings", Nowhere("an administrator renames the file")),
    ("UndoFirst", Test("ceph/undo", "a_later_run_is_to_be_undone_first")),
    ("RemoveOtherSnippet", Nowhere("an administrator removes the file")),
    ("AttachAfterTask", Nowhere(ONLY_SHOWS)),
    ("StartGuestsThatAreDown", Test("ceph/late_start", "a_stopped_bulk_start_stays_stopped")),
    (
        "StartGuestsLeftToYou",
        Test("ceph/late_start/attended", "a_terminal_leaves_a_late_guest_to_its_user"),
    ),
    (
        "TurnStartOffBeforeReplacing",
        Test(
            "ceph/late_start/command",
            "a_longer_deadline_comes_with_advice_that_keeps_a_replaced_guest_down",
        ),
    ),
    (
        "StartRefusedGuest",
        Test("ceph/late_start/taken_place", "a_guest_stays_down_whose_disk_is_mounted_on_the_host"),
    ),
    (
        "ShareDiskOnPurpose",
        Test(
            "ceph/late_start/last_look",
            "a_start_goes_on_beside_a_guest_that_shares_its_disk_on_purpose",
        ),
    ),
    (
        "ScriptHasNotRun",
        Test(
            "ceph/late_start/own_script",
            "a_script_is_not_run_while_earlier_guests_wait_for_its_cluster",
        ),
    ),
    (
        "UndoFirstPreStart",
        Test(
            "ceph/late_start/own_script",
            "after_a_long_outage_only_a_script_that_can_run_twice_gets_its_guest_back",
        ),
    ),
    ("FixAndStartAgain", Test("ceph/misleading", "the_last_line_of_start_names_the_cause")),
    (
        "StartAfterBackup",
        Test("ceph/start/backup", "a_stopped_vm_is_started_only_after_its_backup"),
    ),
    ("ClearHaError", Test("ceph/start", "a_guest_that_ha_gives_up_is_led_out_of_that_state")),
    ("FollowHaRequest", REQUEST_IS_WITHDRAWN),
    ("WithdrawHaRequest", REQUEST_IS_WITHDRAWN),
    ("StartByScript", Test("ceph/attach/own_script", "ha_is_not_asked_beside_a_living_client")),
    (
        "StartWithoutScript",
        Test(
            "ceph/attach/move_and_restore",
            "the_task_log_says_how_to_start_without_a_deleted_script",
        ),
    ),
    ("AskRescue", Nowhere(ONLY_SHOWS)),
    ("LeaveBackupRunning", Nowhere(ONLY_SHOWS)),
    ("PausedDuringBackup", Test("ceph/rescue", "a_fenced_guest_goes_on_without_an_error")),
    (
        "WaitForTask",
        Test("ceph/rescue/advice", "the_target_of_a_live_clone_is_told_to_wait_for_its_task"),
    ),
    ("GroupsUnreported", Nowhere(ONLY_SHOWS)),
    ("NodeInBlocklistedRange", Test("ceph/misleading", "a_range_on_the_blocklist_is_named_as_one")),
    ("NewTpmLocksOut", Nowhere(ONLY_SHOWS)),
    ("NewEfiDisk", Nowhere(ONLY_SHOWS)),
    ("NewCloudInitImage", Nowhere("an administrator edits the config")),
    ("UsedByOtherGuest", Nowhere("an administrator edits the config")),
    ("KeepDataWithoutHeader", Nowhere(ONLY_SHOWS)),
    ("StartMetadataServer", Nowhere(ONLY_SHOWS)),
    ("BringStorageBack", Nowhere(ONLY_SHOWS)),
    ("RecordAgain", Test("ceph/attach", "guests_that_already_run_are_recorded")),
];
