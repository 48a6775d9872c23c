//! The page that compares this node with another member. It shows a strip of token ranges, through which the
//! user can drill down to single keys.

use maud::{Markup, html};
use service::{ClusterView, RangeComparison, TreeComparison, TreePath};

use crate::problem::Problem;

use super::format;
use super::overview::render_peer_picker;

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
                Some(Err(problem)) => p.note.away role="alert" { (problem.detail) },
                Some(Ok(comparison)) => (render_comparison(view, comparison)),
            }
        }
    }
}

/// Returns the hex path of a subrange: `path` followed by `digit`.
fn child_path(path: TreePath, digit: usize) -> String {
    let digits = usize::from(path.digits) + 1;
    format!("{:0digits$x}", (path.value << 4) | digit as u64)
}

fn render_comparison(view: &ClusterView, comparison: &TreeComparison) -> Markup {
    let TreeComparison { peer, path, total, parts, differing_keys } = comparison;
    let link =
        |range: &str| format!("/dashboard/differences?peer={}&range={range}", format::percent_encode(peer));
    let differing_parts = parts.iter().filter(|part| !part.equal).count();
    html! {
        @if path.digits > 0 {
            nav.path aria-label="range" {
                a href=(link("")) { "all ranges" }
                @for digits in 1..=path.digits {
                    @let range = path_prefix(*path, digits);
                    " \u{203a} " @if digits == path.digits { strong { (range) } } @else { a href=(link(&range)) { (range) } }
                }
            }
        }
        p.outcome.(if total.equal { "same" } else { "differs" }) {
            @if total.equal { (view.node.name) " and " (peer) " are identical in this range: " (format::pluralize(total.local_entries, "entry", "entries")) "." }
            @else {
                (view.node.name) " has " (format::pluralize(total.local_entries, "entry", "entries")) " in this range, and " (peer) " has " (format::format_count(total.remote_entries))
                ". " (format::pluralize(differing_parts as u64, "subrange differs", "subranges differ")) "."
            }
        }
        ol.strip {
            @for (digit, part) in parts.iter().enumerate() {
                @let range = child_path(*path, digit);
                li.(css_class(part)) {
                    a href=(link(&range)) title=(tooltip(part, &view.node.name, peer)) {
                        span { (range) } small { (format::format_count(part.local_entries.max(part.remote_entries))) }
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
                                td { (if key_diff.on_local { "present" } else { "missing" }) }
                                td { (if key_diff.on_remote { if key_diff.on_local { "different" } else { "present" } } else { "missing" }) }
                            }
                        }
                    }
                }
                p.quiet { "While clients are writing, some keys differ briefly. An entry can also be a tombstone (a deleted key)." }
            }
            Some(_) => {}
            None if !total.equal => p.quiet { "This range has too many entries to list. Select a subrange that differs." },
            None => {}
        }
    }
}

fn path_prefix(path: TreePath, digits: u8) -> String {
    let value = path.value >> (4 * u32::from(path.digits - digits));
    format!("{value:0digits$x}", digits = usize::from(digits))
}

fn css_class(part: &RangeComparison) -> &'static str {
    match part {
        RangeComparison { equal: true, local_entries: 0, .. } => "empty",
        RangeComparison { equal: true, .. } => "same",
        _ => "differs",
    }
}

fn tooltip(part: &RangeComparison, local_name: &str, peer: &str) -> String {
    match part.equal {
        true => format!("identical: {}", format::pluralize(part.local_entries, "entry", "entries")),
        false => format!(
            "{local_name} has {}, {peer} has {}",
            format::format_count(part.local_entries),
            format::format_count(part.remote_entries)
        ),
    }
}
