//! Where two members differ: the whole of the data as a strip of token ranges, down to single keys.

use maud::{Markup, html};

use crate::problem::Problem;
use crate::tree::{CompareView, PartView, TreePath};
use crate::view::ClusterView;

use super::format;
use super::overview::choices;

/// A form to choose whom to compare with, and the comparison.
pub(super) fn page(
    view: &ClusterView,
    compared: Option<&Result<CompareView, Problem>>,
    chosen: &str,
) -> Markup {
    html! {
        section #differences {
            h1 { "Where " (view.node.name) " differs" }
            form {
                label for="peer" { "Compare with" }
                (choices(view, chosen))
                button { "Compare" }
            }
            @match compared {
                None => p.quiet { "Both members are asked for what they hold; nothing is repaired by that." },
                Some(Err(problem)) => p.note.away role="alert" { (problem.detail) },
                Some(Ok(compared)) => (strip(view, compared)),
            }
        }
    }
}

/// The digits of a range with one more.
fn deeper(path: TreePath, digit: usize) -> String {
    let digits = usize::from(path.digits) + 1;
    format!("{:0digits$x}", (path.value << 4) | digit as u64)
}

fn strip(view: &ClusterView, compared: &CompareView) -> Markup {
    let CompareView { peer, path, all, parts, differ } = compared;
    let link = |range: &str| format!("/dashboard/differences?peer={}&range={range}", format::query(peer));
    let differing = parts.iter().filter(|part| !part.equal).count();
    html! {
        @if path.digits > 0 {
            nav.path aria-label="range" {
                a href=(link("")) { "everything" }
                @for digits in 1..=path.digits {
                    @let range = digits_of(*path, digits);
                    " \u{203a} " @if digits == path.digits { strong { (range) } } @else { a href=(link(&range)) { (range) } }
                }
            }
        }
        p.outcome.(if all.equal { "same" } else { "differs" }) {
            @if all.equal { (view.node.name) " and " (peer) " hold the same here: " (format::counted(all.own, "entry", "entries")) "." }
            @else {
                (view.node.name) " has " (format::counted(all.own, "entry", "entries")) " here, " (peer) " " (format::format_count(all.theirs))
                ". " (format::counted(differing as u64, "part differs", "parts differ")) "."
            }
        }
        ol.strip {
            @for (digit, part) in parts.iter().enumerate() {
                @let range = deeper(*path, digit);
                li.(class(part)) {
                    a href=(link(&range)) title=(said(part, &view.node.name, peer)) {
                        span { (range) } small { (format::format_count(part.own.max(part.theirs))) }
                    }
                }
            }
        }
        @match differ {
            Some(keys) if !keys.is_empty() => {
                table {
                    thead { tr { th { "key that differs" } th { (view.node.name) } th { (peer) } } }
                    tbody {
                        @for differs in keys {
                            tr {
                                th scope="row" { a href={ "/dashboard/key?key=" (differs.key.to_percent()) } { bdi { (format::key(&differs.key)) } } }
                                td { (if differs.own { "has it" } else { "lacks it" }) }
                                td { (if differs.theirs { if differs.own { "has another" } else { "has it" } } else { "lacks it" }) }
                            }
                        }
                    }
                }
                p.quiet { "Under writes some keys differ for a moment. An entry may be a delete that is remembered." }
            }
            Some(_) => {}
            None if !all.equal => p.quiet { "Too many entries to name them here: go down into a part that differs." },
            None => {}
        }
    }
}

fn digits_of(path: TreePath, digits: u8) -> String {
    let value = path.value >> (4 * u32::from(path.digits - digits));
    format!("{value:0digits$x}", digits = usize::from(digits))
}

fn class(part: &PartView) -> &'static str {
    match part {
        PartView { equal: true, own: 0, .. } => "empty",
        PartView { equal: true, .. } => "same",
        _ => "differs",
    }
}

fn said(part: &PartView, own: &str, peer: &str) -> String {
    match part.equal {
        true => format!("the same: {}", format::counted(part.own, "entry", "entries")),
        false => format!(
            "{own} has {}, {peer} {}",
            format::format_count(part.own),
            format::format_count(part.theirs)
        ),
    }
}
