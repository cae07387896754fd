//! The load generator and the slow network of `benches/apps.py`.
//!
//! ```text
//! apps --ports 6379,6380 --load NAME [--seconds 5] [--clients 50] [--rate OPERATIONS_A_SECOND] [--wait REPLICAS]
//!      [--profiles COUNT]
//! apps --ports 16379,16380 --delay MICROSECONDS
//! ```
//!
//! The first prints the number of operations, then their p50, p99 and p99.9 in ms. An error reply aborts it. The second relays the
//! ports from 127.0.0.2 to 127.0.0.1, and delays each direction, until its standard input closes.

#![allow(missing_docs, clippy::unwrap_used, reason = "a benchmark")]

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{sync::mpsc, thread};

use futures_util::future::join_all;
use redynamo::base::rng::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const READS: [&str; 5] = ["GET ", "MGET ", "HGETALL ", "SMEMBERS ", "ZRANGE "];

const SCRIPTS: [&str; 4] = [
    // A sliding window of one second.
    "redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', ARGV[1] - 1000)
     if redis.call('ZCARD', KEYS[1]) >= 100 then return 0 end
     redis.call('ZADD', KEYS[1], ARGV[1], ARGV[2])
     return redis.call('EXPIRE', KEYS[1], 60)",
    "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1])",
    "local number = redis.call('INCR', KEYS[3])
     redis.call('HSET', 'work:' .. number, 'kind', 'report', 'tries', 0, 'payload', ARGV[1], 'created', ARGV[2])
     redis.call('XADD', KEYS[2], 'MAXLEN', '~', 10000, '*', 'queued', number)
     return redis.call('RPUSH', KEYS[1], number)",
    "local number = redis.call('LMOVE', KEYS[1], KEYS[3], 'LEFT', 'RIGHT')
     local job = 'work:' .. number
     redis.call('SET', job .. ':owner', 'worker', 'EX', 30)
     local fields = redis.call('HGETALL', job)
     redis.call('XADD', KEYS[2], 'MAXLEN', '~', 10000, '*', 'finished', number)
     redis.call('LREM', KEYS[3], 1, number)
     redis.call('DEL', job, job .. ':owner')
     return fields",
];

struct Load {
    name: String,
    hashes: [String; 4],
    text: String,
    end: Instant,
    /// The time from one operation of a client to its next; `None` to send it at once.
    period: Option<Duration>,
    /// The number of replicas to `WAIT` for after an operation that writes.
    wait: Option<String>,
    /// The number of hashes that `apps.py` has stored for the loads `hgetall` and `hset`.
    profiles: u64,
}

fn main() {
    let words: Vec<String> = std::env::args().collect();
    let text = |name: &str| words.iter().skip_while(|word| *word != name).nth(1);
    let number = |name| text(name).map(|text| text.parse::<f64>().unwrap());
    let Some(ports) = text("--ports") else {
        return println!("give --ports: see benches/apps.rs");
    };
    let ports: Vec<u16> = ports.split(',').map(|it| it.parse().unwrap()).collect();
    if let Some(micros) = number("--delay") {
        for port in ports {
            thread::spawn(move || relay(port, Duration::from_micros(micros as u64)));
        }
        return drop(std::io::stdin().read(&mut [0]));
    }
    let mut server = redis::Client::open(("127.0.0.1", ports[0])).unwrap();
    let clients = number("--clients").unwrap_or(50.0);
    let load = Load {
        name: text("--load").unwrap().clone(),
        hashes: SCRIPTS.map(|it| {
            redis::cmd("SCRIPT")
                .arg("LOAD")
                .arg(it)
                .query(&mut server)
                .unwrap()
        }),
        text: (0..4_096)
            .map(|_| format!("{:016x}", getrandom::u64().unwrap()))
            .collect(),
        end: Instant::now() + Duration::from_secs_f64(number("--seconds").unwrap_or(5.0)),
        period: number("--rate").map(|rate| Duration::from_secs_f64(clients / rate)),
        wait: text("--wait").cloned(),
        profiles: number("--profiles").unwrap_or(1.0) as u64,
    };
    let clients = ports
        .iter()
        .cycle()
        .take(clients as usize)
        .map(|port| client(*port, &load));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let mut times = runtime.unwrap().block_on(join_all(clients)).concat();
    times.sort_unstable();
    let ms = |part: f64| times[(times.len() as f64 * part) as usize].as_secs_f64() * 1e3;
    println!(
        "{} {:.3} {:.3} {:.3}",
        times.len(),
        ms(0.5),
        ms(0.99),
        ms(0.999)
    );
}

