//! Prints benchmark results as tables, and draws them as charts. A *system* is a store under test, and the *driver* is the process
//! that generates the load.

mod chart;

pub use chart::{chart, disk_chart};

use crate::load::{Outcome, Workload};

/// The result of one workload on one system.
pub struct Row {
    /// The name of the system.
    pub system: &'static str,
    /// The workload.
    pub load: Workload,
    /// The measurements.
    pub outcome: Outcome,
    /// The operations per second in each round.
    pub rates: Vec<f64>,
}

/// Returns the median. For an even number of values, that is the higher of the two middle values. Returns NaN if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Formats the median of some values with their range, as in `12 (10–15)`.
pub fn median_and_range(values: impl IntoIterator<Item = f64>, decimals: usize) -> String {
    let values: Vec<f64> = values.into_iter().collect();
    with_range(median(values.clone()), &values, decimals)
}

/// Formats the ratio of two medians, with the range of the ratios of the rounds. Each item is a round's numerator and denominator.
pub fn ratio_and_range(rounds: impl Iterator<Item = (f64, f64)>) -> String {
    let (numerators, denominators, ratios): (_, _, Vec<_>) = rounds.map(|(a, b)| (a, b, a / b)).collect();
    with_range(median(numerators) / median(denominators), &ratios, 2)
}

fn with_range(figure: f64, values: &[f64], decimals: usize) -> String {
    let [min, max] = [f64::min, f64::max].map(|pick| values.iter().copied().fold(f64::NAN, pick));
    format!("{figure:.decimals$} ({min:.decimals$}–{max:.decimals$})")
}

/// Prints the parameters of the run and the number of CPUs.
///
/// # Errors
/// Fails if the number of CPUs is unknown.
pub fn print_setup(clients: usize, keys: usize, value_bytes: usize) -> anyhow::Result<()> {
    let cpus = std::thread::available_parallelism()?;
    println!(
        "{clients} clients in a closed loop, {keys} keys, values of {value_bytes} bytes, {cpus} CPUs shared by \
         the servers and the driver"
    );
    Ok(())
}

/// Prints the result of one workload.
pub fn print_progress(system: &str, load: Workload, outcome: &Outcome) {
    eprintln!("{system:<30} {:<16} {:>9.0} ops/s", load.name(), outcome.rate());
}

/// Prints all results as a Markdown table.
pub fn print_table(rows: &[Row]) {
    println!();
    println!(
        "| load | system | ops/s | p50 ms | p99 ms | p99.9 ms | errors | server CPU µs/op | driver CPU µs/op | servers' memory MB |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|---:|---:|---:|");
    for Row { system, load, outcome, rates } in rows {
        let latency_ms = |quantile| outcome.latency.value_at_quantile(quantile) as f64 / 1000.0;
        println!(
            "| {} | {system} | {} | {:.2} | {:.2} | {:.2} | {} | {:.1} | {:.1} | {} |",
            load.name(),
            median_and_range(rates.iter().copied(), 0),
            latency_ms(0.5),
            latency_ms(0.99),
            latency_ms(0.999),
            outcome.errors,
            outcome.server_cpu_micros_per_op(),
            outcome.driver_cpu_micros_per_op(),
            outcome.resident_bytes >> 20,
        );
        if let Some(error) = &outcome.first_error {
            eprintln!("{system}, {}: {error}", load.name());
        }
    }
}

/// Prints the ratios of Annulus to each other system as a Markdown table. Higher is better for throughput, and lower is better for
/// latency and CPU time.
pub fn print_ratios(rows: &[Row]) {
    println!();
    println!("| load | | compared with | ops/s ratio | p99 ratio | server CPU/op ratio |");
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
                row.outcome.server_cpu_micros_per_op() / other.outcome.server_cpu_micros_per_op(),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn ratio_agrees_with_the_medians_beside_it() {
        let rounds = [(10.0, 10.0), (20.0, 40.0), (50.0, 50.0)];
        assert_eq!(super::ratio_and_range(rounds.into_iter()), "0.50 (0.50–1.00)");
    }
}
