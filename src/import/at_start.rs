//! Imports the Redis files in a new node's data directory. As in Redis, startup fails if any item cannot be loaded.

use std::io::ErrorKind;
use std::slice::from_ref;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::scope;
use std::time::Instant;

use indicatif::ProgressBar;
use parking_lot::Mutex;

use super::copier::Copier;
use super::directory::StateDirectory;
use super::entrance::Entrance;
use super::error::{ImportError, Result};
use super::input::Input;
use super::job::{Job, PAUSE};
use super::options::Import;
use super::progress::Display;
use super::snapshot::Checked;
use super::state::Table;
use super::summary;
use super::target::TargetFacts;
use redynamo_rdb::RdbError;
use redynamo_runtime::StartError;
use redynamo_runtime::first_load::{FirstLoad, LocalConnector};

enum LoadError {
    Import(ImportError),
    /// The first item that could not be imported.
    LeftOut {
        subject: String,
        reason: String,
    },
}

impl<E: Into<ImportError>> From<E> for LoadError {
    fn from(error: E) -> LoadError {
        LoadError::Import(error.into())
    }
}

/// Imports a file into the empty node of this process. An error states the cause and how to fix it.
pub fn load_at_start(load: &FirstLoad, node: LocalConnector) -> Result<(), StartError> {
    run(load, node).map_err(|error| StartError(explain(load, error)))
}

fn explain(load: &FirstLoad, error: LoadError) -> String {
    let path = load.path.display();
    let cause = match error {
        LoadError::LeftOut { subject, reason } => {
            return format!(
                "Cannot load all of {path}: {subject:.100}: {reason}. To skip such data, move Redis' files away, start the \
                 node, and load them with 'redynamo import --partial'"
            );
        }
        LoadError::Import(ImportError::Unreadable { what, why }) => {
            let cure = match &why {
                RdbError::Io(error) if error.kind() == ErrorKind::PermissionDenied => {
                    "Make the file readable by the node's user"
                }
                RdbError::Version(_) => "Use a later release of redynamo",
                RdbError::Truncated | RdbError::Damaged(_) if load.is_aof => {
                    "Repair it with 'redis-check-aof --fix', replace it with a good copy"
                }
                _ => "Replace the file with a good copy",
            };
            return format!("Cannot load {what}: {why}. {cure}, or move it away to start empty");
        }
        LoadError::Import(
            ImportError::TargetRefuses(why) | ImportError::TargetUnavailable(why),
        ) => why,
        LoadError::Import(ImportError::State(error)) => error.to_string(),
        LoadError::Import(error) => error.to_string(),
    };
    format!(
        "Cannot load {path}: {}. Check the free disk space and 'maxmemory'; the next start loads it from its beginning",
        cause.trim_end_matches('.')
    )
}

fn run(load: &FirstLoad, node: LocalConnector) -> Result<(), LoadError> {
    let began = Instant::now();
    let input = Input::open(&load.path, load.path.display().to_string())?;
    let entrance = Entrance {
        address: "this node".to_owned(),
        ..Entrance::default()
    };
    let job = &Job {
        options: Import::of_file(load.path.clone()),
        facts: TargetFacts::ask(&entrance, Some(&node))?,
        entrance,
        own_node: Some(node),
        bar: ProgressBar::hidden(),
        finishing: false.into(),
        aborting: false.into(),
    };
    let directory = StateDirectory::open(load.state.clone(), false)?;
    let progress = &Mutex::default();
    let mut copier = Copier::open(job, &directory.part(0)?, progress)?;
    scope(|threads| {
        let (_running, ended) = channel::<()>();
        threads.spawn(move || {
            let mut display = Display::new(job);
            while ended.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                display.update(from_ref(progress));
            }
        });
        let (head_end, end) = check(&mut copier, &input, load)?;
        copier.load_checked(&input, head_end, end)
    })?;
    if let Some((reason, subject)) = copier.state.remarks(Table::Omitted).next().transpose()? {
        return Err(LoadError::LeftOut { subject, reason });
    }
    summary::print(job, from_ref(&copier), began.elapsed())?;
    Ok(())
}

/// Validates the input, and returns the end offsets of its snapshot and of its commands. Only the last part of an AOF may be
/// truncated.
fn check(copier: &mut Copier, input: &Input, load: &FirstLoad) -> Result<(u64, u64)> {
    if load.is_aof && input.size == 0 {
        return Ok((0, 0));
    }
    let head = if input.has_snapshot()? || !load.is_aof {
        copier.check_snapshot(input)?
    } else {
        Checked::default()
    };
    head.flaw.map_or(Ok(()), Err)?;
    if !load.is_aof {
        return Ok((head.end, head.end));
    }
    let Checked { end, flaw } = copier.check_commands(input, head.end)?;
    match flaw {
        None => {}
        Some(ImportError::Unreadable {
            why: RdbError::Truncated,
            ..
        }) if load.accepts_truncated && input.is_in_last_part(end) => tracing::warn!(
            "The AOF ends within a command or transaction: its last {} bytes are left out (aof-load-truncated)",
            input.size - end
        ),
        Some(flaw) => return Err(flaw),
    }
    Ok((head.end, end))
}
