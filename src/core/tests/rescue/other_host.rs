//! Without a record on the image, only its address tells another host's client from QEMU's.

use super::*;

/// Another host's client, whose cookie fits QEMU's memory, owns the lock of scsi0 and is fenced.
fn written_from(address: &str) -> Case {
    let mut case = Case::of_librbd();
    case.own_disk()["lock"] = lock_of(address, OWN);
    case.survey["clusters"][0]["known"]["blocklist"]["known"][0]["address"] = json!(address);
    on_node(case, &["10.0.0.11"], "10.0.0.11:0/9")
}

/// The node has these `interfaces`, and Ceph sees the tool's client at `own_client`.
fn on_node(mut case: Case, interfaces: &[&str], own_client: &str) -> Case {
    case.machine.interfaces = Some(interfaces.iter().map(|it| it.parse().unwrap()).collect());
    case.survey["clusters"][0]["known"]["own_addresses"] = json!([own_client]);
    case
}

#[test]
fn a_guest_is_not_resumed_on_data_that_another_host_has_changed() {
    written_from(ELSEWHERE).assert_refused("others may have written", Instead::Restart);

    let mut case = on_node(timed_out(), &["10.0.0.11"], "10.0.0.11:0/9");
    assert_eq!(case.words(), [RESUME]);
    case.own_disk()["watchers"] = watchers(&[(ELSEWHERE, OWN), (LIVING, OWN)]);
    case.own_disk()["lock"] = lock_of(ELSEWHERE, OWN);
    case.assert_refused("others may have written", Instead::Restart);
}

#[test]
fn a_client_that_may_be_of_this_node_is_replaced() {
    let mut interfaces_unread = written_from(ELSEWHERE);
    interfaces_unread.machine.interfaces = None;
    let mut own_client_unread = written_from(ELSEWHERE);
    own_client_unread.survey["clusters"][0]["known"]["own_addresses"] = json!([]);
    let several = ["10.0.0.11", "10.0.0.12"];
    for (why, case) in [
        ("one address", written_from(DEAD)),
        ("the loopback", written_from("127.0.0.1:0/5")),
        ("several addresses", on_node(written_from(ELSEWHERE), &several, "10.0.0.11:0/9")),
        ("NAT", on_node(written_from(ELSEWHERE), &["10.0.0.11"], "10.0.0.12:0/9")),
        ("the interfaces are unread", interfaces_unread),
        ("our own client is unread", own_client_unread),
    ] {
        assert_eq!(case.words(), [OPEN, RESUME], "{why}");
    }
}
