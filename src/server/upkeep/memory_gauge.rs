//! Memory measurements for the [memory limit](redynamo_base::memory), cheap enough for every batch of requests.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use tikv_jemalloc_ctl::thread::{ThreadLocal, allocatedp, deallocatedp};

use crate::observe::system;
use redynamo_base::memory::{HEADROOM, MemoryGauge};

/// Measures the memory of this process.
pub(crate) const GAUGE: MemoryGauge = MemoryGauge {
    resident,
    taken_by_thread,
};

/// The assumed peak allocation rate, in bytes per µs. A measurement of resident memory is reused for as long as allocating half
/// of the free memory would take at this rate.
const GROWTH: u64 = 4_096;
/// The minimum and maximum time for which a measurement is cached, in microseconds. Measuring takes about 10 µs.
const MIN_CACHE_MICROS: u64 = 500;
const MAX_CACHE_MICROS: u64 = 20_000;
/// The minimum interval between returning free pages to the OS, in microseconds. Reusing such pages costs page faults.
const PURGE_PAUSE: u64 = 20_000;

static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);
static RESIDENT: AtomicU64 = AtomicU64::new(0);
/// When the next measurement is due, in microseconds since [`BEGAN`].
static NEXT_READING: AtomicU64 = AtomicU64::new(0);
static NEXT_PURGE: AtomicU64 = AtomicU64::new(0);

fn resident(enough: usize) -> usize {
    let now = BEGAN.elapsed().as_micros() as u64;
    if now >= NEXT_READING.load(Ordering::Relaxed) {
        read(now);
    }
    let is_next = |next: u64| (now >= next).then_some(now + PURGE_PAUSE);
    if RESIDENT.load(Ordering::Relaxed) > enough as u64
        && NEXT_PURGE
            .try_update(Ordering::Relaxed, Ordering::Relaxed, is_next)
            .is_ok()
    {
        system::purge();
        read(now);
    }
    RESIDENT.load(Ordering::Relaxed) as usize
}

fn read(now: u64) {
    let resident = system::resident();
    let free = (HEADROOM.limit() as u64).saturating_sub(resident);
    RESIDENT.store(resident, Ordering::Relaxed);
    let holds = (free / 2 / GROWTH).clamp(MIN_CACHE_MICROS, MAX_CACHE_MICROS);
    NEXT_READING.store(now + holds, Ordering::Relaxed);
}

fn taken_by_thread() -> u64 {
    thread_local! {
        static COUNTERS: Option<(ThreadLocal<u64>, ThreadLocal<u64>)> = allocatedp::read().ok().zip(deallocatedp::read().ok());
    }
    let taken = |(allocated, freed): (ThreadLocal<u64>, ThreadLocal<u64>)| {
        allocated.get().wrapping_sub(freed.get())
    };
    COUNTERS.with(|counters| counters.map_or(0, taken))
}
