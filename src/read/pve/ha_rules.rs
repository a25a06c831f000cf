//! HA placement rules that keep a guest off a node: `/etc/pve/ha/rules.cfg` (pve-ha-manager 5), and
//! in older versions `groups.cfg` with the groups that `resources.cfg` refers to.
//!
//! The manager drops conflicting rules and infers new ones from the rest: guests with positive
//! affinity share their node restrictions and their negative affinities. Reference results from
//! `PVE::HA::Rules` are in `tests/fixtures/ha-rules.json`.

use crate::base::reading::Failure;
use crate::facts::pve::config_types::Note;
use crate::read::pve::sections::{Section, sections, swallowed};
use crate::sys::root::Root;
use std::collections::{BTreeMap, BTreeSet};

type ResourceNames = BTreeSet<String>;

/// The mandatory placement rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// Resources that may only be on some nodes.
    confined: Vec<Placement>,
    /// Resources that must not share a node with certain others. Here `nodes` holds those other
    /// resources.
    apart: Vec<Placement>,
    /// The resources that are requested to run, and therefore occupy a node.
    started: ResourceNames,
}

/// A mandatory rule or a restricted group.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Placement {
    /// `the rule web-apart`
    name: String,
    resources: ResourceNames,
    nodes: ResourceNames,
}

/// A rule of the type `node-affinity`.
struct NodeAffinityRule {
    id: String,
    resources: ResourceNames,
    nodes: ResourceNames,
    /// Whether some of the nodes are preferred to others.
    ranked: bool,
    strict: bool,
}

/// A rule of the type `resource-affinity`.
struct ResourceAffinityRule {
    id: String,
    resources: ResourceNames,
    together: bool,
}

/// Resources that rules keep together, directly or by a common member.
struct ResourceGroup {
    resources: ResourceNames,
    rules: ResourceNames,
}

impl Rules {
    /// Reads the rules for a cluster with these nodes. A missing file counts as empty.
    pub fn read(root: &Root, nodes: &[String]) -> Result<Self, Failure> {
        let text = |file: &str| root.read_text(file).map(Option::unwrap_or_default);
        let rules = text("/etc/pve/ha/rules.cfg")?;
        let groups = text("/etc/pve/ha/groups.cfg")?;
        Ok(Self::of(&rules, &groups, &text("/etc/pve/ha/resources.cfg")?, nodes))
    }

    pub fn of(rules: &str, groups: &str, resources: &str, nodes: &[String]) -> Self {
        let rules = sections(rules);
        let groups = sections(groups);
        let resources = sections(resources);
        let (confined, apart) = binding(&rules, nodes);
        let restricted = |group: &&Section| group.boolean("restricted") == Some(true);
        let by_group = groups.iter().filter(restricted).map(|group| {
            let members =
                resources.iter().filter(|resource| resource.get("group") == Some(&group.id));
            let name = format!("the group {}", group.id);
            let nodes = node_list(group).into_keys();
            Placement { name, resources: members.map(sid).collect(), nodes: nodes.collect() }
        });
        let to_run = |resource: &&Section| {
            matches!(resource.get("state"), None | Some("started" | "enabled"))
        };
        Self {
            confined: confined.into_iter().chain(by_group).collect(),
            apart,
            started: resources.iter().filter(to_run).map(sid).collect(),
        }
    }

    /// Returns the reasons why the manager would not start a resource (`vm:100`) on a node right
    /// now, or nothing if it would. `at` maps each guest to its node.
    pub fn forbid(&self, sid: &str, node: &str, at: &BTreeMap<String, String>) -> Vec<String> {
        let applies = |rule: &&Placement| rule.resources.contains(sid);
        let confined =
            self.confined.iter().filter(applies).filter(|rule| !rule.nodes.contains(node));
        let confined = confined
            .map(|rule| format!("{} lets it run on {} only", rule.name, listed(&rule.nodes)));
        let apart = self.apart.iter().filter(applies).filter_map(|rule| {
            let is_on_node = |other: &&String| {
                self.started.contains(*other) && at.get(*other).is_some_and(|at| at == node)
            };
            let colocated: ResourceNames = rule.nodes.iter().filter(is_on_node).cloned().collect();
            (!colocated.is_empty()).then(|| {
                format!("{} keeps it apart from {}, which is there", rule.name, listed(&colocated))
            })
        });
        confined.chain(apart).collect()
    }
}

