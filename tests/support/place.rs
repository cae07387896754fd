//! Parses `DYNAMO.WHERE` replies, which describe a key's replicas.

use super::wire::{Value, Wire};

/// The name of a key's coordinator; an error if one of its owners is not alive.
pub fn coordinator(place: &Value) -> Result<String, String> {
    let Value::Many(_) = place else {
        return Err(format!("{place:?}"));
    };
    let nodes = place.field("nodes").items();
    if let Some(dead) = nodes.iter().find(|node| !is_true(node.field("live"))) {
        return Err(format!("{} is not alive", dead.field("name").text()));
    }
    let found = nodes.iter().find(|node| is_true(node.field("coordinator")));
    found
        .map(|node| node.field("name").text())
        .ok_or_else(|| "no coordinator".to_owned())
}

/// The names of a key's owners.
pub fn owners(place: &Value) -> Vec<String> {
    let nodes = place.field("nodes").items().iter();
    let owners = nodes.filter(|node| node.field("role").text() == "owner");
    owners.map(|node| node.field("name").text()).collect()
}

/// An error unless a node has caught up, and routes accordingly. `INFO` says so a moment before the node takes its share of the
/// coordination, and until then all nodes agree on coordinators that are about to change.
pub fn check_ready(wire: &mut Wire) -> Result<(), String> {
    let has_caught_up = |info: Value| !info.is_error() && info.text().contains("ready:1");
    let is_ready_itself = |it: &Value| is_true(it.field("myself")) && is_true(it.field("ready"));
    let is_in_view = |all: Value| !all.is_error() && all.items().iter().any(is_ready_itself);
    let is_ready = wire
        .try_call(&["INFO", "redynamo"])
        .is_ok_and(has_caught_up)
        && wire.try_call(&["DYNAMO.NODES"]).is_ok_and(is_in_view);
    is_ready.then_some(()).ok_or("a node is not ready".into())
}

fn is_true(value: &Value) -> bool {
    *value == Value::Int(1) || *value == Value::from("t")
}

/// Returns each owner's sorted version ids (dots) for a key, or `None` for an unreachable owner.
pub fn holdings(place: &Value) -> Vec<Option<Vec<String>>> {
    let owners = place
        .field("nodes")
        .items()
        .iter()
        .filter(|node| node.field("role").text() == "owner");
    let dots = |held: &Value| match held {
        Value::Nil => None,
        held => {
            let mut dots: Vec<String> = held.items().iter().map(Value::text).collect();
            dots.sort();
            Some(dots)
        }
    };
    owners.map(|node| dots(node.field("holds"))).collect()
}
