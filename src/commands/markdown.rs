//! Generates `COMMANDS.md` from the command tables.

use std::fmt::Write;

use super::core::spec::{Group, Handler, Spec};
use super::docs::commands;

/// Renders `COMMANDS.md`. A test compares the result with the checked-in file.
pub fn commands_markdown() -> String {
    let mut out = String::from(
        "# Commands\n\nGenerated from the command tables; a test keeps it up to date. The version is the Redis release that \
         introduced the command, or the redynamo release for redynamo's own commands. `COMMAND DOCS name` returns the same, and redis-cli shows it \
         while you type.\n",
    );
    for group in GROUPS {
        let specs = commands().iter().filter(|spec| spec.group == group);
        let rows: Vec<String> = specs.copied().flat_map(rows).collect();
        if !rows.is_empty() {
            // Writing to a String cannot fail.
            let _ = write!(
                out,
                "\n## {}\n\n| command | what it does | since | remarks |\n|---|---|---|---|\n",
                group.name()
            );
            out.extend(rows);
        }
    }
    out
}

const GROUPS: [Group; 20] = [
    Group::String,
    Group::Hash,
    Group::Set,
    Group::SortedSet,
    Group::Geo,
    Group::List,
    Group::Stream,
    Group::Bitmap,
    Group::Hyperloglog,
    Group::Json,
    Group::Bloom,
    Group::Search,
    Group::Generic,
    Group::Connection,
    Group::PubSub,
    Group::Transactions,
    Group::Scripting,
    Group::Server,
    Group::Cluster,
    Group::Dynamo,
];

/// Renders the table rows of a command and its subcommands. A command that only groups subcommands has no row.
fn rows(spec: &Spec) -> impl Iterator<Item = String> {
    let own = (!matches!(spec.run, Handler::Container)).then(|| row(spec));
    let children = spec.children.iter().filter(|child| child.name != "HELP");
    own.into_iter().chain(children.map(row))
}

fn row(spec: &Spec) -> String {
    let call = [spec.container, spec.name, spec.syntax]
        .join(" ")
        .replace('|', "\\|");
    format!(
        "| `{}` | {} | {} | {} |\n",
        call.trim(),
        spec.summary.replace('|', "\\|"),
        spec.since,
        remarks(spec)
    )
}

fn remarks(spec: &Spec) -> String {
    spec.deprecated
        .map_or_else(String::new, |(since, instead)| {
            // Strip the `!` with which Redis' deprecation notes mark argument names.
            format!("deprecated since {since}: {}", instead.replace("`!", "`"))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_reference_has_a_row_for_every_command() {
        let text = commands_markdown();
        let family = text
            .split("\n## connection\n")
            .nth(1)
            .and_then(|rest| rest.split("\n## ").next())
            .unwrap();
        assert!(family.contains(
            "\n| `CLIENT REPLY <ON \\| OFF \\| SKIP>` | Turns replies to this connection on or off. | 3.2.0 |  |\n"
        ));
        assert!(family.contains("| deprecated since 7.2.0: just closing the connection |\n"));
        let callable = commands()
            .iter()
            .copied()
            .flat_map(|spec| std::iter::once(spec).chain(spec.children));
        for spec in
            callable.filter(|spec| !matches!(spec.run, Handler::Container) && spec.name != "HELP")
        {
            let name = [spec.container, spec.name].join(" ");
            assert!(
                text.contains(&format!("| `{} ", name.trim()))
                    || text.contains(&format!("| `{}`", name.trim())),
                "{name}"
            );
        }
    }

    #[test]
    fn every_markdown_table_row_has_four_columns() {
        for row in commands_markdown()
            .lines()
            .filter(|line| line.starts_with('|'))
        {
            assert_eq!(row.replace("\\|", "").matches('|').count(), 5, "{row}");
        }
    }
}
