//! Draws the results as SVG charts.

use super::Row;
use std::fmt::Write;

const WIDTH: f64 = 860.0;
const LABEL_WIDTH: f64 = 210.0;
const BAR_WIDTH_MAX: f64 = 260.0;
const RIGHT_CHART_X: f64 = LABEL_WIDTH + BAR_WIDTH_MAX + 90.0;
const LINE_HEIGHT: f64 = 18.0;
/// The length of the longest CPU bar, as a fraction of `BAR_WIDTH_MAX`.
const CPU_BAR_SCALE: f64 = 0.7;

/// Draws bar charts of the throughput on the left, and of the servers' CPU time per operation on the right. Each row is the
/// result of one workload on one system, and the bars are grouped by workload.
#[must_use]
pub fn chart(rows: &[Row]) -> String {
    let mut workloads = Vec::new();
    for row in rows {
        if !workloads.contains(&row.load) {
            workloads.push(row.load);
        }
    }
    let height = 70.0 + workloads.len() as f64 * (LINE_HEIGHT + 10.0) + rows.len() as f64 * LINE_HEIGHT;
    let mut svg = String::new();
    let _ = writeln!(
        svg,
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n\
         <text x=\"{LABEL_WIDTH}\" y=\"24\" font-weight=\"bold\">operations per second</text>\n\
         <text x=\"{RIGHT_CHART_X}\" y=\"24\" font-weight=\"bold\">server CPU µs per operation</text>"
    );
    let mut y = 50.0;
    for workload in workloads {
        let workload_rows: Vec<&Row> = rows.iter().filter(|row| row.load == workload).collect();
        let rate = |row: &Row| row.outcome.rate();
        let cpu_micros = |row: &Row| row.outcome.server_cpu_micros_per_op();
        let maximum = |values: Vec<f64>| values.into_iter().fold(1e-9, f64::max);
        let rate_max = maximum(workload_rows.iter().map(|row| rate(row)).collect());
        let cpu_micros_max = maximum(workload_rows.iter().map(|row| cpu_micros(row)).collect());
        let _ = writeln!(svg, "<text x=\"10\" y=\"{y}\" font-weight=\"bold\">{}</text>", workload.name());
        y += LINE_HEIGHT;
        for row in workload_rows {
            let _ = writeln!(svg, "<text x=\"24\" y=\"{y}\">{}</text>", row.system);
            bar(&mut svg, LABEL_WIDTH, y, rate(row) / rate_max, &format!("{:.0}", rate(row)), row.system);
            bar(
                &mut svg,
                RIGHT_CHART_X,
                y,
                cpu_micros(row) / cpu_micros_max * CPU_BAR_SCALE,
                &format!("{:.1}", cpu_micros(row)),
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
    // The indexes within a point.
    const SECONDS: usize = 0;
    const LIVE_BYTES: usize = 1;
    const DISK_BYTES: usize = 2;
    let maximum = |column: usize| points.iter().map(|point| point[column]).fold(1.0, f64::max);
    // The y axis has four steps, each a multiple of 100 MB, which together cover the highest curve.
    let step_mb = (maximum(DISK_BYTES).max(2.0 * maximum(LIVE_BYTES)) / 4e8).ceil() * 100.0;
    let x = |seconds: f64| LEFT + seconds / maximum(SECONDS) * (WIDTH - LEFT - 150.0);
    let y = |bytes: f64| BOTTOM - bytes / (4e6 * step_mb) * (BOTTOM - 20.0);
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} 310\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );
    for step in (0..=4).map(f64::from) {
        let (megabytes, seconds) = (step * step_mb, step * maximum(SECONDS) / 4.0);
        let (top, left, right) = (y(megabytes * 1e6), x(seconds), x(maximum(SECONDS)));
        let _ = writeln!(
            svg,
            "<path d=\"M{LEFT} {top:.0}H{right:.0}\" stroke=\"#ddd\"/><text x=\"6\" y=\"{top:.0}\">{megabytes} MB</text>\
             <text x=\"{left:.0}\" y=\"300\" text-anchor=\"middle\">{:.1} min</text>",
            seconds / 60.0
        );
    }
    for (name, colour, column, factor) in [
        ("twice the live data", "#bbb", LIVE_BYTES, 2.0),
        ("disk use", "#2f7d5b", DISK_BYTES, 1.0),
        ("live data", "#7a9cc6", LIVE_BYTES, 1.0),
    ] {
        let curve: Vec<(f64, f64)> =
            points.iter().map(|point| (x(point[SECONDS]), y(point[column] * factor))).collect();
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

/// Draws a bar in the colour of `system`. Its length is the fraction `share` of `BAR_WIDTH_MAX`.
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
