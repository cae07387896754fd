//! SINTERCARD and ZINTERCARD over several partitions. The smallest set is read a page at a time,
//! and the others are asked for just those members, so a LIMIT ends the work early and no set is
//! held whole.

use bytes::Bytes;

use super::KeyByKeyRunner;
use crate::CommandResult;
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_i64;
use redynamo_base::sort::IndirectSort;
use redynamo_model::name::strip_hash_prefix;
use redynamo_resp::Reply;

/// One of the sets to intersect.
struct InputSet<'a> {
    key: &'a Bytes,
    kind: Kind,
    count: i64,
}

impl KeyByKeyRunner<'_> {
    /// Counts the members common to all keys. Also accepts sorted sets if `kind` is `Zset`.
    pub(super) async fn count_intersection(
        self,
        kind: Kind,
    ) -> Result<CommandResult, CommandResult> {
        let keys: Vec<&Bytes> = self.task.as_call().keys().collect();
        let limit = parse_limit(&self.task.args, keys.len());
        let mut inputs = Vec::with_capacity(keys.len());
        for key in keys {
            inputs.push(self.read_kind_and_size(key, kind).await?);
        }
        inputs.sort_indirect_by_key(|input| input.count);
        let Some((smallest, others)) = inputs.split_first() else {
            return Ok(Reply::Int(0).into());
        };
        let mut common = 0;
        let mut from = Some(Bytes::new());
        while let Some(first) = from.filter(|_| common < limit) {
            let (page, next) = self.read_exported_elements(smallest.key, first).await?;
            let mut members: Vec<Bytes> = page
                .iter()
                .filter(|element| element.tag == smallest.kind.tag())
                .map(|element| strip_hash_prefix(&element.name))
                .collect();
            for other in others {
                members = self.filter_members_in_set(other, members).await?;
            }
            common += members.len() as i64;
            from = next;
        }
        Ok(Reply::Int(common.min(limit)).into())
    }

    /// Returns an input set's type and size. Fails with WRONGTYPE if the key holds neither a set nor a `kind`.
    async fn read_kind_and_size<'a>(
        self,
        key: &'a Bytes,
        kind: Kind,
    ) -> Result<InputSet<'a>, CommandResult> {
        let is_sorted = kind == Kind::Zset
            && self.run_command("TYPE", [key.clone()]).await?.reply != Reply::status("set");
        let (kind, name) = if is_sorted {
            (Kind::Zset, "ZCARD")
        } else {
            (Kind::Set, "SCARD")
        };
        match self.run_command(name, [key.clone()]).await?.reply {
            Reply::Int(count) => Ok(InputSet { key, kind, count }),
            _ => Err(CommandResult::too_few_replicas(
                "unexpected internal reply: a member count was expected",
            )),
        }
    }

    /// Returns those `members` that are in `set`.
    async fn filter_members_in_set(
        self,
        set: &InputSet<'_>,
        members: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, CommandResult> {
        if members.is_empty() {
            return Ok(members);
        }
        let name = if set.kind == Kind::Zset {
            "ZMSCORE"
        } else {
            "SMISMEMBER"
        };
        let args = [std::slice::from_ref(set.key), &members].concat();
        let Reply::Array(answers) = self.run_command(name, args).await?.reply else {
            return Err(CommandResult::too_few_replicas(
                "unexpected internal reply: one result per member was expected",
            ));
        };
        let present = members
            .into_iter()
            .zip(answers)
            .filter(|(_, answer)| !matches!(answer, Reply::Nil | Reply::Int(0)));
        Ok(present.map(|(member, _)| member).collect())
    }
}

/// Returns the `LIMIT` of validated arguments. Only `LIMIT` options can follow the keys, and the last one wins.
fn parse_limit(args: &[Bytes], key_count: usize) -> i64 {
    let given = args.get(2 + key_count..).and_then(<[Bytes]>::last);
    let limit = given.and_then(|limit| parse_i64(limit));
    limit.filter(|limit| *limit > 0).unwrap_or(i64::MAX)
}
