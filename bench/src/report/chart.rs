//! Draws the results as SVG charts.

use super::Row;
use std::fmt::Write;

const WIDTH: f64 = 860.0;
const LABEL_WIDTH: f64 = 210.0;
const BAR_WIDTH_MAX: f64 = 260.0;
const RIGHT_CHART_X: f64 = LABEL_WIDTH + BAR_WIDTH_MAX + 90.0;
const LINE_HEIGHT: f64 = 18.0;

/// Draws bar charts of the throughput on the left, and of the servers' CPU time per operation on the right.
#[must_use]
pub fn chart(rows: &[Row]) -> String {
    let mut loads = Vec::new();
    for row in rows {
        if !loads.contains(&row.load) {
            loads.push(row.load);
        }
    }
    let height = 70.0 + loads.len() as f64 * (LINE_HEIGHT + 10.0) + rows.len() as f64 * LINE_HEIGHT;
    let mut svg = String::new();
    let _ = writeln!(
        svg,
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"{LABEL_WIDTH}\" y=\"24\" font-weight=\"bold\">operations a second</text>\n\
         <text x=\"{RIGHT_CHART_X}\" y=\"24\" font-weight=\"bold\">server CPU µs per operation</text>"
    );
    let mut y = 50.0;
    for load in loads {
        let load_rows: Vec<&Row> = rows.iter().filter(|row| row.load == load).collect();
        let rate = |row: &Row| row.outcome.rate();
        let micros = |row: &Row| row.outcome.server_micros();
        let maximum = |values: Vec<f64>| values.into_iter().fold(1e-9, f64::max);
        let rate_max = maximum(load_rows.iter().map(|row| rate(row)).collect());
        let micros_max = maximum(load_rows.iter().map(|row| micros(row)).collect());
        let _ = writeln!(svg, "<text x=\"10\" y=\"{y}\" font-weight=\"bold\">{}</text>", load.name());
        y += LINE_HEIGHT;
        for row in load_rows {
            let _ = writeln!(svg, "<text x=\"24\" y=\"{y}\">{}</text>", row.system);
            bar(&mut svg, LABEL_WIDTH, y, rate(row) / rate_max, &format!("{:.0}", rate(row)), row.system);
            bar(
                &mut svg,
                RIGHT_CHART_X,
                y,
                micros(row) / micros_max * 0.7,
                &format!("{:.1}", micros(row)),
                row.system,
            );
            y += LINE_HEIGHT;
        }
        y += 10.0;
    }
    svg.push_str("</svg>\n");
    svg
}

/// Draws live data and disk use over time. Each point is `[seconds, live bytes, bytes on disk]`.
#[must_use]
pub fn disk_chart(points: &[[f64; 3]]) -> String {
    const LEFT: f64 = 70.0;
    const BOTTOM: f64 = 280.0;
    let maximum = |column: usize| points.iter().map(|point| point[column]).fold(1.0, f64::max);
    let step_mb = (maximum(2).max(2.0 * maximum(1)) / 4e8).ceil() * 100.0;
    let x = |seconds: f64| LEFT + seconds / maximum(0) * (WIDTH - LEFT - 150.0);
    let y = |bytes: f64| BOTTOM - bytes / (4e6 * step_mb) * (BOTTOM - 20.0);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} 310\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );
    for line in (0..=4).map(f64::from) {
        let (megabytes, seconds) = (line * step_mb, line * maximum(0) / 4.0);
        let (top, left, right) = (y(megabytes * 1e6), x(seconds), x(maximum(0)));
        let _ = writeln!(
            svg,
            "<path d=\"M{LEFT} {top:.0}H{right:.0}\" stroke=\"#ddd\"/><text x=\"6\" y=\"{top:.0}\">{megabytes} MB</text>\
             <text x=\"{left:.0}\" y=\"300\" text-anchor=\"middle\">{:.0} min</text>",
            seconds / 60.0
        );
    }
    for (name, colour, column, factor) in [
        ("twice the live data", "#bbb", 1, 2.0),
        ("disk use", "#2f7d5b", 2, 1.0),
        ("live data", "#7a9cc6", 1, 1.0),
    ] {
        let curve: Vec<(f64, f64)> = points.iter().map(|point| (x(point[0]), y(point[column] * factor))).collect();
        let path: Vec<String> = curve.iter().map(|(x, y)| format!("{x:.0},{y:.0}")).collect();
        let (end_x, end_y) = curve.last().copied().unwrap_or_default();
        let _ = writeln!(
            svg,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/><text x=\"{:.0}\" y=\"{end_y:.0}\">{name}</text>",
            path.join(" "),
            end_x + 8.0
        );
    }
    svg + "</svg>\n"
}

fn bar(svg: &mut String, x: f64, y: f64, share: f64, label: &str, system: &str) {
    let colour = match system {
        "Redis Cluster" => "#c6564b",
        "Redis Cluster, pipelined WAIT" => "#dd958d",
        "Redis Cluster, everysec" => "#d9a441",
        "etcd" => "#7a9cc6",
        "Annulus" => "#2f7d5b",
        _ => "#79b89a",
    };
    let width = (share * BAR_WIDTH_MAX).max(1.0);
    let (top, end) = (y - 11.0, x + width + 5.0);
    let _ = writeln!(
        svg,
        "<rect x=\"{x}\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"13\" fill=\"{colour}\"/><text x=\"{end:.1}\" y=\"{y}\">{label}</text>"
    );
}
