//! Lets an [interceptor](super::Interceptor) send a request later.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::{Net, PendingCall};
use redynamo_base::id::NodeId;
use redynamo_peer::Request;

impl Net {
    /// Sends a request after `delay`, unless its sender has restarted by then. No interceptor sees it.
    pub fn call_after(
        self: Arc<Self>,
        delay: Duration,
        (from, to): (NodeId, NodeId),
        request: Request,
    ) -> PendingCall {
        let incarnation = self.state.lock().hosts[&from].incarnation;
        let call = move |()| self.call((from, incarnation), to, &request);
        tokio::time::sleep(delay).then(call).boxed()
    }
}
