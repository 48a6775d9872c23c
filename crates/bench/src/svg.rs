//! The SVG elements that the charts of `bench repair` and `simulate` have in common.
//!
//! Text is not escaped, so it must not contain `<` or `&`. A chart's style sheet must define the classes
//! `paper` (the background), `grid` (grid lines), `soft` (secondary text) and `line` (curves).

use std::fmt::Write;

/// An SVG document under construction. Coordinates are in pixels from the upper left corner.
pub(crate) struct Svg(String);

impl Svg {
    /// Starts a document with a background. `description` is the text for screen readers.
    pub(crate) fn new(width: f64, height: f64, description: &str, style: &str) -> Self {
        Self(format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
             height=\"{height}\" role=\"img\" aria-label=\"{description}\">\n<style>{style}</style>\n\
             <rect class=\"paper\" width=\"{width}\" height=\"{height}\" rx=\"10\"/>\n"
        ))
    }

    /// Appends one line of markup.
    pub(crate) fn push(&mut self, markup: impl std::fmt::Display) {
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.0, "{markup}");
    }

    pub(crate) fn text(&mut self, x: f64, y: f64, class: &str, text: &str) {
        self.push(format_args!("<text x=\"{x}\" y=\"{y}\" class=\"{class}\">{text}</text>"));
    }

    pub(crate) fn centered_text(&mut self, x: f64, y: f64, class: &str, text: &str) {
        self.push(format_args!(
            "<text x=\"{x:.1}\" y=\"{y:.1}\" class=\"{class}\" text-anchor=\"middle\">{text}</text>"
        ));
    }

    /// Draws a horizontal grid line and its label. The label ends `label_gap` pixels to the left of the line.
    pub(crate) fn grid_line(&mut self, left: f64, right: f64, y: f64, label_gap: f64, label: &str) {
        let (label_x, label_y) = (left - label_gap, y + 5.0);
        self.push(format_args!(
            "<line class=\"grid\" x1=\"{left}\" y1=\"{y:.1}\" x2=\"{right}\" y2=\"{y:.1}\"/>\
             <text x=\"{label_x:.1}\" y=\"{label_y:.1}\" class=\"soft\" text-anchor=\"end\">{label}</text>"
        ));
    }

    pub(crate) fn polyline(&mut self, class: &str, points: impl Iterator<Item = (f64, f64)>) {
        let points: Vec<String> = points.map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
        self.push(format_args!("<polyline class=\"line {class}\" points=\"{}\"/>", points.join(" ")));
    }

    pub(crate) fn finish(self) -> String {
        self.0 + "</svg>\n"
    }
}
