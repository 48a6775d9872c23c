//! Generates `docs/internals/hazards.md` from the safety rules of members and followers.

const HEADER: &str = "\
# Hazards

A *hazard* is a way in which a replicated store can fail, for example by losing a write or by resurrecting a deleted value. Each hazard has
an ID, and a rule that prevents it. Search the source for the rule's name to find where it is enforced. A real node always enforces every
rule, and only the simulator can [disable one](testing.md#switching-rules-off).

The [glossary](glossary.md) and the pages on [tombstones](forgetting.md#terms), [types](types.md) and [followers](followers.md) define
the terms. A context's *floor* is a time up to which it covers the writes of all writers.

This page is generated from `crates/gossip/src/rules.rs` and `crates/follow/src/rules.rs`.
";

/// The heading for each first letter of a hazard's ID.
const SECTIONS: [(char, &str); 5] = [
    ('H', "Replication, membership and expiry"),
    ('T', "Counters, hashes, sets and TTL updates"),
    ('Q', "Quotas"),
    ('C', "Conditional writes"),
    ('F', "Followers"),
];

/// A rule's doc comment describes its hazard, and is available only in the source.
const SOURCE: &str =
    concat!(include_str!("../../../gossip/src/rules.rs"), include_str!("../../../follow/src/rules.rs"));

/// Returns the doc comment of a rule as one line.
fn hazard(id: &str, name: &str) -> String {
    let (before, _) = SOURCE.split_once(&format!(" {name}({id}) =")).expect(id);
    let mut lines: Vec<&str> =
        before.trim_end().lines().rev().map_while(|line| line.trim().strip_prefix("///")).collect();
    assert!(!lines.is_empty(), "{id} needs a doc comment that describes its hazard");
    lines.reverse();
    lines.concat().trim().to_owned()
}

fn hazards_page() -> String {
    let of_members =
        gossip::rules::Rule::ALL.iter().map(|rule| (rule.id(), format!("{rule:?}"), rule.description()));
    let of_followers =
        follow::Rule::ALL.iter().map(|rule| (rule.id(), format!("{rule:?}"), rule.description()));
    let mut sections = SECTIONS.map(|(_, heading)| {
        vec![format!("\n## {heading}\n\n| ID | rule | what goes wrong without it |\n|---|---|---|\n")]
    });
    for (id, name, description) in of_members.chain(of_followers) {
        let section = SECTIONS.iter().position(|(letter, _)| id.starts_with(*letter)).expect(id);
        sections[section].push(format!("| {id} | `{name}`: {description} | {} |\n", hazard(id, &name)));
    }
    format!("{HEADER}{}", sections.concat().concat())
}

#[test]
fn hazards_page_is_up_to_date() {
    super::assert_up_to_date("internals/hazards.md", &hazards_page());
}
