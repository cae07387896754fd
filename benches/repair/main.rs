//! Measures the cost of repair with three nodes on loopback and N = 3.
//!
//! ```text
//! cargo build --release
//! cargo bench --bench repair -- [--rows 1000000] [--rate 2000] [--seconds 20] [--throttle yes|no|both] [--rounds 5]
//! cargo bench --bench repair -- --heal 10000 [--rows 1000000] [--bytes 100]
//! ```
//!
//! The first command wipes the third node and compares client latency during and after its repair, with and without throttling.
//! Nodes and load share one machine, so choose a rate that leaves it mostly idle, and use the ratios of the medians. The last
//! column is the median of the per-second p99 latencies, which a single stall does not affect.
//!
//! The `--heal` form measures the time and traffic that replicas need to converge after a network partition, given the number of
//! diverged rows.
//!
//! `REDYNAMO=path` selects the binary to measure.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

mod cluster;
mod foreground;
mod heal;
mod load;

#[derive(Clone)]
struct Options {
    rows: u64,
    rate: u64,
    /// The duration of each baseline measurement, which runs without a repair.
    seconds: u64,
    /// The number of repairs to measure.
    rounds: u64,
    bytes: usize,
    throttle: Vec<&'static str>,
    /// The number of diverged rows, given by `--heal`.
    diverged: u64,
}

fn options() -> Options {
    let words: Vec<String> = std::env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect();
    let both = vec!["yes", "no"];
    let mut options = Options {
        rows: 1_000_000,
        rate: 2_000,
        seconds: 20,
        rounds: 5,
        bytes: 100,
        throttle: both,
        diverged: 0,
    };
    for pair in words.chunks(2) {
        let value = pair
            .get(1)
            .unwrap_or_else(|| panic!("{} needs a value", pair[0]));
        match pair[0].as_str() {
            "--rows" => options.rows = value.parse().unwrap(),
            "--rate" => options.rate = value.parse().unwrap(),
            "--seconds" => options.seconds = value.parse().unwrap(),
            "--rounds" => options.rounds = value.parse().unwrap(),
            "--bytes" => options.bytes = value.parse().unwrap(),
            "--heal" => options.diverged = value.parse().unwrap(),
            "--throttle" if value == "yes" => options.throttle = vec!["yes"],
            "--throttle" if value == "no" => options.throttle = vec!["no"],
            "--throttle" => {}
            other => panic!("unknown option {other}"),
        }
    }
    options
}

#[tokio::main]
async fn main() {
    let options = options();
    match options.diverged {
        0 => foreground::run(&options).await,
        _ => heal::run(&options).await,
    }
}
