//! Server commands: node status and administration.
//!
//! A Redis server can replicate from a node, but a node never becomes a Redis replica. Nodes are equal, and join a cluster with
//! `--join`.

use bytes::Bytes;

use super::info;
use super::{acl, command, config, debug, follow, hotkeys, latency, memory, sentinel, slowlog};
use crate::core::call::{Call, int_reply, is_one_of};
use crate::core::errors::{Answer, SYNTAX};
use crate::core::facts::{FactTopic, ReportedRole, RoleQuery};
use crate::core::handling::{InScript, Mark};
use crate::core::host::Host;
use crate::core::modules::{MODULE_VERSION, MODULES};
use crate::core::session::{ReplyMode, Session};
use crate::core::spec::{ClusterCall, Flags, Group, Handler, NodeFn, Reach, Spec};
use redynamo_base::program::VERSION;
use redynamo_base::version::redis_version;
use redynamo_resp::Reply;

pub static TABLE: &[Spec] = &[
    container("ACL", "A container for commands about users and what they may do.", "6.0.0", acl::TABLE),
    node("BGREWRITEAOF", "", background_rewrite)
        .doc("Succeeds without effect: there is no append-only file to rewrite.", "1.0.0", "O(1)")
        .flags(ADMINS.and(Flags::NO_ASYNC_LOADING)),
    node("BGSAVE", "[SCHEDULE]", background_save)
        .doc("Writes all data to the RDB file, in the background.", "1.0.0", "O(1)")
        .flags(ADMINS.and(Flags::NO_ASYNC_LOADING)),
    node("COMMAND", "", command::all)
        .arity(-1)
        .doc("Describes all commands.", "2.8.13", "O(N) where N is the total number of Redis commands")
        .flags(ANYTIME)
        .tips(&["nondeterministic_output_order"])
        .categories(&["connection"])
        .children(command::TABLE)
        .mark(Mark::WhileStarting),
    container("CONFIG", "A container for commands about settings.", "2.0.0", config::TABLE),
    container("DEBUG", "A container for debugging commands, used to test servers and client libraries.", "1.0.0", debug::TABLE)
        .flags(ADMINS.and(ANYTIME))
        .internal(),
    node("FAILOVER", "[TO host port [FORCE]] [ABORT] [TIMEOUT milliseconds]", failover)
        .doc("Fails over to a replica; refused, since nodes have no master or replica roles.", "6.2.0", "O(1)")
        .flags(ADMINS.and(Flags::STALE)),
    container("HOTKEYS", "A container for commands that find the most used keys.", "8.6.0", hotkeys::TABLE),
    node("INFO", "[section [section ...]]", info::info)
        .doc("Returns information and statistics about this node.", "1.0.0", "O(1)")
        .flags(ANYTIME)
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"])
        .categories(&["dangerous"])
        .mark(Mark::WhileStarting),
    node("LASTSAVE", "", last_save)
        .doc("Returns when the RDB file was last written, or else when the node started.", "1.0.0", "O(1)")
        .flags(ANYTIME.and(Flags::FAST))
        .tips(&["nondeterministic_output"])
        .categories(&["admin", "dangerous"]),
    container("LATENCY", "A container for latency monitoring commands.", "2.8.13", latency::TABLE),
    node("LOLWUT", "[VERSION version]", lolwut)
        .doc("Returns a text drawing of a ring and the server's version.", "5.0.0", "")
        .flags(Flags::READONLY.and(Flags::FAST)),
    container("MEMORY", "A container for commands about memory.", "4.0.0", memory::TABLE),
    container("MODULE", "A container for commands about modules.", "4.0.0", MODULE),
    Spec::new("MONITOR", "", Group::Server, Handler::Session(monitor))
        .doc("Streams every command that any node receives.", "1.0.0", "")
        .flags(ADMINS.and(ANYTIME)),
    Spec::new("PSYNC", "replicationid offset", Group::Server, Handler::Session(follow::sync))
        .reach(Reach::AllDatabases)
        .arity(-3)
        .doc("Sends a replica a snapshot of the cluster, then its changes.", "2.8.0", "")
        .flags(ADMINS.and(Flags::NO_ASYNC_LOADING).and(Flags::NO_MULTI)),
    Spec::new("REPLCONF", "", Group::Server, Handler::Session(follow::replconf))
        .arity(-1)
        .doc("Sets what SYNC or PSYNC will send.", "3.0.0", "O(1)")
        .flags(ADMINS.and(ANYTIME).and(Flags::ALLOW_BUSY))
        .internal(),
    node("REPLICAOF", "<host port | NO ONE>", replica_of)
        .doc("Makes the node a replica; refused, except for NO ONE.", "5.0.0", "O(1)")
        .flags(ADMINS.and(Flags::NO_ASYNC_LOADING).and(Flags::STALE)),
    node("ROLE", "", role)
        .doc(
            "Returns the node's role in Redis' replication: a master with its followers, or a replica as Sentinel lists it.",
            "2.8.12",
            "O(1)",
        )
        .flags(ANYTIME.and(Flags::NOSCRIPT).and(Flags::FAST))
        .categories(&["admin", "dangerous"]),
    Spec::new("SAVE", "", Group::Server, Handler::Cluster(|_, _| Ok(ClusterCall::Save)))
        .doc("Writes all data to the RDB file.", "1.0.0", "O(N) where N is the total number of keys in all databases")
        .flags(ADMINS.and(Flags::NO_ASYNC_LOADING).and(Flags::NO_MULTI)),
    Spec::new("SHUTDOWN", "[NOSAVE | SAVE] [NOW] [FORCE] [ABORT]", Group::Server, Handler::Session(shutdown))
        .doc(
            "Stops the node; all acknowledged writes are kept.",
            "1.0.0",
            "O(N) when saving, where N is the total number of keys in all databases when saving data, otherwise O(1)",
        )
        .flags(ADMINS.and(ANYTIME).and(Flags::NO_MULTI).and(Flags::ALLOW_BUSY))
        .mark(Mark::StopsNode),
    node("SLAVEOF", "<host port | NO ONE>", replica_of)
        .doc("The former name of REPLICAOF.", "1.0.0", "O(1)")
        .flags(ADMINS.and(Flags::NO_ASYNC_LOADING).and(Flags::STALE))
        .deprecated("5.0.0", "`REPLICAOF`"),
    container("SENTINEL", "A container for commands of Sentinel clients.", "2.8.4", sentinel::TABLE),
    container("SLOWLOG", "A container for slow log commands.", "2.2.12", slowlog::TABLE),
    Spec::new("SYNC", "", Group::Server, Handler::Session(follow::sync))
        .reach(Reach::AllDatabases)
        .doc("Sends a snapshot of the cluster, then its changes, without offsets.", "1.0.0", "")
        .flags(ADMINS.and(Flags::NO_ASYNC_LOADING).and(Flags::NO_MULTI)),
    node("TIME", "", time)
        .doc("Returns the node's wall time: seconds and microseconds.", "2.6.0", "O(1)")
        .flags(ANYTIME.and(Flags::FAST))
        .tips(&["nondeterministic_output"])
        .mark(Mark::WhileStarting)
        .in_script(InScript::Time),
];

