//! MULTI, DISCARD, WATCH and UNWATCH. The server's connection queues the commands in between, and
//! runs EXEC.
//!
//! A transaction normally commits as one atomic, isolated step. If that is not possible and its keys are in several regions, its
//! commands run one after another, without isolation.

use super::core::call::Call;
use super::core::errors::{Answer, CommandError};
use super::core::handling::{InMulti, Mark};
use super::core::host::Host;
use super::core::session::Session;
use super::core::spec::{ClusterCall, Flags, Group, Handler, Keys, Spec};
pub use crate::core::session::{Multi, WatchedKey};
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    command("DISCARD", "", Handler::Session(discard))
        .doc(
            "Discards a transaction.",
            "2.0.0",
            "O(N), when N is the number of queued commands",
        )
        .flags(CHEAP)
        .in_multi(InMulti::AtOnce),
    command("EXEC", "", Handler::Session(exec))
        .doc(
            "Runs the commands of a transaction: isolated and all or nothing, over any keys.",
            "1.2.0",
            "Depends on commands in the transaction",
        )
        .flags(ALWAYS.and(Flags::SKIP_SLOWLOG))
        .in_multi(InMulti::Executes),
    command("MULTI", "", Handler::Session(multi))
        .doc(
            "Begins a transaction: commands are queued until EXEC.",
            "1.2.0",
            "O(1)",
        )
        .flags(CHEAP)
        .in_multi(InMulti::AtOnce)
        .mark(Mark::BeginsTransaction),
    command("UNWATCH", "", Handler::Session(unwatch))
        .doc("Stops watching all keys.", "2.2.0", "O(1)")
        .flags(CHEAP),
    command("WATCH", "key [key ...]", Handler::Cluster(watch))
        .doc(
            "Watches keys, so that the next EXEC aborts if any of them changes.",
            "2.2.0",
            "O(1) for every key.",
        )
        .flags(CHEAP)
        .keys(Keys::ALL)
        .access(&[&["RO"]])
        .in_multi(InMulti::AtOnce),
];

const fn command(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Transactions, run)
}

const ALWAYS: Flags = Flags::NOSCRIPT.and(Flags::LOADING).and(Flags::STALE);
const CHEAP: Flags = ALWAYS.and(Flags::FAST).and(Flags::ALLOW_BUSY);

/// The error of `EXEC` after a command failed to queue.
pub const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";
/// Converts an error of `EXEC` itself to `EXECABORT`, which reports the transaction as discarded.
pub fn aborted(why: CommandError) -> CommandError {
    match why {
        CommandError::Refused(text) | CommandError::Hindered(_, text) => {
            let why = text.strip_prefix("ERR ").unwrap_or(&text);
            format!("EXECABORT Transaction discarded because of: {why}").into()
        }
        fault => fault,
    }
}

/// The error for a command that is not allowed in a transaction.
pub const NOT_IN_MULTI: &str = "ERR Command not allowed inside a transaction";

fn multi(_: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    if session.multi.is_some() {
        return Err("ERR MULTI calls can not be nested".into());
    }
    session.multi = Some(Multi::default());
    Ok(Reply::ok())
}

/// EXEC outside a transaction. Inside one, the connection runs the queue itself.
fn exec(_: &Call, _: &mut Session, _: &dyn Host) -> Answer {
    Err("ERR EXEC without MULTI".into())
}

fn discard(_: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    if session.multi.take().is_none() {
        return Err("ERR DISCARD without MULTI".into());
    }
    session.watched = None;
    Ok(Reply::ok())
}

fn unwatch(_: &Call, session: &mut Session, _: &dyn Host) -> Answer {
    session.watched = None;
    Ok(Reply::ok())
}

fn watch(call: &Call, session: &Session) -> Result<ClusterCall, CommandError> {
    match session.multi {
        Some(_) => Err("ERR WATCH inside MULTI is not allowed".into()),
        None => Ok(ClusterCall::Watch(call.args[1..].to_vec())),
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn exec_and_discard_require_multi() {
        let mut bench = Bench::new();
        bench.check("EXEC", "-ERR EXEC without MULTI\r\n");
        bench.check("DISCARD", "-ERR DISCARD without MULTI\r\n");
        bench.check("MULTI", "+OK\r\n");
        bench.check("MULTI", "-ERR MULTI calls can not be nested\r\n");
        bench.check("DISCARD", "+OK\r\n");
        assert!(bench.session.multi.is_none());
        bench.check("UNWATCH", "+OK\r\n");
    }
}
