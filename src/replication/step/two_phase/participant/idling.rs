//! What a participant does between the requests of its runner.

use tokio::sync::mpsc;
use tokio::time::timeout;

use super::{ActionRequest, Participant};
use crate::shared::running_scripts::BusyHold;
use crate::step::consensus::calls::send_step_request_with_deadline;
use crate::step::locks::KeyLockMode;
use redynamo_base::timeouts::replication::LIVENESS_CHECK;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo_peer::{StepRequest, StepResponse};
use redynamo_resp::Reply;

impl Participant {
    /// Waits for the runner's next request, and periodically asks the runner whether the step is still running. Returns `None` if it
    /// is not, or if the runner does not respond. While its script is busy, those who wait for the step's keys are told so.
    pub(super) async fn next_request(
        &mut self,
        requests: &mut mpsc::UnboundedReceiver<ActionRequest>,
    ) -> Option<ActionRequest> {
        let (core, (runner, step), mut _busy) = (&self.two_phase.core, self.id, None);
        loop {
            if let Ok(request) = timeout(LIVENESS_CHECK.of(core.timeout), requests.recv()).await {
                return request;
            }
            let asking = send_step_request_with_deadline(
                &self.two_phase.consensus,
                runner,
                StepRequest::IsRunning { step },
                core.call_deadline(),
            );
            let response = tokio::select! {
                biased;
                request = requests.recv() => return request,
                response = Box::pin(asking) => response,
            };
            _busy = match response {
                StepResponse::Done => None,
                StepResponse::Failed {
                    outcome: CommandOutcome::NotDone(Obstacle::Busy),
                    reply: Reply::Error(error),
                } => Some(self.hold_as_busy(&error)),
                _ => return None,
            };
        }
    }

    fn hold_as_busy(&self, error: &[u8]) -> BusyHold {
        let has_all_keys = self.mode == KeyLockMode::Everything;
        let regions = (!has_all_keys).then(|| self.terms.keys().copied().collect());
        let scripts = &self.two_phase.core.running_scripts;
        scripts.hold_as_busy(regions, String::from_utf8_lossy(error).into_owned())
    }
}
