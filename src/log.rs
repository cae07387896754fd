//! Logging: one line per event, as JSON, logfmt, or in Redis' format (`pid:M 20 Nov 2026 11:20:00.123 * message`) so that
//! existing log tools work. Times are UTC.
//!
//! Redis' levels map to those of `tracing`: debug is TRACE (per-request events), verbose is DEBUG, notice is INFO, and warning is
//! WARN and ERROR. Libraries log only at WARN and above.
//!
//! ERROR means that the node is not working and will not recover by itself. WARN means that data or clients are affected until an
//! operator acts. INFO records notable events. Lower levels are for debugging, and only they may contain keys. Values are never
//! logged.
//!
//! There is no built-in rotation. Lines are few, so the file is reopened for each, which works with logrotate.

mod quota;

use std::fmt::{self, Write as _};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, Registry, fmt as lines, reload};

use quota::Quota;
use redynamo_base::history::HISTORY;
use redynamo_config::{Config, LogFormat, LogLevel};

/// Changes the level of a running log.
#[derive(Clone, Debug)]
pub struct LogHandle(reload::Handle<Targets, Registry>);

impl LogHandle {
    pub fn set_level(&self, level: LogLevel) {
        // Fails only if the subscriber has been dropped.
        let _ = self.0.reload(targets(level));
    }
}

/// Starts the log of this process, once. Fails if the log file cannot be opened, or if there is a log already.
pub fn start(config: &Config) -> io::Result<LogHandle> {
    if let Some(path) = &config.log_file {
        // The log file may be in the data directory, which does not exist before the first start.
        if path.starts_with(&config.dir) {
            fs::create_dir_all(&config.dir)?;
        }
        append(path).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!(
                    "Can't open the log file: {}: {error}; set 'logfile' to a writable file",
                    path.display()
                ),
            )
        })?;
    }
    let (subscriber, handle) = subscriber(
        Output(config.log_file.clone()),
        config.log_format,
        config.log_level,
    );
    tracing::subscriber::set_global_default(subscriber).map_err(io::Error::other)?;
    Ok(handle)
}

fn subscriber<W>(
    output: W,
    format: LogFormat,
    level: LogLevel,
) -> (impl Subscriber + Send + Sync, LogHandle)
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let (filter, handle) = reload::Layer::new(targets(level));
    // Write errors are not reported, since standard error may be closed too.
    let layer = lines::layer()
        .with_writer(Quota::new(
            (|| RecentLines).with_filter(is_free_of_data).and(output),
        ))
        .with_ansi(false)
        .log_internal_errors(false);
    let layer: Box<dyn Layer<Registry> + Send + Sync> = match format {
        LogFormat::Plain | LogFormat::Logfmt => {
            Box::new(layer.event_format(TextLine(format)).with_filter(filter))
        }
        LogFormat::Json => Box::new(layer.json().flatten_event(true).with_filter(filter)),
    };
    (
        tracing_subscriber::registry().with(layer),
        LogHandle(handle),
    )
}

fn targets(level: LogLevel) -> Targets {
    let ours = match level {
        LogLevel::Debug => LevelFilter::TRACE,
        LogLevel::Verbose => LevelFilter::DEBUG,
        LogLevel::Notice => LevelFilter::INFO,
        LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Nothing => LevelFilter::OFF,
    };
    Targets::new()
        .with_default(ours.min(LevelFilter::WARN))
        // It warns that a small cache cannot hold whole filters. Ours are partitioned.
        .with_target("lsm_tree::tree", ours.min(LevelFilter::ERROR))
        // This is a prefix of the names of all our crates.
        .with_target(env!("CARGO_CRATE_NAME"), ours)
}

/// The path of the log file, or `None` for standard output.
struct Output(Option<PathBuf>);

impl MakeWriter<'_> for Output {
    type Writer = Box<dyn Write>;

    fn make_writer(&self) -> Self::Writer {
        match self.0.as_deref().map(append) {
            None => Box::new(io::stdout()),
            Some(Ok(file)) => Box::new(file),
            // If the file cannot be opened, the line is lost, as in Redis.
            Some(Err(_)) => Box::new(io::sink()),
        }
    }
}

/// Scripts can log anything, and imports and the lower levels may name keys.
fn is_free_of_data(line: &Metadata<'_>) -> bool {
    let may_show_data = ["redynamo_lua", "redynamo_import", "redynamo::cli"];
    *line.level() <= Level::INFO && !may_show_data.iter().any(|it| line.target().starts_with(it))
}

