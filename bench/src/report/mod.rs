//! What is printed and drawn.

mod chart;

pub use chart::{chart, disk_chart};

use crate::load::{Outcome, Workload};

/// One system under one load.
pub struct Row {
    /// The system.
    pub system: &'static str,
    /// The load.
    pub load: Workload,
    /// Its result.
    pub outcome: Outcome,
}

/// The median, or the higher of the two middle values. NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Prints the load and the machine.
///
/// # Errors
/// When the number of processors is unknown.
pub fn machine(clients: usize, keys: usize, value_bytes: usize) -> anyhow::Result<()> {
    let processors = std::thread::available_parallelism()?;
    println!(
        "{clients} clients in a closed loop, {keys} keys, values of {value_bytes} bytes, {processors} processors for \
         servers and driver together"
    );
    Ok(())
}

/// Prints the result of one load.
pub fn progress(system: &str, load: Workload, outcome: &Outcome) {
    eprintln!("{system:<26} {:<16} {:>9.0} ops/s", load.name(), outcome.rate());
}

/// Prints every figure, as Markdown.
pub fn table(rows: &[Row]) {
    println!();
    println!(
        "| load | system | ops/s | p50 ms | p99 ms | p99.9 ms | errors | server CPU µs/op | driver CPU µs/op | servers' memory MB |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|---:|---:|---:|");
    for Row { system, load, outcome } in rows {
        let latency = |quantile| outcome.latency.value_at_quantile(quantile) as f64 / 1000.0;
        println!(
            "| {} | {system} | {:.0} | {:.2} | {:.2} | {:.2} | {} | {:.1} | {:.1} | {} |",
            load.name(),
            outcome.rate(),
            latency(0.5),
            latency(0.99),
            latency(0.999),
            outcome.errors,
            outcome.server_micros(),
            outcome.driver_micros(),
            outcome.resident_bytes >> 20,
        );
        if let Some(error) = &outcome.first_error {
            eprintln!("{system}, {}: {error}", load.name());
        }
    }
}

/// Prints how Annulus compares, as Markdown. A ratio above 1 means that Annulus does better, except in the last
/// columns, where less is better.
pub fn ratios(rows: &[Row]) {
    println!();
    println!("| load | | beside | ops/s ratio | p99 ratio | server CPU/op ratio |");
    println!("|---|---|---|---:|---:|---:|");
    for row in rows.iter().filter(|row| row.system.starts_with("Annulus")) {
        for other in rows.iter().filter(|other| other.load == row.load && !other.system.starts_with("Annulus")) {
            let ratio = row.outcome.rate() / other.outcome.rate();
            let p99 = |row: &Row| row.outcome.latency.value_at_quantile(0.99) as f64;
            println!(
                "| {} | {} | {} | {ratio:.2} | {:.2} | {:.2} |",
                row.load.name(),
                row.system,
                other.system,
                p99(row) / p99(other),
                row.outcome.server_micros() / other.outcome.server_micros(),
            );
        }
    }
}

/// Prints how many operations the servers carry out for each second of their processor time in a larger ring, as a part of what they
/// do in the usual one. Pairs are the names of both.
pub fn larger_ring(rows: &[Row], pairs: [(&str, &str); 2]) {
    for (usual, larger) in pairs {
        for row in rows.iter().filter(|row| row.system == larger) {
            if let Some(other) = rows.iter().find(|other| other.load == row.load && other.system == usual) {
                let ratio = other.outcome.server_micros() / row.outcome.server_micros();
                println!("\n{}: {larger} does {ratio:.2} of what {usual} does with a processor", row.load.name());
            }
        }
    }
}
