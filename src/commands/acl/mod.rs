//! `ACL`: users, their passwords and their rights, as in Redis 7.2, with the rules for databases of Valkey 9.
//!
//! ```text
//! Users ─▶ Record (one a name, replicated) ─▶ User ─▶ Selector ─▶ Permitted commands, patterns, databases
//!                                                        ▲
//!                         a command's declaration ─▶ Needs ─▶ Denial ─▶ DenialLog
//! ```
//!
//! This file has the subcommands.

mod categories;
mod denial_log;
mod login;
mod needs;
mod permitted;
mod record;
mod rule;
mod selector;
mod user;
mod users;

use bytes::Bytes;

pub use self::categories::{CATEGORIES, categories};
pub use self::denial_log::DenialLog;
pub use self::login::Login;
pub use self::needs::{access_words, access_words_of_call};
pub use self::record::UserRecord;
pub use self::rule::{BadRule, RuleError, is_word};
pub use self::user::User;
pub use self::users::{Declared, Users};
use super::core::call::Call;
pub use super::core::credential::{Credential, PasswordHash};
use super::core::errors::{Answer, CommandError, miscounted, misused};
use super::core::host::Host;
use super::core::session::{DEFAULT_USER, Session};
use super::core::spec::{Flags, Group, Handler, Spec};
use super::help;
use super::{everything, lookup};
pub use crate::commands::core::denial::{CallSite, Denial, DenialReason};
use crate::resp::Reply;

/// The subcommands.
pub static TABLE: &[Spec] = &[
    sub("CAT", "[category]", cat).arity(-2).doc(
        "Lists categories, or the commands of one.",
        "6.0.0",
        "O(1) since the categories and commands are a fixed set.",
    ),
    sub("DELUSER", "username [username ...]", del_user)
        .arity(-3)
        .flags(Flags::ADMIN)
        .doc(
            "Removes users on all nodes, and ends their connections.",
            "6.0.0",
            "O(1) amortized time considering the typical user.",
        )
        .tips(ALL_NODES),
    sub("DRYRUN", "username command [arg [arg ...]]", dry_run)
        .arity(-4)
        .flags(Flags::ADMIN)
        .doc("Says whether a user may run a command.", "7.0.0", "O(1)."),
    sub("GENPASS", "[bits]", gen_pass).arity(-2).doc(
        "Makes a password that nobody can guess.",
        "6.0.0",
        "O(1)",
    ),
    sub("GETUSER", "username", get_user)
        .arity(3)
        .flags(Flags::ADMIN)
        .doc(
            "Describes a user.",
            "6.0.0",
            "O(N). Where N is the number of password, command and pattern rules that the user has.",
        ),
    help::spec("ACL", Group::Server, "6.0.0"),
    sub("LIST", "", list)
        .flags(Flags::ADMIN)
        .doc("Describes all users.", "6.0.0", PER_USER),
    new("LOAD", "", Handler::Session(load))
        .flags(Flags::ADMIN)
        .doc(
            "Replaces the users of all nodes by those in this node's ACL file.",
            "6.0.0",
            PER_USER,
        ),
    sub("LOG", "[count | RESET]", log)
        .arity(-2)
        .flags(Flags::ADMIN)
        .doc(
            "Returns what this node has refused users lately.",
            "6.0.0",
            "O(N) with N being the number of entries shown.",
        ),
    sub("SAVE", "", save)
        .flags(Flags::ADMIN)
        .doc(
            "Writes all users to this node's ACL file.",
            "6.0.0",
            PER_USER,
        )
        .tips(ALL_NODES),
    sub("SETUSER", "username [rule [rule ...]]", set_user)
        .arity(-3)
        .flags(Flags::ADMIN)
        .doc(
            "Makes or changes a user, on all nodes.",
            "6.0.0",
            "O(N). Where N is the number of rules provided.",
        )
        .tips(ALL_NODES),
    sub("USERS", "", users)
        .flags(Flags::ADMIN)
        .doc("Lists the names of users.", "6.0.0", PER_USER),
    sub("WHOAMI", "", who_am_i).doc("Returns the connection's user.", "6.0.0", "O(1)"),
];

const ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];
const PER_USER: &str = "O(N). Where N is the number of configured users.";

const fn sub(
    name: &'static str,
    syntax: &'static str,
    run: fn(&Call, &Session, &dyn Host) -> Answer,
) -> Spec {
    new(name, syntax, Handler::Node(run))
}

const fn new(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Server, run)
        .of("ACL")
        .arity(2)
        .flags(Flags::NOSCRIPT.and(Flags::LOADING).and(Flags::STALE))
}

fn cat(call: &Call, _: &Session, _: &dyn Host) -> Answer {
    let names = |names: Vec<String>| Ok(Reply::array(names.into_iter().map(Reply::bulk)));
    match call.args {
        [_, _] => Ok(Reply::array(CATEGORIES.map(Reply::bulk_static))),
        [_, _, category] => {
            let Some(category) = CATEGORIES
                .into_iter()
                .find(|name| category.eq_ignore_ascii_case(name.as_bytes()))
            else {
                return Err(format!(
                    "ERR Unknown category '{}'",
                    String::from_utf8_lossy(category)
                )
                .into());
            };
            names(
                everything()
                    .filter(|spec| categories(spec).contains(&category))
                    .map(Spec::full_name)
                    .collect(),
            )
        }
        _ => Err(misused(call)),
    }
}

