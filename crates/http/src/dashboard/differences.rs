//! The page that compares this node with another member.
//!
//! It draws ranges of the key hash space. A range is identified by its *path*: the leading hex
//! digits that all hashes in the range share. The user clicks a range to see its 16 subranges, and eventually
//! the keys that differ.

use maud::{Html, html};
use service::{ClusterView, KeyDifference, MemberView, TreeComparison};

use crate::problem::Problem;

use super::format;
use super::members::render_peer_picker;
use super::merkle_tree::{self, range_url};
use super::summary::is_unreachable;

const SAMPLE_KEYS_MAX: usize = 12;

/// Renders the form for choosing a peer, followed by the result of the comparison.
pub(super) fn render_page(
    view: &ClusterView,
    comparison: Option<&Result<TreeComparison, Problem>>,
    selected_peer: &str,
) -> Html {
    let selected_peer = if selected_peer.is_empty() { suggest_peer(view) } else { selected_peer };
    html! {
        section #differences {
            h1 { "Compare " (view.node.name) " with another member" }
            form {
                label for="peer" { "Compare with" }
                (render_peer_picker(view, selected_peer))
                button { "Compare" }
            }
            @match comparison {
                None => p.quiet { "The comparison reads data from both members, also if they are cut off from each other and only the HTTP port is reachable. It does not repair anything." },
                // The CSS class `away` is the error color.
                Some(Err(problem)) => p.note.away role="alert" { (problem.detail) },
                Some(Ok(comparison)) => (render_comparison(view, comparison)),
            }
        }
    }
}

/// Returns the name of a member that is cut off from this node, or an empty text. A member whose root merely differs is
/// not suggested, because the selection would then change with every write.
fn suggest_peer(view: &ClusterView) -> &str {
    let is_cut_off =
        |member: &&MemberView| is_unreachable(member) || member.link_broken || member.refused.is_some();
    let mut peers = view.members.iter().filter(|member| member.id != view.node.id);
    peers.find(is_cut_off).map_or("", |member| &member.name)
}

fn render_comparison(view: &ClusterView, comparison: &TreeComparison) -> Html {
    let TreeComparison { peer, path, whole_range, subranges, .. } = comparison;
    let differing_subranges = subranges.iter().filter(|subrange| !subrange.equal).count();
    html! {
        @if path.digit_count > 0 {
            nav.path aria-label="range" {
                a href=(range_url(peer, path.ancestor(0))) { "all ranges" }
                @for digits in 1..=path.digit_count {
                    @let range = path.ancestor(digits);
                    " \u{203a} " @if digits == path.digit_count { strong { (range.to_hex()) } } @else { a href=(range_url(peer, range)) { (range.to_hex()) } }
                }
            }
        }
        p.outcome.(if whole_range.equal { "same" } else { "differs" }) {
            @if whole_range.equal { (view.node.name) " and " (peer) " are identical in this range: " (format::pluralize(whole_range.local_entries, "entry", "entries")) "." }
            @else {
                (view.node.name) " has " (format::pluralize(whole_range.local_entries, "entry", "entries")) " in this range, and " (peer) " has " (format::format_count(whole_range.remote_entries))
                ". " (format::pluralize(differing_subranges as u64, "subrange differs", "subranges differ")) "."
            }
        }
        div.drawings { (merkle_tree::render(comparison, &view.node.name)) div { (render_keys(view, comparison)) } }
    }
}

/// Lists the differing keys of a small range. For a larger one, it lists the first of those that its subranges have.
fn render_keys(view: &ClusterView, comparison: &TreeComparison) -> Html {
    let TreeComparison { peer, whole_range, differing_keys, differing_subranges, .. } = comparison;
    let keys: Vec<&KeyDifference> = match differing_keys {
        Some(keys) => keys.iter().collect(),
        None => differing_subranges
            .iter()
            .flat_map(|subrange| subrange.differing_keys.iter().flatten())
            .take(SAMPLE_KEYS_MAX)
            .collect(),
    };
    let subrange_key_count: Option<usize> =
        differing_subranges.iter().map(|subrange| subrange.differing_keys.as_ref().map(Vec::len)).sum();
    let is_complete =
        differing_keys.is_some() || (!keys.is_empty() && subrange_key_count == Some(keys.len()));
    html! {
        @if !keys.is_empty() {
            table {
                thead { tr { th { "differing key" } th { (view.node.name) } th { (peer) } } }
                tbody {
                    @for key_diff in keys {
                        tr {
                            th scope="row" { (render_key(key_diff)) }
                            td { (if key_diff.has_local_entry { "present" } else { "missing" }) }
                            td { (if key_diff.has_remote_entry { if key_diff.has_local_entry { "different" } else { "present" } } else { "missing" }) }
                        }
                    }
                }
            }
            p.quiet.more { "While clients are writing, some keys differ briefly. An entry can also be a tombstone (a deleted key)." }
        }
        @if !is_complete && !whole_range.equal {
            p.quiet { "This range has too many entries to list all keys that differ. Select a subrange." }
        }
    }
}

/// Links to the key's page, unless only the peer has the key.
fn render_key(difference: &KeyDifference) -> Html {
    let text = html! { bdi { (format::display_key(&difference.key)) } };
    html! {
        @if difference.has_local_entry { a href={ "/dashboard/key?key=" (difference.key.to_percent()) } { (text) } }
        @else { (text) }
    }
}

#[cfg(test)]
mod tests {
    use api::Liveness::{Alive, Down};
    use model::Key;
    use service::{RangeComparison, TreePath};

    use super::*;
    use crate::dashboard::fixtures::{cluster_view, member};

    #[test]
    fn preselects_the_member_that_is_cut_off() {
        let view = cluster_view(vec![member(1, Alive, 0), member(2, Alive, 0), member(3, Down, 0)], 0, true);
        for (requested, selected) in [("", "n3"), ("n2", "n2")] {
            let page = render_page(&view, None, requested).into_string();
            assert!(page.contains(&format!("<option selected>{selected}<")), "{page}");
        }
    }

    #[test]
    fn says_that_keys_are_left_out_only_if_they_are() {
        let view = cluster_view(Vec::new(), 0, true);
        let key = KeyDifference {
            key: Key::new(b"k".to_vec()).unwrap(),
            has_local_entry: true,
            has_remote_entry: false,
        };
        let range = |key_count: Option<usize>| TreeComparison {
            peer: "n2".into(),
            path: TreePath { digit_count: 0, value: 0 },
            whole_range: RangeComparison { local_entries: 5_000, remote_entries: 4_995, equal: false },
            subranges: Vec::new(),
            differing_subranges: Vec::new(),
            differing_keys: key_count.map(|count| vec![key.clone(); count]),
        };
        for (key_counts, is_cut) in
            [([Some(2), Some(3)], false), ([Some(2), None], true), ([Some(SAMPLE_KEYS_MAX), Some(1)], true)]
        {
            let comparison =
                TreeComparison { differing_subranges: key_counts.map(range).into(), ..range(None) };
            let page = render_keys(&view, &comparison).into_string();
            assert_eq!(page.contains("too many entries"), is_cut, "{key_counts:?}");
        }
    }
}