impl Load {
    /// Returns the commands of one operation, a line each. They are sent together.
    fn operation(&self, rng: &mut Rng) -> String {
        let (keys, bytes) = if self.name == "steady" {
            (1_000_000, 1_000)
        } else {
            (100_000, 200)
        };
        let (percent, unique, value) = (
            rng.below(100),
            rng.next_u64(),
            &self.text[rng.below(60_000) as usize..][..bytes],
        );
        // Low numbers are the popular ones.
        let mut any = || rng.below(keys) * rng.below(keys) / keys;
        let (key, now) = (any(), UNIX_EPOCH.elapsed().unwrap().as_millis());
        let [limit, unlock, enqueue, work] = &self.hashes;
        let commands = match (&self.name[..], percent) {
            ("cache", 10..) | ("steady", 40..) => format!("GET page:{key}"),
            ("mget", 20..) => {
                (0..20).fold("MGET".into(), |line, _| format!("{line} page:{}", any()))
            }
            ("cache" | "mget", _) | ("steady", 20..) => format!("SET page:{key} {value} EX 600"),
            ("logins", 25..) | ("steady", 10..) => {
                format!("HGETALL login:{key}\nEXPIRE login:{key} 1800")
            }
            ("logins" | "steady", _) => format!(
                "MULTI\nHSET login:{key} name {key} since {now} basket {value}\nEXPIRE login:{key} 1800\nSADD team:{} {key}\nEXEC",
                any()
            ),
            ("limiter", _) => format!("EVALSHA {limit} 1 calls:{} {now} {unique}", key / 50),
            ("lock", _) => format!(
                "SET mutex:{key} {unique} NX EX 30\nEVALSHA {unlock} 1 mutex:{key} {unique}"
            ),
            ("jobs", _) => format!(
                "EVALSHA {enqueue} 3 work:ready work:log work:last {value} {now}\nEVALSHA {work} 3 work:ready work:log work:busy"
            ),
            ("board", 33..) => {
                format!("ZINCRBY scores 1 player:{key}\nZREVRANK scores player:{key}")
            }
            ("board", _) => "ZRANGE scores 0 9 REV WITHSCORES".into(),
            ("stream", _) => format!(
                "XADD feed * body {value}\nXREADGROUP GROUP readers one COUNT 1 NOACK STREAMS feed >"
            ),
            ("counter", _) => "INCR visits".into(),
            ("record", 50..) => format!("HGETALL order:{key}"),
            ("record", _) => (0..20).fold(format!("HSET order:{key}"), |line, field| {
                format!("{line} column{field} {}", any())
            }),
            ("tags", 50..) => format!("SMEMBERS labels:{key}"),
            ("tags", _) => {
                let labels = String::from_iter((0..30).map(|_| format!(" {}", any())));
                format!("MULTI\nDEL labels:{key}\nSADD labels:{key}{labels}\nEXEC")
            }
            ("hgetall", _) => format!("HGETALL profile:{}", unique % self.profiles),
            ("hset", _) => format!(
                "HSET profile:{} field{} {}",
                unique % self.profiles,
                percent % 20,
                &value[..100]
            ),
            (other, _) => panic!("no such load: {other}"),
        };
        let is_read = |line: &str| READS.iter().any(|name| line.starts_with(name));
        match &self.wait {
            Some(replicas) if !commands.lines().all(is_read) => {
                format!("{commands}\nWAIT {replicas} 0")
            }
            _ => commands,
        }
    }
}

async fn client(port: u16, load: &Load) -> Vec<Duration> {
    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .unwrap();
    stream.set_nodelay(true).unwrap();
    let mut rng = Rng::new(getrandom::u64().unwrap());
    let (mut buffer, mut times) = (Vec::with_capacity(64 << 10), Vec::new());
    let mut due = Instant::now() + load.period.unwrap_or_default() * rng.below(100) as u32 / 100;
    while Instant::now() < load.end {
        let operation = load.operation(&mut rng);
        buffer.clear();
        for line in operation.lines() {
            write!(buffer, "*{}\r\n", line.split(' ').count()).unwrap();
            line.split(' ')
                .for_each(|word| write!(buffer, "${}\r\n{word}\r\n", word.len()).unwrap());
        }
        let mut began = Instant::now();
        if let Some(period) = load.period {
            // An operation that a slow reply has held up counts from when it was due.
            began = if due > began {
                tokio::time::sleep_until(due.into()).await;
                Instant::now()
            } else {
                due
            };
            due += period;
        }
        stream.write_all(&buffer).await.unwrap();
        buffer.clear();
        while skip_replies(&buffer, operation.lines().count()).is_none() {
            assert!(stream.read_buf(&mut buffer).await.unwrap() > 0, "closed");
        }
        times.push(began.elapsed());
    }
    times
}

/// Returns what follows `count` replies, or `None` if they are incomplete.
fn skip_replies(input: &[u8], count: usize) -> Option<&[u8]> {
    (0..count).try_fold(input, |input, _| {
        let (line, rest) = input.split_at(memchr::memchr(b'\n', input)? + 1);
        let text = str::from_utf8(&line[1..]).unwrap().trim_end();
        match (line[0], text.parse()) {
            (b'-', _) => panic!("the server says: {text}"),
            (b'*', Ok(count)) => skip_replies(rest, count),
            (b'$', Ok(bytes)) => rest.get(bytes + 2..),
            _ => Some(rest),
        }
    })
}

fn relay(port: u16, delay: Duration) {
    for near in TcpListener::bind(("127.0.0.2", port))
        .unwrap()
        .incoming()
        .flatten()
    {
        if let Ok(far) = TcpStream::connect(("127.0.0.1", port)) {
            for ends in [[&near, &far], [&far, &near]] {
                let [source, sink] = ends.map(|it| it.try_clone().unwrap());
                thread::spawn(move || copy_late(source, sink, delay));
            }
        }
    }
}

/// Uses threads, because Tokio's timers are no finer than a millisecond.
fn copy_late(mut source: TcpStream, mut sink: TcpStream, delay: Duration) -> std::io::Result<()> {
    let (queue, queued) = mpsc::channel();
    thread::spawn(move || {
        let mut space = [0; 64 << 10];
        let mut chunks = std::iter::from_fn(|| {
            source
                .read(&mut space)
                .ok()
                .filter(|it| *it > 0)
                .map(|count| space[..count].to_vec())
        });
        chunks.try_for_each(|chunk| queue.send((chunk, Instant::now())))
    });
    sink.set_nodelay(true)?;
    for (chunk, received) in queued {
        thread::sleep(delay.saturating_sub(received.elapsed()));
        sink.write_all(&chunk)?;
    }
    sink.shutdown(Shutdown::Write)
}
