//! Finds out which steps come before a cut, and waits for them. See rule 34 (batches).

use std::future::pending;

use futures_util::future::join_all;
use tokio::time::{Duration, timeout};

use super::Consensus;
use super::calls::send_step_request;
use crate::shared::gate::{StepId, WritePauseGuard};
use redynamo_base::sort::set_of;
use redynamo_peer::{StepRequest, StepResponse};

/// Waits until the steps that had passed the gate at all their coordinators are applied here.
pub async fn await_steps_before_cut(consensus: &Consensus, closed: &WritePauseGuard) {
    let mut asked = Vec::new();
    for (ticket @ ((runner, step), _), elsewhere) in closed.passed_steps() {
        let (view, cut) = (consensus.core.view.load(), closed.cut);
        let nodes = set_of(elsewhere.into_iter().filter_map(|it| view.coordinator(it)));
        for node in nodes.into_iter().filter(|it| *it != view.me) {
            let request = StepRequest::HoldsBack { runner, step, cut };
            let answer = send_step_request(consensus, node, request);
            asked.push(async move {
                if matches!(answer.await, StepResponse::Done) {
                    closed.put_after_cut(ticket);
                }
            });
        }
    }
    let asking = async {
        join_all(asked).await;
        pending().await
    };
    tokio::select! {
        biased;
        () = closed.await_earlier_steps() => {}
        () = asking => {}
    }
}

/// Returns how long ago the oldest write that comes after a cut may have been evaluated. Call it while the gate is closed.
pub fn age_of_later_writes(consensus: &Consensus) -> Duration {
    consensus.locks.age_of_oldest_writer()
}

/// Answers [`StepRequest::HoldsBack`], which may arrive before the cut does.
pub(crate) async fn holds_back(consensus: &Consensus, step: StepId, cut: u64) -> bool {
    let core = &consensus.core;
    timeout(core.timeout, core.gate.holds_back(step, cut)).await == Ok(true)
}