static MODULE: &[Spec] = &[
    crate::help::spec("MODULE", Group::Server, "5.0.0"),
    node("LIST", "", module_list)
        .of("MODULE")
        .doc(
            "Lists the built-in modules.",
            "4.0.0",
            "O(N) where N is the number of loaded modules.",
        )
        .flags(ADMINS)
        .tips(&["nondeterministic_output_order"]),
    module_refused("LOAD", "path [arg [arg ...]]", "4.0.0"),
    module_refused(
        "LOADEX",
        "path [CONFIG name value [CONFIG name value ...]] [ARGS arg [arg ...]]",
        "7.0.0",
    ),
    module_refused("UNLOAD", "name", "4.0.0"),
];

const ADMINS: Flags = Flags::ADMIN.and(Flags::NOSCRIPT);
const ANYTIME: Flags = Flags::LOADING.and(Flags::STALE);

const fn node(name: &'static str, syntax: &'static str, run: NodeFn) -> Spec {
    Spec::new(name, syntax, Group::Server, Handler::Node(run))
}

const fn container(
    name: &'static str,
    summary: &'static str,
    since: &'static str,
    children: &'static [Spec],
) -> Spec {
    Spec::new(name, "", Group::Server, Handler::Container)
        .doc(summary, since, "Depends on subcommand.")
        .children(children)
}

