//! Commands that may add data wait for [credit](crate::replication::write_credit), and are refused while no room can be made.

use super::Connection;
use crate::commands::core::errors::DATA_FULL;
use crate::commands::core::spec::{Flags, Handler};
use crate::commands::{Call, CommandError, Prefixed, Spec};
use crate::node::Node;
use crate::resp::Arguments;

impl Connection {
    /// Pays for a command if it can start at once.
    #[inline]
    pub(super) fn try_pay(
        &self,
        node: &Node,
        spec: Option<&'static Spec>,
        args: &Arguments,
    ) -> bool {
        let credit = &node.coordinator.credit;
        !credit.is_on()
            || self.adding(spec, args).is_none()
            || !credit.is_full() && credit.try_spend(args)
    }

    /// Waits until a command is paid for. A script is not refused here, but at its first command that adds data.
    pub(super) async fn pay(
        &mut self,
        node: &Node,
        spec: Option<&'static Spec>,
        args: &Arguments,
    ) -> Result<(), CommandError> {
        let credit = &node.coordinator.credit;
        if credit.is_on()
            && let Some(spec) = self.adding(spec, args)
        {
            credit.spend(args).await;
            if credit.is_full() && spec.flags.has(Flags::DENYOOM) {
                self.server.stats.rejected(spec);
                return Err(DATA_FULL.into());
            }
        }
        Ok(())
    }

    /// The command, or the one behind its prefix, if it may add data.
    fn adding(&self, spec: Option<&'static Spec>, args: &Arguments) -> Option<&'static Spec> {
        let spec = spec.filter(|spec| self.session.authenticated && spec.allows(args.len()))?;
        let spec = Prefixed::of(&Call { spec, args }).map_or(spec, |prefixed| prefixed.inner.spec);
        (spec.flags.has(Flags::DENYOOM) || matches!(spec.run, Handler::Script(_))).then_some(spec)
    }
}
