//! Declares the `ACL` subcommands. Those that need the command table run through [`Host::acl`].

use crate::core::call::Call;
use crate::core::errors::{Answer, misused};
use crate::core::handling::{Mark, Secrets};
use crate::core::host::{AclCommand, Host};
use crate::core::session::{DEFAULT_USER, Session};
use crate::core::spec::{Flags, Group, Handler, NodeFn, Spec};
use crate::help;
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    sub("CAT", "[category]", |call, session, host| {
        host.acl(AclCommand::Cat, call, session)
    })
    .doc(
        "Lists categories, or the commands of one.",
        "6.0.0",
        "O(1) since the categories and commands are a fixed set.",
    ),
    sub(
        "DELUSER",
        "username [username ...]",
        |call, session, host| host.acl(AclCommand::DelUser, call, session),
    )
    .flags(Flags::ADMIN)
    .mark(Mark::ChangesUsers)
    .doc(
        "Removes users on all nodes, and ends their connections.",
        "6.0.0",
        "O(1) amortized time considering the typical user.",
    )
    .tips(ALL_NODES),
    sub(
        "DRYRUN",
        "username command [arg [arg ...]]",
        |call, session, host| host.acl(AclCommand::DryRun, call, session),
    )
    .flags(Flags::ADMIN)
    .doc("Checks whether a user may run a command.", "7.0.0", "O(1)."),
    sub("GENPASS", "[bits]", gen_pass).doc("Generates a secure random password.", "6.0.0", "O(1)"),
    sub("GETUSER", "username", |call, session, host| {
        host.acl(AclCommand::GetUser, call, session)
    })
    .flags(Flags::ADMIN)
    .doc(
        "Describes a user.",
        "6.0.0",
        "O(N). Where N is the number of password, command and pattern rules that the user has.",
    ),
    help::spec("ACL", Group::Server, "6.0.0").secrets(Secrets::From(2)),
    sub("LIST", "", |call, session, host| {
        host.acl(AclCommand::List, call, session)
    })
    .flags(Flags::ADMIN)
    .doc("Describes all users.", "6.0.0", PER_USER),
    new("LOAD", "", Handler::Session(load))
        .flags(Flags::ADMIN)
        .mark(Mark::ChangesUsers)
        .doc(
            "Replaces the users of all nodes by those in this node's ACL file.",
            "6.0.0",
            PER_USER,
        ),
    sub("LOG", "[count | RESET]", |call, session, host| {
        host.acl(AclCommand::Log, call, session)
    })
    .flags(Flags::ADMIN)
    .doc(
        "Lists recent commands and logins that this node has refused.",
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
    sub(
        "SETUSER",
        "username [rule [rule ...]]",
        |call, session, host| host.acl(AclCommand::SetUser, call, session),
    )
    .flags(Flags::ADMIN)
    .mark(Mark::ChangesUsers)
    .doc(
        "Creates or changes a user, on all nodes.",
        "6.0.0",
        "O(N). Where N is the number of rules provided.",
    )
    .tips(ALL_NODES),
    sub("USERS", "", |call, session, host| {
        host.acl(AclCommand::Users, call, session)
    })
    .flags(Flags::ADMIN)
    .doc("Lists the names of users.", "6.0.0", PER_USER),
    sub("WHOAMI", "", who_am_i).doc("Returns the connection's user.", "6.0.0", "O(1)"),
];

const ALL_NODES: &[&str] = &["request_policy:all_nodes", "response_policy:all_succeeded"];

const PER_USER: &str = "O(N). Where N is the number of configured users.";

const fn sub(name: &'static str, syntax: &'static str, run: NodeFn) -> Spec {
    new(name, syntax, Handler::Node(run))
}

const fn new(name: &'static str, syntax: &'static str, run: Handler) -> Spec {
    Spec::new(name, syntax, Group::Server, run)
        .of("ACL")
        .secrets(Secrets::From(2))
        .flags(Flags::NOSCRIPT.and(Flags::LOADING).and(Flags::STALE))
}

fn who_am_i(_: &Call, session: &Session, _: &dyn Host) -> Answer {
    Ok(Reply::Bulk(session.user.clone()))
}

/// Returns the requested number of random bits in hexadecimal, rounded up to whole digits.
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

/// Runs `ACL LOAD`. As in Redis 7.2, it closes this node's connections of all users except `default`.
fn load(_: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    host.load_users()?;
    let sessions = host.clients().into_iter().map(|client| client.session);
    let others = sessions.filter(|other| other.id != session.id && other.user != DEFAULT_USER);
    host.kill(&others.map(|other| other.id).collect::<Vec<_>>());
    session.closing |= session.user != DEFAULT_USER;
    Ok(Reply::ok())
}

fn save(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    host.save_users()?;
    Ok(Reply::ok())
}
