//! Declares the `COMMAND` subcommands, which run through [`Host::describe_commands`].

use crate::core::call::Call;
use crate::core::errors::Answer;
use crate::core::handling::Mark;
use crate::core::host::{CommandQuery, Host};
use crate::core::session::Session;
use crate::core::spec::{Flags, Group, Handler, NodeFn, Spec};
use crate::help;

pub static TABLE: &[Spec] = &[
    sub("COUNT", "", |call, _, host| {
        host.describe_commands(CommandQuery::Count, call)
    })
    .doc("Returns how many commands there are.", "2.8.13", "O(1)"),
    sub(
        "DOCS",
        "[command-name [command-name ...]]",
        |call, _, host| host.describe_commands(CommandQuery::Docs, call),
    )
    .doc(
        "Returns the documentation of commands.",
        "7.0.0",
        "O(N) where N is the number of commands to look up",
    )
    .tips(&["nondeterministic_output_order"]),
    sub("GETKEYS", "command [arg [arg ...]]", |call, _, host| {
        host.describe_commands(CommandQuery::GetKeys, call)
    })
    .doc(
        "Returns the keys among the arguments of a command.",
        "2.8.13",
        "O(N) where N is the number of arguments to the command",
    ),
    sub(
        "GETKEYSANDFLAGS",
        "command [arg [arg ...]]",
        |call, _, host| host.describe_commands(CommandQuery::GetKeysAndFlags, call),
    )
    .doc(
        "Returns the keys among the arguments of a command, and what it does to them.",
        "7.0.0",
        "O(N) where N is the number of arguments to the command",
    ),
    help::spec("COMMAND", Group::Server, "5.0.0")
        .categories(CONNECTION)
        .mark(Mark::WhileStarting),
    sub(
        "INFO",
        "[command-name [command-name ...]]",
        |call, _, host| host.describe_commands(CommandQuery::Info, call),
    )
    .doc(
        "Returns details of commands for client libraries.",
        "2.8.13",
        "O(N) where N is the number of commands to look up",
    )
    .tips(&["nondeterministic_output_order"]),
    sub(
        "LIST",
        "[FILTERBY <MODULE module-name | ACLCAT category | PATTERN pattern>]",
        |call, _, host| host.describe_commands(CommandQuery::List, call),
    )
    .doc(
        "Lists the names of commands.",
        "7.0.0",
        "O(N) where N is the total number of Redis commands",
    )
    .tips(&["nondeterministic_output_order"]),
];

const CONNECTION: &[&str] = &["connection"];

const fn sub(name: &'static str, syntax: &'static str, run: NodeFn) -> Spec {
    Spec::new(name, syntax, Group::Server, Handler::Node(run))
        .of("COMMAND")
        .mark(Mark::WhileStarting)
        .flags(Flags::LOADING.and(Flags::STALE))
        .categories(CONNECTION)
}

/// Runs `COMMAND` without a subcommand.
pub(super) fn all(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    host.describe_commands(CommandQuery::All, call)
}

#[cfg(test)]
mod tests {
    use crate::docs::commands;
    use crate::testing::Bench;

    #[test]
    fn commands_are_counted_and_listed() {
        let mut bench = Bench::new();
        let count = commands().len();
        bench.check("COMMAND COUNT", &format!(":{count}\r\n"));
        assert!(
            bench
                .run("COMMAND")
                .starts_with(&format!("*{count}\r\n*10\r\n"))
        );
        assert!(
            bench
                .run("COMMAND INFO")
                .starts_with(&format!("*{count}\r\n*10\r\n"))
        );
        assert!(
            bench
                .run("COMMAND DOCS")
                .starts_with(&format!("*{}\r\n", count * 2))
        );
        assert!(bench.run("COMMAND LIST").contains("\r\nclient|kill\r\n"));
    }

    #[test]
    fn command_list_filters_by_pattern_module_and_category() {
        let mut bench = Bench::new();
        bench.check(
            "COMMAND LIST FILTERBY PATTERN CLIENT|SET*",
            "*2\r\n$14\r\nclient|setinfo\r\n$14\r\nclient|setname\r\n",
        );
        bench.check("COMMAND LIST FILTERBY MODULE json", "*0\r\n");
        bench.check("COMMAND LIST FILTERBY ACLCAT nosuch", "*0\r\n");
        assert!(
            bench
                .run("COMMAND LIST FILTERBY ACLCAT Connection")
                .contains("\r\nping\r\n")
        );
        bench.check("COMMAND LIST FILTERBY foo bar", "-ERR syntax error\r\n");
        bench.check("COMMAND LIST FILTERBY PATTERN", "-ERR syntax error\r\n");
    }

    #[test]
    fn command_getkeys_returns_the_keys_or_a_specific_error() {
        let mut bench = Bench::new();
        bench.check("COMMAND GETKEYS memory usage k", "*1\r\n$1\r\nk\r\n");
        bench.check(
            "COMMAND GETKEYSANDFLAGS MEMORY USAGE k",
            "*1\r\n*2\r\n$1\r\nk\r\n*1\r\n+RO\r\n",
        );
        bench.check(
            "COMMAND GETKEYSANDFLAGS set k get",
            "*1\r\n*2\r\n$1\r\nk\r\n*2\r\n+OW\r\n+update\r\n",
        );
        bench.check(
            "COMMAND GETKEYSANDFLAGS set k v get",
            "*1\r\n*2\r\n$1\r\nk\r\n*3\r\n+RW\r\n+access\r\n+update\r\n",
        );
        bench.check(
            "COMMAND GETKEYS nosuch a",
            "-ERR Invalid command specified\r\n",
        );
        bench.check(
            "COMMAND GETKEYS memory nosuch",
            "-ERR Invalid command specified\r\n",
        );
        bench.check(
            "COMMAND GETKEYS ping a",
            "-ERR The command has no key arguments\r\n",
        );
        bench.check(
            "COMMAND GETKEYS memory usage",
            "-ERR Invalid number of arguments specified for command\r\n",
        );
        bench.check(
            "COMMAND GETKEYS",
            "-ERR wrong number of arguments for 'command|getkeys' command\r\n",
        );
    }
}
