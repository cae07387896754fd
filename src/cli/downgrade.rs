//! `redynamo downgrade`: returns the data directory of a stopped node to the format of the former release.

use std::error::Error;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use clap::Command;
use indicatif::ProgressBar;

use super::output::print_line;
use super::{Invocation, Refusal, with_raw_words};
use redynamo_base::codec::Reader;
use redynamo_cluster::Membership;
use redynamo_node::MEMBERSHIP_KEY;
use redynamo_replica::downgrade_stored_intents;
use redynamo_storage::format::{FORMER_FORMAT, check_format};
use redynamo_storage::{DiskOptions, DiskStore, Space, Store};

const DETAILS: &str = "\
Stop the node first. Small collections are rewritten with a row for each element, which can take three times their disk space.
If the command is interrupted, the directory still opens with this version, and the command can be repeated.";

pub(super) fn subcommand() -> Command {
    with_raw_words("downgrade", "redynamo downgrade DIR")
        .about("Prepare the data directory of a stopped node for a return to 0.4.0")
        .after_help(DETAILS)
}

pub(super) fn read(words: &[String]) -> Result<Invocation, Refusal> {
    let words = Vec::from_iter(words.iter().map(String::as_str));
    match words[..] {
        ["--help" | "-h"] => super::help::about(&["downgrade".to_owned()]),
        [dir] | ["--dir", dir] if !dir.starts_with('-') => Ok(Invocation::Downgrade(dir.into())),
        _ => Err(Refusal::Other(
            "redynamo downgrade takes one argument: the data directory of a stopped node".into(),
        )),
    }
}

pub fn run(dir: &Path) -> Result<(), String> {
    let owner = dir
        .metadata()
        .map_err(|error| format!("{}: {error}", dir.display()))?
        .uid();
    // The node could not write the files that another user creates.
    if owner != rustix::process::geteuid().as_raw() {
        return Err(format!(
            "{} belongs to the user with id {owner}: run this command as that user",
            dir.display()
        ));
    }
    let options = DiskOptions {
        cache_bytes: 16 << 20,
        segment_bytes: 8 << 20,
        ..DiskOptions::default()
    };
    // Opening would create a directory that is missing.
    check_format(dir).map_err(|error| error.to_string())?;
    let store = DiskStore::open(dir, options).map_err(|error| error.to_string())?;
    if has_had_link(&store).map_err(|error| error.to_string())? {
        return Err("0.4.0 cannot run a cluster that has had a link to another site; move the data with 'redynamo export'".into());
    }
    downgrade_stored_intents(&store).map_err(|error| error.to_string())?;
    drop(store);
    let spinner = ProgressBar::new_spinner();
    let done = DiskStore::downgrade(dir, options, |keys| {
        spinner.set_message(format!("{keys} keys"))
    });
    spinner.finish_and_clear();
    done.map_err(|error| error.to_string())?;
    print_line(format_args!(
        "{} has data format {FORMER_FORMAT}, which 0.4.0 reads",
        dir.display()
    ));
    Ok(())
}

fn has_had_link(store: &DiskStore) -> Result<bool, Box<dyn Error>> {
    let stored = store.get(Space::Node, MEMBERSHIP_KEY)?;
    let membership = stored
        .map(|it| Membership::read(&mut Reader::new(it)))
        .transpose()?;
    Ok(membership.is_some_and(|it| it.link.is_some()))
}