/// Keeps lines for `redynamo report`, which cannot read the standard output of a node. Each line comes in one write.
struct RecentLines;

impl Write for RecentLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        HISTORY.record_log_line(&String::from_utf8_lossy(line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

/// Formats events in Redis' log format or in Valkey's logfmt.
struct TextLine(LogFormat);

impl<S, N> FormatEvent<S, N> for TextLine
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let (mark, level) = match *event.metadata().level() {
            Level::TRACE => ('.', "debug"),
            Level::DEBUG => ('-', "info"),
            Level::INFO => ('*', "notice"),
            Level::WARN | Level::ERROR => ('#', "warning"),
        };
        let mut text = Text::default();
        event.record(&mut text);
        let message = text.message + &text.fields;
        let (pid, time) = (std::process::id(), timestamp(since));
        if self.0 == LogFormat::Plain {
            return writeln!(line, "{pid}:M {time} {mark} {message}");
        }
        let message = message.replace('"', "'");
        writeln!(
            line,
            "pid={pid} role=master timestamp=\"{time}\" level={level} message=\"{message}\""
        )
    }
}

/// An event's message, and its other fields as ` name=value`. Control characters are escaped so that client input cannot forge
/// log lines.
#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let into = match field.name() {
            "message" => &mut self.message,
            // Skip the metadata fields of events from the `log` crate.
            name if name.starts_with("log.") => return,
            name => {
                // Writing to a string cannot fail.
                let _ = write!(self.fields, " {name}=");
                &mut self.fields
            }
        };
        for c in format!("{value:?}").chars() {
            if c.is_control() {
                into.extend(c.escape_default())
            } else {
                into.push(c)
            }
        }
    }
}

