//! The `HELP` subcommand, generated from the parent command's table.

use super::Answer;
use super::core::call::Call;
use super::core::host::Host;
use super::core::session::Session;
use super::core::spec::{Flags, Group, Handler, Spec};
use redynamo_resp::Reply;

/// Declares the `HELP` subcommand of `container`, introduced in Redis version `since`.
pub const fn spec(container: &'static str, group: Group, since: &'static str) -> Spec {
    Spec::new("HELP", "", group, Handler::Node(help))
        .of(container)
        .doc("Lists the subcommands.", since, "O(1)")
        .flags(Flags::LOADING.and(Flags::STALE))
}

/// Lists each subcommand with its syntax and summary.
pub(crate) fn help(call: &Call, _: &Session, host: &dyn Host) -> Answer {
    Ok(host
        .find_command(call.spec.container.as_bytes())
        .map_or(Reply::Nil, of))
}

/// Builds the help text: a usage line, then two lines per subcommand, with `HELP` last as in Redis.
pub fn of(container: &Spec) -> Reply {
    let name = container.name;
    let opening = format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let mut lines = vec![opening];
    for child in container.children.iter().filter(|it| it.name != "HELP") {
        let call = format!("{} {}", child.name, child.syntax);
        lines.extend([call.trim_end().to_owned(), format!("    {}", child.summary)]);
    }
    lines.extend(["HELP".to_owned(), "    Print this help.".to_owned()]);
    Reply::array(lines.into_iter().map(|line| Reply::Simple(line.into())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn help_has_two_lines_for_each_subcommand() {
        for container in super::super::all().filter(|spec| !spec.children.is_empty()) {
            let Reply::Array(lines) = of(container) else {
                panic!("an array")
            };
            assert_eq!(
                lines.len(),
                1 + 2 * container.children.len(),
                "{}",
                container.name
            );
        }
    }

    #[test]
    fn help_has_the_redis_header_and_footer() {
        let text = Bench::new().run("SLOWLOG HELP");
        let lines: Vec<&str> = text.split("\r\n").collect();
        assert_eq!(
            lines[1],
            "+SLOWLOG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
        );
        assert_eq!(lines[2], "+GET [count]");
        assert_eq!(
            lines[lines.len() - 3..],
            ["+HELP", "+    Print this help.", ""]
        );
    }
}
