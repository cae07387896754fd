//! The load generator of `benches/compare.sh --nodes 3`. redis-benchmark can neither follow each write with `WAIT` nor spread
//! connections over several nodes, and it uses half a core that the nodes need.
//!
//! ```text
//! cargo bench --bench load -- --ports 6379,6380 [--test set|get|fill] [--requests 300000] [--pipeline 1] [--clients 50]
//!                             [--keys 1000000] [--bytes 100] [--wait] [--cluster]
//! ```
//!
//! `fill` sets every key once. With `--wait`, `WAIT 1 0` follows each `SET`. With `--cluster`, a connection uses only keys in its
//! node's slots, like a cluster client. Prints requests per second, then the p50, p99 and p99.9 pipeline latency in ms. An error
//! reply aborts the run.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use std::cell::Cell;
use std::io::Write;
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;
use redynamo::ring::slot::{SLOTS, Slot};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::{LocalSet, spawn_local};

const WAIT: &[u8] = b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
const VALUES: usize = 1 << 20;

#[derive(PartialEq)]
enum Test {
    Set,
    Get,
    Fill,
}

struct Load {
    test: Test,
    pipeline: usize,
    waits: bool,
    value_bytes: usize,
    /// Each value is a slice of this, so that a store gains nothing by compressing its blocks.
    noise: Vec<u8>,
    /// Requests that are still to be sent.
    left: Cell<usize>,
}

/// A node, and the numbers of the keys that are sent to it.
struct Target {
    port: u16,
    keys: Vec<u32>,
    filled: Cell<usize>,
}

fn main() {
    let words: Vec<String> = std::env::args().collect();
    let has = |name: &str| words.iter().any(|word| word == name);
    let text = |name: &str| words.iter().skip_while(|word| *word != name).nth(1);
    let number = |name, usual: usize| text(name).map_or(usual, |text| text.parse().unwrap());
    let Some(ports) = text("--ports") else {
        return println!("give --ports: see benches/load.rs");
    };
    let test = match text("--test").map_or("set", String::as_str) {
        "set" => Test::Set,
        "get" => Test::Get,
        "fill" => Test::Fill,
        other => panic!("no such test: {other}"),
    };
    let (keys, bytes) = (number("--keys", 1_000_000), number("--bytes", 100));
    let requests = match test {
        Test::Fill => keys,
        _ => number("--requests", 300_000),
    };
    let ports: Vec<u16> = ports.split(',').map(|it| it.parse().unwrap()).collect();
    let targets = targets(&ports, keys as u32, has("--cluster"), &test).leak();
    let mut rng = Rng::new(1);
    let load = Box::leak(Box::new(Load {
        test,
        pipeline: number("--pipeline", 1),
        waits: has("--wait"),
        value_bytes: bytes,
        noise: (0..VALUES + bytes).map(|_| rng.next_u64() as u8).collect(),
        left: Cell::new(requests),
    }));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build();
    let run = run(load, targets, number("--clients", 50));
    let (took, mut times) = LocalSet::new().block_on(&runtime.unwrap(), run);
    times.sort_unstable();
    let ms = |part: f64| times[(times.len() as f64 * part) as usize].as_secs_f64() * 1e3;
    let rate = requests as f64 / took.as_secs_f64();
    println!("{rate:.0} {:.3} {:.3} {:.3}", ms(0.5), ms(0.99), ms(0.999));
}

fn targets(ports: &[u16], keys: u32, is_cluster: bool, test: &Test) -> Vec<Target> {
    let owners = is_cluster.then(|| port_of_each_slot(ports[0]));
    let goes_to = |number: u32, at: usize| match &owners {
        Some(owners) => owners[usize::from(Slot::of(&key(number)).number())] == ports[at],
        None => *test != Test::Fill || number as usize % ports.len() == at,
    };
    let target = |at| Target {
        port: ports[at],
        keys: (0..keys).filter(|number| goes_to(*number, at)).collect(),
        filled: Cell::new(0),
    };
    (0..ports.len()).map(target).collect()
}