const fn module_refused(name: &'static str, syntax: &'static str, since: &'static str) -> Spec {
    node(name, syntax, module)
        .of("MODULE")
        .doc("Refused: modules cannot be loaded.", since, "O(1)")
        .flags(ADMINS.and(Flags::NO_ASYNC_LOADING))
}

const NOT_A_REPLICA: &str = "ERR this node takes no part in Redis' replication as a replica: nodes are equal, and you add a \
                             node by starting it with --join";

fn time(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    let now = host.now_us();
    Ok(Reply::array(
        [now / 1_000_000, now % 1_000_000].map(|part| Reply::bulk(part.to_string())),
    ))
}

fn monitor(_: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    session.monitors = true;
    host.monitor(session.id, true);
    Ok(Reply::ok())
}

fn role(_: &Call, session: &Session, host: &dyn Host) -> Answer {
    if session.is_sentinel {
        return Ok(sentinel::role(host.sentinel(session)));
    }
    if let ReportedRole::Replica {
        host,
        port,
        is_linked,
        ..
    } = host.role(session, RoleQuery::Explicit)
    {
        let (state, offset) = if is_linked {
            ("connected", 0)
        } else {
            ("connect", -1)
        };
        return Ok(Reply::array([
            Reply::bulk_static("slave"),
            Reply::bulk(host),
            Reply::Int(port.into()),
            Reply::bulk_static(state),
            Reply::Int(offset),
        ]));
    }
    let facts = host.facts(&[FactTopic::Replication]).replication;
    let followers = facts.followers.iter().map(|follower| {
        let words = [
            follower.ip.clone(),
            follower.port.to_string(),
            facts.offset_of(follower).to_string(),
        ];
        Reply::array(words.map(Reply::bulk))
    });
    Ok(Reply::array([
        Reply::bulk_static("master"),
        Reply::Int(facts.offset().cast_signed()),
        Reply::array(followers),
    ]))
}

fn last_save(_: &Call, _: &Session, host: &dyn Host) -> Answer {
    let facts = host.facts(&[FactTopic::Persistence]);
    Ok(int_reply(facts.persistence.save.last_s))
}

fn background_save(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    let mut options = call.cursor(1);
    options.take("SCHEDULE");
    options.finish()?;
    host.save_in_background(session.mode)?;
    Ok(Reply::status(if session.executes {
        "Background saving scheduled"
    } else {
        "Background saving started"
    }))
}

fn background_rewrite(_: &Call, _: &Session, _: &dyn Host) -> Answer {
    Ok(Reply::status(
        "Background append only file rewriting started",
    ))
}

/// Runs `SHUTDOWN`. As in Redis, success sends no reply, because clients treat any reply as a failure.
fn shutdown(call: &Call, session: &mut Session, host: &dyn Host) -> Answer {
    let options = &call.args[1..];
    let asked = |name| options.iter().any(|option| is_one_of(option, &[name]));
    let is_known = |option: &Bytes| is_one_of(option, &SHUTDOWN);
    let contradicts = (asked("ABORT") && options.len() > 1) || (asked("SAVE") && asked("NOSAVE"));
    if contradicts || !options.iter().all(is_known) {
        return Err(SYNTAX.into());
    }
    if asked("ABORT") {
        let reply = host.abort_shutdown().then(Reply::ok);
        return reply.ok_or("ERR No shutdown in progress.".into());
    }
    host.shutdown(asked("NOW"));
    session.reply_mode = ReplyMode::Off;
    session.closing = true;
    Ok(Reply::ok())
}

/// Options of `SHUTDOWN`. Acknowledged writes are already stored as configured, so `SAVE`, `NOSAVE`
/// and `FORCE` make no difference.
const SHUTDOWN: [&str; 5] = ["SAVE", "NOSAVE", "NOW", "FORCE", "ABORT"];

fn module(_: &Call, _: &Session, _: &dyn Host) -> Answer {
    Err(debug::not_allowed("MODULE", "enable-module-command"))
}

