//! `ACL`: users, their passwords and their rights, as in Redis 7.2, with the rules for databases of Valkey 9.
//!
//! ```text
//! Users ─▶ Record (one a name, replicated) ─▶ User ─▶ Selector ─▶ Permitted commands, patterns, databases
//!                                                        ▲
//!                         a command's declaration ─▶ Needs ─▶ Denial ─▶ DenialLog
//! ```
//!
//! This file runs the subcommands that `node::acl` declares.

mod categories;
mod denial_log;
mod login;
pub mod needs;
mod permitted;
mod record;
mod rule;
mod selector;
mod sentinel_rights;
mod user;
mod users;

use bytes::Bytes;

pub(crate) use self::categories::{CATEGORIES, categories};
pub use self::denial_log::DenialLog;
pub(crate) use self::needs::{access_words, access_words_of_call};
pub use self::record::UserRecord;
pub use self::rule::is_word;
pub(crate) use self::rule::{BadRule, RuleError};
pub use self::user::User;
pub use self::users::Declared;
pub use self::users::Users;
use super::core::call::{Call, int_reply, is_one_of};
pub use super::core::credential::Login;
pub use super::core::credential::{Credential, PasswordHash};
use super::core::errors::{Answer, CommandError, miscounted, misused};
use super::core::host::{AclCommand, Host};
use super::core::session::{DEFAULT_USER, Session};
use super::core::spec::Spec;
use super::{everything, lookup};
pub use crate::core::denial::{CallSite, Denial, DenialReason};
use redynamo_base::memory::{HEADROOM, NoHeadroom};
use redynamo_resp::Reply;

/// Implements [`Host::acl`] over a node's users and its log of denials.
pub fn run(
    command: AclCommand,
    call: &Call,
    session: &Session,
    users: &Users,
    denials: &DenialLog,
    host: &dyn Host,
) -> Answer {
    match command {
        AclCommand::Cat => cat(call),
        AclCommand::DelUser => del_user(call, users),
        AclCommand::DryRun => dry_run(call, session, users),
        AclCommand::GetUser => get_user(call, users),
        AclCommand::List => list(users),
        AclCommand::Log => log(call, denials, host),
        AclCommand::SetUser => set_user(call, users, host),
        AclCommand::Users => names(users),
    }
}

fn cat(call: &Call) -> Answer {
    match call.args {
        [_, _] => Ok(Reply::array(CATEGORIES.map(Reply::bulk_static))),
        [_, _, category] => {
            let Some(category) = CATEGORIES.iter().find(|name| is_one_of(category, &[name])) else {
                let category = String::from_utf8_lossy(category);
                return Err(format!("ERR Unknown category '{category}'").into());
            };
            let specs = everything().filter(|spec| categories(spec).contains(category));
            Ok(Reply::array(specs.map(Spec::full_name).map(Reply::bulk)))
        }
        _ => Err(misused(call)),
    }
}

fn names(users: &Users) -> Answer {
    let names = users.all().into_iter().map(|(name, _)| name);
    Ok(Reply::array(names.map(Reply::Bulk)))
}

fn list(users: &Users) -> Answer {
    let lines = users.all().into_iter().map(|(name, user)| user.line(&name));
    Ok(Reply::array(lines.map(Reply::bulk)))
}

fn get_user(call: &Call, users: &Users) -> Answer {
    Ok(users
        .get(call.arg(2))
        .map_or(Reply::Nil, |(user, _)| user.describe()))
}

fn set_user(call: &Call, users: &Users, host: &dyn Host) -> Answer {
    if !is_word(call.arg(2)) {
        return Err("ERR Usernames can't contain spaces or null characters".into());
    }
    check_room(users, call.arg(2), call.cursor(3).rest())?;
    let all_channels = host
        .config_get(&["acl-pubsub-default".into()])
        .iter()
        .any(|(_, value)| value == "allchannels");
    let changed = users.update(call.arg(2), |user| {
        user.cloned()
            .unwrap_or_else(|| User::new(all_channels))
            .with(call.cursor(3).rest(), all_channels)
    });
    changed.map_err(|BadRule { rule, why }| match why {
        RuleError::Unmatched => {
            format!("ERR Unmatched parenthesis in acl selector starting at '{rule}'.")
        }
        _ => format!("ERR Error in ACL SETUSER modifier '{rule}': {why}"),
    })?;
    Ok(Reply::ok())
}

/// Checks that the new rules fit within `maxmemory`. Revoking rights is always allowed.
fn check_room(users: &Users, name: &Bytes, rules: &[Bytes]) -> Result<(), NoHeadroom> {
    // An existing user needs more memory only if a rule adds a password, pattern, selector or command. Otherwise skip the check.
    let adds = |rule: &Bytes| rule.first().is_some_and(|first| b">#~%&(+".contains(first));
    if users.get(name).is_some() && !rules.iter().any(adds) {
        return Ok(());
    }
    let added = name.len() + rules.iter().map(Bytes::len).sum::<usize>();
    HEADROOM.check_kept(users.bytes() + added)
}

fn del_user(call: &Call, users: &Users) -> Answer {
    let names = call.cursor(2).rest();
    if names.iter().any(|name| name == DEFAULT_USER) {
        return Err("ERR The 'default' user cannot be removed".into());
    }
    let removed = names.iter().filter(|name| users.remove(name)).count();
    Ok(int_reply(removed))
}

