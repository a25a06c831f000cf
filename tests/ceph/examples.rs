//! Checks that the examples in the documentation match the output on a real Ceph, and that the JSON
//! output conforms to `docs/*.schema.json`.

use crate::common::node::{DEFAULT, Node, Ran, new_vmid};
use crate::common::{HANG, Lab, executable, succeed, wait_until};
use regex::Regex;
use serde_json::{Value, json};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const POOL: &str = "xds_kvm_dev_data";

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap()
}

/// VM 516 as `tests/demo` breaks it: journaling, an object map flagged invalid, the lock of a dead
/// client.
fn broken_vm() -> Node {
    let node = Node::new();
    node.lab.ceph(&["osd", "pool", "create", POOL, "8"]);
    node.lab.rbd(&["pool", "init", POOL]);
    node.storage(POOL, &format!("krbd 1; pool {POOL}"));
    let config = read("tests/fixtures/vectors/qemu/516.conf");
    let sizes = Regex::new(r"size=\d+G").unwrap();
    node.vm(516, &sizes.replace_all(&config, "size=8M"));
    // The snippets that its config names.
    node.append(
        "/etc/pve/storage.cfg",
        "\ncephfs: cephfs\n\tpath /mnt/pve/cephfs\n\tcontent snippets\n",
    );
    node.write("/mnt/pve/cephfs/snippets/user-516.yaml", "#cloud-config\n");
    executable(&node.path("/var/lib/vz/snippets/preflight"), "#!/bin/sh\n");
    let image = |name: &str| format!("{POOL}/vm-516-{name}");
    for name in ["disk-0", "disk-1", "disk-2", "cloudinit"] {
        // An earlier run of this test on the same lab may have left the image behind.
        node.lab.try_rbd(&["rm", "--no-progress", &image(name)]);
        node.image(&image(name), DEFAULT);
    }
    node.lab.rbd(&["feature", "enable", &image("disk-1"), "journaling"]);
    for change in ["disable", "enable"] {
        node.lab.rbd(&["feature", change, &image("disk-2"), "object-map,fast-diff"]);
    }
    node.lab.writer(&image("disk-0")).kill();
    wait_until("the dead writer's watch is gone", HANG, || {
        node.lab.rbd_json(&["status", &image("disk-0")])["watchers"]
            .as_array()
            .is_some_and(Vec::is_empty)
    });
    node
}

/// Masks the parts that differ between runs: clients, addresses and times.
fn normal(text: &str) -> String {
    let mut text = text.to_owned();
    for (pattern, word) in [
        (r"client\.\d+", "client.N"),
        (r"\d+\.\d+\.\d+\.\d+:0/\d+", "ADDRESS"),
        (r"\(\d+\.\d s\)", "(TIME)"),
        (r" in \d+ s", " in TIME"),
        (r"--still-advised \w+", "--still-advised ID"),
    ] {
        text = Regex::new(pattern).unwrap().replace_all(&text, word).into_owned();
    }
    text
}

/// Asserts that each document contains `shown`, in the code block with the same first line. When
/// run by `tests/scripts/docs-generate`, it updates the block instead.
pub fn assert_shown(names: &[&str], shown: &str) {
    let first = shown.lines().next().unwrap();
    for name in names {
        let document = read(name);
        let example =
            document.split("```").find(|block| block.starts_with(&format!("\n{first}\n")));
        let example =
            example.unwrap_or_else(|| panic!("{name} does not show `{first}`")).trim_start();
        if std::env::var_os("RBD_PREFLIGHT_WRITE_DOCS").is_some()
            && normal(example) != normal(shown)
        {
            std::fs::write(
                path(name),
                document.replacen(&format!("```\n{example}"), &format!("```\n{shown}"), 1),
            )
            .unwrap();
            continue;
        }
        assert!(
            normal(example) == normal(shown),
            "{name} is outdated; tests/scripts/docs-generate writes it anew:\n{shown}"
        );
    }
}

/// What a run prints on a terminal of 80 columns, without its colours.
fn in_terminal(node: &Node, words: &str) -> String {
    let program = env!("CARGO_BIN_EXE_rbd-preflight");
    let mut command = Command::new("/usr/bin/python3");
    command
        .args(["-c", "import pty, sys; pty.spawn(['sh', '-c', sys.argv[1]])"])
        .arg(format!("stty cols 80; '{program}' {words} 2>&-"))
        .env("RBD_PREFLIGHT_ROOT", node.path("/"))
        .env("NO_COLOR", "1")
        .stdin(Stdio::null());
    Ran::of(command).stdout.replace('\r', "")
}