fn module_list(_: &Call, _: &Session, _: &dyn Host) -> Answer {
    Ok(Reply::array(MODULES.map(|(name, _)| {
        Reply::map([
            ("name", Reply::bulk_static(name)),
            ("ver", Reply::Int(MODULE_VERSION)),
            ("path", Reply::bulk_static("")),
            ("args", Reply::Array(Vec::new())),
        ])
    })))
}

fn replica_of(call: &Call, _: &Session, _: &dyn Host) -> Answer {
    if call.arg(1).eq_ignore_ascii_case(b"no") && call.arg(2).eq_ignore_ascii_case(b"one") {
        Ok(Reply::ok())
    } else {
        Err(NOT_A_REPLICA.into())
    }
}

fn failover(call: &Call, _: &Session, _: &dyn Host) -> Answer {
    match call.args {
        [_, option] if option.eq_ignore_ascii_case(b"abort") => {
            Err("ERR No failover in progress.".into())
        }
        _ => Err("ERR FAILOVER requires connected replicas.".into()),
    }
}

fn lolwut(_: &Call, _: &Session, _: &dyn Host) -> Answer {
    const RING: &str = "       . o .\n    o         .\n   .    every    o\n   o    node is  .\n   .   the same  o\n    o         .\n       . o .\n";
    Ok(Reply::text(format!(
        "{RING}\nRedis ver. {} (redynamo {VERSION})\n",
        redis_version()
    )))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::testing::Bench;

    #[test]
    fn server_reports_time_role_last_save_version_and_modules() {
        let mut bench = Bench::new();
        bench.check("TIME", "*2\r\n$10\r\n1700000000\r\n$6\r\n123456\r\n");
        bench.check("ROLE", "*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n");
        bench.host.facts.persistence.save.last_s = 1_699_999_999;
        bench.check("LASTSAVE", ":1699999999\r\n");
        assert!(bench.run("LOLWUT VERSION 5").contains("Redis ver. 8.8.0"));
        assert!(bench.run("MODULE LIST").contains("ReJSON"));
    }

    #[test]
    fn bgsave_starts_a_save_and_bgrewriteaof_does_not() {
        let mut bench = Bench::new();
        bench.check("BGSAVE", "+Background saving started\r\n");
        bench.check("BGSAVE SCHEDULE", "+Background saving started\r\n");
        bench.check("BGSAVE foo", "-ERR syntax error\r\n");
        bench.check(
            "BGREWRITEAOF",
            "+Background append only file rewriting started\r\n",
        );
        assert_eq!(bench.host.saves.load(Relaxed), 2);
    }

    #[test]
    fn shutdown_sends_no_reply_and_can_be_aborted() {
        let mut bench = Bench::new();
        bench.check("SHUTDOWN foo", "-ERR syntax error\r\n");
        bench.check("SHUTDOWN ABORT NOW", "-ERR syntax error\r\n");
        bench.check("SHUTDOWN ABORT", "-ERR No shutdown in progress.\r\n");
        assert!(!bench.host.stopping.load(Relaxed));
        bench.check("SHUTDOWN NOSAVE NOW", "");
        assert!(bench.host.stopping.load(Relaxed) && bench.session.closing);
        Bench {
            session: Session {
                authenticated: true,
                ..Session::default()
            },
            ..bench
        }
        .check("SHUTDOWN ABORT", "+OK\r\n");
    }

    #[test]
    fn node_refuses_to_become_a_redis_replica() {
        let mut bench = Bench::new();
        bench.check("REPLICAOF no one", "+OK\r\n");
        for command in ["REPLICAOF 10.0.0.1 6379", "SLAVEOF a 1"] {
            assert!(
                bench
                    .run(command)
                    .starts_with("-ERR this node takes no part in Redis' replication"),
                "{command}"
            );
        }
        bench.check("FAILOVER", "-ERR FAILOVER requires connected replicas.\r\n");
        bench.check("FAILOVER ABORT", "-ERR No failover in progress.\r\n");
    }

    #[test]
    fn module_load_is_refused_with_the_redis_error_text() {
        let mut bench = Bench::new();
        assert!(
            bench
                .run("MODULE LOAD x")
                .starts_with("-ERR MODULE command not allowed. If the enable-module-command")
        );
    }
}
