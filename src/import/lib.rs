//! `redynamo import`: copies a running Redis or a file into a cluster, as an ordinary client of that cluster.
//!
//! It offers [`Import`] and [`load_at_start`], and the [`Connection`] that the other subcommands use too. Unlike them, it is
//! compiled with optimization, since it handles every key.
//!
//! ```text
//! source ─ link ─┬─▶ snapshot file ─▶ snapshot ─▶ values ─┬─▶ copier ─▶ target
//!    │           └─▶ spool ─────────▶ changes ────────────┤     │ keys whose writes failed
//!    └──────────────────────────────▶ recopy ─▶ values ───┘     ▼
//!                                       ▲──────────────────── state
//! ```
//!
//! Each source primary has its own thread, `Copier` and state. Changes apply exactly once because none is resent: after a write
//! with an unknown outcome, the whole key is copied again. Writing a marker with each batch, and resending the batch if its
//! marker is missing, would be unsafe: a crashed node may hold the only copy of the batch, and replicate it after restarting.

mod at_start;
mod batch;
mod copier;
mod directory;
mod entrance;
mod error;
mod error_code;
mod expiry;
mod file;
mod footprint;
mod index_definitions;
mod input;
mod job;
mod libraries;
mod link;
mod live;
mod logged_modules;
mod logged_streams;
mod options;
mod ownership;
mod progress;
mod recopy;
mod replay;
mod snapshot;
mod source;
mod spool;
mod state;
mod summary;
mod target;
mod values;
mod wire;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::thread::scope;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use xxhash_rust::xxh3::xxh3_64;

pub use self::at_start::load_at_start;
use self::copier::Copier;
use self::directory::{ImportIdentity, StateDirectory};
pub use self::entrance::{Connection, Entrance, is_true};
use self::error::{ImportError, Result};
pub use self::error_code::ErrorCode;
use self::input::Input;
use self::job::Job;
pub use self::options::{ExistingKeyPolicy, Filter, Import, ImportOrigin, RETRY};
use self::progress::{Display, ImportProgress, ImportStage, NODE_AWAY};
use self::source::Primary;
use self::state::Phase;
use self::summary::LeftOut;
use self::target::{ImportTarget, TargetFacts};

const REDRAW: Duration = Duration::from_millis(50);

/// A source that one thread imports.
enum Part {
    Primary(Box<Primary>),
    File(Input),
}

impl Import {
    /// Imports into the cluster of the node at `entrance`.
    pub fn run(self, entrance: Entrance) -> Result<(), impl std::error::Error> {
        let parts = match &self.origin {
            ImportOrigin::Server(source) => Primary::discover(source)?
                .into_iter()
                .map(Box::new)
                .map(Part::Primary)
                .collect(),
            ImportOrigin::File(path) => {
                vec![Part::File(Input::open(path, path.display().to_string())?)]
            }
        };
        let facts = match TargetFacts::ask(&entrance, None) {
            Err(ImportError::TargetUnavailable(_)) if self.dry_run => TargetFacts::default(),
            facts => facts?,
        };
        let moved = &self.filter.moved;
        if let Some((_, db)) = moved.iter().find(|(_, to)| *to >= facts.databases) {
            return Err(ImportError::TargetRefuses(format!(
                "the server has no database {db}"
            )));
        }
        let bar = ProgressBar::no_length();
        let job = Job {
            options: self,
            entrance,
            own_node: None,
            facts,
            bar,
            finishing: false.into(),
            aborting: false.into(),
        };
        if !job.has_target() {
            job.report(&format!(
                "No node answers at {}; checking against the default limits.",
                job.entrance.address
            ));
        }
        let directory = prepare_directory(&job, &parts)?;
        if job.is_live() {
            job.report("The source counts this import as a replica: it can satisfy WAIT and min-replicas-to-write there.");
        }
        run(&job, directory, parts)
    }
}

