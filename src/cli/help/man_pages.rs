//! The man pages, made from the subcommands and settings that `--help` shows.

use clap::Command;

use super::{EXAMPLES, LOGIN, usage};
use crate::cli::command;
use redynamo_base::program::VERSION;
use redynamo_config::{Mutability, example, table};

const DESCRIPTION: &str = "Without a subcommand, redynamo runs a node: a server that speaks the protocol of Redis and keeps each key on the disks of \
several nodes. It takes the command line of redis-server. SIGTERM stops it cleanly.";

const SYNTAX: &str = "\
Each line holds a directive and its value, as in redis.conf. Every directive is also a flag (--port 7000) and an environment \
variable (REDYNAMO_PORT=7000). Flags override the environment, which overrides the file. Each is shown here with its default.";

/// Renders the man page redynamo(1).
pub(super) fn program() -> String {
    let command = command();
    let mut page = Roff::new("redynamo", 1, env!("CARGO_PKG_DESCRIPTION"));
    page.section("SYNOPSIS");
    for (at, line) in usage(&command).lines().enumerate() {
        if at > 0 {
            page.request("br");
        }
        page.text(line.trim());
    }
    page.section("DESCRIPTION");
    page.text(DESCRIPTION);
    page.section("OPTIONS");
    for option in command.get_arguments() {
        if let (Some(long), Some(help)) = (option.get_long(), option.get_help()) {
            page.item(&format!("--{long}"), &help.to_string());
        }
    }
    page.lines(LOGIN);
    page.section("COMMANDS");
    for subcommand in command.get_subcommands() {
        describe(&mut page, subcommand);
    }
    page.section("EXAMPLES");
    page.lines(EXAMPLES);
    page.section("FILES");
    page.item("/etc/redynamo/redynamo.conf", "Settings of the service");
    page.item("/var/lib/redynamo", "Data directory of the service");
    page.item("/usr/share/doc/redynamo", "The manual");
    page.section("SEE ALSO");
    page.text("redynamo.conf(5), redis-cli(1)");
    page.0
}

fn describe(page: &mut Roff, subcommand: &Command) {
    let about = subcommand.get_about().map(ToString::to_string);
    page.item(&usage(subcommand), &about.unwrap_or_default());
    let details = subcommand.get_after_help().map(ToString::to_string);
    // The connection flags are listed only once, under OPTIONS.
    let details = details.unwrap_or_default().replace(LOGIN, "");
    if !details.trim().is_empty() {
        page.request("RS");
        page.lines(&details);
        page.request("RE");
    }
}

/// Renders the man page redynamo.conf(5).
pub(super) fn settings() -> String {
    let mut page = Roff::new("redynamo.conf", 5, "settings of a redynamo node");
    page.section("DESCRIPTION");
    page.text(SYNTAX);
    for group in table::GROUPS {
        page.section(&group.title.to_uppercase());
        for row in group.rows.iter().filter(|row| !row.hidden) {
            page.item(&format!("{} {}", row.name, example::default(row)), row.doc);
            if row.change == Mutability::Live {
                page.text("CONFIG SET can change it.");
            }
        }
    }
    page.section("SEE ALSO");
    page.text("redynamo(1)");
    page.0
}

/// The roff source of a man page.
struct Roff(String);

impl Roff {
    fn new(name: &str, section: u8, about: &str) -> Roff {
        let title = name.to_uppercase();
        let mut page = Roff(String::new());
        page.request(&format!("TH {title} {section} \"\" \"redynamo {VERSION}\""));
        // Turn off hyphenation, which could split a flag's name across lines.
        page.request("nh");
        page.request("ad l");
        page.section("NAME");
        page.text(&format!("{name} - {about}"));
        page
    }

    fn request(&mut self, request: &str) {
        self.0.extend([".", request, "\n"]);
    }

    fn section(&mut self, title: &str) {
        self.request(&format!("SH {title}"));
    }

    fn text(&mut self, text: &str) {
        if text.starts_with('.') {
            self.0.push_str("\\&");
        }
        for c in text.chars() {
            match c {
                '\\' => self.0.push_str("\\e"),
                '-' => self.0.push_str("\\-"),
                '\'' => self.0.push_str("\\(aq"),
                '\n' => self.0.push(' '),
                _ => self.0.push(c),
            }
        }
        self.0.push('\n');
    }

    fn item(&mut self, term: &str, meaning: &str) {
        self.request("TP");
        self.request("B");
        self.text(term);
        self.text(meaning);
    }

    /// Makes a paragraph of each line of a help text. Its tables become lists, which fit a narrow terminal.
    fn lines(&mut self, text: &str) {
        for line in text.lines().map(str::trim) {
            if let Some((term, meaning)) = line.split_once("  ") {
                self.item(term, meaning.trim());
            } else if !line.is_empty() {
                self.request("PP");
                self.text(line);
            }
        }
    }
}
