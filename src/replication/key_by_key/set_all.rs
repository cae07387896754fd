//! `MSETNX` and `MSETEX` across slots.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Fallback;
use crate::causality::expiry::Deadline;
use crate::commands::string::SetAll;
use crate::model::Ttl;
use crate::replication::{Finished, Wrote};
use crate::resp::Reply;

impl Fallback<'_> {
    /// `MSETNX`: checks that no key exists, then sets all. The two phases are not atomic.
    pub(super) async fn set_all_if_none(self) -> Result<Finished, Finished> {
        for key in self.task.call().keys() {
            if self.read_image(key).await?.is_some() {
                return Ok(Reply::Int(0).into());
            }
        }
        let pairs = self.task.args.iter().skip(1).cloned().collect();
        let done = self.run_as("MSET", pairs).await?;
        Ok(Finished::done(Reply::Int(1), done.wrote))
    }

    /// `MSETEX`: checks the condition on all keys, then sets them one by one.
    pub(super) async fn set_all_expiring(self) -> Result<Finished, Finished> {
        let call = self.task.call();
        let asked = SetAll::parse(&call, self.coordinator.env.now_ms())?;
        // If a key is given twice, the last value wins.
        let mut pairs = BTreeMap::new();
        for [key, value] in asked.pairs {
            pairs.insert(key.clone(), value.clone());
        }
        if let Some(must_exist) = asked.must_exist {
            let keys: Vec<Bytes> = pairs.keys().cloned().collect();
            let wanted = if must_exist { keys.len() } else { 0 };
            if self.plain("EXISTS", keys).await?.reply != Reply::Int(wanted as i64) {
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
            match self.plain("SET", args).await {
                Ok(done) => wrote.append(&done.wrote),
                Err(failed) if at == 0 => return Err(failed),
                Err(_) => return Err(Finished::unknown("only some of the keys may have been set")),
            }
        }
        Ok(Finished::done(Reply::Int(1), wrote))
    }
}
