//! The requests that `SCAN` and `KEYS` send.

use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use redynamo::peer::{CommandRequest, Request, SyncRequest, TermRequest};
use redynamo::resp::Reply;
use redynamo::resp::parts::items;
use simulator::net::PendingCall;

use super::ranked::bulk;
use super::scenarios::{config, coordinated_by, send, started};
use super::simulate;

const NODES: usize = 5;
const LISTINGS: [&str; 2] = ["SCAN 0 COUNT 100", "KEYS *"];

/// Asserts that `words` at node 0 lists the keys of all coordinators. Returns how many scan requests each node received, in
/// ascending order. The node that runs the listing needs none.
fn requests_of(words: &str) -> Vec<usize> {
    simulate(async {
        let world = started(config(NODES, 3, 32), 1).await;
        let keys = Vec::from_iter((0..NODES).flat_map(|at| coordinated_by(&world, at).take(3)));
        for key in &keys {
            assert_eq!(send(&world, 0, &format!("SET {key} v")).await, Reply::ok());
        }
        let asked = Arc::new(Mutex::new(Vec::new()));
        let noted = asked.clone();
        let note = move |(_, to), request: Request, send: &dyn Fn(&Request) -> PendingCall| {
            if let Request::Command(
                CommandRequest::Scan { .. } | CommandRequest::ScanRegions { .. },
            ) = request
            {
                noted.lock().push(to);
            }
            send(&request)
        };
        *world.net.interceptor.lock() = Some(Arc::new(note));
        let reply = send(&world, 0, words).await;
        let listed = match items(&reply) {
            [cursor, page] if *cursor == bulk("0") => items(page),
            all => all,
        };
        let has_all = keys.iter().all(|key| listed.contains(&bulk(key)));
        assert!(has_all && listed.len() == keys.len(), "{words}: {reply:?}");
        world.end();
        let count = |at| {
            asked
                .lock()
                .iter()
                .filter(|to| **to == world.id(at))
                .count()
        };
        let mut counts = Vec::from_iter((0..NODES).map(count));
        counts.sort_unstable();
        counts
    })
}

#[test]
fn a_listing_of_few_keys_sends_one_scan_request_to_each_coordinator() {
    for words in LISTINGS {
        assert_eq!(requests_of(words), [0, 1, 1, 1, 1], "{words}");
    }
}

#[test]
fn a_burst_of_scans_asks_the_other_owners_as_often_as_two_scans() {
    simulate(async {
        let mut config = config(3, 3, 32);
        config.spread = false;
        let world = started(config, 1).await;
        assert_eq!(send(&world, 0, "SET k v").await, Reply::ok());
        world
            .node(0)
            .unwrap()
            .0
            .executor
            .leases()
            .set_enabled(false);
        let count = async || items(&items(&send(&world, 0, LISTINGS[0]).await)[1]).len();
        assert_eq!(count().await, 1);
        let requests = Arc::new(Mutex::new(0));
        let counted = requests.clone();
        let note = move |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| {
            *counted.lock() += usize::from(matches!(
                request,
                Request::Term(TermRequest::Claim(_)) | Request::Sync(SyncRequest::Roots(_))
            ));
            send(&request)
        };
        *world.net.interceptor.lock() = Some(Arc::new(note));
        assert_eq!(join_all((0..100).map(|_| count())).await, vec![1; 100]);
        assert_eq!(*requests.lock(), 4);
        world.end();
    });
}
