//! `FT.CONFIG`. The options that can be changed are a hash in the cluster's internal database.

use bytes::Bytes;

use super::Searcher;
use redynamo_commands::Call;
use redynamo_commands::core::call::{int_as, is_one_of};
use redynamo_replication::CommandResult;
use redynamo_resp::Reply;
use redynamo_search::refusals::{OptionValues, unsupported};

const OPTIONS_KEY: &[u8] = b"search-options";
const DIALECT: &str = "DEFAULT_DIALECT";
const FIRST_DIALECT: &str = "1";

type Check = fn(&[u8]) -> bool;

/// Each option with its default, and a check of new values if it can be changed. Results are never partial, so the two options
/// about timeouts have no effect.
const OPTIONS: [(&str, &str, Option<Check>); 13] = [
    (
        DIALECT,
        FIRST_DIALECT,
        Some(|it| matches!(it, [b'1'..=b'4'])),
    ),
    ("TIMEOUT", "500", Some(|it| int_as::<u64>(it).is_some())),
    (
        "ON_TIMEOUT",
        "return",
        Some(|it| is_one_of(it, &["RETURN", "FAIL"])),
    ),
    ("DEFAULT_SCORER", "BM25STD", None),
    ("MINPREFIX", "2", None),
    ("MINSTEMLEN", "4", None),
    ("MAXEXPANSIONS", "unlimited", None),
    ("MAXPREFIXEXPANSIONS", "unlimited", None),
    ("MAXSEARCHRESULTS", "1000000", None),
    ("MAXAGGREGATERESULTS", "unlimited", None),
    ("MULTI_TEXT_SLOP", "100", None),
    ("CURSOR_MAX_IDLE", "300000", None),
    ("INDEX_CURSOR_LIMIT", "128", None),
];

/// Puts the default dialect after the query of a command, where the command's own overrides it.
pub(super) fn with_dialect(args: &[Bytes], dialect: Bytes) -> Vec<Bytes> {
    match args.split_at_checked(3) {
        Some((start, options)) if dialect != FIRST_DIALECT => {
            [start, &["DIALECT".into(), dialect], options].concat()
        }
        _ => args.to_vec(),
    }
}

impl Searcher<'_> {
    async fn read_option(self, name: &str, default: &'static str) -> Result<Bytes, CommandResult> {
        let mut stored = self
            .read_internal(&[b"HMGET", OPTIONS_KEY, name.as_bytes()])
            .await?;
        Ok(stored.pop().unwrap_or(default.into()))
    }

    /// The value is kept until this node next reads the catalog, which a change makes it do.
    pub(super) async fn default_dialect(self) -> Result<Bytes, CommandResult> {
        let (known, readings) = self.0.search.dialect.lock().clone();
        if let Some(dialect) = known {
            return Ok(dialect);
        }
        let dialect = self.read_option(DIALECT, FIRST_DIALECT).await?;
        let mut kept = self.0.search.dialect.lock();
        kept.0 = (kept.1 == readings).then(|| dialect.clone());
        Ok(dialect)
    }

    pub(super) fn forget_dialect(self) {
        let mut kept = self.0.search.dialect.lock();
        *kept = (None, kept.1 + 1);
    }

    pub(super) async fn configure(self, call: &Call<'_>) -> Result<Reply, CommandResult> {
        let (name, mut rest) = (call.arg(2), call.cursor(3));
        let mut named = OPTIONS.into_iter().filter(|it| is_one_of(name, &[it.0]));
        if is_one_of(call.arg(1), &["GET"]) {
            let mut pairs = Vec::new();
            for (name, default, check) in if name == "*" {
                OPTIONS.to_vec()
            } else {
                named.collect()
            } {
                let value = if check.is_some() {
                    self.read_option(name, default).await?
                } else {
                    default.into()
                };
                pairs.push((Reply::status(name), Reply::Bulk(value)));
            }
            let nested = Reply::array(
                pairs
                    .iter()
                    .cloned()
                    .map(|(name, value)| Reply::array([name, value])),
            );
            return Ok(Reply::by_protocol(nested, Reply::Map(pairs)));
        }
        if !is_one_of(call.arg(1), &["SET"]) {
            return Err(unsupported("This action of FT.CONFIG").into());
        }
        let (name, default, check) = named
            .next()
            .ok_or_else(|| unsupported("This option of FT.CONFIG"))?;
        let value = rest.value(name)?.to_ascii_lowercase();
        rest.finish()?;
        match check {
            None if is_one_of(&value, &[default]) || default == "unlimited" && value == b"-1" => {
                return Ok(Reply::ok());
            }
            None => return Err(unsupported(format_args!("Changing {name}")).into()),
            Some(check) if !check(&value) => {
                return Err(Reply::error(format!("SEARCH_VALUE_BAD Invalid {name} value")).into());
            }
            Some(_) => self.require_current_nodes("FT.CONFIG SET")?,
        }
        let written = self
            .0
            .script_catalog()
            .run_on_internal_db(&[b"HSET", OPTIONS_KEY, name.as_bytes(), &value])
            .await;
        self.announce_catalog().await;
        if written.reply.is_error() {
            Err(written)
        } else {
            Ok(Reply::ok())
        }
    }
}
