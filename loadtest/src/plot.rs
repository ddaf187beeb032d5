//! Charts as SVG: lines in stacked panels that share their x axis, or bars.

use std::fmt::Write;

use crate::compare::chart::{WIDTH, head, small, text};

/// The edges of the panels. Legends are to their right.
const LEFT: f64 = 72.0;
const RIGHT: f64 = WIDTH - 200.0;
const TOP: f64 = 48.0;
/// The height of a panel with its title, and without.
const PANEL: f64 = 250.0;
const PLOT: f64 = 210.0;
/// Labels of marks take turns on so many lines, so that close ones do not overlap.
const MARK_LINES: usize = 3;
const LINE: f64 = 16.0;
const COLOURS: [&str; 7] = ["#2f81c7", "#d1622b", "#2da44e", "#8250df", "#bf8700", "#d6409f", "#8c959f"];

pub(crate) struct Plot {
    pub title: String,
    pub subtitle: String,
    pub x_unit: &'static str,
    /// Labelled vertical lines.
    pub marks: Vec<(f64, String)>,
    pub panels: Vec<Panel>,
}

pub(crate) struct Panel {
    pub title: &'static str,
    /// Names and points. Lines with the same name share their colour.
    pub lines: Vec<(String, Vec<(f64, f64)>)>,
}

impl Plot {
    pub fn svg(&self) -> String {
        let points = self.panels.iter().flat_map(|panel| &panel.lines).flat_map(|line| &line.1);
        let (from, to) = points.fold((0.0_f64, 1.0_f64), |(from, to), point| (from.min(point.0), to.max(point.0)));
        let x = |value: f64| LEFT + (RIGHT - LEFT) * (value - from) / (to - from);
        let top = TOP + LINE * self.marks.len().min(MARK_LINES) as f64;
        let bottom = top + PANEL * self.panels.len() as f64;
        let mut out = head(&self.title, bottom + 36.0);
        small(&mut out, 42.0, &self.subtitle);
        for (number, (value, label)) in self.marks.iter().enumerate() {
            let y = TOP + 8.0 + LINE * (number % MARK_LINES) as f64;
            _ = writeln!(out, r#"<path class="line" d="M{:.1} {y}V{bottom}"/>"#, x(*value));
            text(&mut out, "text", "start", x(*value) + 4.0, y + 11.0, label);
        }
        for (panel, number) in self.panels.iter().zip(1_u8..) {
            panel.draw(&mut out, top + PANEL * f64::from(number), x);
        }
        for value in ticks(to) {
            text(&mut out, "dim", "middle", x(value), bottom + 20.0, &format!("{value:.0} {}", self.x_unit));
        }
        out + "</svg>\n"
    }
}

impl Panel {
    fn draw(&self, out: &mut String, bottom: f64, x: impl Fn(f64) -> f64) {
        let most = 1.05 * self.lines.iter().flat_map(|line| &line.1).map(|point| point.1).fold(1.0, f64::max);
        let y = |value: f64| bottom - PLOT * value / most;
        text(out, "text", "start", LEFT + 4.0, bottom - PLOT - 8.0, self.title);
        for value in ticks(most) {
            _ = writeln!(out, r#"<path class="line" d="M{LEFT} {:.1}H{RIGHT}"/>"#, y(value));
            text(out, "dim", "end", LEFT - 8.0, y(value) + 4.5, &format!("{value:.0}"));
        }
        let mut names = Vec::new();
        for (name, points) in &self.lines {
            let number = names.iter().position(|known| *known == name).unwrap_or(names.len());
            let colour = COLOURS[number % COLOURS.len()];
            let pen = format!(r#"fill="none" stroke="{colour}" stroke-width="1.5" stroke-linejoin="round""#);
            if let [only] = points[..] {
                let (cx, cy) = (x(only.0), y(only.1));
                _ = writeln!(out, r#"<circle fill="{colour}" cx="{cx:.1}" cy="{cy:.1}" r="3.5"/>"#);
            }
            let points: Vec<_> = points.iter().map(|point| format!("{:.1},{:.1}", x(point.0), y(point.1))).collect();
            _ = writeln!(out, r#"<polyline {pen} points="{}"/>"#, points.join(" "));
            if number == names.len() {
                names.push(name);
                let height = bottom - PLOT + 20.0 * names.len() as f64;
                _ = writeln!(out, r#"<path {pen} d="M{} {height}h24"/>"#, RIGHT + 16.0);
                text(out, "text", "start", RIGHT + 46.0, height + 4.5, name);
            }
        }
    }
}

/// Horizontal bars of named factors.
pub(crate) fn bar_chart(title: &str, subtitle: &str, bars: &[(String, f64)]) -> String {
    const START: f64 = 96.0;
    const ROW: f64 = 40.0;
    let top = |row: usize| TOP + LINE + ROW * row as f64;
    let most = bars.iter().map(|bar| bar.1).fold(1.0, f64::max);
    let mut out = head(title, top(bars.len()));
    small(&mut out, 42.0, subtitle);
    for (row, (name, factor)) in bars.iter().enumerate() {
        let (y, width) = (top(row), (WIDTH - 2.0 * START) * factor / most);
        text(&mut out, "text", "end", START - 8.0, y + 18.5, name);
        _ = writeln!(out, r#"<rect class="good" x="{START}" y="{y}" width="{width:.1}" height="28"/>"#);
        text(&mut out, "text", "start", START + width + 8.0, y + 18.5, &format!("{factor:.1}×"));
    }
    out + "</svg>\n"
}

/// Up to nine round numbers from 0 to `most`.
fn ticks(most: f64) -> impl Iterator<Item = f64> {
    let mut steps = (0..18).flat_map(|power| [1.0, 2.0, 5.0].map(|digit: f64| digit * 10_f64.powi(power)));
    let step = steps.find(|step| 8.0 * step >= most).unwrap_or(most);
    (0..9_u8).map(move |tick| f64::from(tick) * step).filter(move |tick| *tick <= most)
}
