//! A node that starts: it reads its data, or waits for the cluster that it is to join, which may take as long as others need.
//!
//! Clients are let in from the beginning, and told `LOADING` instead of being left without an answer: libraries know that
//! word, wait and ask again, and those of a cluster turn to another node. As in Redis they may authenticate meanwhile, choose
//! their protocol and name, and ask how the server does. A start that takes no longer than a moment is not worth an error:
//! whoever connects then is kept waiting.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::Server;
use super::sampler::Samples;
use crate::commands::spec::{Flags, Group, Run};
use crate::commands::{CommandError, Session, Spec};

/// How long after its start a node keeps clients waiting before it tells them so.
const MOMENT: Duration = Duration::from_secs(2);
/// How often to look whether it is there.
const LOOK: Duration = Duration::from_millis(5);

const LOADING: &str = "LOADING Redis is loading the dataset in memory";

impl Server {
    /// Has clients told that the node is not there yet, until [`Server::open`].
    pub fn keep_closed(&self) {
        self.starting.store(true, Ordering::Relaxed);
    }

    /// The node takes commands from now on.
    pub fn open(&self) {
        *self.samples.lock() = Samples::new();
        self.starting.store(false, Ordering::Relaxed);
    }

    /// Whether the node is not there yet.
    pub fn is_starting(&self) -> bool {
        self.starting.load(Ordering::Relaxed)
    }

    /// Whether a client may run a command now.
    ///
    /// # Errors
    /// What it is told instead.
    pub(super) fn admits(&self, session: &Session, spec: &Spec) -> Result<(), CommandError> {
        session.admits(spec)?;
        if self.is_starting() && !needs_no_node(spec) {
            return Err(LOADING.into());
        }
        Ok(())
    }

    /// Waits until the node is there, if that is a matter of a moment.
    pub(super) async fn wait_a_moment(&self) {
        while self.is_starting() && self.started.elapsed() < MOMENT {
            sleep(LOOK).await;
        }
    }
}

/// Whether it is about the connection or the server alone. What a cluster is made of is for those to say who know it.
fn needs_no_node(spec: &Spec) -> bool {
    let is_own = matches!(spec.run, Run::Session(_) | Run::Node(_)) && spec.group != Group::Cluster;
    is_own && spec.flags.has(Flags::LOADING)
}

#[cfg(test)]
mod tests {
    use crate::resp::Reply;
    use crate::server::testing::{run, server};

    #[test]
    fn a_node_that_starts_says_so_to_who_wants_more_than_to_introduce_himself() {
        let server = server();
        server.keep_closed();
        for command in ["PING", "GET k", "SET k v", "DBSIZE", "CLUSTER SLOTS", "WATCH k", "EVAL x 0", "DYNAMO NODES"] {
            assert_eq!(run(&server, command), Reply::error(super::LOADING), "{command}");
        }
        for command in ["HELLO 3", "CLIENT SETNAME a", "SELECT 1", "CONFIG GET port", "MULTI", "TIME", "COMMAND COUNT"]
        {
            assert!(!run(&server, command).is_error(), "{command}");
        }
        let Reply::Verbatim { text, .. } = run(&server, "INFO persistence") else { panic!("a text") };
        assert!(String::from_utf8_lossy(&text).contains("\r\nloading:1\r\n"));
        assert!(server.health().is_err());
        server.open();
        assert_eq!((run(&server, "PING"), server.health()), (Reply::status("PONG"), Ok(())));
    }
}
