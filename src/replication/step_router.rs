//! The only access that [steps](super::step) have to routing.

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::Arc;

use super::multi_key::scan::KeyScanner;
use super::step::StepEngine;
use super::{Coordinator, Finished, Started, Task};
use crate::base::id::Region;
use crate::cluster::ClusterView;

/// A restricted handle to the `Coordinator`, with which a step can route a command again. Dereferences to the [`StepEngine`].
/// The handle is borrowed until a task needs its own, so starting a command does not touch the reference count.
pub(crate) struct StepRouter<'a>(Cow<'a, Arc<Coordinator>>);

impl Coordinator {
    pub(crate) fn steps(self: &Arc<Self>) -> StepRouter<'_> {
        StepRouter(Cow::Borrowed(self))
    }
}

impl Deref for StepRouter<'_> {
    type Target = StepEngine;

    fn deref(&self) -> &StepEngine {
        &self.0.steps
    }
}

impl StepRouter<'_> {
    /// Returns a handle that can move into a task.
    pub(super) fn owned(&self) -> StepRouter<'static> {
        StepRouter(Cow::Owned(Arc::clone(&self.0)))
    }

    pub(super) fn run_streamed(&self, task: Task) -> impl Future<Output = Finished> {
        self.0.run_streamed(task)
    }

    pub(super) fn send(&self, region: Region, task: &Task) -> impl Future<Output = Finished> {
        self.0.send(region, task, None)
    }

    pub(super) fn start_unfenced(&self, view: &ClusterView, region: Region, task: Task) -> Started {
        self.0.start_unfenced(view, region, task)
    }

    pub(super) fn scanner(&self) -> KeyScanner<'_> {
        self.0.scanner()
    }

    pub(super) fn lies_in(&self, region: Region, task: &Task) -> bool {
        self.0.lies_in(region, task)
    }
}
