//! A cluster on a virtual network with fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::net::{Net, PEER_PORT, ip};
use super::node::Node;
use super::place::{check_ready, coordinator, holdings, owners};
use super::wire::{Value, Wire, request};

/// The time limit for recovery and convergence after the last fault: three times the target, to allow for busy machines.
pub const HEALED_WITHIN: Duration = Duration::from_secs(180);

/// The database that uses strict quorums, so that its keys behave as on a single Redis.
pub const STRICT_DATABASE: &str = "1";

/// How many keys are probed for their coordinator: enough that each node has some, whatever its
/// weight.
const PROBES: usize = 200;

/// The reply timeout while no fault is active.
const TIMEOUT: Duration = Duration::from_secs(10);

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub net: Net,
}

/// The result of `DYNAMO.GET`: the value that `GET` would return, and all siblings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Held {
    pub value: Option<Bytes>,
    pub siblings: BTreeSet<Bytes>,
}

impl Cluster {
    /// Starts `count` nodes and waits until they are ready. The first `small_disks` nodes get disks that can be filled.
    pub fn of(count: usize, small_disks: usize, dir: &Path, words: &[&str]) -> Cluster {
        let net = Net::new(count);
        let node = |number| {
            Node::new(
                number,
                dir,
                net.namespace(number),
                number < small_disks,
                words,
            )
        };
        let mut nodes: Vec<Node> = (0..count).map(node).collect();
        let joins = |number| ["--join".to_owned(), format!("{}:{PEER_PORT}", ip(number))];
        for node in &mut nodes {
            if node.number > 0 {
                node.words.extend(joins(0));
            }
            node.start();
            // Start the nodes sequentially, because the first founds the cluster.
            let began = Instant::now();
            let answer = |node: &Node| {
                node.wire(TIMEOUT)
                    .and_then(|mut wire| wire.try_call(&["PING"]))
            };
            while !answer(node).is_ok_and(|answer| answer == "PONG".into()) {
                assert!(
                    began.elapsed() < HEALED_WITHIN,
                    "{} does not answer:\n{}",
                    node.name,
                    node.log()
                );
                sleep(Duration::from_millis(20));
            }
        }
        // From now on a restarted node may join through any of the others.
        for node in &mut nodes {
            let others = (0..count)
                .filter(|other| *other != node.number && (node.number == 0 || *other > 0));
            node.words.extend(others.flat_map(joins));
        }
        let cluster = Cluster { nodes, net };
        cluster
            .wait_until_whole()
            .unwrap_or_else(|why| panic!("{why}"));
        cluster
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Kills the nodes at these indexes, and gives each the index and address of its predecessor in `places`, cyclically.
    pub fn rotate_addresses(&mut self, places: &[usize]) {
        places.iter().for_each(|at| self.nodes[*at].kill());
        for pair in places.windows(2) {
            let [one, other] = self.nodes.get_disjoint_mut([pair[0], pair[1]]).unwrap();
            one.swap_addresses(other);
            std::mem::swap(one, other);
        }
    }

    /// Waits until all nodes see each other alive, agree on the coordinators, and each is ready and owns
    /// some keys.
    pub fn wait_until_whole(&self) -> Result<Duration, String> {
        let began = Instant::now();
        loop {
            match self.is_whole() {
                Ok(()) => return Ok(began.elapsed()),
                Err(why) if began.elapsed() > HEALED_WITHIN => {
                    return Err(format!("does not become whole: {why}"));
                }
                Err(_) => sleep(Duration::from_millis(100)),
            }
        }
    }

    fn is_whole(&self) -> Result<(), String> {
        let asked: Vec<Vec<u8>> = (0..PROBES)
            .map(|key| request(&["DYNAMO.WHERE", &format!("probe:{key}")]))
            .collect();
        let (mut opinions, mut everyone) = (BTreeSet::new(), BTreeSet::new());
        for node in &self.nodes {
            let mut wire = node
                .wire(TIMEOUT)
                .map_err(|error| format!("{}: {error}", node.name))?;
            check_ready(&mut wire)?;
            let places =
                ask(&mut wire, &asked).map_err(|error| format!("{}: {error}", node.name))?;
            let opinion = places
                .iter()
                .map(coordinator)
                .collect::<Result<Vec<_>, _>>();
            opinions.insert(opinion.map_err(|why| format!("{}: {why}", node.name))?);
            everyone.extend(places.iter().flat_map(owners));
        }
        let whole = opinions.len() == 1 && everyone.len() == self.nodes.len();
        if whole {
            Ok(())
        } else {
            Err(format!(
                "{} opinions, {everyone:?} own keys",
                opinions.len()
            ))
        }
    }

    /// Waits until all owners of every key hold the very same versions.
    pub fn wait_until_equal(&self, mut keys: Vec<Bytes>) -> Result<Duration, String> {
        let began = Instant::now();
        let mut turn = 0;
        loop {
            turn += 1;
            let differing = self.differing(turn % self.nodes.len(), &keys);
            let Some((_, why)) = differing.first() else {
                return Ok(began.elapsed());
            };
            if began.elapsed() > HEALED_WITHIN {
                return Err(format!(
                    "{} keys differ between their owners after {:?}: {why}",
                    differing.len(),
                    began.elapsed()
                ));
            }
            keys = differing.into_iter().map(|(key, _)| key).collect();
            sleep(Duration::from_millis(200));
        }
    }

    /// Queries one node for keys whose replicas differ. Returns each with a description of the difference.
    pub fn differing(&self, node: usize, keys: &[Bytes]) -> Vec<(Bytes, String)> {
        match self.ask_about(node, "DYNAMO.WHERE", keys) {
            Ok(places) => {
                let all = keys.iter().zip(&places);
                all.filter_map(|(key, place)| Some((key.clone(), difference(key, place)?)))
                    .collect()
            }
            Err(error) => keys
                .iter()
                .map(|key| (key.clone(), error.clone()))
                .collect(),
        }
    }

    /// Reads the values and siblings of `keys` through one node.
    pub fn read(&self, node: usize, keys: &[Bytes]) -> Result<BTreeMap<Bytes, Held>, String> {
        let answers = self.ask_about(node, "DYNAMO.GET", keys)?;
        keys.iter()
            .zip(answers)
            .map(|(key, answer)| Ok((key.clone(), held(&answer)?.1)))
            .collect()
    }

    /// Reads the remaining elements of a queue.
    pub fn queue(&self, node: usize, key: &Bytes) -> Result<Vec<Bytes>, String> {
        let wire = self.nodes[node].wire(TIMEOUT);
        let left = wire.and_then(|mut wire| {
            wire.try_call(&["SELECT", if is_strict(key) { STRICT_DATABASE } else { "0" }])?;
            wire.try_call(&[b"LRANGE", key.as_ref(), b"0", b"-1"])
        });
        match left.map_err(|error| error.to_string())? {
            Value::Many(words) => Ok(words
                .iter()
                .map(|word| word.text().into_bytes().into())
                .collect()),
            other => Err(format!("{key:?}: {other:?}")),
        }
    }

    /// Runs `command` for each key in that key's database, and returns the replies.
    fn ask_about(&self, node: usize, command: &str, keys: &[Bytes]) -> Result<Vec<Value>, String> {
        let node = &self.nodes[node];
        let mut answers = vec![Value::Nil; keys.len()];
        for strict in [false, true] {
            let chosen: Vec<usize> = (0..keys.len())
                .filter(|at| is_strict(&keys[*at]) == strict)
                .collect();
            let asked: Vec<Vec<u8>> = chosen
                .iter()
                .map(|at| request(&[command.as_bytes(), keys[*at].as_ref()]))
                .collect();
            let database = if strict { STRICT_DATABASE } else { "0" };
            let told = node.wire(TIMEOUT).and_then(|mut wire| {
                wire.try_call(&["SELECT", database])?;
                ask(&mut wire, &asked)
            });
            let told = told.map_err(|error| format!("{}: {error}", node.name))?;
            chosen
                .into_iter()
                .zip(told)
                .for_each(|(at, answer)| answers[at] = answer);
        }
        Ok(answers)
    }
}

/// Returns whether a key belongs to the strict-quorum database.
fn is_strict(key: &Bytes) -> bool {
    matches!(key.first(), Some(b'd' | b'l' | b'n' | b'q'))
}

/// Parses a `DYNAMO.GET` reply into its causal context and values.
pub fn held(answer: &Value) -> Result<(Bytes, Held), String> {
    let Value::Many(_) = answer else {
        return Err(format!("an answer to DYNAMO.GET: {answer:?}"));
    };
    let bytes = |value: &Value| Bytes::from(value.text().into_bytes());
    let value = Some(answer.field("value"))
        .filter(|value| **value != Value::Nil)
        .map(bytes);
    let siblings = answer
        .field("siblings")
        .items()
        .iter()
        .map(|sibling| bytes(sibling.field("value")))
        .collect();
    Ok((bytes(answer.field("context")), Held { value, siblings }))
}

/// Sends requests in pipelines of 100, and returns the replies.
fn ask(wire: &mut Wire, requests: &[Vec<u8>]) -> std::io::Result<Vec<Value>> {
    let mut answers = Vec::new();
    for some in requests.chunks(100) {
        wire.send(&some.concat())?;
        for _ in some {
            answers.push(wire.read()?);
        }
    }
    Ok(answers)
}

fn difference(key: &Bytes, place: &Value) -> Option<String> {
    let Value::Many(_) = place else {
        return Some(format!("{key:?}: {place:?}"));
    };
    let held = holdings(place);
    let equal = held.iter().all(|dots| dots.is_some() && *dots == held[0]);
    (!equal).then(|| format!("{key:?}: {held:?}"))
}