/// Opens the state directory, and empties it unless this run continues the last one.
fn prepare_directory(job: &Job, parts: &[Part]) -> Result<StateDirectory> {
    let options = &job.options;
    let origin = match &options.origin {
        ImportOrigin::Server(source) => source.address.clone(),
        ImportOrigin::File(path) => std::path::absolute(path)?.display().to_string(),
    };
    let digest =
        xxh3_64(format!("{origin} {:?} {}", options.filter, job.facts.cluster_id).as_bytes());
    let name = format!("redynamo-import-{:08x}", digest as u32);
    let path = if options.dry_run {
        let parent = options.state.clone().unwrap_or_default();
        parent.join(format!("{name}-dry"))
    } else {
        options.state.clone().unwrap_or(PathBuf::from(name))
    };
    let directory = StateDirectory::open(path, options.state.is_some())?;
    let shapes = parts.iter().map(|part| match part {
        Part::Primary(primary) => format!("{:?}", primary.slots),
        Part::File(input) => input.fingerprint.clone(),
    });
    let identity = ImportIdentity {
        cluster_id: job.facts.cluster_id.clone(),
        source: format!("{:?} {}", options.filter, shapes.collect::<String>()),
        skips: options.policy == ExistingKeyPolicy::Skip,
    };
    let last = directory.identity()?;
    match last.filter(|last| last.cluster_id == identity.cluster_id && !options.dry_run) {
        None => directory.clear()?,
        // An import cannot resume if the target has been flushed.
        Some(_) if options.restart || ImportTarget::new(job).databases_in_use()?.is_empty() => {
            for part in directory.parts() {
                let progress = Mutex::default();
                let mut copier = Copier::open(job, &part, &progress)?;
                copier.review_suspects()?;
                copier.start_over()?;
            }
            directory.clear()?;
        }
        Some(last) if last.source != identity.source => {
            return Err(ImportError::CannotResume(
                "the file, the source's slots or the filters have changed",
            ));
        }
        Some(last) if last.skips && !identity.skips => {
            return Err(ImportError::CannotResume(
                "the previous run used --skip, and this one does not",
            ));
        }
        Some(_) => {}
    }
    directory.set_identity(&identity)?;
    Ok(directory)
}

fn run(job: &Job, directory: StateDirectory, parts: Vec<Part>) -> Result<()> {
    let began = Instant::now();
    let progress: Vec<Mutex<ImportProgress>> = parts.iter().map(|_| Mutex::default()).collect();
    let mut copiers = Vec::new();
    for (number, progress) in progress.iter().enumerate() {
        let mut copier = Copier::open(job, &directory.part(number)?, progress)?;
        copier.copies_libraries = number == 0;
        progress.lock().at = copier.at.clone();
        copiers.push(copier);
    }
    let outcome = copy_all(job, &mut copiers, parts, &progress);
    job.bar.finish_and_clear();
    let has_begun = copiers.iter().any(|copier| copier.at.phase != Phase::New);
    let left_out = if has_begun {
        summary::print(job, &copiers, began.elapsed())
    } else {
        Ok(LeftOut::Nothing)
    };
    let accepts_gaps = job.options.partial || job.options.dry_run;
    let outcome = match outcome.and(left_out) {
        Ok(LeftOut::Data) if !accepts_gaps => Err(ImportError::Incomplete),
        outcome => outcome,
    };
    drop(copiers);
    let has_suspects = progress.iter().any(|one| one.lock().has_suspects);
    if !has_begun || job.options.dry_run || (outcome.is_ok() && !job.is_live() && !has_suspects) {
        return outcome.and(directory.remove().map_err(ImportError::from));
    }
    job.report(&format!(
        "Progress is kept in {}; delete it after you have switched your clients to redynamo.",
        directory.path.display()
    ));
    let except = if outcome? != LeftOut::Nothing {
        ", except for what is listed above"
    } else {
        ""
    };
    if has_suspects {
        job.report(NODE_AWAY);
    } else {
        job.report(&format!(
            "Safe to switch: the target has everything written before you ended the import{except}."
        ));
    }
    Ok(())
}

/// Imports each source primary or file on its own thread. The first error stops all threads.
fn copy_all(
    job: &Job,
    copiers: &mut [Copier],
    parts: Vec<Part>,
    progress: &[Mutex<ImportProgress>],
) -> Result<()> {
    let first_error = Mutex::new(None);
    let report = &|outcome: Result<()>| {
        if let Err(error) = outcome {
            first_error.lock().get_or_insert(error);
            job.aborting.store(true, Ordering::Relaxed);
        }
    };
    let runtime = Builder::new_current_thread().enable_all().build()?;
    scope(|threads| {
        let workers = copiers.iter_mut().zip(parts).map(|(copier, part)| {
            threads.spawn(move || match part {
                Part::Primary(primary) => report(copier.follow(*primary)),
                Part::File(input) => report(copier.load_file(&input)),
            })
        });
        let workers: Vec<_> = workers.collect();
        let is_done = || workers.iter().all(|worker| worker.is_finished());
        report(runtime.block_on(watch(job, progress, is_done)));
    });
    first_error.into_inner().map_or(Ok(()), Err)
}

/// Shows progress and handles signals. The first signal finishes an import that has caught up, and interrupts any other. The
/// second exits at once; the saved state stays valid.
async fn watch(
    job: &Job,
    progress: &[Mutex<ImportProgress>],
    is_done: impl Fn() -> bool,
) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let (mut display, mut signalled) = (Display::new(job), false);
    while !is_done() {
        display.update(progress);
        tokio::select! {
            () = tokio::time::sleep(REDRAW) => continue,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        if std::mem::replace(&mut signalled, true) {
            job.report(&ImportError::Interrupted.to_string());
            std::process::exit(1);
        }
        let request = if display.stage == ImportStage::CaughtUp {
            &job.finishing
        } else {
            &job.aborting
        };
        request.store(true, Ordering::Relaxed);
    }
    Ok(())
}