fn dry_run(call: &Call, session: &Session, users: &Users) -> Answer {
    let refuse = |what: &str, name: &Bytes| -> CommandError {
        format!("ERR {what} '{}' not found", String::from_utf8_lossy(name)).into()
    };
    let (user, _) = users
        .get(call.arg(2))
        .ok_or_else(|| refuse("User", call.arg(2)))?;
    let args = call.cursor(3).rest();
    let spec = lookup(args).map_err(|_| refuse("Command", call.arg(3)))?;
    if !spec.allows(args.len()) {
        return Err(miscounted(spec, args));
    }
    match user.check(&Call { spec, args }, session.db) {
        // `ACL DRYRUN` ignores a denial of the keys that `SORT` reads through `BY` or `GET` patterns, because Redis checks those
        // only when the command runs.
        Err(denial) if denial.reason != DenialReason::UnnamedKeys => {
            Ok(Reply::bulk(denial.explanation(call.arg(2))))
        }
        _ => Ok(Reply::ok()),
    }
}

fn log(call: &Call, denials: &DenialLog, host: &dyn Host) -> Answer {
    let count = match call.args {
        [_, _] => 10,
        [_, _, option] if option.eq_ignore_ascii_case(b"reset") => {
            denials.clear();
            return Ok(Reply::ok());
        }
        [_, _, _] => usize::try_from(call.int(2)?).unwrap_or(0),
        _ => return Err(misused(call)),
    };
    Ok(denials.latest(count, host.now_ms()))
}

/// The error of `ACL LOAD` and `ACL SAVE` without an `aclfile`.
pub const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via \
the ACL SETUSER command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to \
store users in the Redis configuration.";

#[cfg(test)]
mod laws_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::find;
    use crate::testing::Bench;

    #[test]
    fn only_the_default_user_exists_initially() {
        let mut bench = Bench::new();
        bench.check("ACL WHOAMI", "$7\r\ndefault\r\n");
        bench.check("ACL USERS", "*1\r\n$7\r\ndefault\r\n");
        assert!(
            bench
                .run("ACL LIST")
                .contains("user default on nopass sanitize-payload ~* &* +@all")
        );
        assert!(
            bench
                .run("ACL GETUSER default")
                .starts_with("*12\r\n$5\r\nflags\r\n*3\r\n$2\r\non\r\n$6\r\nnopass\r\n")
        );
        bench.check("ACL GETUSER other", "$-1\r\n");
        bench.check(
            "ACL DELUSER default",
            "-ERR The 'default' user cannot be removed\r\n",
        );
        bench.check("ACL DELUSER other", ":0\r\n");
        bench.check("ACL LOG", "*0\r\n");
        bench.check("ACL LOG RESET", "+OK\r\n");
        bench.check(
            "ACL LOG x",
            "-ERR value is not an integer or out of range\r\n",
        );
    }

    #[test]
    fn dryrun_permits_the_default_user_and_validates_its_arguments() {
        let mut bench = Bench::new();
        bench.check("ACL DRYRUN default ping", "+OK\r\n");
        bench.check("ACL DRYRUN default client id", "+OK\r\n");
        bench.check(
            "ACL DRYRUN default nosuch",
            "-ERR Command 'nosuch' not found\r\n",
        );
        bench.check("ACL DRYRUN other ping", "-ERR User 'other' not found\r\n");
        bench.check(
            "ACL DRYRUN default echo",
            "-ERR wrong number of arguments for 'echo' command\r\n",
        );
    }

    #[test]
    fn genpass_returns_one_hex_digit_per_four_bits() {
        let mut bench = Bench::new();
        bench.check("ACL GENPASS 5", "$2\r\nab\r\n");
        assert!(bench.run("ACL GENPASS").starts_with("$64\r\n"));
        assert!(bench.run("ACL GENPASS 4096").starts_with("$1024\r\n"));
        assert!(
            bench
                .run("ACL GENPASS 0")
                .starts_with("-ERR ACL GENPASS argument must be")
        );
        assert!(
            bench
                .run("ACL GENPASS 4097")
                .starts_with("-ERR ACL GENPASS argument must be")
        );
    }

    #[test]
    fn acl_categories_are_derived_from_command_group_and_flags() {
        let of = |name: &str| categories(find(name.as_bytes()).unwrap());
        assert_eq!(of("ping"), ["fast", "connection"]);
        assert_eq!(of("client"), ["slow"]);
        assert_eq!(of("shutdown"), ["admin", "slow", "dangerous"]);
        assert_eq!(of("lastsave"), ["admin", "fast", "dangerous"]);
        assert_eq!(of("command"), ["slow", "connection"]);
    }

    #[test]
    fn categories_are_listed_with_their_commands() {
        let mut bench = Bench::new();
        assert!(
            bench
                .run("ACL CAT")
                .starts_with("*25\r\n$8\r\nkeyspace\r\n")
        );
        let text = bench.run("ACL CAT Connection");
        assert!(
            text.contains("\r\nping\r\n")
                && text.contains("\r\nclient|kill\r\n")
                && !text.contains("\r\ninfo\r\n")
        );
        bench.check("ACL CAT nosuch", "-ERR Unknown category 'nosuch'\r\n");
    }
}
