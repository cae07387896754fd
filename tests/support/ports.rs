//! Ports for the servers of tests.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

/// A port must stay free while its node restarts. These ports, and their peer ports 10,000 higher, therefore avoid the ephemeral
/// range and the ports of `tests/clients/nodes.py`.
const PORTS: Range<u16> = 10_000..18_000;

/// Returns the first of `count` consecutive free ports whose peer ports are free too.
pub fn free_base(count: u16) -> u16 {
    static GIVEN: AtomicU32 = AtomicU32::new(0);
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    loop {
        // Test programs that run at the same time have similar process ids, so spread their first ports.
        let next =
            std::process::id() % 8_000 * 3_057 + GIVEN.fetch_add(count.into(), Ordering::Relaxed);
        let base = PORTS.start + (next % PORTS.len() as u32) as u16;
        if (base..base + count)
            .all(|port| PORTS.contains(&port) && is_free(port) && is_free(port + 10_000))
        {
            return base;
        }
    }
}

pub fn free_ports<const COUNT: usize>() -> [u16; COUNT] {
    std::array::from_fn(|_| free_base(1))
}
