//! Relays in front of a site's client ports, which delay all bytes and can be cut.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use crate::process::free_ports;

const ONE_WAY: Duration = Duration::from_millis(40);

#[derive(Default)]
pub struct Distance {
    ports: Vec<u16>,
    is_cut: Arc<AtomicBool>,
    is_closed: Arc<AtomicBool>,
}

impl Distance {
    /// Returns the addresses under which `ports` are 80 ms away.
    pub fn addresses_of(&mut self, ports: &[u16]) -> String {
        let addresses = ports.iter().map(|&target| {
            let [port] = free_ports();
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
            let (is_cut, is_closed) = (self.is_cut.clone(), self.is_closed.clone());
            spawn(move || {
                for client in listener
                    .incoming()
                    .flatten()
                    .take_while(|_| !is_closed.load(SeqCst))
                {
                    let _ = relay(client, target, &is_cut);
                }
            });
            self.ports.push(port);
            format!("127.0.0.1:{port}")
        });
        Vec::from_iter(addresses).join(",")
    }

    /// While the link is cut, connections stay open and silent.
    pub fn set_cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, SeqCst);
    }
}

impl Drop for Distance {
    fn drop(&mut self) {
        self.is_closed.store(true, SeqCst);
        self.set_cut(false);
        for port in &self.ports {
            let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, *port));
        }
    }
}

fn relay(client: TcpStream, target: u16, is_cut: &Arc<AtomicBool>) -> io::Result<()> {
    let node = TcpStream::connect((Ipv4Addr::LOCALHOST, target))?;
    for (mut from, mut to) in [(client.try_clone()?, node.try_clone()?), (node, client)] {
        to.set_nodelay(true)?;
        let ((sender, received), is_cut) = (mpsc::channel(), is_cut.clone());
        spawn(move || {
            let mut block = vec![0; 1 << 16];
            while let Ok(count @ 1..) = from.read(&mut block)
                && sender
                    .send((Instant::now() + ONE_WAY, block[..count].to_vec()))
                    .is_ok()
            {}
        });
        spawn(move || {
            for (due, bytes) in received {
                sleep(due.saturating_duration_since(Instant::now()));
                while is_cut.load(SeqCst) {
                    sleep(ONE_WAY);
                }
                if to.write_all(&bytes).is_err() {
                    break;
                }
            }
            to.shutdown(Shutdown::Both)
        });
    }
    Ok(())
}