/// Formats a time since the Unix epoch in UTC, as in `20 Nov 2026 11:20:00.123`.
fn timestamp(since: Duration) -> String {
    let time = jiff::Timestamp::UNIX_EPOCH
        .checked_add(since)
        .unwrap_or(jiff::Timestamp::MAX);
    time.strftime("%d %b %Y %H:%M:%S%.3f").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;

    /// Captures log output in memory.
    #[derive(Clone, Default)]
    struct Memory(Arc<Mutex<Vec<u8>>>);

    impl Write for Memory {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Memory {
        fn lines(&self) -> Vec<String> {
            String::from_utf8(self.0.lock().clone())
                .unwrap()
                .lines()
                .map(str::to_owned)
                .collect()
        }
    }

    fn logged(format: LogFormat, level: LogLevel, events: impl FnOnce(&LogHandle)) -> Vec<String> {
        let memory = Memory::default();
        let output = memory.clone();
        let (subscriber, handle) = subscriber(move || output.clone(), format, level);
        tracing::subscriber::with_default(subscriber, || events(&handle));
        memory.lines()
    }

    #[test]
    fn plain_log_lines_match_the_redis_format() {
        let lines = logged(LogFormat::Plain, LogLevel::Debug, |_| {
            tracing::info!("Ready to accept connections");
            tracing::warn!(peer = "a:1", attempt = 3, "cannot reach");
            tracing::debug!("details");
            tracing::trace!("more");
        });
        let marks: Vec<&str> = lines
            .iter()
            .map(|line| line.split(' ').nth(5).unwrap())
            .collect();
        assert_eq!(marks, ["*", "#", "-", "."]);
        assert!(
            lines[0].starts_with(&format!("{}:M ", std::process::id())),
            "{}",
            lines[0]
        );
        assert!(
            lines[0].ends_with(" * Ready to accept connections"),
            "{}",
            lines[0]
        );
        assert!(
            lines[1].ends_with(" # cannot reach peer=a:1 attempt=3"),
            "{}",
            lines[1]
        );
    }

    #[test]
    fn logfmt_lines_are_name_value_pairs() {
        let lines = logged(LogFormat::Logfmt, LogLevel::Notice, |_| {
            tracing::warn!(attempt = 3, "cannot \"reach\"")
        });
        let [line] = &lines[..] else {
            panic!("{lines:?}")
        };
        assert!(
            line.starts_with(&format!(
                "pid={} role=master timestamp=\"",
                std::process::id()
            )),
            "{line}"
        );
        assert!(
            line.ends_with("\" level=warning message=\"cannot 'reach' attempt=3\""),
            "{line}"
        );
    }

    #[test]
    fn config_set_warns_once_about_behaviour_that_differs_from_redis() {
        let settings = redynamo_config::Sources::default().load().unwrap();
        let lines = logged(LogFormat::Plain, LogLevel::Notice, |_| {
            settings
                .set(&[("maxmemory", "100mb"), ("maxmemory-policy", "allkeys-lru")])
                .unwrap();
            settings
                .set(&[("maxmemory", "200mb"), ("timeout", "5")])
                .unwrap();
        });
        let doubts: Vec<&String> = lines
            .iter()
            .filter(|line| line.contains(" # maxmemory-policy allkeys-lru: "))
            .collect();
        assert!(
            matches!(doubts[..], [doubt] if doubt.contains("set max-data")),
            "{lines:?}"
        );
    }

    #[test]
    fn the_level_can_be_changed_while_the_log_runs() {
        let lines = logged(LogFormat::Plain, LogLevel::Notice, |handle| {
            tracing::debug!("1");
            handle.set_level(LogLevel::Verbose);
            tracing::debug!("2");
            tracing::trace!("3");
            handle.set_level(LogLevel::Nothing);
            tracing::error!("4");
        });
        assert_eq!(lines.len(), 1);
        assert!(lines[0].ends_with(" - 2"));
    }

    #[test]
    fn library_events_below_warning_level_are_dropped() {
        let lines = logged(LogFormat::Plain, LogLevel::Debug, |_| {
            tracing::info!(target: "fjall", "chatter");
            tracing::warn!(target: "fjall", "trouble");
        });
        assert_eq!(lines.len(), 1);
        assert!(lines[0].ends_with("trouble"));
    }

    #[test]
    fn control_characters_are_escaped_to_prevent_log_injection() {
        let lines = logged(LogFormat::Plain, LogLevel::Notice, |_| {
            tracing::info!(name = "b\nc", "a\r\n1:M forged \x1b[2J");
        });
        assert_eq!(lines.len(), 1);
        assert!(
            lines[0].ends_with(r"a\r\n1:M forged \u{1b}[2J name=b\nc"),
            "{}",
            lines[0]
        );
    }

    #[test]
    fn json_lines_are_objects_with_message_level_and_fields() {
        let lines = logged(LogFormat::Json, LogLevel::Notice, |_| {
            tracing::info!(peer = "a:1", "joined")
        });
        assert_eq!(lines.len(), 1);
        for part in [
            r#""level":"INFO""#,
            r#""message":"joined""#,
            r#""peer":"a:1""#,
            r#""timestamp":""#,
        ] {
            assert!(lines[0].contains(part), "{part} in {}", lines[0]);
        }
    }

    /// The last message checks that suppressing one call site's line does not also drop the next line from another call site.
    /// That would happen if the rate limiter were a `tracing-subscriber` filter.
    #[test]
    fn log_call_sites_are_rate_limited_except_at_verbose_levels() {
        let lines = logged(LogFormat::Plain, LogLevel::Verbose, |_| {
            (0..1000).for_each(|n| tracing::warn!("again {n}"));
            (0..1000).for_each(|n| tracing::debug!("detail {n}"));
            tracing::info!("something else");
        });
        let logged = |what: &str| lines.iter().filter(|line| line.contains(what)).count();
        assert_eq!(
            (logged("again"), logged("detail"), logged("something else")),
            (50, 1000, 1)
        );
    }

    #[test]
    fn log_file_is_recreated_after_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let (path, moved) = (dir.path().join("log"), dir.path().join("log.1"));
        let output = Output(Some(path.clone()));
        let (subscriber, _) = subscriber(output, LogFormat::Plain, LogLevel::Notice);
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!("before");
            std::fs::rename(&path, &moved).unwrap();
            tracing::info!("after");
        });
        assert!(
            std::fs::read_to_string(&moved)
                .unwrap()
                .ends_with("before\n")
        );
        assert!(std::fs::read_to_string(&path).unwrap().ends_with("after\n"));
    }

    #[test]
    fn timestamps_are_formatted_correctly_across_leap_years() {
        let cases = [
            (0, "01 Jan 1970 00:00:00.000"),
            (951_782_399, "28 Feb 2000 23:59:59.000"),
            (951_782_400, "29 Feb 2000 00:00:00.000"),
            (1_709_251_200, "01 Mar 2024 00:00:00.000"),
            (1_795_173_600, "20 Nov 2026 11:20:00.000"),
            (4_107_542_400, "01 Mar 2100 00:00:00.000"),
        ];
        for (seconds, text) in cases {
            assert_eq!(timestamp(Duration::from_secs(seconds)), text);
        }
        assert_eq!(
            timestamp(Duration::from_millis(1_795_173_600_123)),
            "20 Nov 2026 11:20:00.123"
        );
    }
}