#[test]
fn the_first_example_is_what_comes_out() {
    // On the shared lab, the output would also list the images of other tests.
    let node = Node::on(Lab::own(&[]));
    let image = |vmid: u32| format!("rbd/vm-{vmid}-disk-0");
    for (vmid, name) in [(101, "web"), (102, "db"), (103, "mail")] {
        node.image(&image(vmid), DEFAULT);
        node.vm(vmid, &format!("name: {name}\nscsi0: ceph-librbd:vm-{vmid}-disk-0,size=8M\n"));
    }
    node.lab.rbd(&["trash", "mv", &image(103)]);
    let elsewhere = node.lab.writer(&image(102));
    let shown = in_terminal(&node, "check --all");
    drop(elsewhere);
    assert_shown(
        &["README.md", "README.zh-CN.md"],
        &format!("# rbd-preflight check --all\n{shown}"),
    );
}

#[test]
fn the_example_of_check_and_repair_is_what_comes_out() {
    let node = broken_vm();
    let check = node.run(["check", "516"]).stdout;
    // The example has the verdict, the table of disks and the first finding.
    let beginning = Vec::from_iter(check.split("\n\n").take(3)).join("\n\n");
    let repair = node.run(["repair", "516", "--yes"]).stdout;
    let shown = format!(
        "# rbd-preflight check 516\n{beginning}\n\n…\n# rbd-preflight repair 516 --yes\n{repair}"
    );
    assert_shown(&["docs/commands.md"], &shown);
}

/// Closes every object in the schema, so that unknown properties are errors. The published schema
/// is open, because properties may be added within a version.
fn closed(mut schema: Value) -> Value {
    if let Some(fields) = schema.as_object_mut() {
        let one_of_several = fields.contains_key("properties") && fields.contains_key("oneOf");
        if one_of_several {
            // Properties of the matching `oneOf` branch count as the object's own.
            fields.insert("unevaluatedProperties".to_owned(), json!(false));
        } else if fields.contains_key("properties") {
            fields.insert("additionalProperties".to_owned(), json!(false));
        }
        for (name, value) in fields.iter_mut() {
            if !(one_of_several && name == "oneOf") {
                *value = closed(value.take());
            }
        }
    } else if let Some(list) = schema.as_array_mut() {
        list.iter_mut().for_each(|value| *value = closed(value.take()));
    }
    schema
}

/// Validates an instance against a definition in a schema file, or against the whole file if
/// `definition` is empty. Returns one line per error. Unknown properties are errors too.
pub fn faults(file: &str, definition: &str, instance: &Value) -> String {
    faults_by(&[(file.to_owned(), closed_schema(file))], definition, instance)
}

fn closed_schema(file: &str) -> Value {
    closed(serde_json::from_str(&read(file)).unwrap())
}

