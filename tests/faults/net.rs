//! A Linux bridge with one network namespace per node, and iptables rules that inject faults between nodes. Clients can always
//! reach every node.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::arena::{tool, tool_with};
use support::launch::Process;

/// The client port of every node.
pub const PORT: u16 = 6379;
pub const PEER_PORT: u16 = 16379;
pub const ADMIN_PORT: u16 = 26379;

/// The effect of a network fault on packets.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Cut {
    /// Drops all packets silently.
    Swallow,
    /// Rejects packets with a TCP reset.
    Reset,
    /// Drops only packets to the peer port, so the receiver can still connect to the sender.
    Calls,
    /// Drops this fraction of the packets.
    Lose(f64),
}

/// A network fault, and the (sender, receiver) pairs that it affects.
#[derive(Debug, Clone)]
pub struct Layer {
    pub ways: Vec<(usize, usize)>,
    pub cut: Cut,
}

/// The virtual network of a cluster.
pub struct Net {
    /// Idle processes that keep the network namespaces alive.
    holders: Vec<Process>,
    layers: BTreeMap<u64, Layer>,
    next: u64,
}

impl Net {
    pub fn new(nodes: usize) -> Net {
        tool("ip", &["link", "set", "lo", "up"]);
        tool("ip", &["link", "add", "bridge", "type", "bridge"]);
        tool("ip", &["addr", "add", "10.77.0.254/24", "dev", "bridge"]);
        tool("ip", &["link", "set", "bridge", "up"]);
        let mut net = Net {
            holders: Vec::new(),
            layers: BTreeMap::new(),
            next: 0,
        };
        (0..nodes).for_each(|node| net.plug_in(node));
        net
    }

    fn plug_in(&mut self, node: usize) {
        let mut holder = Command::new("unshare");
        holder.args(["--net", "sleep", "infinity"]);
        self.holders.push(Process::spawn(&mut holder));
        self.wait_for_namespace(node);
        let link = format!("link{node}");
        let pid = self.holders[node].pid().to_string();
        tool(
            "ip",
            &[
                "link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &pid,
            ],
        );
        tool("ip", &["link", "set", &link, "master", "bridge", "up"]);
        self.run_at(
            node,
            &[
                "ip",
                "addr",
                "add",
                &format!("{}/24", ip(node)),
                "dev",
                "eth0",
            ],
            "",
        );
        self.run_at(node, &["ip", "link", "set", "eth0", "up"], "");
        self.run_at(node, &["ip", "link", "set", "lo", "up"], "");
    }

    fn wait_for_namespace(&self, node: usize) {
        let own = std::fs::read_link("/proc/self/ns/net").unwrap();
        let began = Instant::now();
        while std::fs::read_link(self.namespace(node)).map_or(true, |other| other == own) {
            assert!(
                began.elapsed() < Duration::from_secs(10),
                "no namespace for node {node}"
            );
            sleep(Duration::from_millis(2));
        }
    }

    /// Returns the path of a node's network namespace.
    pub fn namespace(&self, node: usize) -> PathBuf {
        format!("/proc/{}/ns/net", self.holders[node].pid()).into()
    }

    /// Applies a network fault, and returns the id with which to remove it.
    pub fn cut(&mut self, layer: Layer) -> u64 {
        self.next += 1;
        self.layers.insert(self.next, layer);
        self.apply();
        self.next
    }

    pub fn mend(&mut self, cut: u64) {
        self.layers.remove(&cut);
        self.apply();
    }

    /// Whether packets from one node to another all arrive.
    pub fn is_clear(&self, from: usize, to: usize) -> bool {
        !self
            .layers
            .values()
            .any(|layer| layer.ways.contains(&(from, to)))
    }

    /// Installs the iptables rules. They filter at the receiver, so each direction can be blocked separately.
    fn apply(&self) {
        for node in 0..self.holders.len() {
            let mut rules = "*filter\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:OUTPUT ACCEPT\n".to_owned();
            for layer in self.layers.values() {
                for (from, _) in layer.ways.iter().filter(|(_, to)| *to == node) {
                    rules.push_str(&format!("-A INPUT -s {} {}\n", ip(*from), layer.cut.rule()));
                }
            }
            rules.push_str("COMMIT\n");
            self.run_at(node, &["iptables-restore"], &rules);
        }
    }

    fn run_at(&self, node: usize, words: &[&str], input: &str) {
        let namespace = format!("--net={}", self.namespace(node).display());
        let mut args = vec![namespace.as_str()];
        args.extend(words);
        tool_with("nsenter", &args, input);
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        self.holders.clear();
        let _ = Command::new("ip").args(["link", "del", "bridge"]).status();
    }
}

impl Cut {
    fn rule(self) -> String {
        match self {
            Cut::Swallow => "-j DROP".to_owned(),
            Cut::Calls => format!("-p tcp --dport {PEER_PORT} -j DROP"),
            Cut::Reset => "-p tcp -j REJECT --reject-with tcp-reset".to_owned(),
            Cut::Lose(part) => {
                format!("-m statistic --mode random --probability {part:.3} -j DROP")
            }
        }
    }
}

pub fn ip(node: usize) -> IpAddr {
    Ipv4Addr::new(10, 77, 0, 1 + node as u8).into()
}

/// Returns a node's client address.
pub fn address(node: usize) -> SocketAddr {
    (ip(node), PORT).into()
}

/// Returns all (sender, receiver) pairs of nodes in different groups.
pub fn between(groups: &[Vec<usize>]) -> Vec<(usize, usize)> {
    let mut ways = Vec::new();
    for (at, group) in groups.iter().enumerate() {
        let others = groups
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != at)
            .flat_map(|(_, others)| others);
        ways.extend(others.flat_map(|to| group.iter().map(move |from| (*from, *to))));
    }
    ways
}
