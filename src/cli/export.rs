//! `redynamo export FILE`: asks a node for a snapshot of the whole cluster, and writes it as an RDB file.

use std::fs::{self, File};
use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Command;
use indicatif::{ProgressBar, ProgressStyle};

use super::client::NodeClient;
use super::output::eprint_line;
use super::survey::Entrance;
use super::{Refusal, help, take_positional, take_value, with_raw_words};
use redynamo_admin::survey::status::bytes;
use redynamo_base::crc64;
use redynamo_base::timeouts::cli::EXPORT_SILENCE_TIMEOUT;
use redynamo_commands::node::follow::ANY_VERSION;
use redynamo_executor::export::ExportSummary;
use redynamo_rdb::write::RdbVersion;

const STDOUT: &str = "-";

const DETAILS: &str = "\
FILE is - for the standard output. The file gets the oldest version of RDB that holds the data, or the one that you name:
  9 (Redis 5 to 6.2), 10 (Redis 7.0), 11 (Redis 7.2, Valkey 7 and 8), 12 (Redis 7.4 to 8.6), 14 (Redis 8.8),
  80 (Valkey 9.0), 80.1 (Valkey 9.1)";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportOptions {
    path: PathBuf,
    version: Option<RdbVersion>,
}

#[derive(Debug, thiserror::Error)]
pub enum ExportFileError {
    /// The node at this address is unreachable or refused the export.
    #[error("Cannot export from {0}: {1}")]
    Node(String, io::Error),
    /// The transfer ended before the snapshot was complete.
    #[error("The export was interrupted ({0}); the node's log has the reason")]
    Broken(io::ErrorKind),
    /// The snapshot's checksum does not match.
    #[error("The export arrived damaged: its checksum is wrong")]
    Damaged,
    /// The file cannot be written.
    #[error("Cannot write {0}: {1}")]
    File(PathBuf, io::Error),
}

pub(super) fn subcommand() -> Command {
    with_raw_words(
        "export",
        "redynamo export FILE [--rdb-version N] [--port 6379] [--bind ADDRESS]",
    )
    .about("Write all data of a cluster into one RDB file, which Redis and Valkey load")
    .after_help(format!("{DETAILS}\n\n{}", help::LOGIN))
}

impl ExportOptions {
    /// Removes and parses the export options from `words`, leaving the connection settings.
    pub(super) fn take(words: &mut Vec<String>) -> Result<ExportOptions, Refusal> {
        let parse = |word: String| {
            let names = RdbVersion::NAMES;
            let unknown = || Refusal::Other(format!("redynamo export: --rdb-version is {names}"));
            RdbVersion::named(word.as_bytes()).ok_or_else(unknown)
        };
        let version = take_value(words, "--rdb-version").map(parse).transpose()?;
        let Some(path) = take_positional(words).map(PathBuf::from) else {
            return Err(Refusal::Other(
                "redynamo export: the first argument must be the output file, or - for the standard output".into(),
            ));
        };
        Ok(ExportOptions { path, version })
    }

    /// Writes the file, and a summary to the standard error.
    pub fn run(&self, entrance: &Entrance) -> Result<(), ExportFileError> {
        let began = Instant::now();
        let mut output = Output::open(&self.path).map_err(|error| self.unwritable(error))?;
        let (summary, snapshot) = self
            .ask(entrance)
            .map_err(|error| ExportFileError::Node(entrance.address.clone(), error))?;
        let style = ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes}, {eta} left");
        let bar = ProgressBar::new(summary.bytes)
            .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        self.copy(bar.wrap_read(snapshot), summary.bytes, &mut output.file)?;
        bar.finish_and_clear();
        output.finish().map_err(|error| self.unwritable(error))?;
        report(&summary, began.elapsed());
        Ok(())
    }

    fn ask(&self, entrance: &Entrance) -> io::Result<(ExportSummary, impl BufRead)> {
        let mut client = NodeClient::connect(entrance, EXPORT_SILENCE_TIMEOUT)
            .map_err(|error| super::mistakes::with_cure(entrance, error))?;
        let version = self
            .version
            .map_or(ANY_VERSION.to_owned(), RdbVersion::name);
        client.ask(&["REPLCONF", "export", &version])?;
        let (reply, snapshot) = client.sync()?;
        let summary = ExportSummary::from_reply(&reply)
            .ok_or_else(|| io::Error::other("the reply is not from a redynamo node"))?;
        Ok((summary, snapshot))
    }

    fn copy(
        &self,
        mut snapshot: impl Read,
        length: u64,
        file: &mut File,
    ) -> Result<(), ExportFileError> {
        const PART_BYTES: u64 = 64 << 10;
        let mut part = Vec::new();
        let mut checksum = 0;
        let mut left = length;
        while left > 0 {
            part.resize(left.min(PART_BYTES) as usize, 0);
            snapshot
                .read_exact(&mut part)
                .map_err(|error| ExportFileError::Broken(error.kind()))?;
            checksum = crc64::extend(checksum, &part);
            file.write_all(&part)
                .map_err(|error| self.unwritable(error))?;
            left -= part.len() as u64;
        }
        // Bytes that end with their own CRC have a CRC of zero.
        if checksum == 0 {
            Ok(())
        } else {
            Err(ExportFileError::Damaged)
        }
    }

    fn unwritable(&self, error: io::Error) -> ExportFileError {
        ExportFileError::File(self.path.clone(), error)
    }
}

fn report(summary: &ExportSummary, took: Duration) {
    eprint_line(format_args!(
        "Exported {} keys, {}, in {:.1} s",
        summary.keys,
        bytes(summary.bytes as f64),
        took.as_secs_f64()
    ));
    eprint_line(format_args!(
        "RDB version {}, for {} and later",
        summary.version.name(),
        summary.version.servers()
    ));
    eprint_line(format_args!(
        "Keys with siblings, exported with the value that a normal read returns: {}",
        summary.with_siblings
    ));
    summary.warnings().for_each(eprint_line);
}

/// The destination of the snapshot. A regular file is written under a temporary name and renamed when complete, so a failure
/// preserves an earlier export.
struct Output {
    file: File,
    /// The temporary path and the final path.
    rename: Option<(PathBuf, PathBuf)>,
}

impl Output {
    fn open(path: &Path) -> io::Result<Output> {
        if path == Path::new(STDOUT) {
            if io::stdout().is_terminal() {
                return Err(io::Error::other("the standard output is a terminal"));
            }
            let file = rustix::io::dup(io::stdout())?.into();
            return Ok(Output { file, rename: None });
        }
        let existing = fs::metadata(path).ok();
        if existing.as_ref().is_some_and(|found| !found.is_file()) {
            let file = File::options().write(true).open(path)?;
            return Ok(Output { file, rename: None });
        }
        // If the path is a symbolic link, replace its target rather than the link.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let mut partial = path.clone().into_os_string();
        partial.push(format!(".{}.partial", std::process::id()));
        let mode = existing.map_or(0o666, |existing| existing.mode());
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&partial)?;
        Ok(Output {
            file,
            rename: Some((partial.into(), path)),
        })
    }

    fn finish(self) -> io::Result<()> {
        let Some((partial, path)) = &self.rename else {
            return Ok(());
        };
        self.file.sync_all()?;
        fs::rename(partial, path)?;
        fs::canonicalize(path)?
            .parent()
            .map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if let Some((partial, _)) = &self.rename {
            // Remove the temporary file of an unfinished export. Ignore errors: a finished export has already renamed the file.
            let _ = fs::remove_file(partial);
        }
    }
}
