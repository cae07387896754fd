//! Throttles writes to the rate of eviction. Commands that may add data wait for a [byte
//! allowance](redynamo_executor::write_credit) under the node's limit and under that of their database, and are refused while
//! eviction cannot free space.

use crate::observe::stats::Stats;
use redynamo_base::id::Db;
use redynamo_commands::core::call::int_as;
use redynamo_commands::core::errors::{DATA_FULL, DATABASE_FULL};
use redynamo_commands::core::spec::{Flags, Handler, Reach};
use redynamo_commands::{Call, CommandError, Prefixed, Session, Spec};
use redynamo_executor::write_credit::WriteCredit;
use redynamo_node::Node;
use redynamo_resp::Arguments;

/// A command that may add data.
struct Addition {
    spec: &'static Spec,
    db: Db,
    /// Whether the data may be new to the node, and not only to the database.
    adds_to_node: bool,
}

/// Charges a command against the write allowances set by eviction, without waiting. Returns whether the command may start.
#[inline]
pub(super) fn try_pay(
    (session, db): (&Session, Db),
    node: &Node,
    spec: Option<&'static Spec>,
    args: &Arguments,
) -> bool {
    let credits = node.executor.write_credits();
    let pays = |credit: &WriteCredit| {
        !credit.is_throttling_writes() || !credit.is_data_limit_reached() && credit.try_spend(args)
    };
    !credits.of_node().is_throttling_writes()
        || addition((session, db), spec, args).is_none_or(|it| {
            credits.of_database(it.db).is_none_or(|own| pays(own))
                && (!it.adds_to_node || pays(credits.of_node()))
        })
}

/// Delays a command that may add data to `db` until eviction has freed space for it, and fails if a limit is still exceeded. A
/// script is only delayed here; it fails at its first command that adds data.
pub(super) async fn pay(
    (session, db): (&Session, Db),
    stats: &Stats,
    node: &Node,
    spec: Option<&'static Spec>,
    args: &Arguments,
) -> Result<(), CommandError> {
    let credits = node.executor.write_credits();
    if !credits.of_node().is_throttling_writes() {
        return Ok(());
    }
    let Some(it) = addition((session, db), spec, args) else {
        return Ok(());
    };
    let own = credits.of_database(it.db);
    let own = own.filter(|credit| credit.is_throttling_writes());
    let limits = [
        own.map(|_| (node.evictors.of_database(it.db), DATABASE_FULL)),
        it.adds_to_node
            .then(|| (node.evictors.of_node().clone(), DATA_FULL)),
    ];
    for (evictor, refusal) in limits.into_iter().flatten() {
        evictor.client_write_credit().spend(args).await;
        let is_full = Box::pin(evictor.is_any_node_over_data_limit()).await;
        if is_full && !matches!(it.spec.run, Handler::Script(_)) {
            stats.rejected(it.spec);
            return Err(refusal.into());
        }
    }
    Ok(())
}

/// For a wrapper such as `DYNAMO.WITH`, the wrapped command is examined.
fn addition(
    (session, db): (&Session, Db),
    spec: Option<&'static Spec>,
    args: &Arguments,
) -> Option<Addition> {
    let spec = spec.filter(|spec| session.authenticated && spec.allows(args.len()))?;
    let call = Call { spec, args };
    let Call { spec, args } = Prefixed::of(&call).map_or(call, |prefixed| prefixed.inner);
    let target = match spec.reach {
        // `COPY` and `MOVE`.
        Reach::DatabasesFrom(first) if spec.flags.has(Flags::WRITE) && first > 1 => {
            args.iter().skip(first).rev().find_map(|it| int_as(it))
        }
        _ => None,
    };
    let adds_to_node = spec.flags.has(Flags::DENYOOM) || matches!(spec.run, Handler::Script(_));
    (adds_to_node || target.is_some()).then_some(Addition {
        spec,
        db: target.map_or(db, Db),
        adds_to_node,
    })
}
