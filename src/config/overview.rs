//! The summary of the settings that a node prints at startup, and warnings about settings that work
//! differently than in Redis.

use super::texts::Values;
use super::typed::Config;
use super::{Bind, Requirement};

impl Config {
    /// Returns the startup summary lines: names, data directory, quorums and addresses.
    pub fn facts(&self) -> Vec<String> {
        let mut facts = vec![
            format!(
                "Node {} of cluster {} in zone {}",
                self.node_name, self.cluster_name, self.zone
            ),
            format!("Data in {}", self.dir.display()),
            format!(
                "{} replicas, reads need {}, writes need {}",
                self.replicas, self.read_quorum, self.write_quorum
            ),
        ];
        for (db, read, write) in &self.database_quorums {
            facts.push(format!(
                "In database {db} reads need {read}, writes need {write}"
            ));
        }
        let modes = [
            ("clients", self.port),
            ("clients with TLS", self.tls.port),
            ("cluster clients", self.cluster_port),
            ("Sentinel clients", self.sentinel_port),
            ("data to Sentinel clients", self.sentinel_data_port),
        ];
        for (who, port) in modes {
            if let Some(port) = port {
                facts.push(format!("Serving {who} on {}", addresses(&self.bind, port)));
            }
        }
        if self.has_client_port() {
            let addresses = addresses(&self.peer_bind, self.peer_port);
            facts.push(format!("Serving nodes on {addresses}"));
        }
        if !self.join.is_empty() {
            facts.push(format!("Joining {}", self.join.join(", ")));
        }
        if let Some(url) = self.metrics_url() {
            facts.push(format!("Metrics at {url}"));
            if self.console {
                facts.push(format!("Console at {}", url.trim_end_matches("metrics")));
            }
        }
        facts
    }

    /// Returns the local URL of the Prometheus endpoint.
    pub fn metrics_url(&self) -> Option<String> {
        let uses_tls = self.tls.admin_port == Requirement::Yes;
        let scheme = if uses_tls { "https" } else { "http" };
        let address = join_port(self.local_host(), self.admin_port?);
        Some(format!("{scheme}://{address}/metrics"))
    }

    /// Returns the `host:port` for local clients: the standalone port, or the cluster-mode port if there is no other.
    pub fn client_address(&self) -> String {
        join_port(self.local_host(), self.client_port())
    }

    /// Whether clients reach the node by TCP. If they do not, it has no port for peers either.
    pub fn has_client_port(&self) -> bool {
        self.client_port() != 0
    }

    /// Returns the main client port, or 0 if there is none.
    pub fn client_port(&self) -> u16 {
        let port = self.port.or(self.tls.port).or(self.cluster_port);
        port.unwrap_or_default()
    }

    /// Returns the `host:port` for local TLS clients, if the node has a TLS port or requires TLS.
    pub fn tls_address(&self) -> Option<String> {
        let only_port = self
            .cluster_port
            .filter(|_| self.port.is_none() && self.tls.cluster_port == Requirement::Yes);
        Some(join_port(self.local_host(), self.tls.port.or(only_port)?))
    }

    /// An address of this node that is reachable from this machine.
    fn local_host(&self) -> &str {
        match self.bind.first().map_or("", |bind| bind.host.as_str()) {
            "" | "0.0.0.0" => "127.0.0.1",
            "::" => "::1",
            host => host,
        }
    }
}

/// Returns a one-line warning, with advice, for each configured setting that behaves differently than in Redis, or is
/// probably a mistake.
pub(super) fn doubts(values: &Values) -> Vec<String> {
    let text = |name| values.named(name);
    let evicts = text("maxmemory") != "0" && text("maxmemory-policy") != "noeviction";
    let doubts = [
        (
            evicts && text("max-data") == "0",
            format!(
                "maxmemory-policy {}: keys are evicted only when the disk is nearly full. maxmemory limits process memory: \
                 set max-data to limit the data",
                text("maxmemory-policy")
            ),
        ),
        (
            text("cluster-enabled") == "yes" && text("cluster-port") == "0",
            "cluster-enabled yes: cluster clients are served on a port of their own, set cluster-port".to_owned(),
        ),
        (
            text("sentinel-port") != "0" && text("sentinel-data-port") == "0",
            "sentinel-port: set sentinel-data-port too, and open it to applications. Until then a former master still reports as \
             master, and StackExchange.Redis keeps using it"
                .to_owned(),
        ),
        (
            text("min-replicas-to-write") != "0",
            "min-replicas-to-write: use write-quorum to set how many nodes must store a write".to_owned(),
        ),
        (
            text("tls-replication") == "yes" && text("tls-cluster") == "no",
            "tls-replication yes: use tls-cluster yes to encrypt traffic between nodes".to_owned(),
        ),
        (
            text("syslog-enabled") == "yes",
            "syslog-enabled yes: the log goes to logfile, or to standard output".to_owned(),
        ),
    ];
    let padded = values.padded_secrets().map(|name| {
        format!("{name}-file: the line begins or ends with a space or tab, which is part of the secret; remove it unless it is meant")
    });
    doubts
        .into_iter()
        .filter_map(|(applies, doubt)| applies.then_some(doubt))
        .chain(padded)
        .collect()
}

fn addresses(bind: &[Bind], port: u16) -> String {
    Vec::from_iter(bind.iter().map(|bind| join_port(&bind.host, port))).join(", ")
}

/// Formats `host:port`, with an IPv6 address in brackets.
pub fn join_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::super::Sources;
    use super::*;
    use std::sync::Arc;

    fn config(text: &str) -> arc_swap::Guard<Arc<Config>> {
        Sources {
            stdin: Some(text.to_owned()),
            ..Sources::default()
        }
        .load()
        .unwrap()
        .config()
    }

    #[test]
    fn startup_summary_lists_cluster_name_and_addresses() {
        let facts = config("port 7000\nbind * ::1\njoin localhost\ncluster-name c")
            .facts()
            .join("\n");
        let parts = [
            "cluster c",
            "0.0.0.0:7000, [::1]:7000",
            "127.0.0.1:17000",
            "localhost:16379",
            "27000/metrics",
        ];
        for part in parts {
            assert!(facts.contains(part), "{part} in {facts}");
        }
    }

    #[test]
    fn settings_that_behave_differently_from_redis_produce_warnings() {
        let doubts = |text: &str| config(text).doubts.clone();
        assert_eq!(
            doubts("maxmemory 100mb\nappendonly yes\nsave \"\""),
            Vec::<String>::new()
        );
        assert_eq!(
            doubts("maxmemory-policy allkeys-lru"),
            Vec::<String>::new(),
            "Redis evicts nothing then either"
        );
        let cases = [
            (
                "maxmemory 100mb\nmaxmemory-policy allkeys-lru",
                "maxmemory-policy allkeys-lru: keys are evicted only when",
            ),
            ("cluster-enabled yes", "set cluster-port"),
            ("min-replicas-to-write 1", "write-quorum"),
            ("syslog-enabled yes", "logfile"),
        ];
        for (text, part) in cases {
            assert!(
                matches!(&doubts(text)[..], [doubt] if doubt.contains(part)),
                "{text}: {:?}",
                doubts(text)
            );
        }
        assert_eq!(
            doubts("cluster-enabled yes\ncluster-port 7000"),
            Vec::<String>::new()
        );
    }
}
