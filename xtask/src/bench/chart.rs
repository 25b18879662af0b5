//! Draws the comparisons with other tools as an SVG bar chart.

use super::row::Row;
use std::fmt::Write as _;

/// In pixels: the start and the greatest length of a bar, and the height of a pair of bars with its title.
const BAR_X: f64 = 90.0;
const BAR_LENGTH: f64 = 460.0;
const PAIR_HEIGHT: usize = 74;

/// Each row comes with the name of the tool that is its baseline, and has its own scale.
pub fn svg(rows: &[(&str, Row)]) -> String {
    let height = rows.len() * PAIR_HEIGHT + 12;
    let mut out = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='640' height='{height}' viewBox='0 0 640 {height}' \
         font-family='sans-serif' font-size='13' fill='#1f2328'>\n<rect width='100%' height='100%' rx='6' fill='#fff'/>\n"
    );
    for (at, (peer, row)) in rows.iter().enumerate() {
        let top = at * PAIR_HEIGHT + 24;
        let _ = writeln!(out, "<text x='16' y='{top}' font-weight='bold'>{}</text>", row.name);
        for (tool, value, colour, y) in
            [("Stead", row.measured, "#0969da", top + 8), (peer, row.floor, "#afb8c1", top + 28)]
        {
            let length = BAR_LENGTH * value / row.measured.max(row.floor);
            let digits = usize::from(value < 10.0);
            let _ = writeln!(
                out,
                "<g transform='translate(0 {y})'><text x='16' y='13'>{tool}</text>\
                 <rect x='{BAR_X}' width='{length:.0}' height='16' fill='{colour}'/>\
                 <text x='{:.0}' y='13'>{value:.digits$} {}</text></g>",
                BAR_X + length + 6.0,
                row.unit
            );
        }
    }
    out + "</svg>\n"
}
