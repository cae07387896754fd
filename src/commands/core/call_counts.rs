//! What the statistics count of a call, apart from its time.

use smallvec::SmallVec;

use super::spec::{Combine, Handler, KeyByKey, Spec};
use redynamo_resp::Reply;

/// Returns the keyspace hits and misses that the reply of a read shows. Integer replies (`EXISTS`, `STRLEN`) show none.
#[inline]
pub fn hits_and_misses(spec: &Spec, reply: &Reply) -> (u64, u64) {
    match reply {
        _ if !matches!(spec.run, Handler::Read(_)) => (0, 0),
        Reply::Bulk(_) => (1, 0),
        Reply::Nil => (0, 1),
        Reply::Array(values) if counts_items_as_lookups(spec) => {
            let misses = values.iter().filter(|value| **value == Reply::Nil).count() as u64;
            (values.len() as u64 - misses, misses)
        }
        Reply::Encoded { count, nils, .. } if counts_items_as_lookups(spec) => {
            (count.saturating_sub(*nils).into(), (*nils).into())
        }
        _ => (0, 0),
    }
}

/// Returns whether each item of a command's reply is a hit or a miss, as for `MGET`.
#[inline]
fn counts_items_as_lookups(spec: &Spec) -> bool {
    spec.key_by_key == KeyByKey::Split(Combine::Interleave)
}

/// The calls that a script has made. They are counted once it takes effect, since it may be evaluated more than once.
#[derive(Default)]
pub struct ScriptCalls {
    pub commands: SmallVec<CalledCommand, 4>,
    pub hits: u64,
    pub misses: u64,
}

pub struct CalledCommand {
    pub spec: &'static Spec,
    pub calls: u32,
    pub failed: u32,
}

impl ScriptCalls {
    #[inline]
    pub fn add(&mut self, spec: &'static Spec, reply: &Reply) {
        let (hits, misses) = hits_and_misses(spec, reply);
        self.hits += hits;
        self.misses += misses;
        let failed = reply.is_error().into();
        let mut known = self.commands.iter_mut();
        match known.find(|it| std::ptr::eq(it.spec, spec)) {
            Some(it) => {
                it.calls = it.calls.saturating_add(1);
                it.failed = it.failed.saturating_add(failed);
            }
            None => self.commands.push(CalledCommand {
                spec,
                calls: 1,
                failed,
            }),
        }
    }
}
