//! `MSETNX` and `MSETEX` across slots.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::known;
use crate::causality::expiry::Deadline;
use crate::commands::Call;
use crate::commands::string::SetAll;
use crate::model::Ttl;
use crate::replication::{Coordinator, Finished, Task, Wrote};
use crate::resp::Reply;

impl Coordinator {
    /// MSETNX: looks at all keys first, then sets them. Exact only within one slot.
    pub(super) async fn set_all_if_none(
        self: &Arc<Self>,
        task: &Task,
    ) -> Result<Finished, Finished> {
        for key in self.keys_of(task) {
            if self.read_image(task, task.db, key).await?.is_some() {
                return Ok(Reply::Int(0).into());
            }
        }
        let set = known("MSET")?;
        let done = self
            .run_boxed(Task {
                spec: set,
                ..task.clone()
            })
            .await;
        Ok(if done.reply.is_error() {
            done
        } else {
            Finished::done(Reply::Int(1), done.wrote)
        })
    }

    /// MSETEX, in the same way.
    pub(super) async fn set_all_expiring(
        self: &Arc<Self>,
        task: &Task,
    ) -> Result<Finished, Finished> {
        let call = Call {
            spec: task.spec,
            args: &task.args,
        };
        let asked = SetAll::parse(&call, self.env.now_ms())?;
        // Of a key that is named twice, the last value counts.
        let mut pairs = BTreeMap::new();
        for [key, value] in asked.pairs {
            pairs.insert(key.clone(), value.clone());
        }
        if let Some(must_exist) = asked.must_exist {
            let keys: Vec<Bytes> = pairs.keys().cloned().collect();
            let wanted = if must_exist { keys.len() } else { 0 };
            if self.plain(task, "EXISTS", keys).await?.reply != Reply::Int(wanted as i64) {
                return Ok(Reply::Int(0).into());
            }
        }
        let options: Vec<Bytes> = match asked.ttl {
            Ttl::Keep => vec!["KEEPTTL".into()],
            Ttl::Set(Deadline::At(at)) => vec!["PXAT".into(), at.to_string().into()],
            Ttl::Set(Deadline::Never) => Vec::new(),
        };
        let mut wrote = Wrote::default();
        for (at, (key, value)) in pairs.into_iter().enumerate() {
            let args = [&[key, value][..], &options].concat();
            match self.plain(task, "SET", args).await {
                Ok(done) => wrote.append(&done.wrote),
                Err(failed) if at == 0 => return Err(failed),
                Err(_) => return Err(Finished::unknown("only some of the keys may have been set")),
            }
        }
        Ok(Finished::done(Reply::Int(1), wrote))
    }
}
