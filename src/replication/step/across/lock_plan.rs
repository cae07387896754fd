//! What carries over between the tries at a step.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::open_rounds::RoundClass;
use super::retries::{LockOrder, Retries};
use crate::Task;
use crate::step::locks::KeyLockMode;
use crate::step::two_phase::runner::LockDeadline;
use redynamo_base::id::Db;

pub(super) struct LockPlan {
    /// The head rows of the keys that the step uses.
    pub(super) heads: BTreeSet<Bytes>,
    /// Those that its first task names, or probably derives from these.
    pub(super) expected: BTreeSet<Bytes>,
    /// The databases that the step lists, counts or flushes.
    pub(super) databases: BTreeSet<Db>,
    pub(super) mode: KeyLockMode,
    pub(super) deadline: LockDeadline,
    /// `None` if the task can never share a round.
    pub(super) class: Option<RoundClass>,
    pub(super) retries: Retries,
}

impl LockPlan {
    /// Returns the class of the tasks that may join the next try; `None` if it runs alone.
    pub(super) fn admitted_class(&self) -> Option<RoundClass> {
        self.class.filter(|_| self.retries.sharing.admits_others())
    }

    /// Returns whether the task shares a step with those on other keys. After a setback, only a pipeline does.
    pub(super) fn gathers(&self, task: &Task) -> bool {
        !task.has_script()
            && (task.is_batch() || task.spec.waits.is_none() && self.retries.is_first_try())
    }

    pub(super) fn locks_node_by_node(&self) -> bool {
        self.retries.order == LockOrder::NodeByNode
    }

    pub(super) fn is_ahead(&self) -> bool {
        self.retries.order == LockOrder::Ahead
    }
}
