//! `XDEL`, `XDELEX` and `XACKDEL`, including the handling of entries that consumer groups still reference.

use bytes::Bytes;

use super::group::ConsumerGroup;
use super::id::Id;
use super::ids;
use super::opened::Opened;
use crate::core::call::{Call, Cursor, above_zero, int_reply, keyword};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use redynamo_model::{Draft, Fault};
use redynamo_resp::Reply;

/// The per-id result codes of `XDELEX` and `XACKDEL`.
const NOT_FOUND: Reply = Reply::Int(-1);
const DELETED: Reply = Reply::Int(1);
const STILL_REFERENCED: Reply = Reply::Int(2);

/// How deletion treats an entry that a consumer group has not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ReferencePolicy {
    /// Deletes the entry, but keeps its id in pending lists.
    #[default]
    KeepRef,
    /// Deletes the entry and removes its id from pending lists.
    DelRef,
    /// Keeps the entry until all groups have acknowledged it.
    Acked,
}

impl ReferencePolicy {
    pub(super) fn named(word: &[u8]) -> Option<Self> {
        let all = [
            ("KEEPREF", Self::KeepRef),
            ("DELREF", Self::DelRef),
            ("ACKED", Self::Acked),
        ];
        keyword(word, &all)
    }
}

/// The `KEEPREF`, `DELREF` or `ACKED` option of a stream deletion, with the consumer groups whose pending entries it must check.
pub(super) struct References {
    policy: ReferencePolicy,
    groups: Vec<ConsumerGroup>,
}

impl References {
    pub(super) fn of(
        draft: &mut Draft,
        stream: &Opened,
        policy: ReferencePolicy,
    ) -> Result<Self, Fault> {
        let groups = match policy {
            ReferencePolicy::KeepRef => Vec::new(),
            _ => stream.groups(draft)?,
        };
        Ok(References { policy, groups })
    }

    /// Returns the highest entry id that may be deleted. With `ACKED`, this is the last id delivered to every consumer group.
    pub(super) fn horizon(&self) -> Id {
        let delivered = self.groups.iter().map(|group| group.last).min();
        delivered
            .filter(|_| self.policy == ReferencePolicy::Acked)
            .unwrap_or(Id::MAX)
    }

    /// Returns whether entry `id` may be deleted: `ACKED` requires all groups' acknowledgement. `DELREF` drops it from pending
    /// lists.
    pub(super) fn release(
        &self,
        draft: &mut Draft,
        stream: &Opened,
        id: Id,
    ) -> Result<bool, Fault> {
        for group in &self.groups {
            let is_pending = stream.pending(draft, group, id)?.is_some();
            match self.policy {
                ReferencePolicy::Acked if is_pending || id > group.last => return Ok(false),
                ReferencePolicy::DelRef if is_pending => stream.remove_pending(draft, group, id)?,
                _ => {}
            }
        }
        Ok(true)
    }
}

pub(super) fn xdel(call: &Call, draft: &mut Draft) -> Answer {
    // Open the key before parsing the ids, so that a missing key or a wrong type takes precedence over an invalid id.
    let Some(mut stream) = Opened::change(draft, call.arg(1))? else {
        return Ok(Reply::Int(0));
    };
    let (before, ids) = (stream.len, call.cursor(2).rest());
    delete(draft, &mut stream, ids, ReferencePolicy::KeepRef, None)?;
    Ok(int_reply(before - stream.len))
}

pub(super) fn xdelex(call: &Call, draft: &mut Draft) -> Answer {
    let stream = Opened::change(draft, call.arg(1))?;
    let (policy, ids) = parse(call.cursor(2))?;
    match stream {
        Some(mut stream) => delete(draft, &mut stream, ids, policy, None),
        None => Ok(Reply::Array(vec![NOT_FOUND; ids.len()])),
    }
}

pub(super) fn xackdel(call: &Call, draft: &mut Draft) -> Answer {
    let stream = Opened::change(draft, call.arg(1))?;
    let (policy, ids) = parse(call.cursor(3))?;
    if let Some(mut stream) = stream
        && let Some(group) = stream.group(draft, call.arg(2))?
    {
        return delete(draft, &mut stream, ids, policy, Some(&group));
    }
    Ok(Reply::Array(vec![NOT_FOUND; ids.len()]))
}

/// Parses the clauses `[KEEPREF | DELREF | ACKED]` and `IDS numids id [id ...]`, in either order.
fn parse(mut rest: Cursor<'_>) -> Result<(ReferencePolicy, &[Bytes]), CommandError> {
    let (mut policy, mut ids) = (None, None);
    while let Some(word) = rest.next_arg() {
        if word.eq_ignore_ascii_case(b"IDS") {
            let count =
                above_zero(rest.expect()?).ok_or("ERR Number of IDs must be a positive integer")?;
            ids = Some(
                rest.next_args(count)
                    .ok_or("ERR The `numids` parameter must match the number of arguments")?,
            );
        } else if policy.is_none() {
            policy = Some(ReferencePolicy::named(word).ok_or(SYNTAX)?);
        } else {
            return Err(SYNTAX.into());
        }
    }
    Ok((policy.unwrap_or_default(), ids.ok_or(SYNTAX)?))
}

/// Deletes stream entries and returns a result code per id. If a consumer group is given (`XACKDEL`), only its pending entries
/// are acknowledged and deleted.
fn delete(
    draft: &mut Draft,
    stream: &mut Opened,
    named: &[Bytes],
    policy: ReferencePolicy,
    acknowledging: Option<&ConsumerGroup>,
) -> Answer {
    let (before, first) = (stream.len, stream.log.first);
    let references = References::of(draft, stream, policy)?;
    let mut delete_one = |id| -> Result<Reply, Fault> {
        if let Some(group) = acknowledging {
            if stream.pending(draft, group, id)?.is_none() {
                return Ok(NOT_FOUND);
            }
            stream.remove_pending(draft, group, id)?;
        }
        if !references.release(draft, stream, id)? {
            return Ok(STILL_REFERENCED);
        }
        if stream.entry(draft, id)?.is_none() {
            return Ok(acknowledging.map_or(NOT_FOUND, |_| DELETED));
        }
        stream.remove(draft, id)?;
        stream.log.deleted = id.max(stream.log.deleted);
        Ok(DELETED)
    };
    let replies = ids(named)?
        .into_iter()
        .map(&mut delete_one)
        .collect::<Result<_, _>>()?;
    if stream.len < before {
        stream.find_first(draft, first)?;
        stream.put_log(draft)?;
    }
    Ok(Reply::Array(replies))
}
