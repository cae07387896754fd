//! The final report of an import: the data copied, the data in doubt and the data omitted.

use std::collections::BTreeMap;
use std::time::Duration;

use indicatif::{HumanBytes, HumanCount};

use super::copier::Copier;
use super::error::Result;
use super::job::Job;
use super::ownership::KEPT;
use super::state::{Checkpoint, Table};

/// The number of example keys shown per reason without `--list-omitted`.
const EXAMPLES: usize = 3;
const EXAMPLE_LENGTH: usize = 80;

/// The kind of data that an import has omitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeftOut {
    Nothing,
    /// The import omitted only keys that already existed in the target, as `--skip` requested.
    Skipped,
    /// Data that could not be imported.
    Data,
}

pub(crate) fn print(job: &Job, copiers: &[Copier], took: Duration) -> Result<LeftOut> {
    let sum = |of: fn(&Checkpoint) -> u64| {
        let counts = copiers.iter().map(|copier| of(&copier.progress.lock().at));
        counts.sum::<u64>()
    };
    let mut line = format!(
        "{} {} keys ({}) and {} changes in {:.1} s",
        if job.options.dry_run {
            "Dry run, nothing written: read"
        } else {
            "Imported"
        },
        HumanCount(sum(|at| at.keys)),
        HumanBytes(sum(|at| at.position)),
        HumanCount(sum(|at| at.changes)),
        took.as_secs_f64(),
    );
    for (count, what) in [
        (sum(|at| at.expired), "already expired"),
        (sum(|at| at.recopied), "copied again"),
    ] {
        if count > 0 {
            line += &format!("; {} {what}", HumanCount(count));
        }
    }
    job.report(&format!("{line}."));

    let heading = "Imported, but may differ from the source";
    list(job, copiers, Table::Doubted, "doubted", heading)?;
    let reasons = list(job, copiers, Table::Omitted, "omitted", "Left out")?;
    Ok(if reasons.is_empty() {
        LeftOut::Nothing
    } else if reasons == [KEPT] {
        LeftOut::Skipped
    } else {
        LeftOut::Data
    })
}

/// Prints the remarks in `table` by reason, and returns the reasons. `label` begins each line of `--list-omitted`.
fn list(
    job: &Job,
    copiers: &[Copier],
    table: Table,
    label: &str,
    heading: &str,
) -> Result<Vec<String>> {
    let mut reasons = BTreeMap::<String, (u64, Vec<String>)>::new();
    for remark in copiers.iter().flat_map(|one| one.state.remarks(table)) {
        let (reason, subject) = remark?;
        if job.options.list_omitted {
            job.report(&format!("{label}\t{subject}\t{reason}"));
        }
        let (count, examples) = reasons.entry(reason).or_default();
        *count += 1;
        if examples.len() < EXAMPLES {
            let cut = subject
                .char_indices()
                .nth(EXAMPLE_LENGTH)
                .map(|(at, _)| format!("{}...", &subject[..at]));
            examples.push(cut.unwrap_or(subject));
        }
    }
    if !reasons.is_empty() {
        job.report(&format!("{heading} (--list-omitted names every key):"));
    }
    for (reason, (count, examples)) in &reasons {
        let has_more = *count > EXAMPLES as u64;
        let more = if has_more { ", ..." } else { "" };
        let count = HumanCount(*count);
        let examples = examples.join(", ");
        job.report(&format!("  {count} x {reason}: {examples}{more}"));
    }
    Ok(reasons.into_keys().collect())
}
