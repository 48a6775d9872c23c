//! Draws three levels of the Merkle trees of two members, from left to right: a range, its 16 subranges, and the 16 parts
//! of each subrange that differs. An equal subrange is one bar, because a repair does not look inside it either.

use maud::{Html, html};
use service::{RangeComparison, TreeComparison, TreePath};

use super::format::{format_count, percent_encode, pluralize, shorten};

/// The drawing is as wide as a phone, in SVG units.
const WIDTH: usize = 360;
const ROW_HEIGHT: usize = 22;
const BOX_HEIGHT: usize = 18;
const HEIGHT: usize = 16 * ROW_HEIGHT;
const ROOT_WIDTH: usize = 56;
const NODE_X: usize = 100;
const NODE_WIDTH: usize = 38;
const CELL_WIDTH: usize = 13;
const CELLS_X: usize = WIDTH - 16 * CELL_WIDTH;

pub(super) fn range_url(peer: &str, path: TreePath) -> String {
    format!("/dashboard/differences?peer={}&range={}", percent_encode(peer), path.to_hex())
}

pub(super) fn render(comparison: &TreeComparison, local_name: &str) -> Html {
    let drawing = Drawing { comparison, local_name };
    let TreeComparison { path, whole_range, subranges, peer, .. } = comparison;
    let root_name = if path.digit_count == 0 { "root".to_owned() } else { shorten(&path.to_hex(), 6) };
    html! {
        figure.tree {
            svg.drawing viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } role="group" aria-label={ "the Merkle trees of " (local_name) " and " (peer) } {
                @for (digit, subrange) in (0..).zip(subranges) { (drawing.render_row(digit, subrange)) }
                g.root.(css_class(whole_range)) {
                    title { (drawing.describe(*path, whole_range)) }
                    rect x="1" y=(HEIGHT / 2 - 22) width=(ROOT_WIDTH - 1) height="44" rx="8" {}
                    text.middle x=(ROOT_WIDTH / 2) y=(HEIGHT / 2 - 9) { (root_name) }
                    text.middle.large x=(ROOT_WIDTH / 2) y=(HEIGHT / 2 + 9) { (sign(whole_range)) }
                }
            }
            figcaption { "Each row is a sixteenth of the range, and each cell a sixteenth of its row. \u{2260} and \u{d7} mark those that differ. Select one to go down." }
        }
    }
}

struct Drawing<'a> {
    comparison: &'a TreeComparison,
    local_name: &'a str,
}

impl Drawing<'_> {
    fn render_row(&self, digit: u8, subrange: &RangeComparison) -> Html {
        let path = self.comparison.path.child(digit);
        let top = usize::from(digit) * ROW_HEIGHT + (ROW_HEIGHT - BOX_HEIGHT) / 2;
        let middle = top + BOX_HEIGHT / 2;
        let bend_x = (ROOT_WIDTH + NODE_X) / 2;
        let below = self.comparison.differing_subranges.iter().find(|below| below.path == path);
        let parts = below.map(|below| below.subranges.as_slice()).unwrap_or_default();
        html! {
            path.edge.(css_class(subrange)) d={ "M" (ROOT_WIDTH) " " (HEIGHT / 2) "C" (bend_x) " " (HEIGHT / 2) " " (bend_x) " " (middle) " " (NODE_X) " " (middle) "H" (CELLS_X) } {}
            a.range.(css_class(subrange)) href=(range_url(&self.comparison.peer, path)) {
                title { (self.describe(path, subrange)) }
                rect x=(NODE_X) y=(top) width=(NODE_WIDTH) height=(BOX_HEIGHT) rx="5" {}
                text.middle x=(NODE_X + NODE_WIDTH / 2) y=(middle) { (format!("{digit:x}")) " " (sign(subrange)) }
                @if parts.is_empty() {
                    rect x=(CELLS_X) y=(top) width=(16 * CELL_WIDTH - 2) height=(BOX_HEIGHT) rx="3" {}
                    text x=(CELLS_X + 8) y=(middle) { (pluralize(subrange.local_entries.max(subrange.remote_entries), "entry", "entries")) }
                }
            }
            @for (digit, part) in (0..).zip(parts) { (self.render_cell(path.child(digit), CELLS_X + usize::from(digit) * CELL_WIDTH, top, part)) }
        }
    }

    /// The keyboard reaches a cell through its row, so that the drawing has 16 tab stops instead of 272.
    fn render_cell(&self, path: TreePath, left: usize, top: usize, part: &RangeComparison) -> Html {
        html! {
            a.cell.(css_class(part)) href=(range_url(&self.comparison.peer, path)) tabindex="-1" {
                title { (self.describe(path, part)) }
                rect x=(left) y=(top) width=(CELL_WIDTH - 2) height=(BOX_HEIGHT) rx="3" {}
                @if !part.equal { path.cross d={ "M" (left + 3) " " (top + 6) "l5 6m0-6l-5 6" } {} }
            }
        }
    }

    fn describe(&self, path: TreePath, range: &RangeComparison) -> String {
        let name =
            if path.digit_count == 0 { "The root".to_owned() } else { format!("Range {}", path.to_hex()) };
        if range.equal {
            return format!("{name} is equal: {}", pluralize(range.local_entries, "entry", "entries"));
        }
        format!(
            "{name} differs: {} has {}, {} has {}",
            self.local_name,
            format_count(range.local_entries),
            self.comparison.peer,
            format_count(range.remote_entries)
        )
    }
}

fn sign(range: &RangeComparison) -> char {
    if range.equal { '=' } else { '\u{2260}' }
}

fn css_class(range: &RangeComparison) -> &'static str {
    match range {
        RangeComparison { equal: true, local_entries: 0, .. } => "empty",
        RangeComparison { equal: true, .. } => "same",
        _ => "differs",
    }
}
