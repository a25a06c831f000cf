//! Tests that a failure anywhere turns a run red, and that every test is run by some job.

use std::path::Path;
use std::process::Command;

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// The source of each test program of the [`Project`]. `PLANTED` names the test that misbehaves.
const TESTS: &str = r#"
    pub fn behave(name: &str) {
        assert!(std::env::var_os("RBD_PREFLIGHT_THOROUGH").is_some(), "only a sample is played");
        let planted = std::env::var("PLANTED").unwrap();
        let name = format!("{} {name}", env!("CARGO_CRATE_NAME"));
        assert_ne!(planted, format!("{name} fails"));
        if planted == format!("{name} fails at first") {
            assert!(std::fs::create_dir("failed-once").is_err());
        } else if planted == format!("{name} exits early") {
            std::process::exit(0);
        } else if planted == format!("{name} cannot run") {
            std::io::Write::write_all(&mut std::io::stderr(), b"NOT TESTED: too old\n").unwrap();
        } else if planted == format!("{name} hangs") {
            std::thread::sleep(std::time::Duration::from_hours(1));
        }
    }
    macro_rules! tests {
        ($($(#[$mark:meta])* $module:ident::$name:ident)*) => {$(
            mod $module {
                #[test]
                $(#[$mark])*
                fn $name() {
                    crate::behave(stringify!($module));
                }
            }
        )*};
    }
    tests! {
        hook::quick rescue::in_ci fleet::nightly space::slow #[ignore] ignored::slow
        starts::no_history keys::a_key_that_the_kernel_does_not_take
        locks::live_writers_are_not_disturbed
    }
    mod before_hook {
        #[test]
        fn the_incidents_vm() {}
        #[test]
        fn a_container_is_cured_by_pct_stop() {}
    }
    mod incident {
        #[test]
        fn another_guest_sits_on_the_dead_client() {}
        #[test]
        fn busy_leftovers_are_named_and_left_alone() {}
    }
"#;

/// Sets up the [`Project`]. A stub logs its call, and fails if that contains `FAILING`.
const SET_UP: &str = r#"
    for name in .ci/run tests/{run,times.tsv} tests/lab/{list-tests,run-tests,on-ceph,on-kernel} \
        tests/lab/{lib.sh,never-tested,not-tested.sh,versions}; do
        install -D "$1/$name" "$name"
    done
    install -m 755 /dev/stdin stub <<'END'
#!/bin/sh
echo "$0 $*" >>calls
case "$0 $*" in
    *"${FAILING:-nothing fails}"*) exit "${FAILING_WITH:-1}" ;;
    *"/cargo test "*--no-run*) exec "$REAL_CARGO" "$@" ;;
    *"/ceph --version")
        case ${SUITE:-$(. /etc/os-release; echo "$VERSION_CODENAME")} in
            bookworm) echo ceph version 16.2.15 ;;
            sid) echo "ceph version ${SIDS_CEPH:-20.2.4}" ;;
            *) echo ceph version 18.2.7 ;;
        esac ;;
    *"/root run "*) export SUITE="$2"; shift 2; exec "$@" ;;
esac
END
    for name in bin/{cargo,ceph,shellcheck} packaging/{test,ansible/test} tests/{demo,storm/run} \
        tests/lab/{ceph,guest/build,install,lint-python,mail,node,root} \
        tests/scripts/{metrics/run,workflows}; do
        install -D stub "$name"
    done
    mkdir src
    for name in src/lib tests/{ceph,kernel,sim,unit}; do printf %s "$2" >"$name.rs"; done
    printf '[package]\nname = "rbd-preflight"\nedition = "2024"\n[workspace]\n' >Cargo.toml
    "$REAL_CARGO" generate-lockfile --offline
"#;

/// A tiny crate with our own scripts and a real Cargo, in which the lab and the linters are stubs.
struct Project(tempfile::TempDir);

