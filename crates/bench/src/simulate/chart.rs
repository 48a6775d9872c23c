//! Draws line charts as a row of panels with independent axes.

use crate::svg::Svg;

const HEIGHT: f64 = 460.0;
const PANEL_WIDTH: f64 = 450.0;
const MARGIN_LEFT: f64 = 76.0;
const MARGIN_RIGHT: f64 = 16.0;
const MARGIN_TOP: f64 = 96.0;
const MARGIN_BOTTOM: f64 = 62.0;

/// The light and dark themes. Viewers that do not support `prefers-color-scheme` use the light theme.
const STYLE: &str = "
  .paper { fill: #ffffff } .ink { fill: #1b1f24 } .soft { fill: #5c6570 } .grid { stroke: #e4e7eb; stroke-width: 1 }
  .ours { stroke: #0a7d4f } .ours-ink { fill: #0a7d4f } .rumor { stroke: #4d61d1 } .rumor-ink { fill: #4d61d1 }
  .other { stroke: #b4531d } .other-ink { fill: #b4531d }
  .line { fill: none; stroke-width: 2.5; stroke-linejoin: round; stroke-linecap: round }
  text { font: 14px system-ui, 'Segoe UI', Helvetica, Arial, sans-serif } .title { font-size: 18px; font-weight: 600 }
  @media (prefers-color-scheme: dark) {
    .paper { fill: #12161b } .ink { fill: #e8ebef } .soft { fill: #9aa4b0 } .grid { stroke: #2a313a }
    .ours { stroke: #41dd9b } .ours-ink { fill: #41dd9b } .rumor { stroke: #93a2ff } .rumor-ink { fill: #93a2ff }
    .other { stroke: #f0945b } .other-ink { fill: #f0945b }
  }
";

/// One curve in a panel. `class` is the CSS class that sets its colour.
pub(super) struct Series {
    class: &'static str,
    name: &'static str,
    points: Vec<(f64, f64)>,
}

impl Series {
    /// Skips the points whose y value is 0, which a logarithmic axis cannot show.
    pub(super) fn new(class: &'static str, name: &'static str, mut points: Vec<(f64, f64)>) -> Self {
        points.retain(|(_, y)| *y > 0.0);
        Self { class, name, points }
    }
}

pub(super) struct Panel {
    pub(super) title: &'static str,
    pub(super) x_label: &'static str,
    /// Whether the x axis is logarithmic instead of linear. The y axis is always logarithmic.
    pub(super) is_log_x: bool,
    pub(super) y_unit: &'static str,
    pub(super) series: Vec<Series>,
}

/// Returns an SVG document. `description` is the text for screen readers.
pub(super) fn render_panels(description: &str, panels: &[Panel]) -> String {
    let mut svg = Svg::new(PANEL_WIDTH * panels.len() as f64 + 30.0, HEIGHT, description, STYLE);
    for (index, panel) in panels.iter().enumerate() {
        draw_panel(&mut svg, panel, PANEL_WIDTH * index as f64 + 10.0);
    }
    svg.finish()
}

/// Maps data values to SVG coordinates within a panel. `min` and `max` are the (x, y) bounds of the axes, as
/// base-10 logarithms if the axis is logarithmic.
struct PanelScale {
    x_offset: f64,
    is_log_x: bool,
    min: (f64, f64),
    max: (f64, f64),
}

impl PanelScale {
    fn fit(panel: &Panel, x_offset: f64) -> Self {
        let points = || panel.series.iter().flat_map(|series| series.points.iter().copied());
        let scale_x = |x: f64| if panel.is_log_x { x.log10() } else { x };
        let min_of = |values: &mut dyn Iterator<Item = f64>| values.fold(f64::INFINITY, f64::min);
        let max_of = |values: &mut dyn Iterator<Item = f64>| values.fold(f64::NEG_INFINITY, f64::max);
        let mut min = (
            min_of(&mut points().map(|p| scale_x(p.0))).floor(),
            min_of(&mut points().map(|p| p.1.log10())).floor(),
        );
        let mut max = (
            max_of(&mut points().map(|p| scale_x(p.0))).ceil(),
            max_of(&mut points().map(|p| p.1.log10())).ceil(),
        );
        if !min.0.is_finite() || !max.0.is_finite() {
            (min, max) = ((0.0, 0.0), (1.0, 1.0));
        }
        (max.0, max.1) = (max.0.max(min.0 + 1.0), max.1.max(min.1 + 1.0));
        Self { x_offset, is_log_x: panel.is_log_x, min, max }
    }

    fn x(&self, x: f64) -> f64 {
        let x = if self.is_log_x { x.log10() } else { x };
        self.x_offset
            + MARGIN_LEFT
            + (x - self.min.0) / (self.max.0 - self.min.0) * (PANEL_WIDTH - MARGIN_LEFT - MARGIN_RIGHT)
    }

    fn y(&self, y: f64) -> f64 {
        HEIGHT
            - MARGIN_BOTTOM
            - (y.log10() - self.min.1) / (self.max.1 - self.min.1) * (HEIGHT - MARGIN_TOP - MARGIN_BOTTOM)
    }
}

fn draw_panel(svg: &mut Svg, panel: &Panel, x_offset: f64) {
    let scale = PanelScale::fit(panel, x_offset);
    let (left, right, bottom) =
        (x_offset + MARGIN_LEFT, x_offset + PANEL_WIDTH - MARGIN_RIGHT, HEIGHT - MARGIN_BOTTOM);
    svg.text(left, 32.0, "ink title", panel.title);
    for power in (scale.min.1 as i32)..=(scale.max.1 as i32) {
        let value = 10f64.powi(power);
        svg.grid_line(left, right, scale.y(value), 8.0, &(format_tick(value) + panel.y_unit));
    }
    for step in (scale.min.0 as i32)..=(scale.max.0 as i32) {
        let value = if panel.is_log_x { 10f64.powi(step) } else { f64::from(step) };
        svg.centered_text(scale.x(value), bottom + 20.0, "soft", &format_tick(value));
    }
    svg.centered_text((left + right) / 2.0, bottom + 42.0, "ink", panel.x_label);
    for (index, series) in panel.series.iter().enumerate() {
        let (class, name) = (series.class, series.name);
        let y = 54.0 + index as f64 * 18.0;
        if series.points.is_empty() {
            continue;
        }
        svg.polyline(class, series.points.iter().map(|(x, y)| (scale.x(*x), scale.y(*y))));
        for (x, y) in &series.points {
            let (x, y) = (scale.x(*x), scale.y(*y));
            svg.push(format_args!("<circle class=\"{class}-ink\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\"/>"));
        }
        svg.text(left, y, &format!("{class}-ink"), name);
    }
}

fn format_tick(value: f64) -> String {
    match value {
        value if value >= 1e6 => format!("{}M", value / 1e6),
        value if value >= 1e3 => format!("{}k", value / 1e3),
        value => format!("{value}"),
    }
}
