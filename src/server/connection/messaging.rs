//! What a connection waits for so that messages reach other nodes' subscribers: room on the links before it publishes, and the
//! other nodes' knowledge of its subscriptions before it confirms them.
//!
//! A run of subscription commands waits once, before its replies are written. Any other command waits first, since a client may
//! take its effect as a sign that the subscriptions are in place.

use super::Connection;
use redynamo_commands::core::session::goes_with_listening;
use redynamo_commands::node::pubsub::News;
use redynamo_commands::{Call, Prefixed, Spec};
use redynamo_node::Node;
use redynamo_resp::Arguments;

impl Connection {
    /// Returns whether a request must wait for the sharing of subscriptions, or be [paced](pace).
    #[inline]
    pub(super) fn must_await_peers(
        &self,
        node: &Node,
        spec: Option<&'static Spec>,
        args: &Arguments,
    ) -> bool {
        self.session.has_unshared_subscriptions && !spec.is_some_and(goes_with_listening)
            || node.executor.publisher().has_backlog() && must_pace(node, spec, args)
    }

    /// Waits until the other nodes send the messages of this connection's subscriptions.
    pub(super) async fn share_subscriptions(&mut self) {
        if std::mem::take(&mut self.session.has_unshared_subscriptions) {
            Box::pin(self.server.shared.subscriptions().share()).await;
        }
    }
}

fn must_pace(node: &Node, spec: Option<&'static Spec>, args: &Arguments) -> bool {
    let publisher = node.executor.publisher();
    inner_call(spec, args).is_some_and(|call| match News::of(&call) {
        Some(message) => publisher.must_pace_message(&message),
        None => publisher.must_pace_write(call.spec),
    })
}

/// Waits until the links to other nodes have room for what a request may publish.
pub(super) async fn pace(node: &Node, spec: Option<&'static Spec>, args: &Arguments) {
    let publisher = node.executor.publisher();
    if publisher.has_backlog() && must_pace(node, spec, args) {
        match inner_call(spec, args).and_then(|call| News::of(&call)) {
            Some(message) => publisher.pace_message(&message).await,
            None => publisher.pace_write().await,
        }
    }
}

/// Returns a request's call without a prefix such as `DYNAMO.WITH`, unless its argument count is wrong.
fn inner_call<'a>(spec: Option<&'static Spec>, args: &'a Arguments) -> Option<Call<'a>> {
    let spec = spec.filter(|spec| spec.allows(args.len()))?;
    let call = Call { spec, args };
    let inner = Prefixed::of(&call).map_or(call, |prefixed| prefixed.inner);
    inner.spec.allows(inner.args.len()).then_some(inner)
}