impl Project {
    fn new() -> Self {
        let project = Self(tempfile::Builder::new().prefix("Büro Test ").tempdir().unwrap());
        let set_up = project.shell(SET_UP).args(["bash", REPOSITORY, TESTS]).output().unwrap();
        assert!(set_up.status.success(), "{set_up:?}");
        project
    }

    fn shell(&self, script: &str) -> Command {
        let path = format!("{}/bin:{}", self.0.path().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("bash");
        command.args(["-ec", script]).current_dir(self.0.path());
        command.env("PATH", path).env("REAL_CARGO", env!("CARGO")).env("PLANTED", "");
        command.env_remove("CARGO_TARGET_DIR").env_remove("RBD_PREFLIGHT_NEW_SEEDS");
        command.env_remove("RBD_PREFLIGHT_THOROUGH");
        command.env("XDG_CACHE_HOME", self.0.path().join("cache"));
        command
    }

    /// Asserts that the script passes, and returns its output.
    fn assert_green(&self, script: &str) -> String {
        let output = self.shell(script).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Asserts that the script fails, and that its output contains `words`.
    fn assert_red(&self, script: &str, words: &str) {
        let output = self.shell(&format!("exec 2>&1; {script}")).output().unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(!output.status.success() && said.contains(words), "{script}: {said}");
    }
}

#[test]
fn only_a_new_clone_uses_the_cache_of_ci() {
    let project = Project::new();
    let exists = |path| project.0.path().join(path).exists();
    project.assert_green("mkdir -p cache/rbd-preflight-ci/{emulated,roots/sid}; .ci/run");
    assert!(exists("cache/rbd-preflight-ci/roots/sid") && exists("cache/rbd-preflight-ci/debug"));
    assert!(!exists("cache/rbd-preflight-ci/times"));
    project.assert_green("grep -q 'cargo clean --quiet --workspace$' calls");

    project.assert_green(".ci/run");
    assert!(exists("target/debug") && !exists("target/roots"));
}

#[test]
fn a_test_that_does_not_pass_at_its_first_try_turns_the_run_red() {
    let project = Project::new();
    project.assert_green(".ci/run");
    for (planted, command) in [
        ("unit hook fails", ".ci/run"),
        ("unit space fails", ".ci/run"),
        ("ceph hook exits early", ".ci/run"),
        ("ceph rescue fails", ".ci/run"),
        ("kernel locks fails at first", ".ci/run"),
        ("kernel ignored fails", "tests/run kernel"),
        ("ceph ignored fails", "tests/run slow"),
        ("ceph fleet fails", "tests/run sid"),
        ("unit space fails", "tests/run"),
    ] {
        let test = planted.split(' ').take(2).collect::<Vec<_>>().join(" ");
        project.assert_red(&format!("PLANTED='{planted}' {command}"), &format!("FAILED: {test}::"));
    }
    let hang = "tests/lab/list-tests kernel locks:: >list
        PLANTED='kernel locks hangs' tests/lab/run-tests list 1 times 1";
    project.assert_red(hang, "KILLED after");
}

#[test]
fn a_run_without_a_test_is_red() {
    let project = Project::new();
    project.assert_green("tests/run kernel locks::");
    project.assert_red("tests/run kernel locks:: renamed", "has `renamed` in its name");
    project.assert_red(": >list; tests/lab/run-tests list 1 times", "there is no test to run");
    let gone = "tests/lab/list-tests kernel | sed s/locks::/gone::/ >list
        tests/lab/run-tests list 1 times";
    project.assert_red(gone, "FAILED: kernel gone::");
}

#[test]
fn a_part_that_fails_in_the_background_turns_the_run_red() {
    let project = Project::new();
    project.assert_green("tests/run");
    // `packaging/test` is given the lab's absolute path when it tests, and `--build` before that.
    project.assert_red("FAILING='packaging/test /' tests/run", "== the package");
    project.assert_red("FAILING='clippy --locked' tests/run quick", "== format and lints");
    project.assert_red("FAILING='clippy --locked' .ci/run", "=== the lints");
    // The power cut is tried again only if its hosts could not be set up, and then has to pass.
    for (code, tries) in [(1, "1\n"), (2, "2\n")] {
        let script = format!("rm calls; FAILING=--mornings FAILING_WITH={code} .ci/run");
        project.assert_red(&script, "=== the power cut");
        assert_eq!(project.assert_green("grep -c -e --mornings calls"), tries);
    }
}

#[test]
fn a_test_that_cannot_run_is_named_and_fails_a_release_unless_another_job_runs_it() {
    let project = Project::new();
    let said = project.assert_green("PLANTED='ceph rescue cannot run' tests/run bookworm");
    assert!(said.contains(" 0 failed, 1 skipped"), "{said}");
    assert!(said.ends_with("NOT TESTED here (1):\n   ceph rescue::in_ci: too old\n"), "{said}");
    project.assert_red("tests/lab/never-tested target/times", "ceph rescue::in_ci: too old");
    assert!(!project.assert_green("tests/run sid").contains("NOT TESTED"));
    project.assert_green("tests/lab/never-tested target/times");
}

#[test]
fn a_run_is_repeatable_and_installs_and_names_what_it_uses() {
    let project = Project::new();
    assert!(project.assert_green("tests/run sid").contains("Ceph 20.2.4, QEMU "));
    project.assert_red("SIDS_CEPH=19.2.3 tests/run sid", "claim that it tests Ceph 20");
    let is_fixed = |script| project.assert_green(script).contains("from seed 1 (");
    assert!(is_fixed("tests/run simulation") && is_fixed("tests/run storm"));
    assert!(!is_fixed("RBD_PREFLIGHT_NEW_SEEDS=true tests/run simulation"));
    let on_host = ". /etc/os-release; tests/run $VERSION_CODENAME kernel; cat calls";
    assert!(project.assert_green(on_host).contains("tests/lab/install ceph kernel\n"));
}

#[test]
fn a_newer_ceph_in_sid_fails_a_release_but_no_change() {
    let project = Project::new();
    let on_newer = "export SIDS_CEPH=21.2.0 FAILING='root run sid tests/lab/on-ceph'";
    let said = project.assert_green(&format!("{on_newer}; .ci/run"));
    assert!(said.contains("sid has a newer one"), "{said}");
    // The same tests run on this machine's Ceph instead, and the night tries the newer one.
    project.assert_red(&format!("{on_newer}; PLANTED='ceph rescue fails' .ci/run"), "FAILED: ceph");
    project.assert_red(&format!("{on_newer}; tests/run sid"), "Ceph 21.2.0");
    project.assert_green("export SIDS_CEPH=21.2.0; tests/run sid; tests/run sid kernel");
    project.assert_red("tests/lab/never-tested target/times", "sid has a newer one");
}

#[test]
fn the_demo_and_the_tests_stop_on_a_node_before_they_install_anything() {
    let project = Project::new();
    let on_node = format!(
        "for name in tests/{{demo,lab/install,lab/spare-machine}} Cargo.toml; do
            install '{REPOSITORY}'/$name $name
        done
        for name in apt-get dpkg-query pveversion; do install stub bin/$name; done; rm -f calls"
    );
    project.assert_green(&on_node);
    for command in ["tests/demo", "tests/run quick", "tests/run", ".ci/run", "tests/lab/install"] {
        project.assert_red(command, "dpkg -x rbd-preflight_*.deb");
        project.assert_green("[ ! -e calls ]");
    }
    // Building the package is harmless, and the trial needs it.
    project.assert_green("tests/lab/install rust build || true; grep dpkg-query calls");
}

#[test]
fn only_the_labs_own_ceph_daemons_leave_a_machine_spare() {
    let project = Project::new();
    let ask = |set_up: &str| {
        format!(
            r#"rm -rf root; mkdir -p root/{{tmp/lab,var/lib/ceph/{{mon,osd}}}}; : >root/tmp/lab/.lab
            process() {{
                mkdir -p root/proc/$1; echo $3 >root/proc/$1/comm
                printf 'PPid:\t%s\n' $2 >root/proc/$1/status
                printf '%s\0' "${{@:3}}" >root/proc/$1/cmdline
            }}
            process 1 0 init; process 2 1 storm; process 3 2 unshare; process 4 3 ceph-osd -i 0
            process 5 1 ceph-mon -i a -c /tmp/lab/ceph.conf
            process 6 1 rbd-mirror --pid-file /tmp/lab/run/mirror.pid
            process 7 1 ceph-osd; : >root/proc/7/cmdline
            {set_up}
            '{REPOSITORY}'/tests/lab/spare-machine "$PWD/root""#
        )
    };
    project.assert_green(&ask(""));
    for (set_up, words) in [
        ("process 8 1 ceph-osd -f --cluster ceph --id 3", "(ceph-osd, process 8)"),
        ("process 8 1 ceph-mon -c /tmp/other/ceph.conf", "(ceph-mon, process 8)"),
        ("mkdir root/var/lib/ceph/osd/ceph-3", "(/var/lib/ceph/osd/ceph-3)"),
        ("mkdir -p root/var/lib/ceph/4ed1cbc9/mon.a", "(/var/lib/ceph/4ed1cbc9/mon.a)"),
        ("install -D stub root/usr/bin/pveversion", "has Proxmox VE"),
        ("mkdir root/var/lib/pve-cluster", "has Proxmox VE"),
    ] {
        project.assert_red(&ask(set_up), words);
    }
}

fn read(name: &str) -> String {
    std::fs::read_to_string(Path::new(REPOSITORY).join(name)).unwrap()
}

fn workflow(name: &str) -> serde_json::Value {
    serde_yaml::from_str(&read(&format!(".github/workflows/{name}.yml"))).unwrap()
}

#[test]
fn ci_and_the_nightly_jobs_together_run_every_test() {
    let project = Project::new();
    project.assert_green(".ci/run");
    let nightly = workflow("nightly");
    for command in nightly["jobs"]["tests"]["strategy"]["matrix"]["command"].as_array().unwrap() {
        let command = command.as_str().unwrap();
        assert!(Path::new(REPOSITORY).join(command.split(' ').next().unwrap()).exists());
        if command.starts_with("tests/run ") {
            project.assert_green(command);
        }
    }
    let distinct = project.assert_green("cut -f 2 target/times/*.tsv | sort -u | wc -l");
    // Each of the five programs has twelve tests.
    assert_eq!(distinct, "60\n");
    let needed = &workflow("release")["jobs"]["publish"]["needs"];
    assert_eq!(*needed, serde_json::json!(["tests", "package-test", "package"]));
}

#[test]
fn the_workflows_pin_the_release_of_rust_that_we_require() {
    let wanted = format!("rust:{}-bookworm", env!("CARGO_PKG_RUST_VERSION"));
    let image = regex::Regex::new(r"\brust:\S+").unwrap();
    for name in ["tests", "nightly", "release"] {
        let text = read(&format!(".github/workflows/{name}.yml"));
        let mut images = Vec::from_iter(image.find_iter(&text).map(|found| found.as_str()));
        images.dedup();
        assert_eq!(images, [&wanted], "{name}");
    }
    for manifest in ["fuzz/Cargo.toml", "tests/storm/Cargo.toml"] {
        let line = format!("rust-version = \"{}\"", env!("CARGO_PKG_RUST_VERSION"));
        assert!(read(manifest).contains(&line), "{manifest}");
    }
}

#[test]
fn no_kernel_test_that_a_safety_rule_cites_is_ignored() {
    let rules = read("docs/safety-rules.md");
    let cited = regex::Regex::new(r"`kernel::(\w+)::(\w+)`").unwrap();
    assert!(cited.is_match(&rules));
    for (_, [module, name]) in cited.captures_iter(&rules).map(|found| found.extract()) {
        let source = read(&format!("tests/kernel/{module}.rs"));
        assert!(source.contains(&format!("#[test]\nfn {name}()")), "{module}::{name}");
    }
}
