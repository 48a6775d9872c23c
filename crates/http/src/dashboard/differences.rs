//! The page that compares this node with another member.
//!
//! It shows a row of ranges of the key hash space. A range is identified by its *path*: the leading hex
//! digits that all hashes in the range share. The user clicks a range to see its 16 subranges, and eventually
//! the keys that differ.

use maud::{Markup, html};
use service::{ClusterView, RangeComparison, TreeComparison, TreePath};

use crate::problem::Problem;

use super::format;
use super::members::render_peer_picker;

/// Renders the form for choosing a peer, followed by the result of the comparison.
pub(super) fn render_page(
    view: &ClusterView,
    comparison: Option<&Result<TreeComparison, Problem>>,
    selected_peer: &str,
) -> Markup {
    html! {
        section #differences {
            h1 { "Compare " (view.node.name) " with another member" }
            form {
                label for="peer" { "Compare with" }
                (render_peer_picker(view, selected_peer))
                button { "Compare" }
            }
            @match comparison {
                None => p.quiet { "The comparison reads data from both members. It does not repair anything." },
                // The CSS class `away` is the error color.
                Some(Err(problem)) => p.note.away role="alert" { (problem.detail) },
                Some(Ok(comparison)) => (render_comparison(view, comparison)),
            }
        }
    }
}

/// Returns the hex path of a subrange: `path` followed by `digit`.
fn subrange_path(path: TreePath, digit: usize) -> String {
    let digits = usize::from(path.digit_count) + 1;
    format!("{:0digits$x}", (path.value << 4) | digit as u64)
}

fn render_comparison(view: &ClusterView, comparison: &TreeComparison) -> Markup {
    let TreeComparison { peer, path, whole_range, subranges, differing_keys } = comparison;
    let link =
        |range: &str| format!("/dashboard/differences?peer={}&range={range}", format::percent_encode(peer));
    let differing_subranges = subranges.iter().filter(|subrange| !subrange.equal).count();
    html! {
        @if path.digit_count > 0 {
            nav.path aria-label="range" {
                a href=(link("")) { "all ranges" }
                @for digits in 1..=path.digit_count {
                    @let range = path_prefix(*path, digits);
                    " \u{203a} " @if digits == path.digit_count { strong { (range) } } @else { a href=(link(&range)) { (range) } }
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
        ol.strip {
            @for (digit, subrange) in subranges.iter().enumerate() {
                @let range = subrange_path(*path, digit);
                li.(css_class(subrange)) {
                    a href=(link(&range)) title=(tooltip(subrange, &view.node.name, peer)) {
                        span { (range) } small { (format::format_count(subrange.local_entries.max(subrange.remote_entries))) }
                    }
                }
            }
        }
        @match differing_keys {
            Some(keys) if !keys.is_empty() => {
                table {
                    thead { tr { th { "differing key" } th { (view.node.name) } th { (peer) } } }
                    tbody {
                        @for key_diff in keys {
                            tr {
                                th scope="row" { a href={ "/dashboard/key?key=" (key_diff.key.to_percent()) } { bdi { (format::display_key(&key_diff.key)) } } }
                                td { (if key_diff.has_local_entry { "present" } else { "missing" }) }
                                td { (if key_diff.has_remote_entry { if key_diff.has_local_entry { "different" } else { "present" } } else { "missing" }) }
                            }
                        }
                    }
                }
                p.quiet { "While clients are writing, some keys differ briefly. An entry can also be a tombstone (a deleted key)." }
            }
            Some(_) => {}
            None if !whole_range.equal => p.quiet { "This range has too many entries to list. Select a subrange that differs." },
            None => {}
        }
    }
}

/// Returns the first `digits` hex digits of `path`.
fn path_prefix(path: TreePath, digits: u8) -> String {
    let value = path.value >> (4 * u32::from(path.digit_count - digits));
    format!("{value:0digits$x}", digits = usize::from(digits))
}

fn css_class(subrange: &RangeComparison) -> &'static str {
    match subrange {
        RangeComparison { equal: true, local_entries: 0, .. } => "empty",
        RangeComparison { equal: true, .. } => "same",
        _ => "differs",
    }
}

fn tooltip(subrange: &RangeComparison, local_name: &str, peer: &str) -> String {
    match subrange.equal {
        true => format!("identical: {}", format::pluralize(subrange.local_entries, "entry", "entries")),
        false => format!(
            "{local_name} has {}, {peer} has {}",
            format::format_count(subrange.local_entries),
            format::format_count(subrange.remote_entries)
        ),
    }
}