/// Returns the mandatory rules after the manager has dropped and inferred rules: first those that
/// confine resources to nodes, then those that keep resources apart.
fn binding(rules: &[Section], cluster: &[String]) -> (Vec<Placement>, Vec<Placement>) {
    // `disable 0` disables a rule as well.
    let active = || rules.iter().filter(|rule| rule.boolean("disable").is_none());
    let mut by_node: Vec<NodeAffinityRule> =
        active().filter_map(|rule| by_nodes(rule, cluster)).collect();
    let mut by_resource: Vec<ResourceAffinityRule> = active().filter_map(by_resources).collect();
    let dropped = contradictions(&by_node, &by_resource, cluster.len());
    by_node.retain(|rule| !dropped.contains(&rule.id));
    by_resource.retain(|rule| !dropped.contains(&rule.id));
    let groups = groups(&by_resource);
    let with_group = |resources: &ResourceNames| {
        let shared = groups.iter().filter(|group| !group.resources.is_disjoint(resources));
        shared.fold(resources.clone(), |all, group| &all | &group.resources)
    };
    let confined = by_node.iter().filter(|rule| rule.strict).map(|rule| Placement {
        name: format!("the rule {}", rule.id),
        resources: with_group(&rule.resources),
        nodes: rule.nodes.clone(),
    });
    let mut apart = Vec::new();
    for rule in by_resource.iter().filter(|rule| !rule.together) {
        for own in &rule.resources {
            let mut others = rule.resources.clone();
            others.remove(own);
            // Negative affinity extends, in both directions, to resources kept together with this
            // one.
            let kept_together = with_group(&[own.clone()].into());
            let name = format!("the rule {}", rule.id);
            let inferred: ResourceNames = &kept_together - &rule.resources;
            for (resources, nodes) in [
                ([own.clone()].into(), others.clone()),
                (inferred.clone(), others.clone()),
                (others, inferred),
            ] {
                apart.push(Placement { name: name.clone(), resources, nodes });
            }
        }
    }
    apart.retain(|rule| !rule.resources.is_empty() && !rule.nodes.is_empty());
    (confined.collect(), apart)
}

/// Returns the IDs of the rules that the manager drops. Each rule is compared with all others as
/// written in the file.
fn contradictions(
    by_node: &[NodeAffinityRule],
    by_resource: &[ResourceAffinityRule],
    cluster: usize,
) -> ResourceNames {
    let mut dropped = ResourceNames::new();
    for rule in by_node {
        let others = by_node.iter().filter(|other| other.id != rule.id);
        if others.into_iter().any(|other| !other.resources.is_disjoint(&rule.resources)) {
            dropped.insert(rule.id.clone());
        }
    }
    let placing = |resources: &ResourceNames| {
        let rules = by_node.iter().filter(|rule| !rule.resources.is_disjoint(resources));
        rules.collect::<Vec<_>>()
    };
    let ids = |rules: &[&NodeAffinityRule]| {
        rules.iter().map(|rule| rule.id.clone()).collect::<ResourceNames>()
    };
    for group in groups(by_resource) {
        let placing = placing(&group.resources);
        if placing.len() > 1 {
            dropped.extend(&group.rules | &ids(&placing));
        }
        for rule in by_resource.iter().filter(|rule| !rule.together) {
            if (&rule.resources & &group.resources).len() > 1 {
                dropped.extend(group.rules.iter().chain([&rule.id]).cloned());
            }
        }
    }
    for rule in by_resource {
        let placing = placing(&rule.resources);
        let placed = placing.iter().flat_map(|by_node| &by_node.resources & &rule.resources);
        let nodes = placing.iter().flat_map(|by_node| &by_node.nodes).collect::<BTreeSet<_>>();
        let too_few = !rule.together && placed.collect::<ResourceNames>().len() > nodes.len();
        if placing.iter().any(|by_node| by_node.ranked) || too_few {
            dropped.extend(ids(&placing));
            dropped.insert(rule.id.clone());
        }
        if rule.resources.len() < 2 || !rule.together && rule.resources.len() > cluster {
            dropped.insert(rule.id.clone());
        }
    }
    dropped
}