fn who_am_i(_: &Call, session: &Session, _: &dyn Host) -> Answer {
    Ok(Reply::Bulk(session.user.clone()))
}

fn users(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    Ok(Reply::array(
        host.users()
            .all()
            .into_iter()
            .map(|(name, _)| Reply::Bulk(name)),
    ))
}

fn list(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    Ok(Reply::array(
        host.users()
            .all()
            .iter()
            .map(|(name, user)| Reply::bulk(user.line(name))),
    ))
}

fn get_user(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    Ok(host
        .users()
        .get(call.arg(2))
        .map_or(Reply::Nil, |(user, _)| user.describe()))
}

fn set_user(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    if !is_word(call.arg(2)) {
        return Err("ERR Usernames can't contain spaces or null characters".into());
    }
    host.may_change_users()?;
    let all_channels = host
        .config_get(&["acl-pubsub-default".into()])
        .iter()
        .any(|(_, value)| value == "allchannels");
    let changed = host.users().update(call.arg(2), |user| {
        user.cloned()
            .unwrap_or_else(|| User::new(all_channels))
            .with(call.cursor(3).rest(), all_channels)
    });
    match changed {
        Ok(()) => Ok(Reply::ok()),
        Err(BadRule {
            rule,
            why: RuleError::Unmatched,
        }) => {
            Err(format!("ERR Unmatched parenthesis in acl selector starting at '{rule}'.").into())
        }
        Err(BadRule { rule, why }) => {
            Err(format!("ERR Error in ACL SETUSER modifier '{rule}': {why}").into())
        }
    }
}

fn del_user(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let names = call.cursor(2).rest();
    if names.iter().any(|name| name == DEFAULT_USER) {
        return Err("ERR The 'default' user cannot be removed".into());
    }
    Ok(Reply::Int(
        names
            .iter()
            .map(|name| i64::from(host.users().remove(name)))
            .sum(),
    ))
}

fn dry_run(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let refuse = |what: &str, name: &Bytes| -> CommandError {
        format!("ERR {what} '{}' not found", String::from_utf8_lossy(name)).into()
    };
    let (user, _) = host
        .users()
        .get(call.arg(2))
        .ok_or_else(|| refuse("User", call.arg(2)))?;
    let args = call.cursor(3).rest();
    let spec = lookup(args).map_err(|_| refuse("Command", call.arg(3)))?;
    if !spec.allows(args.len()) {
        return Err(miscounted(spec, args));
    }
    match user.check(&Call { spec, args }, session.db) {
        // In Redis it is the command itself that refuses those.
        Ok(())
        | Err(Denial {
            reason: DenialReason::UnnamedKeys,
            ..
        }) => Ok(Reply::ok()),
        Err(denial) => Ok(Reply::bulk(denial.explanation(call.arg(2)))),
    }
}

/// Hexadecimal digits for as many bits as are asked for, rounded up to whole digits.
fn gen_pass(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    const MAX_BITS: usize = 4096;
    let bits = match call.args {
        [_, _] => 256,
        [_, _, _] => call.int(2)?,
        _ => return Err(misused(call)),
    };
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=MAX_BITS).contains(bits)).ok_or(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
    )?;
    let mut random = [0; MAX_BITS / 8];
    host.random(&mut random);
    let digits: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(Reply::bulk(digits[..bits.div_ceil(4)].to_owned()))
}

fn log(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    let count = match call.args {
        [_, _] => 10,
        [_, _, option] if option.eq_ignore_ascii_case(b"reset") => {
            host.denials().clear();
            return Ok(Reply::ok());
        }
        [_, _, _] => usize::try_from(call.int(2)?).unwrap_or(0),
        _ => return Err(misused(call)),
    };
    Ok(host.denials().latest(count, host.now_ms()))
}

/// As in Redis 7.2, this node's connections of all users but `default` end.
fn load(_: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    host.load_users()?;
    let others = host
        .clients()
        .into_iter()
        .map(|client| client.session)
        .filter(|other| other.id != session.id);
    host.kill(
        &others
            .filter(|other| other.user != DEFAULT_USER)
            .map(|other| other.id)
            .collect::<Vec<_>>(),
    );
    session.closing |= session.user != DEFAULT_USER;
    Ok(Reply::ok())
}

fn save(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    host.save_users()?;
    Ok(Reply::ok())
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
    use crate::commands::find;
    use crate::commands::testing::Bench;

    #[test]
    fn at_first_there_is_one_user() {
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
    fn the_user_may_run_what_there_is() {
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
    fn passwords_have_a_digit_for_every_four_bits() {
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
    fn categories_follow_from_family_and_flags() {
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
                .starts_with("*22\r\n$8\r\nkeyspace\r\n")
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
