//! Throttles writes to the rate of eviction. Commands that may add data wait for a [byte
//! allowance](redynamo_executor::write_credit), and are refused while eviction cannot free space.

use crate::observe::stats::Stats;
use redynamo_commands::core::errors::DATA_FULL;
use redynamo_commands::core::spec::{Flags, Handler};
use redynamo_commands::{Call, CommandError, Prefixed, Session, Spec};
use redynamo_node::Node;
use redynamo_resp::Arguments;

/// Charges a command against the write allowance set by eviction, without waiting. Returns whether the command may start.
#[inline]
pub(super) fn try_pay(
    session: &Session,
    node: &Node,
    spec: Option<&'static Spec>,
    args: &Arguments,
) -> bool {
    let credit = node.executor.write_credit();
    !credit.is_throttling_writes()
        || adding(session, spec, args).is_none()
        || !credit.is_data_limit_reached() && credit.try_spend(args)
}

/// Delays a command that may add data until eviction has freed space for it, and fails if the data limit is still exceeded. A
/// script is only delayed here; it fails at its first command that adds data.
pub(super) async fn pay(
    session: &Session,
    stats: &Stats,
    node: &Node,
    spec: Option<&'static Spec>,
    args: &Arguments,
) -> Result<(), CommandError> {
    let credit = node.executor.write_credit();
    if credit.is_throttling_writes()
        && let Some(spec) = adding(session, spec, args)
    {
        credit.spend(args).await;
        if node.evictor.is_any_node_over_data_limit().await && spec.flags.has(Flags::DENYOOM) {
            stats.rejected(spec);
            return Err(DATA_FULL.into());
        }
    }
    Ok(())
}

/// Returns the command's specification if the command may add data. For a wrapper such as `DYNAMO.WITH`, the wrapped command is
/// examined.
fn adding(
    session: &Session,
    spec: Option<&'static Spec>,
    args: &Arguments,
) -> Option<&'static Spec> {
    let spec = spec.filter(|spec| session.authenticated && spec.allows(args.len()))?;
    let spec = Prefixed::of(&Call { spec, args }).map_or(spec, |prefixed| prefixed.inner.spec);
    (spec.flags.has(Flags::DENYOOM) || matches!(spec.run, Handler::Script(_))).then_some(spec)
}