/// The same for several schemas, each with its name, in one run of Python, which is slow to start.
/// If there are several, each line begins with the name.
fn faults_by(schemas: &[(String, Value)], definition: &str, instance: &Value) -> String {
    const VALIDATE: &str = "
import json, sys, jsonschema
given = json.load(sys.stdin)
for name, schema in given['schemas']:
    names = [name] if len(given['schemas']) > 1 else []
    for error in jsonschema.Draft202012Validator(schema).iter_errors(given['instance']):
        print(*names, '/'.join(map(str, error.absolute_path)), error.message[:1000])
";
    let of = format!("#/$defs/{definition}");
    let part = |schema: &Value| match definition {
        "" => schema.clone(),
        _ => json!({ "$schema": schema["$schema"], "$defs": schema["$defs"], "$ref": of }),
    };
    let schemas: Vec<_> = schemas.iter().map(|(name, schema)| (name, part(schema))).collect();
    // Use Debian's Python, which has Debian's jsonschema (tests/lab/install).
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-I", "-c", VALIDATE]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.spawn().unwrap();
    let given = json!({ "schemas": schemas, "instance": instance }).to_string();
    python.stdin.take().unwrap().write_all(given.as_bytes()).unwrap();
    let output = python.wait_with_output().unwrap();
    assert!(output.status.success(), "the validator failed on {definition}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the JSON output of a run, and asserts that it conforms to today's schema, and to that of
/// each release which has the definition.
fn valid(definition: &str, ran: &Ran) -> Value {
    let value: Value =
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"));
    let today = "docs/report.schema.json";
    let mut schemas = vec![(today.to_owned(), closed_schema(today))];
    for release in std::fs::read_dir(path("tests/fixtures/released")).unwrap() {
        let file = release.unwrap().path().join("report.schema.json");
        let schema: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        if !schema["$defs"][definition].is_null() {
            schemas.push((file.display().to_string(), schema));
        }
    }
    let faults = faults_by(&schemas, definition, &value);
    assert!(faults.is_empty(), "not a `{definition}`:\n{faults}\n{value:#}");
    value
}

/// Asserts that the schema rejects copies of a valid report that have one error each, and only for
/// that error.
fn assert_refused(report: &Value) {
    let mut bads = [report.clone(), report.clone(), report.clone()];
    bads[0]["verdict"] = json!("fine");
    bads[1]["findings"][0]["remedy"]["kind"] = json!("magic");
    bads[2]["disks"][0].as_object_mut().unwrap().remove("access");
    let wrong =
        faults("docs/report.schema.json", "checks", &json!({ "schema": 1, "guests": bads }));
    for place in ["guests/0/verdict", "guests/1/findings/0/remedy/kind", "guests/2/disks/0"] {
        assert!(
            wrong.lines().any(|line| line.starts_with(&format!("{place} "))),
            "{place} is taken:\n{wrong}"
        );
    }
    assert_eq!(wrong.lines().count(), 3, "{wrong}");
}

/// Returns a node whose guest has a bit of everything: findings, changes, a snapshot, a clone and a
/// missing image.
fn eventful() -> (Node, u32) {
    let (node, vmid, spec) = Node::with_vm("layering,exclusive-lock,journaling");
    node.lab.rbd(&["snap", "create", "--no-progress", &format!("{spec}@before")]);
    node.lab.rbd(&["snap", "protect", &format!("{spec}@before")]);
    node.lab.rbd(&["clone", &format!("{spec}@before"), &format!("rbd/vm-{vmid}-disk-1")]);
    let disk = |key: &str, number: u32| format!("{key}: ceph-krbd:vm-{vmid}-disk-{number}\n");
    node.vm(
        vmid,
        &[disk("scsi0", 0), disk("scsi1", 1), disk("scsi2", 2), "scsi3: nowhere:x\n".into()]
            .concat(),
    );
    (node, vmid)
}

/// The validator may ignore a malformed keyword, and then accepts too much.
#[test]
fn each_schema_is_well_formed() {
    const CHECK: &str = "
import json, sys, jsonschema
for name in sys.argv[1:]:
    jsonschema.Draft202012Validator.check_schema(json.load(open(name)))
";
    let releases = std::fs::read_dir(path("tests/fixtures/released")).unwrap();
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-I", "-c", CHECK]);
    python.args(["docs/report.schema.json", "docs/survey.schema.json"].map(path));
    succeed(
        python.args(releases.map(|release| release.unwrap().path().join("report.schema.json"))),
    );
}

/// A user validates against the whole file, without choosing a definition.
#[test]
fn the_whole_schema_accepts_every_releases_reports_and_no_wrong_one() {
    let schema: Value = serde_json::from_str(&read("docs/report.schema.json")).unwrap();
    let of_list = json!({ "$defs": schema["$defs"], "items": { "anyOf": schema["anyOf"] } });
    let rejected =
        |reports: &[Value]| faults_by(&[(String::new(), of_list.clone())], "", &json!(reports));
    let mut reports: Vec<Value> = Vec::new();
    for release in std::fs::read_dir(path("tests/fixtures/released")).unwrap() {
        let data = release.unwrap().path();
        let printed = std::fs::read_dir(data.join("json")).unwrap().map(|it| it.unwrap().path());
        for file in printed.chain([data.join("surveys/516.check.json")]) {
            reports.push(serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap());
        }
    }
    assert!(reports.len() > 50, "{}", reports.len());
    assert_eq!(rejected(&reports), "");

    let spoiled = |file: &str, place: &str| {
        let text = read(&format!("tests/fixtures/released/0.3.0/json/{file}.json"));
        let mut report: Value = serde_json::from_str(&text).unwrap();
        *report.pointer_mut(place).unwrap() = json!("wrong");
        report
    };
    let wrong = [
        json!({ "schema": 1 }),
        json!({ "schema": 1, "nodes": "wrong", "guests": [] }),
        spoiled("repair", "/verdict"),
        spoiled("checks", "/guests/0/findings/0/severity"),
        spoiled("disks", "/disks/0/access"),
        spoiled("doctor", "/checks/0/state"),
        spoiled("leave", "/may_go_down"),
        spoiled("start", "/started"),
    ];
    let faults = rejected(&wrong);
    assert_eq!(faults.lines().count(), wrong.len(), "{faults}");
}

#[test]
fn what_is_printed_as_json_is_as_the_schema_says() {
    let (node, vmid) = eventful();
    let id = vmid.to_string();
    let file = node.path("/survey.json");
    let check = valid(
        "check",
        &node.run(["check", &id, "--json", "--save-survey", file.to_str().unwrap()]),
    );
    assert!(
        check["disks"][1]["facts"]["parents"].as_array().is_some_and(|p| p.len() == 1),
        "{check:#}"
    );
    assert!(!check["actions"].as_array().unwrap().is_empty(), "{check:#}");
    assert_refused(&check);
    let survey: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let wrong = faults("docs/survey.schema.json", "", &survey);
    assert!(wrong.is_empty(), "not a survey:\n{wrong}\n{survey:#}");

    let another = new_vmid();
    node.vm(another, "name: none\n");
    valid("checks", &node.run(["check", &id, &another.to_string(), "--json"]));
    std::fs::create_dir(node.path(&format!("/etc/pve/nodes/pve1/qemu-server/{}.conf", new_vmid())))
        .unwrap();
    node.image(&format!("rbd/vm-{}-disk-0", new_vmid()), "layering");
    let all = valid("checks", &node.run(["check", "--all", "--json"]));
    assert_eq!(all["unread"].as_array().map(Vec::len), Some(1), "{all:#}");
    assert!(all["findings"].as_array().is_some_and(|findings| !findings.is_empty()), "{all:#}");
    let here = valid("checks", &node.run(["check", "--here", "--json"]));
    assert_eq!(here["node"], "pve1", "{here:#}");
    valid("rehearsal", &node.run(["rehearse", "--node", "pve1", "--json"]));
    valid("disks", &node.run(["disks", &id, "--json"]));
    valid("check", &node.run(["repair", &id, "--yes", "--json"]));
    valid("defaults", &node.run(["defaults", "--json"]));
    valid("defaults", &node.run(["defaults", "--set", "--dry-run", "--json"]));
    valid("defaults", &node.run(["defaults", "--set", "--yes", "--json"]));
    let history = valid("history", &node.run(["history", "--json"]));
    assert!(!history["runs"].as_array().unwrap().is_empty(), "{history:#}");
    valid("doctor", &node.run(["doctor", "--json"]));
    valid("settings", &node.run(["doctor", "--settings", &id, "--json"]));
    valid("attach", &node.run(["attach", &id, "--dry-run", "--json"]));
}

#[test]
fn what_start_prints_as_json_is_as_the_schema_says() {
    let (node, vmid, _) = Node::with_vm("layering,exclusive-lock,journaling");
    // A `qm` that never starts anything.
    executable(&node.path("/tools/qm"), "#!/bin/sh\nexit 255\n");
    let mut command = node.command(["start", &vmid.to_string(), "--yes", "--tries", "1", "--json"]);
    let tools = node.path("/tools");
    command.env("PATH", format!("{}:{}", tools.display(), std::env::var("PATH").unwrap()));
    let told = valid("start", &Ran::of(command));
    assert_eq!(told["tries"][0]["actions"][0]["result"], "done", "{told:#}");
}

/// Only a survey contains the mappings from `sysfs` and their holders.
#[test]
fn a_survey_with_mappings_is_as_the_schema_says() {
    let (node, vmid, spec) = Node::with_vm(DEFAULT);
    node.mapped(&spec);
    let trashed = format!("rbd/vm-{vmid}-disk-8");
    node.image(&trashed, DEFAULT);
    node.lab.rbd(&["trash", "mv", &trashed]);
    let config = format!("/etc/pve/nodes/pve1/qemu-server/{vmid}.conf");
    node.append(&config, &format!("scsi8: ceph-krbd:vm-{vmid}-disk-8,ro=1\n"));
    node.write("/sys/block/rbd0/holders/dm-3/x", "");
    node.write("/sys/block/dm-3/dev", "253:3\n");
    node.write("/sys/block/dm-3/dm/name", "crypt\n");
    let file = node.path("/survey.json");
    let ran =
        node.run(["check", &vmid.to_string(), "--json", "--save-survey", file.to_str().unwrap()]);
    valid("check", &ran);
    let survey: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert_eq!(survey["node"]["kernel"]["mappings"]["known"][0]["id"], 0, "{survey:#}");
    let holders = &survey["node"]["mapping_users"]["0"]["holders"]["known"];
    assert_eq!(holders[0]["block"]["name"], "crypt", "{survey:#}");
    let locked = &survey["node"]["mapping_users"]["0"]["locked"];
    assert_eq!(locked[vmid.to_string()], json!({ "known": false }), "{survey:#}");
    assert!(survey["node"]["kernel"]["mappings"]["known"][0]["made_at"].is_u64(), "{survey:#}");
    assert!(survey["disks"][1]["reading"]["in_trash"][0]["id"].is_string(), "{survey:#}");
    assert_eq!(survey["disks"][1]["read_only"], true, "{survey:#}");
    let wrong = faults("docs/survey.schema.json", "", &survey);
    assert!(wrong.is_empty(), "not a survey:\n{wrong}\n{survey:#}");
}
