//! Memory that runs short, so that seeds meet the refusals of `maxmemory`.
//!
//! The nodes ask the real [headroom](crate::memory), whose gauge is simulated: for each moment the seed decides
//! whether memory is exhausted. So a command may be refused while it reads, commits or travels. The allocator plays no part, and
//! each thread has its own headroom, so one seed is still one run.
//!
//! Only large work is ever refused, and clients send some of it meanwhile. An `OOM` reply says that nothing was done, and
//! the checkers hold the nodes to that.

use std::cell::RefCell;

use bytes::Bytes;
use tokio::time::Instant;

use super::clients::SimClient;
use super::history::{Deed, SimKey};
use crate::base::id::Db;
use crate::base::rng::Rng;
use crate::memory::{HEADROOM, Headroom, MemoryGauge, NO_MEMORY, STEP};
use crate::resp::Reply;

/// So high that the claims of small runs do not add up to it.
const LIMIT: usize = 1 << 30;
/// Members that one `SADD` adds: enough that their commit has to claim memory.
const MEMBERS: usize = 100;

struct Gauge {
    rng: Rng,
    /// The chance that there is no memory at some moment.
    chance: f64,
    /// The moment of the last reading.
    moment: Instant,
    is_exhausted: bool,
    /// What work takes between two readings. If nothing, only its commit has to claim memory.
    growth: u64,
    taken: u64,
}

thread_local! {
    static GAUGE: RefCell<Option<Gauge>> = const { RefCell::new(None) };
}

/// Reads the gauge. It is drawn once for each moment, or work that reads it often would always be refused.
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

/// Memory is short for all nodes of this thread, until this is dropped.
pub(super) struct Shortage(());

impl Shortage {
    /// Begins a shortage in which there is no memory at any one moment with this chance.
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
    /// Whether the next command is to be large enough to be refused.
    pub(super) fn likes_large(&mut self) -> bool {
        HEADROOM.is_limited() && self.rng.chance(0.15)
    }

    /// Sends a large command, and counts a refusal among the faults by the work that was refused.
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

    /// Sets a value that is fetched in parts, where the run has such values.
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
