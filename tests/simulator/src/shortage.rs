//! Simulated memory shortages, which exercise the `maxmemory` refusals.
//!
//! Nodes use the production [headroom](redynamo_base::memory) checks with simulated memory usage: for each instant, the seed decides
//! whether memory is exhausted. A command may thus be refused while it reads, commits or is sent to a peer. Real allocations are
//! ignored and each thread has its own headroom, so runs stay deterministic.
//!
//! Only large commands are refused, so clients send some during a shortage. The checkers verify that a command with an `OOM`
//! reply had no effect.

use std::cell::RefCell;

use bytes::Bytes;
use tokio::time::Instant;

use super::clients::SimClient;
use super::history::{Deed, SimKey};
use redynamo_base::id::Db;
use redynamo_base::memory::{HEADROOM, Headroom, MemoryGauge, NO_MEMORY, STEP};
use redynamo_base::rng::Rng;
use redynamo_resp::Reply;

/// The simulated `maxmemory`. It is so high that memory runs out only when the simulator injects a shortage.
const LIMIT: usize = 1 << 30;
/// The number of members per `SADD`, enough that the commit has to reserve memory.
const MEMBERS: usize = 100;

struct Gauge {
    rng: Rng,
    /// The probability that memory is exhausted at any given instant.
    chance: f64,
    /// When the simulated memory usage was last read.
    moment: Instant,
    is_exhausted: bool,
    /// The number of bytes added to the simulated memory usage at each reading, so that running commands appear to allocate. With
    /// 0, they need to reserve memory only when they commit.
    growth: u64,
    taken: u64,
}

thread_local! {
    static GAUGE: RefCell<Option<Gauge>> = const { RefCell::new(None) };
}

/// Reads the simulated memory usage. Whether memory is exhausted is chosen randomly once per instant of simulated time. If it
/// were chosen per call, a command that checks often would nearly always be refused.
fn read<T: Default>(reading: impl FnOnce(&Gauge) -> T) -> T {
    GAUGE.with_borrow_mut(|gauge| {
        let Some(gauge) = gauge else {
            return T::default();
        };
        if gauge.moment != Instant::now() {
            gauge.moment = Instant::now();
            gauge.is_exhausted = gauge.rng.chance(gauge.chance);
            gauge.growth = gauge.rng.below(2) * STEP as u64;
        }
        gauge.taken += gauge.growth;
        reading(gauge)
    })
}

const READINGS: MemoryGauge = MemoryGauge {
    resident: |_| read(|gauge| if gauge.is_exhausted { LIMIT + 1 } else { 0 }),
    taken_by_thread: || read(|gauge| gauge.taken),
};

/// A guard that enables memory shortages for all nodes on this thread until it is dropped.
pub(super) struct Shortage(());

impl Shortage {
    /// Starts a shortage. `chance` is the probability that memory is exhausted at any given instant.
    pub(super) fn begin(chance: f64, rng: Rng) -> Shortage {
        Headroom::separate_this_thread();
        GAUGE.set(Some(Gauge {
            rng,
            chance,
            moment: Instant::now(),
            is_exhausted: false,
            growth: 0,
            taken: 0,
        }));
        HEADROOM.set_limit(LIMIT, READINGS);
        Shortage(())
    }
}

impl Drop for Shortage {
    fn drop(&mut self) {
        HEADROOM.set_limit(usize::MAX, READINGS);
        GAUGE.set(None);
    }
}

impl SimClient {
    /// Decides at random whether to send a command that is large enough to get an `OOM` error.
    pub(super) fn likes_large(&mut self) -> bool {
        HEADROOM.is_limited() && self.rng.chance(0.15)
    }

    /// Sends a large command. An `OOM` reply is counted in the fault statistics by kind of command.
    pub(super) async fn on_large(&mut self) {
        let [one, other] = [0, 1].map(|_| SimKey::from(format!("k-large{}", self.rng.below(3))));
        let (work, reply) = match self.rng.below(6) {
            0 | 1 => ("OOM for a commit", self.add_many(&one).await),
            2 => (
                "OOM for a read",
                self.ask(Db(0), &[b"SMEMBERS", &one]).await.reply,
            ),
            3 => (
                "OOM for a union",
                self.ask(Db(0), &[b"SUNION", &one, &other]).await.reply,
            ),
            4 => ("OOM for a value", self.set_long().await),
            _ => ("OOM for a split read", self.get_long().await),
        };
        if reply == Reply::error(NO_MEMORY) {
            self.world.count(work);
        }
    }

    async fn add_many(&mut self, key: &SimKey) -> Reply {
        let name = self.value();
        let member = |at| Bytes::from([&name[..], format!("-{at}").as_bytes()].concat());
        let members: Vec<Bytes> = (0..MEMBERS).map(member).collect();
        let mut words = vec![&b"SADD"[..], key];
        words.extend(members.iter().map(|member| &member[..]));
        let began = self.history.lock().moment();
        let received = self.ask(Db(0), &words).await;
        for member in members {
            self.note(key, began, Deed::Join(member), &received);
        }
        received.reply
    }

    /// Sends a `SET` with a long value. In simulations with a low message size threshold, this exercises the chunked transfer
    /// between nodes.
    async fn set_long(&mut self) -> Reply {
        let key = SimKey::from(format!("s-large{}", self.rng.below(2)));
        let length = self.world.config.text_sizes.message.min(STEP / 4);
        let value = Bytes::from([&self.value()[..], &vec![b'.'; length]].concat());
        let began = self.history.lock().moment();
        let received = self.ask(Db(0), &[b"SET", &key, &value]).await;
        self.note(&key, began, Deed::Set(value), &received);
        received.reply
    }

    async fn get_long(&mut self) -> Reply {
        let mut words = vec![&b"MGET"[..], b"s0", b"s1"];
        words.extend([&b"s-large0"[..], b"s-large1"].repeat(4));
        self.ask(Db(0), &words).await.reply
    }
}
