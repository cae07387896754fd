//! Completions for bash, zsh and fish. Subcommands parse their arguments without clap, so candidates come from the help texts and
//! the table of settings.

use std::collections::BTreeSet;

use clap::Command;

use super::{LOGIN, topics, usage};
use crate::cli::command;
use redynamo_config::{Directive, SettingKind, table};

/// Each completion script forms the string `FIRST:PREVIOUS` from the first argument and the one before the cursor, and offers the
/// words of the first pattern that matches it. Flags are offered once a dash is typed, and file names if nothing else fits.
const BASH: &str = r#"_redynamo() {
    local before=("${COMP_WORDS[@]:1:COMP_CWORD-1}") typed=${COMP_WORDS[COMP_CWORD]} offered
    case "${before[0]-}:${before[*]: -1}" in
@RULES@    esac
    COMPREPLY=($(compgen -W "$offered" -X "$([[ $typed ]] || echo '-*')" -- "$typed"))
}
complete -o default -F _redynamo redynamo
"#;

const ZSH: &str = r#"#compdef redynamo
local -a before
local offered
before=(${words[2,CURRENT-1]})
case "${before[1]-}:${before[-1]-}" in
@RULES@esac
[[ -n $PREFIX ]] || offered=${${=offered}:#-*}
compadd -- ${=offered} || _files
"#;

const FISH: &str = r#"function __redynamo_words
    set -l before (commandline -opc)
    set -e before[1]
    set -l offered
    switch "$before[1]:$before[-1]"
@RULES@    end
    set -l typed (commandline -ct)
    test -n "$typed"; or set offered (string match -v -- '-*' '-' $offered)
    string match -- "$typed*" $offered
end
complete -c redynamo -f -n '__redynamo_words >/dev/null' -a '(__redynamo_words)'
"#;

pub(super) fn bash() -> String {
    script(BASH, case_arm)
}

pub(super) fn zsh() -> String {
    script(ZSH, case_arm)
}

pub(super) fn fish() -> String {
    script(FISH, |pattern, words| {
        format!("        case '{pattern}'; set offered {words}\n")
    })
}

fn case_arm(pattern: &str, words: &str) -> String {
    format!("        {pattern}) offered='{words}' ;;\n")
}

fn script(template: &str, arm: fn(&str, &str) -> String) -> String {
    let arms: String = rules()
        .into_iter()
        .map(|(pattern, words)| arm(&pattern, &Vec::from_iter(words).join(" ")))
        .collect();
    template.replace("@RULES@", &arms)
}

type Offers = BTreeSet<String>;

/// Returns the completion rules: a pattern over the first and the previous argument (`FIRST:PREVIOUS`), and its candidates.
fn rules() -> Vec<(String, Offers)> {
    let command = command();
    let names = offers(command.get_subcommands().map(Command::get_name));
    let directives: Offers = settings().map(|row| format!("--{}", row.name)).collect();
    let options = command.get_arguments().filter_map(clap::Arg::get_long);
    let mut of_node = directives.clone();
    of_node.extend(options.chain(["help"]).map(|long| format!("--{long}")));

    let mut rules = vec![(":".to_owned(), &names | &of_node)];
    for row in settings() {
        let values: &[&str] = match row.kind {
            SettingKind::Bool => &["yes", "no"],
            SettingKind::Choice(values) | SettingKind::Flags(values) => values,
            _ => continue,
        };
        rules.push((format!("*:--{}", row.name), offers(values.iter().copied())));
    }
    for subcommand in command.get_subcommands() {
        let words = match subcommand.get_name() {
            "help" => &names | &offers(topics()),
            "version" => Offers::new(),
            "local" => &own_words(subcommand) | &directives,
            _ => &own_words(subcommand) | &flags(LOGIN),
        };
        rules.push((format!("{}:*", subcommand.get_name()), words));
    }
    rules.push(("*".to_owned(), of_node));
    rules
}

fn settings() -> impl Iterator<Item = &'static Directive> {
    let rows = table::GROUPS.iter().flat_map(|group| group.rows);
    rows.filter(|row| !row.hidden)
}

/// Returns the keywords in a subcommand's usage line and the flags in its help text.
fn own_words(subcommand: &Command) -> Offers {
    let details = subcommand.get_after_help().map(ToString::to_string);
    let usage = usage(subcommand);
    let keywords = offers(literals(&usage).skip(2).chain(["--help"]));
    &keywords | &flags(&details.unwrap_or_default())
}

fn flags(text: &str) -> Offers {
    offers(literals(text).filter(|word| word.starts_with("--")))
}

/// Returns the literal keywords and flags in a help text, skipping placeholders, numbers and words that need shell quoting.
fn literals(text: &str) -> impl Iterator<Item = &str> {
    text.split([' ', '\n', '[', ']', '|', ',']).filter(|word| {
        let name = word.trim_start_matches('-');
        let is_plain = |c| matches!(c, 'a'..='z' | '0'..='9' | '-');
        name.starts_with(|c: char| c.is_ascii_lowercase()) && name.chars().all(is_plain)
    })
}

fn offers<'a>(words: impl Iterator<Item = &'a str>) -> Offers {
    words.map(str::to_owned).collect()
}