/// Groups the resources with positive affinity. Rules that share a resource are merged.
fn groups(rules: &[ResourceAffinityRule]) -> Vec<ResourceGroup> {
    let mut groups: Vec<ResourceGroup> = Vec::new();
    for rule in rules.iter().filter(|rule| rule.together) {
        let mut group =
            ResourceGroup { resources: rule.resources.clone(), rules: [rule.id.clone()].into() };
        groups.retain_mut(|other| {
            let connected = !other.resources.is_disjoint(&group.resources);
            if connected {
                group.resources.append(&mut other.resources);
                group.rules.append(&mut other.rules);
            }
            !connected
        });
        groups.push(group);
    }
    groups
}

/// Parses a node affinity rule. A negative rule allows the cluster's remaining nodes, and is
/// dropped if it has priorities or lists every node.
fn by_nodes(rule: &Section, cluster: &[String]) -> Option<NodeAffinityRule> {
    let resources = resources(rule)?;
    let named = node_list(rule);
    if rule.kind != "node-affinity" || named.is_empty() {
        return None;
    }
    let ranks: BTreeSet<&String> = named.values().collect();
    let negative = rule.get("affinity") == Some("negative");
    let nodes: ResourceNames = match negative {
        false => named.keys().cloned().collect(),
        true => cluster.iter().filter(|node| !named.contains_key(*node)).cloned().collect(),
    };
    let is_kept = !negative || !nodes.is_empty() && ranks.iter().all(|rank| *rank == "0");
    let strict = rule.boolean("strict") == Some(true);
    let id = rule.id.clone();
    let ranked = !negative && ranks.len() > 1;
    is_kept.then_some(NodeAffinityRule { id, resources, nodes, ranked, strict })
}

fn by_resources(rule: &Section) -> Option<ResourceAffinityRule> {
    let together = match rule.get("affinity")? {
        "positive" => true,
        "negative" => false,
        _ => return None,
    };
    let id = rule.id.clone();
    let resources = resources(rule)?;
    (rule.kind == "resource-affinity").then_some(ResourceAffinityRule { id, resources, together })
}

/// Returns a rule's resources, or `None` if the list is empty or has an invalid entry.
fn resources(rule: &Section) -> Option<ResourceNames> {
    let all = rule.list("resources");
    let is_resource = |sid: &String| {
        let number = sid.strip_prefix("vm:").or_else(|| sid.strip_prefix("ct:"));
        number.is_some_and(|number| number.parse::<u32>().is_ok())
    };
    (!all.is_empty() && all.iter().all(is_resource)).then(|| all.into_iter().collect())
}

/// Parses `pve1:10,pve2` into nodes and their priorities.
fn node_list(section: &Section) -> BTreeMap<String, String> {
    let node = |entry: String| match entry.split_once(':') {
        Some((node, rank)) => (node.to_owned(), rank.to_owned()),
        None => (entry, "0".to_owned()),
    };
    section.list("nodes").into_iter().map(node).collect()
}

/// Returns a note for each rule, group or guest that the HA manager ignores because no empty line
/// precedes it or its file has Windows line endings. Unreadable files are skipped.
pub fn unseen(root: &Root) -> Vec<Note> {
    let files: [(&str, &[&str]); 3] = [
        ("/etc/pve/ha/rules.cfg", &["node-affinity", "resource-affinity"]),
        ("/etc/pve/ha/groups.cfg", &["group"]),
        ("/etc/pve/ha/resources.cfg", &["vm", "ct"]),
    ];
    let in_file = |(file, kinds): (&str, &[&str])| {
        let text = root.read_text(file).ok().flatten().unwrap_or_default();
        let windows =
            if text.contains("\r\n") { ", and the file has Windows line endings" } else { "" };
        let note = |(line, header, section): (usize, String, String)| {
            let text = format!(
                "the HA manager ignores `{header}`: there is no empty line before it{windows}; it \
                    reads the lines below as part of `{section}`"
            );
            Note::new(file, line, text)
        };
        swallowed(&text, kinds).into_iter().map(note).collect::<Vec<_>>()
    };
    files.into_iter().flat_map(in_file).collect()
}

fn listed(names: &ResourceNames) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}

