//! Combines the nodes' replies to `CLIENT LIST`, `KILL` and `UNBLOCK`, each of which covers one node's clients.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::core::call::Call;
use crate::core::handling::Mark;
use redynamo_base::num::parse_u64;
use redynamo_resp::Reply;

/// The id of the session in which a node runs such a command for a peer. No client has it.
pub const REMOTE_CALLER: u64 = u64::MAX;

/// Returns whether other nodes may add to this node's reply.
pub fn concerns_peers(call: &Call, own: &Reply) -> bool {
    if call.spec.has(Mark::Unblocks) {
        return *own == Reply::Int(0);
    }
    // The old form of `KILL` fails only if no client has the address.
    !own.is_error() || call.args.len() == 3 && call.spec.name == "KILL"
}

/// Returns the client's reply. A peer's error adds nothing to it.
pub fn combine(call: &Call, own: Reply, of_peers: &[Reply]) -> Reply {
    let all = std::iter::once(&own).chain(of_peers);
    match own {
        Reply::Verbatim { .. } => merge_lists(call, all),
        Reply::Int(_) => Reply::Int(all.fold(0, |sum, reply| match reply {
            Reply::Int(count) => count.saturating_add(sum),
            _ => sum,
        })),
        _ if of_peers.contains(&Reply::ok()) => Reply::ok(),
        _ => own,
    }
}

/// Orders the lines of all lists by id, or as the call names them.
fn merge_lists<'a>(call: &Call, lists: impl Iterator<Item = &'a Reply>) -> Reply {
    let texts = lists.filter_map(|list| match list {
        Reply::Verbatim { text, .. } => Some(text),
        _ => None,
    });
    let lines = texts.flat_map(|text| text.split_inclusive(|byte| *byte == b'\n'));
    let by_id = BTreeMap::from_iter(lines.filter_map(|line| Some((id_of(line)?, line))));
    let lines: Vec<&[u8]> = match call.cursor(2).rest() {
        [option, ids @ ..] if option.eq_ignore_ascii_case(b"ID") => {
            let line_of = |id: &Bytes| by_id.get(&parse_u64(id)?).copied();
            ids.iter().filter_map(line_of).collect()
        }
        _ => by_id.into_values().collect(),
    };
    Reply::text(lines.concat())
}

fn id_of(line: &[u8]) -> Option<u64> {
    let first_field = line.split(|byte| *byte == b' ').next()?;
    parse_u64(first_field.strip_prefix(b"id=")?)
}
