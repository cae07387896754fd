//! Measures client latency during a full repair of one node.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Options;
use super::cluster::{Cluster, fill, info, says, until};
use super::load::{Load, Seen, middle};

pub async fn run(options: &Options) {
    let Options {
        rows,
        bytes,
        rate,
        rounds,
        ..
    } = options;
    println!("{rows} rows of {bytes} bytes, {rate} requests a second, {rounds} rounds");
    println!(
        "{:<9} {:<12} {:>8} {:>9} {:>9} {:>9} {:>7} {:>7} {:>11}",
        "throttle",
        "",
        "requests",
        "p50 ms",
        "p99 ms",
        "p99.9 ms",
        "errors",
        "took s",
        "p99 of a s"
    );
    for throttle in &options.throttle {
        measure(options, throttle).await;
    }
}

/// Runs several repairs under load. Each is followed by the same load without a repair, so that noise on the machine affects both
/// equally.
async fn measure(options: &Options, throttle: &str) {
    let mut cluster = Cluster::start(&["--background-throttle", throttle]).await;
    let ports: Vec<u16> = cluster.ports.iter().map(|ports| ports[0]).collect();
    fill(0..options.rows, &vec![b'x'; options.bytes], &ports);
    let mut with = Vec::new();
    let mut without = Vec::new();
    for _ in 0..options.rounds {
        let (during, took) = repair(&mut cluster, options).await;
        show(throttle, "with repair", &during, took);
        sleep(Duration::from_secs(3)).await;
        let calm = Load::begin(options, &cluster.ports);
        let seconds = Duration::from_secs(options.seconds);
        sleep(seconds).await;
        let calm = calm.end().await;
        show("", "without", &calm, seconds);
        with.push(during);
        without.push(calm);
    }
    show_ratio(&with, &without);
}

/// Wipes the third node, and returns the client latencies during its repair and the repair's duration.
async fn repair(cluster: &mut Cluster, options: &Options) -> (Seen, Duration) {
    cluster.kill(2, true);
    sleep(Duration::from_secs(4)).await;
    cluster.start_node(2).await;
    let load = Load::begin(options, &cluster.ports);
    let began = Instant::now();
    let watched = watch(cluster.ports[2][0], options.rows);
    until_whole(cluster).await;
    let took = began.elapsed();
    watched.abort();
    // Include the period in which the other nodes switch over to the repaired node.
    sleep(Duration::from_secs(2)).await;
    (load.end().await, took)
}

/// Waits until the third node is ready and has synchronized every partition with both peers.
async fn until_whole(cluster: &Cluster) {
    cluster.until_ready().await;
    until(async || says(&info(cluster.ports[2][0]).await, "sync_never", "0")).await;
}

/// Prints the progress of a repair every five seconds.
fn watch(port: u16, rows: u64) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            sleep(Duration::from_secs(5)).await;
            let known = [
                "repaired_by_sync",
                "background_reason",
                "background_bytes_per_second",
                "foreground_p99_us",
                "foreground_limit_us",
                "ready",
            ];
            let info = info(port).await;
            let shown =
                known.map(|name| format!("{name} {}", info.get(name).map_or("", |value| value)));
            eprintln!("  of {rows} rows: {}", shown.join(", "));
        }
    })
}

fn show(throttle: &str, what: &str, seen: &Seen, took: Duration) {
    println!(
        "{throttle:<9} {what:<12} {:>8} {:>9.2} {:>9.2} {:>9.2} {:>7} {:>7.1} {:>11.2}",
        seen.requests(),
        seen.part(0.5),
        seen.part(0.99),
        seen.part(0.999),
        seen.errors,
        took.as_secs_f64(),
        seen.middle_second()
    );
    let stalls: Vec<String> = seen
        .stalls()
        .iter()
        .map(|(second, ms)| format!("{second} s: {ms:.0} ms"))
        .collect();
    if !stalls.is_empty() {
        println!(
            "{:<9} {:<12} the worst of seconds with a stall: {}",
            "",
            "",
            stalls.join(", ")
        );
    }
}

/// Prints each percentile's median over the rounds with repair, divided by its median over the rounds without.
fn show_ratio(with: &[Seen], without: &[Seen]) {
    let ratio = |figure: &dyn Fn(&Seen) -> f64| {
        middle(with.iter().map(figure)) / middle(without.iter().map(figure))
    };
    println!(
        "{:<9} {:<12} {:>8} {:>9.2} {:>9.2} {:>9.2} {:>7} {:>7} {:>11.2}",
        "",
        "middle ratio",
        "",
        ratio(&|seen| seen.part(0.5)),
        ratio(&|seen| seen.part(0.99)),
        ratio(&|seen| seen.part(0.999)),
        "",
        "",
        ratio(&Seen::middle_second)
    );
}