/// `vm:100`
fn sid(resource: &Section) -> String {
    format!("{}:{}", resource.kind, resource.id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::tree;
    use nix::time::ClockId;
    use serde::Deserialize;
    use std::time::Duration;

    const RESOURCES: &str = "vm: 100\n\tstate started\n\nvm: 101\n\n\
        ct: 102\n\tstate stopped\n\tgroup west\n\nvm: 103\n\tgroup any\n";

    fn nodes() -> Vec<String> {
        ["pve1", "pve2", "pve3"].map(str::to_owned).to_vec()
    }

    fn forbidden(rules: &str, groups: &str, sid: &str, node: &str) -> String {
        let at = [("vm:100", "pve1"), ("vm:101", "pve2"), ("ct:102", "pve1"), ("vm:103", "pve1")];
        let at = at.map(|(sid, node)| (sid.to_owned(), node.to_owned())).into();
        Rules::of(rules, groups, RESOURCES, &nodes()).forbid(sid, node, &at).join("; ")
    }

    /// Compares with the results of pve-ha-manager 5 (April 2026): for each rule set, where each
    /// guest may run and which guests it is kept apart from.
    #[test]
    fn the_managers_own_answers() {
        #[derive(Deserialize)]
        struct Case {
            rules: String,
            on: BTreeMap<String, ResourceNames>,
            apart: BTreeMap<String, ResourceNames>,
        }
        let cases: Vec<Case> =
            serde_json::from_str(include_str!("../../../tests/fixtures/ha-rules.json")).unwrap();
        let cluster = ["node1", "node2", "node3"].map(str::to_owned);
        let guests: Vec<String> = (100..106).map(|vmid| format!("vm:{vmid}")).collect();
        let resources: String = (100..106).map(|vmid| format!("vm: {vmid}\n\n")).collect();
        let mut questions = 0;
        for Case { rules, on, apart } in &cases {
            let read = Rules::of(rules, "", &resources, &cluster);
            for sid in &guests {
                for node in &cluster {
                    let may = on.get(sid).is_none_or(|nodes| nodes.contains(node));
                    let is_free = read.forbid(sid, node, &BTreeMap::new()).is_empty();
                    assert_eq!(is_free, may, "{sid} {node}\n{rules}");
                }
                for other in guests.iter().filter(|other| *other != sid) {
                    let there = BTreeMap::from([(other.clone(), "nowhere".to_owned())]);
                    let said = read.forbid(sid, "nowhere", &there);
                    let is_apart = said.iter().any(|why| why.contains("keeps it apart"));
                    let expected = apart.get(sid).is_some_and(|others| others.contains(other));
                    assert_eq!(is_apart, expected, "{sid} {other}\n{rules}");
                }
                questions += cluster.len() + guests.len() - 1;
            }
        }
        assert!(questions > 5000, "{questions}");
    }

    #[test]
    fn rules_that_the_manager_does_not_see_are_named() {
        let rule = |id: &str| format!("node-affinity: {id}\n\tresources vm:100\n\tnodes pve1\n");
        let unseen = |text: &str| {
            let (_directory, root) = tree(&[("/etc/pve/ha/rules.cfg", text)]);
            super::unseen(&root).into_iter().map(|note| (note.line, note.text)).collect::<Vec<_>>()
        };
        let two = format!("{}\n{}", rule("near"), rule("far"));
        assert_eq!(unseen(&two), []);
        let [(4, text)] = &unseen(&two.replace("\n\n", "\n"))[..] else { panic!() };
        assert!(text.contains("ignores `node-affinity: far`") && !text.contains("Windows"));
        let [(5, text)] = &unseen(&two.replace('\n', "\r\n"))[..] else { panic!() };
        assert!(text.contains("Windows line endings"), "{text}");
    }

    /// A comment contains a character that is not UTF-8.
    #[test]
    fn bytes_that_are_no_utf_8_hide_no_rule() {
        let rule =
            b"# f\xfcr db\nnode-affinity: near\n\tresources vm:100\n\tnodes pve1\n\tstrict 1\n";
        let resources = b"# f\xfcr db\nvm: 100\n\tcomment gr\xfcn\n";
        let (_directory, root) = tree::<&[u8]>(&[
            ("/etc/pve/ha/rules.cfg", rule),
            ("/etc/pve/ha/resources.cfg", resources),
        ]);
        let rules = Rules::read(&root, &nodes()).unwrap();
        assert_eq!(rules.forbid("vm:100", "pve2", &BTreeMap::new()).len(), 1);
        assert_eq!(crate::read::pve::ha::resources(&root).unwrap().len(), 1);
    }

    #[test]
    fn only_a_strict_rule_confines_a_guest_to_its_nodes() {
        let rule = |more: &str| {
            format!("node-affinity: near\n\tresources vm:100\n\tnodes pve1:5,pve3\n{more}")
        };
        let said = "the rule near lets it run on pve1, pve3 only";
        assert_eq!(forbidden(&rule("\tstrict 1\n"), "", "vm:100", "pve2"), said);
        assert_eq!(forbidden(&rule("\tstrict 1\n"), "", "vm:101", "pve2"), "", "not its rule");
        for more in ["", "\tstrict yes\n", "\tstrict 1\n\tdisable\n", "\tstrict 1\n\tdisable 0\n"] {
            assert_eq!(forbidden(&rule(more), "", "vm:100", "pve2"), "", "{more}");
        }
    }

    /// pve-ha-manager of July 2026 and later.
    #[test]
    fn a_negative_rule_about_nodes_forbids_them() {
        let rule = |nodes: &str| {
            let head = "node-affinity: away\n\taffinity negative\n\tresources vm:100";
            format!("{head}\n\tnodes {nodes}\n\tstrict 1\n")
        };
        let said = "the rule away lets it run on pve1, pve3 only";
        assert_eq!(forbidden(&rule("pve2"), "", "vm:100", "pve2"), said);
        assert_eq!(forbidden(&rule("pve2"), "", "vm:100", "pve3"), "");
        for dropped in ["pve2:1", "pve1,pve2,pve3"] {
            assert_eq!(forbidden(&rule(dropped), "", "vm:100", "pve2"), "", "{dropped}");
        }
    }

    #[test]
    fn only_a_restricted_group_confines_its_guests() {
        let group =
            |more: &str| format!("group: west\n\tnodes pve1\n{more}\ngroup: any\n\tnodes pve1\n");
        let said = "the group west lets it run on pve1 only";
        assert_eq!(forbidden("", &group("\trestricted 1\n"), "ct:102", "pve2"), said);
        assert_eq!(forbidden("", &group("\trestricted 1\n"), "vm:103", "pve2"), "", "a wish");
        assert_eq!(forbidden("", &group(""), "ct:102", "pve2"), "");
    }

    #[test]
    fn guests_that_are_kept_apart_are_forbidden_where_one_of_them_is_to_run() {
        let apart =
            "resource-affinity: apart\n\taffinity negative\n\tresources vm:100,vm:101,ct:102\n";
        let said = "the rule apart keeps it apart from vm:101, which is there";
        assert_eq!(forbidden(apart, "", "vm:100", "pve2"), said);
        assert_eq!(forbidden(apart, "", "vm:100", "pve1"), "", "ct:102 is to be stopped");
        assert_eq!(forbidden(&apart.replace("negative", "positive"), "", "vm:100", "pve2"), "");
    }

    #[test]
    fn ten_times_the_usual_rules_are_judged_in_no_time() {
        let rule = |n: u32| {
            let kind = if n.is_multiple_of(2) { "node-affinity" } else { "resource-affinity" };
            let more = if n.is_multiple_of(2) {
                "nodes pve1,pve2\n\tstrict 1"
            } else {
                "affinity positive"
            };
            format!("{kind}: r{n}\n\tresources vm:{n},vm:{}\n\t{more}\n\n", n + 1000)
        };
        let rules: String = (100..300).map(rule).collect();
        let resources: String = (100..1300).map(|n| format!("vm: {n}\n\n")).collect();
        // Processor time, which other processes do not add to.
        let spent = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap();
        let begun = spent();
        let read = Rules::of(&rules, "", &resources, &["pve1".to_owned(), "pve3".to_owned()]);
        assert_eq!(read.forbid("vm:100", "pve3", &BTreeMap::new()).len(), 1);
        let took = spent() - begun;
        assert!(took.as_secs() < 2, "{took:?}");
    }
}
