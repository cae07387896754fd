//! Ports for the servers of tests.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Mutex;

/// Ports already allocated by this process.
static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns unused ports below the ephemeral range, so that they stay free while a node restarts.
pub fn free_ports<const COUNT: usize>() -> [u16; COUNT] {
    let mut given = GIVEN
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    let mut held = Vec::new();
    let mut next = 10_000 + (std::process::id() % 1_800) as u16 * 12;
    while held.len() < COUNT {
        next = if next >= 32_000 { 10_000 } else { next + 1 };
        if !given.contains(&next)
            && let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, next))
        {
            held.push((next, listener));
        }
    }
    let ports: Vec<u16> = held.iter().map(|(port, _)| *port).collect();
    given.extend(&ports);
    ports.try_into().unwrap()
}