fn port_of_each_slot(port: u16) -> Vec<u16> {
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
    let ranges: Vec<Vec<redis::Value>> = redis::cmd("CLUSTER")
        .arg("SLOTS")
        .query(&mut client.get_connection().unwrap())
        .unwrap();
    let mut ports = vec![0; SLOTS.into()];
    for range in ranges {
        use redis::Value::{Array, Int};
        if let [Int(first), Int(last), Array(node), ..] = &range[..]
            && let Int(port) = node[1]
        {
            ports[*first as usize..=*last as usize].fill(port as u16);
        }
    }
    ports
}

/// Formats a key name as redis-benchmark does.
fn key(mut number: u32) -> [u8; 16] {
    let mut key = *b"key:000000000000";
    for digit in key[4..].iter_mut().rev() {
        *digit += (number % 10) as u8;
        number /= 10;
    }
    key
}

async fn run(
    load: &'static Load,
    targets: &'static [Target],
    clients: usize,
) -> (Duration, Vec<Duration>) {
    let mut connected = Vec::new();
    for target in targets.iter().cycle().take(clients) {
        let stream = TcpStream::connect(("127.0.0.1", target.port)).await;
        connected.push((stream.unwrap(), target));
    }
    let began = Instant::now();
    let start = |(stream, target)| spawn_local(client(stream, load, target));
    let mut times = Vec::new();
    for client in connected.into_iter().map(start).collect::<Vec<_>>() {
        times.extend(client.await.unwrap());
    }
    (began.elapsed(), times)
}

async fn client(mut stream: TcpStream, load: &Load, target: &Target) -> Vec<Duration> {
    stream.set_nodelay(true).unwrap();
    let mut rng = Rng::new(getrandom::u64().unwrap());
    let (mut output, mut input, mut times) = (Vec::new(), Vec::new(), Vec::new());
    loop {
        output.clear();
        let keys = std::iter::from_fn(|| load.next_key(target, &mut rng));
        let keys = keys.take(load.pipeline);
        let mut due: usize = keys.map(|number| load.put(number, &mut output)).sum();
        if due == 0 {
            return times;
        }
        let began = Instant::now();
        stream.write_all(&output).await.unwrap();
        input.clear();
        let mut at = 0;
        while due > 0 {
            input.reserve(16 << 10);
            assert!(stream.read_buf(&mut input).await.unwrap() > 0, "closed");
            while let Some(length) = reply_length(&input[at..]) {
                (at, due) = (at + length, due - 1);
            }
        }
        times.push(began.elapsed());
    }
}

impl Load {
    fn next_key(&self, target: &Target, rng: &mut Rng) -> Option<u32> {
        if self.test == Test::Fill {
            let at = target.filled.replace(target.filled.get() + 1);
            return target.keys.get(at).copied();
        }
        self.left.set(self.left.get().checked_sub(1)?);
        rng.pick(&target.keys).copied()
    }

    /// Appends the request for a key to `out`, and returns the number of replies to expect.
    fn put(&self, number: u32, out: &mut Vec<u8>) -> usize {
        let writes = self.test != Test::Get;
        let name: &[u8] = if writes {
            b"*3\r\n$3\r\nSET\r\n$16\r\n"
        } else {
            b"*2\r\n$3\r\nGET\r\n$16\r\n"
        };
        for part in [name, &key(number), b"\r\n"] {
            out.extend_from_slice(part);
        }
        if writes {
            let start = Rng::new(number.into()).below(VALUES as u64) as usize;
            write!(out, "${}\r\n", self.value_bytes).unwrap();
            out.extend_from_slice(&self.noise[start..][..self.value_bytes]);
            out.extend_from_slice(b"\r\n");
        }
        let wait = if writes && self.waits { WAIT } else { b"" };
        out.extend_from_slice(wait);
        1 + usize::from(!wait.is_empty())
    }
}

/// Returns the length of the first reply, or `None` if it is incomplete.
fn reply_length(input: &[u8]) -> Option<usize> {
    let line = memchr::memchr(b'\n', input)? + 1;
    let text = || std::str::from_utf8(&input[1..line - 2]).unwrap();
    let length = match input[0] {
        b'+' | b':' => line,
        b'$' => text().parse().map_or(line, |bytes: usize| line + bytes + 2),
        _ => panic!("the server says: {}", text()),
    };
    (length <= input.len()).then_some(length)
}
