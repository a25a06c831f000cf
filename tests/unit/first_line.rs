//! What people read first in an outage: `check --survey` on the golden cases.

use crate::cases::{base, cases};
use serde_json::{Value, json};
use std::process::Command;

fn survey_of(name: &str) -> Value {
    let case = cases().into_iter().find(|case| case.name == name).unwrap();
    json!(case.survey(&base()))
}

fn check(survey: &Value, options: &[&str]) -> String {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("survey.json");
    std::fs::write(&file, survey.to_string()).unwrap();
    let own = env!("CARGO_BIN_EXE_rbd-preflight").to_owned();
    let mut command = Command::new(std::env::var("RBD_PREFLIGHT_PROGRAM").unwrap_or(own));
    let output = command.args(["check", "--survey"]).arg(file).args(options).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn told(name: &str) -> String {
    check(&survey_of(name), &[])
}

fn first_line(name: &str) -> String {
    told(name).lines().next().unwrap().to_owned()
}

const ALL_DOWN: &str = "osds-silent-since-all-are-down-and-their-groups-inactive";

#[test]
fn the_cause_comes_before_its_consequences() {
    for (case, ending) in [
        (ALL_DOWN, "3 of 3 OSDs are down, so the image cannot be read"),
        ("ha-error-since-an-image-is-missing", "does not exist in its pool (and 1 more)"),
        ("monhost-dropped-so-an-image-is-missing", "uses this node's own cluster instead"),
        ("storage-unknown-since-its-line-is-not-read", "storages depends on"),
        ("qemu-key-missing-since-the-keyring-is-another-users", "no key for the storage's user"),
    ] {
        assert!(first_line(case).ends_with(ending), "{}", told(case));
    }
    let text = told(ALL_DOWN);
    for once in ["Start the OSDs", "Do not mark an OSD as lost", "ceph osd tree"] {
        assert_eq!(text.matches(once).count(), 1, "{once}: {text}");
    }
    let report: Value = serde_json::from_str(&check(&survey_of(ALL_DOWN), &["--json"])).unwrap();
    let codes = report["findings"].as_array().unwrap().iter().map(|finding| &finding["code"]);
    assert_eq!(
        Vec::from_iter(codes),
        ["osds-silent", "placement-groups-inactive", "cluster-health"]
    );
}

#[test]
fn advice_to_keep_the_disks_of_removed_osds_stays_first() {
    let mut survey = survey_of(ALL_DOWN);
    let cluster = &mut survey["clusters"][0]["known"];
    cluster["osds"]["known"]["removed"] = json!(["osd.3"]);
    cluster["inactive_pools"]["known"][0]["cause"] = json!("incomplete");
    let text = check(&survey, &[]);
    let first_step = text.lines().find(|line| line.contains("to do:")).unwrap();
    assert!(first_step.contains("Do not wipe the disks"), "{text}");
}

#[test]
fn monitors_that_time_out_are_not_said_to_answer() {
    let text = told("osds-silent-since-the-monitors-time-out");
    assert!(!text.contains("monitors answer") && text.contains("Compare the clocks"), "{text}");
}

#[test]
fn only_a_large_clock_skew_is_blamed() {
    let mut survey = survey_of("osds-silent-since-the-clocks-differ");
    let text = check(&survey, &[]);
    assert!(text.lines().next().unwrap().contains("clocks differ by 3 h"), "{text}");
    assert!(text.contains("MON_CLOCK_SKEW"), "{text}");
    for (seconds, is_blamed) in [(4, false), (5, true)] {
        survey["clusters"][0]["known"]["clock_skew"]["seconds"] = json!(seconds);
        assert_eq!(check(&survey, &[]).contains("clocks differ"), is_blamed, "{seconds} s");
    }
}

#[test]
fn a_loss_is_only_claimed_if_an_osd_was_removed() {
    let lost = "no OSD of the cluster has the current data";
    assert!(first_line("placement-groups-inactive-since-their-osd-was-purged").contains(lost));
    let text = told("placement-groups-inactive-although-all-osds-are-up");
    assert!(!text.contains(lost) && text.contains("to do:  Check again in a minute"), "{text}");
    assert!(text.contains("was rebuilt") && text.contains("ceph-objectstore-tool"), "{text}");
}

#[test]
fn a_failed_unit_is_reset_before_it_is_started_and_no_external_one_is_assumed() {
    let mut with_units = 0;
    for case in cases() {
        let mut survey = json!(case.survey(&base()));
        let golden = format!("{}/tests/golden/{}.txt", env!("CARGO_MANIFEST_DIR"), case.name);
        if !std::fs::read_to_string(golden).unwrap().contains("systemctl") {
            continue;
        }
        for line in check(&survey, &[]).lines() {
            assert!(!line.contains("restart ceph") || !line.contains(".target"), "{line}");
            if let Some(start) = line.find("start ceph-") {
                assert!(line[..start].contains("systemctl reset-failed"), "{line}");
                with_units += 1;
            }
        }
        for storage in survey["storages"].as_object_mut().unwrap().values_mut() {
            storage["section"]["monhost"] = json!("127.0.0.9");
            storage["connection"]["mon_host"] = json!("127.0.0.9");
        }
        let external = check(&survey, &[]);
        for unit in ["ceph-osd", "ceph-mon@", "ceph-mon.target", "ceph-volume"] {
            assert!(!external.contains(unit), "{}: {external}", case.name);
        }
    }
    assert!(with_units >= 3, "{with_units}");
}

#[test]
fn every_command_for_the_own_cluster_names_its_conf_if_the_node_has_no_default() {
    for case in cases() {
        let mut survey = case.survey(&base());
        if survey.storages.values().any(|storage| storage.connection.mon_host.is_some()) {
            continue;
        }
        for storage in survey.storages.values_mut() {
            storage.connection.needs_conf_option = true;
            storage.reached_by_default = false;
        }
        for finding in rbd_preflight::diagnose::diagnose(&survey, &case.policy(&survey)) {
            let in_text = finding.remedy.text.split('`').skip(1).step_by(2).map(str::to_owned);
            for line in finding.remedy.commands.iter().map(ToString::to_string).chain(in_text) {
                let needs_no_cluster = ["ceph daemon", "rbd unmap", "rbd device", "rbd --version"]
                    .map(|it| line.starts_with(it));
                if (line.starts_with("ceph ") || line.starts_with("rbd "))
                    && needs_no_cluster == [false; 4]
                {
                    assert!(line.contains(" -c /etc/pve/ceph.conf "), "{}: {line}", case.name);
                }
            }
        }
    }
}

#[test]
fn every_ceph_command_for_an_external_cluster_names_a_conf_if_the_node_has_none() {
    let mut commands = 0;
    for (case, user) in cases().iter().flat_map(|case| [(case, "admin"), (case, "vms")]) {
        let mut survey = case.survey(&base());
        for storage in survey.storages.values_mut() {
            storage.section.monhost = Some("127.0.0.9".to_owned());
            storage.connection.mon_host = Some("127.0.0.9".to_owned());
            storage.connection.user = user.to_owned();
            storage.connection.conf = None;
            storage.connection.needs_conf_option = true;
        }
        for finding in rbd_preflight::diagnose::diagnose(&survey, &case.policy(&survey)) {
            let lines = finding.remedy.commands.iter().map(ToString::to_string);
            let advice = lines.fold(finding.remedy.text.clone(), |all, line| all + " " + &line);
            assert!(!advice.contains("ceph -m"), "{}: {advice}", case.name);
            commands += advice.matches("/dev/null -m 127.0.0.9 ").count();
        }
    }
    assert!(commands > 100, "{commands}");
}

#[test]
fn an_ignored_line_is_blamed_only_for_what_its_key_decides() {
    let note = json!({ "storage": "ceph-krbd", "file": "storage.cfg", "line": 12, "text": "" });
    for (case, causes) in [
        ("pool-missing", "monhost pool"),
        ("namespace-missing", "monhost namespace pool"),
        ("image-missing", "monhost namespace pool"),
        ("image-in-trash", ""),
        ("image-name-lost", ""),
        ("ceph-conf-missing", "monhost"),
        ("cluster-auth-failed", "monhost"),
        ("in-use-elsewhere", ""),
    ] {
        for key in ["monhost", "namespace", "pool", "username"] {
            let mut survey = survey_of(case);
            survey["guest"]["notes"] = json!([note]);
            for storage in survey["storages"].as_object_mut().unwrap().values_mut() {
                storage["section"]["ignored_lines"] = json!({ key: { "line": 12, "text": "a" } });
            }
            let text = check(&survey, &[]);
            let is_blamed = text.lines().next().unwrap().contains("a line of storage.cfg");
            assert_eq!(is_blamed, causes.contains(key), "{case}, {key}: {text}");
            assert_eq!(text.contains("follows from storage-line-dropped"), is_blamed, "{text}");
        }
    }
}

#[test]
fn the_line_that_is_the_cause_comes_before_a_harmless_one() {
    let text = told("storage-line-dropped-so-an-image-is-missing");
    assert_in_order(&text, "namespace=team", "[image-missing]");
    assert_in_order(&text, "[image-missing]", "doubled");
}

#[test]
fn a_mistake_of_one_storage_does_not_explain_a_fault_of_two() {
    let mut survey = survey_of("monhost-dropped-so-the-key-is-rejected");
    survey["storages"]["ceph-vm"]["section"]["monhost_dropped"] = json!(null);
    let text = check(&survey, &[]);
    assert!(!text.lines().next().unwrap().contains("monhost"), "{text}");
    assert!(!text.contains("get-key"), "{text}");
}

#[test]
fn no_key_is_fetched_from_the_own_cluster_while_monhost_is_ignored() {
    let mut rewritten = 0;
    for case in cases() {
        let mut survey = case.survey(&base());
        let fetches_key = |survey: &rbd_preflight::facts::survey::Survey| {
            let findings = rbd_preflight::diagnose::diagnose(survey, &case.policy(survey));
            let mut lines = findings.iter().flat_map(|finding| &finding.remedy.commands);
            lines.any(|line| line.to_string().contains("auth get-key"))
        };
        if !fetches_key(&survey) {
            continue;
        }
        rewritten += 1;
        for storage in survey.storages.values_mut() {
            let line = json!({ "line": 12, "text": "v2:127.0.0.9" });
            storage.section.monhost_dropped = serde_json::from_value(line).unwrap();
        }
        assert!(!fetches_key(&survey), "{}", case.name);
    }
    assert!(rewritten >= 4, "{rewritten}");
}

#[test]
fn a_cause_comes_before_the_error_of_ha_and_after_a_risk_to_data() {
    let mut survey = survey_of("monhost-dropped-so-an-image-is-missing");
    survey["node"]["ha_error"] = json!(true);
    let text = check(&survey, &[]);
    assert!(text.lines().next().unwrap().contains("`monhost`"), "{text}");
    assert!(text.contains("ha-manager set vm:516 --state disabled"), "{text}");

    survey["disks"][0] = survey_of("in-use-elsewhere-despite-shared-disks")["disks"][0].clone();
    let text = check(&survey, &[]);
    assert_in_order(&text, "[in-use-elsewhere]", "[monhost-dropped]");
    assert_in_order(&text, "[monhost-dropped]", "[image-missing]");
}

#[test]
fn a_disk_that_is_mapped_already_needs_no_conf_that_rbd_can_parse() {
    let mut survey = survey_of("ceph-conf-invalid-on-the-node");
    assert!(check(&survey, &[]).contains("blocker  [ceph-conf-invalid]"));
    let unread = rbd_preflight::base::reading::Failure::late("list the devices");
    let mapped = survey_of("mapping-busy")["node"]["kernel"]["mappings"].clone();
    for mappings in [mapped, json!({ "unknown": unread })] {
        survey["node"]["kernel"]["mappings"] = mappings;
        let text = check(&survey, &[]);
        assert!(text.contains("does not need that file to start"), "{text}");
    }
}

#[test]
fn long_lists_are_a_count_and_the_first_few_unless_all_is_asked_for() {
    let mut osds = survey_of(ALL_DOWN);
    let down = Vec::from_iter((0..299).map(|number| format!("osd.{number} on pve{}", number / 10)));
    osds["clusters"][0]["known"]["osds"]["known"] = json!({ "all": 300, "down": down });

    let mut devices = survey_of("node-client-blocklisted");
    let first = devices["node"]["kernel"]["mappings"]["known"][0].clone();
    let users = devices["node"]["mapping_users"][first["id"].to_string()].clone();
    for id in 10..22 {
        let mut mapping = first.clone();
        mapping["id"] = json!(id);
        mapping["image"] = json!(format!("vm-{id}00-disk-0"));
        devices["node"]["kernel"]["mappings"]["known"].as_array_mut().unwrap().push(mapping);
        devices["node"]["mapping_users"][id.to_string()] = users.clone();
        devices["node"]["mapping_users"][id.to_string()]["guests"] =
            json!({ format!("{id}00"): { "known": true } });
    }

    for (survey, count, last) in
        [(osds, "and 295 more", "osd.298"), (devices, "13 devices", "rbd21")]
    {
        let text = check(&survey, &[]);
        assert!(text.contains(count) && !text.contains(last), "{text}");
        assert!(text.lines().all(|line| line.len() < 500), "{text}");
        for option in ["--verbose", "--json"] {
            assert!(check(&survey, &[option]).contains(last), "{option}");
        }
    }
}

#[test]
fn the_disks_of_a_failed_import_are_half_copied() {
    let text = told("guest-locked-by-an-import");
    assert!(text.contains("half copied") && text.contains("import it again"), "{text}");
}

fn assert_in_order(text: &str, first: &str, then: &str) {
    let places = text.find(first).zip(text.find(then));
    assert!(places.is_some_and(|(first, then)| first < then), "{first}, {then}: {text}");
}

#[test]
fn a_lock_that_has_stayed_does_not_prove_that_the_copy_failed() {
    let mut survey = survey_of("guest-locked-by-an-import");
    for (lock, evidence, step) in [
        ("import", "restore-drive jobs finished successfully", "import it again"),
        ("create", "restore-drive jobs finished successfully", "restore over"),
        ("clone", "task's log", "destroy"),
    ] {
        survey["guest"]["lock"] = json!(lock);
        assert_in_order(&check(&survey, &[]), evidence, step);
    }
}

#[test]
fn a_harmless_explanation_comes_before_advice_to_stop_or_delete() {
    for (case, harmless, step) in [
        ("disk-dead-and-written-without-a-lock", "still be reconnecting", "shut the guest down"),
        ("lock-owner-alive", "still be reconnecting", "shut down the guests"),
        ("process-stuck", "Check again", "reboot the node"),
        ("guest-on-other-node-that-is-cut-off", "rejoin by itself", "switch it off"),
        ("config-line-dropped-of-a-snapshot-that-is-half-deleted", "wait for", "delete the"),
    ] {
        assert_in_order(&told(case), harmless, step);
    }
}

#[test]
fn qemu_is_given_time_to_reconnect_unless_more_than_an_outage_is_known() {
    const WAIT: &str = "Wait until Ceph has been reachable for five minutes";
    const HERE: &str = "10.0.0.11:0/7";
    let free = survey_of("disk-dead-without-a-watch");
    let locked_by = |address: &str| {
        let owner = json!({ "client": "client.7", "cookie": "auto 7", "address": address });
        let mut survey = free.clone();
        survey["disks"][0]["reading"]["found"]["lock"] =
            json!({ "known": { "tag": "internal", "exclusive": true, "lockers": [owner] } });
        survey
    };
    let with_status = |status: &str| {
        let mut survey = free.clone();
        survey["node"]["qemu"] = json!({ "known": { "status": status } });
        survey
    };
    let fenced = |mut survey: Value| {
        survey["clusters"][0]["known"]["blocklist"] =
            json!({ "known": [{ "address": HERE, "until": "later", "range": false }] });
        survey
    };
    let mut recorded = free.clone();
    let image = &mut recorded["disks"][0]["reading"]["found"];
    image["marks"] = json!({ "known": { "client":
        { "image": image["id"], "node": "pve1", "boot": "b", "client": 7, "address": HERE } } });

    for survey in [&free, &locked_by(HERE), &with_status("running"), &recorded] {
        let text = check(survey, &[]);
        assert_in_order(&text, WAIT, "shut the guest down");
        assert!(text.contains("refused: scsi0") && !text.contains("without a lock"), "{text}");
    }
    for survey in [
        locked_by("10.0.0.12:0/7"),
        fenced(locked_by(HERE)),
        fenced(recorded),
        with_status("paused"),
        with_status("io-error"),
        survey_of("disk-dead-of-a-qemu-that-a-signal-has-stopped"),
        survey_of("disk-dead-beside-one-without-a-watch"),
        survey_of("disk-dead-and-locked-by-another-node"),
    ] {
        let text = check(&survey, &[]);
        assert!(text.contains("[disk-dead]") && !text.contains("five minutes"), "{text}");
    }
}

#[test]
fn a_node_that_is_cut_off_speaks_only_for_itself() {
    for case in
        ["monitors-too-few", "cluster-unreachable", "cluster-not-asked-in-time-without-a-route"]
    {
        let text = told(case);
        assert!(first_line(case).contains("does not answer this node"), "{text}");
        assert_in_order(&text, "to do:  Run `ceph -s` on another node", "link and its route");
    }
}

#[test]
fn monitors_may_have_moved_away_from_the_addresses_in_monhost() {
    let text = told("cluster-unreachable-since-its-monitors-have-moved");
    assert_in_order(&text, "compare the storage's `monhost`", "`ceph mon dump`");
    assert!(!text.contains("ceph -m"), "no command may ask the old addresses: {text}");
    assert!(!told("monitors-too-few").contains("monhost"));
}

#[test]
fn the_images_of_others_are_not_offered_for_a_missing_one() {
    for (missing, other) in [
        ("vm-9999-pvc-a", "vm-9999-pvc-b"),
        ("vm-9999-pvc-a", "vm-9999-pvc-ab"),
        ("vm-516-pvc-a", "vm-516-pvc-b"),
        ("vm-200-disk-1", "vm-200-disk-10"),
    ] {
        let mut survey = survey_of("image-missing-of-a-kubernetes-volume");
        survey["disks"][0]["image"] = json!(missing);
        let ordinary = check(&survey, &[]);
        assert!(ordinary.contains(&format!("no image vms/{missing}")), "{ordinary}");
        survey["disks"][0]["namesakes"] = json!([{ "image": other, "unused": true }]);
        assert_eq!(check(&survey, &[]), ordinary);
    }
    assert!(!told("image-missing-with-several-that-may-be-it").contains("rescan"));
}

#[test]
fn no_name_reaches_the_terminal_with_its_control_characters() {
    let name = "vms\u{1b}[31m\u{1b}]0;title\u{7}";
    for case in
        ["placement-groups-inactive-since-there-is-one-host", "object-map-invalid", ALL_DOWN]
    {
        let survey = survey_of(case).to_string().replace("\"vms\"", &json!(name).to_string());
        let survey: Value = serde_json::from_str(&survey).unwrap();
        let text = check(&survey, &["--verbose"]);
        assert!(text.contains("vms\\u{1b}[31m"), "{text}");
        assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
        let report: Value = serde_json::from_str(&check(&survey, &["--json"])).unwrap();
        assert_eq!(report["disks"][0]["pool"], name);
    }
}

#[test]
fn advice_to_wait_for_a_reconnect_says_that_a_changed_key_prevents_it() {
    for case in ["disk-dead-without-a-watch", "disk-dead-and-written-without-a-lock"] {
        let limit =
            "Waiting does not help if the storage's key was changed since the guest started";
        assert_in_order(&told(case), "five minutes", limit);
    }
}

#[test]
fn the_first_line_names_the_lock_that_stops_the_start() {
    let mut survey = survey_of("guest-locked-for-a-backup");
    for lock in ["backup", "clone"] {
        survey["guest"]["lock"] = json!(lock);
        let text = check(&survey, &[]);
        assert!(text.lines().next().unwrap().contains(&format!("locked ({lock})")), "{text}");
    }
}

#[test]
fn an_answer_that_is_late_may_be_the_fault_of_this_nodes_network() {
    let mut survey = survey_of("guest-running");
    survey["node"]["running"] = json!({ "known": false });
    let late = rbd_preflight::base::reading::Failure::late("open and read vms/vm-516-disk-0");
    survey["disks"][0]["reading"] = json!({ "unknown": late });
    assert_in_order(&check(&survey, &[]), "ceph health detail", "this node's network");
}

#[test]
fn a_dead_client_is_only_said_to_be_dropped_within_30_s_as_a_rule() {
    for case in [
        "in-use-elsewhere",
        "in-use-elsewhere-by-a-client-from-before-a-reboot",
        "lock-dying",
        "lock-dying-after-a-failed-start",
    ] {
        let text = check(&survey_of(case), &["--verbose"]);
        assert!(text.contains("Ceph usually drops") && !text.contains("Ceph drops"), "{text}");
    }
}
