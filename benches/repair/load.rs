//! An open-loop load of 50 % reads and 50 % writes on all nodes. Latency is measured from each request's scheduled send time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redynamo::base::rng::Rng;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::Options;
use super::cluster::key_of;
use support::wire::request;

/// Connections to each node.
const CONNECTIONS: u64 = 8;
/// A request counts as a stall if it reaches both this multiple of the median latency and this many milliseconds.
const STALL: (f64, f64) = (20.0, 100.0);

/// A running load generator.
pub struct Load {
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<Seen>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

/// Latencies in microseconds, and how many requests failed.
#[derive(Default)]
pub struct Seen {
    micros: Vec<u64>,
    /// The latencies, by the second in which their requests were due.
    seconds: BTreeMap<u64, Vec<u64>>,
    pub errors: u64,
}

impl Load {
    pub fn begin(options: &Options, ports: &[[u16; 3]]) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::new(Mutex::new(Seen::default()));
        let connections = CONNECTIONS * ports.len() as u64;
        let pause = Duration::from_nanos(1_000_000_000 * connections / options.rate);
        let tasks = (0..connections).map(|at| {
            let port = ports[at as usize % ports.len()][0];
            let offset = pause.mul_f64(at as f64 / connections as f64);
            tokio::spawn(connection(
                port,
                offset,
                pause,
                at,
                options.clone(),
                stop.clone(),
                seen.clone(),
            ))
        });
        Load {
            tasks: tasks.collect(),
            stop,
            seen,
        }
    }

    pub async fn end(self) -> Seen {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        let mut seen = std::mem::take(&mut *self.seen.lock());
        seen.micros.sort_unstable();
        seen.seconds
            .values_mut()
            .for_each(|micros| micros.sort_unstable());
        seen
    }
}

/// Sends requests on one connection at fixed intervals, and records their latencies.
async fn connection(
    port: u16,
    offset: Duration,
    pause: Duration,
    number: u64,
    options: Options,
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<Seen>>,
) {
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (reading, mut writing) = stream.into_split();
    let mut reading = BufReader::new(reading);
    let (sent, mut due) = tokio::sync::mpsc::unbounded_channel::<Instant>();
    let sending = async move {
        let mut rng = Rng::new(number + 1);
        let value = vec![b'y'; options.bytes];
        let mut at = Instant::now() + offset;
        while !stop.load(Ordering::Relaxed) {
            sleep(at.saturating_duration_since(Instant::now())).await;
            let key = key_of(rng.below(options.rows));
            let request = if rng.chance(0.5) {
                request(&[b"GET", &key[..]])
            } else {
                request(&[b"SET", &key[..], &value])
            };
            sent.send(at).unwrap();
            writing.write_all(&request).await.unwrap();
            at += pause;
        }
        writing
    };
    let began = Instant::now();
    let receiving = async {
        while let Some(at) = due.recv().await {
            let told = reply(&mut reading).await.unwrap();
            let took = at.elapsed().as_micros() as u64;
            let mut seen = seen.lock();
            seen.micros.push(took);
            seen.seconds
                .entry(at.duration_since(began).as_secs())
                .or_default()
                .push(took);
            seen.errors += u64::from(told.starts_with(b"-"));
        }
    };
    tokio::join!(sending, receiving);
}

/// Reads a non-array reply: the payload of a bulk string, or else the first line.
async fn reply(reading: &mut (impl AsyncBufRead + Unpin)) -> Option<Vec<u8>> {
    let mut line = Vec::new();
    if reading.read_until(b'\n', &mut line).await.ok()? == 0 {
        return None;
    }
    if line.first() == Some(&b'$')
        && let Ok(len) = std::str::from_utf8(&line[1..])
            .unwrap_or("-1")
            .trim()
            .parse::<usize>()
    {
        line = vec![0; len + 2];
        reading.read_exact(&mut line).await.ok()?;
    }
    Some(line)
}

impl Seen {
    pub fn requests(&self) -> usize {
        self.micros.len()
    }

    /// A quantile of the latencies, in milliseconds.
    pub fn part(&self, part: f64) -> f64 {
        of_sorted(&self.micros, part)
    }

    /// The median over all seconds of each second's 99th percentile, in milliseconds.
    pub fn middle_second(&self) -> f64 {
        middle(self.seconds.values().map(|micros| of_sorted(micros, 0.99)))
    }

    /// Returns the seconds in which a request stalled, each with its highest latency in milliseconds.
    pub fn stalls(&self) -> Vec<(u64, f64)> {
        let least = (self.part(0.5) * STALL.0).max(STALL.1);
        let worst = self
            .seconds
            .iter()
            .map(|(second, micros)| (*second, of_sorted(micros, 1.0)));
        worst.filter(|(_, worst)| *worst >= least).collect()
    }
}

fn of_sorted(micros: &[u64], part: f64) -> f64 {
    let at = ((micros.len() as f64 * part) as usize).min(micros.len().saturating_sub(1));
    micros.get(at).map_or(f64::NAN, |us| *us as f64 / 1e3)
}

/// Returns the median, or NaN for no input.
pub fn middle(figures: impl Iterator<Item = f64>) -> f64 {
    let mut all: Vec<f64> = figures.collect();
    all.sort_unstable_by(f64::total_cmp);
    all.get(all.len() / 2).copied().unwrap_or(f64::NAN)
}
