//! Copies single keys again from a running source.
//!
//! A key is read in one transaction with the source's replication offset. The copy then holds exactly the changes up to
//! that offset, and the replay skips those. A redynamo has no such offset, so it is asked for a new snapshot instead.

use std::time::Duration;

use super::batch::{OnError, TargetCommand};
use super::copier::{BATCH_OPS, Copier};
use super::error::Result;
use super::source::Primary;
use super::spool::Spool;
use super::state::{NEVER, Name, Note, Phase, Table};
use super::wire::{Args, args, bulk};
use redynamo_resp::Reply;
use redynamo_resp::parts::{int, items, text};

/// The number of keys fetched per pipeline. The source has to buffer their values.
const PAGE: usize = 64;
/// How long to wait for the replication stream to reach the offset at which a key was fetched.
const STREAM_DELAY: Duration = Duration::from_secs(2);

/// A key's state as read from the source.
struct Fetched<'a> {
    offset: u64,
    expires: Option<u64>,
    /// The source's reply to the requested command.
    reply: &'a Reply,
}

impl Copier<'_> {
    /// Marks keys with an unknown write outcome to be copied again. It first reads them from all replicas, so that the new copy
    /// supersedes the uncertain write.
    pub(crate) fn review_suspects(&mut self) -> Result<()> {
        if self.state.is_empty(Table::Suspect)? {
            return Ok(());
        }
        let Some(owners) = self.target()?.all_owners_ready()? else {
            return Ok(());
        };
        let all = owners.min(u8::MAX.into()).to_string();
        for page in self.state.pages(Table::Suspect, BATCH_OPS) {
            let names = page?;
            for name in &names {
                self.state.add(Table::Stale, name)?;
                let key = name.key.clone();
                let read = args!["DYNAMO.WITH", "R", all.clone(), "STRICT", "TYPE", key];
                self.push(TargetCommand::new(name, read))?;
            }
            if !self.tick_off(Table::Suspect, &names)? {
                break;
            }
        }
        Ok(())
    }

    /// Copies stale keys again, and corrects inexact expiry times and consumer group counters.
    pub(crate) fn recopy(&mut self, primary: &mut Primary, spool: &Spool) -> Result<()> {
        if primary.is_redynamo && !self.state.is_empty(Table::Stale)? {
            self.at.phase = Phase::Outdated;
            return Ok(());
        }
        let with_expiry = primary.is_before_7();
        // A source without streams rejects `XINFO`, which would abort the transaction that fetches the key. Send `TYPE` as a
        // placeholder instead.
        let groups = if primary.has_streams() {
            args!["XINFO", "GROUPS"]
        } else {
            args!["TYPE"]
        };
        let adjust = |copier: &mut Self, name: &Name, mut fetched: Fetched| {
            fetched.expires = fetched.expires.filter(|_| with_expiry);
            copier.adjust(name, fetched)
        };
        self.fetch_each(primary, spool, Table::Inexact, &groups, adjust)?;
        self.fetch_each(primary, spool, Table::Stale, &args!["DUMP"], Self::replace)?;
        self.check_written(self.state.is_empty(Table::Stale)?)
    }

    /// Replaces the target's copy of a key with the source's reply to `DUMP`.
    fn replace(&mut self, name: &Name, fetched: Fetched) -> Result<()> {
        self.at.recopied += 1;
        match fetched.reply {
            Reply::Bulk(dump) => self.write_dump(name, dump, fetched.expires, fetched.offset),
            Reply::Nil => self.write_absent(name, NEVER, fetched.offset),
            _ => self.omit("the source refuses to DUMP the key", name),
        }
    }

    fn adjust(&mut self, name: &Name, fetched: Fetched) -> Result<()> {
        let Some(note) = self.state.note(name)? else {
            return Ok(());
        };
        let adjusted = Note {
            deadline: fetched.expires.unwrap_or(note.deadline),
            inexact_until: fetched.offset,
            ..note
        };
        self.state.set_note(name, adjusted)?;
        let expiry = fetched
            .expires
            .map(|at| args!["PEXPIREAT", name.key.clone(), self.deadline(at)]);
        let groups = items(fetched.reply).iter().filter_map(|group| {
            let field = |name| {
                let mut pairs = items(group).as_chunks().0.iter();
                pairs.find(|[key, _]| text(key) == name)?.last()
            };
            let (group, last) = (bulk(field("name")?)?, bulk(field("last-delivered-id")?)?);
            let read = int(field("entries-read")?).unwrap_or(-1).to_string();
            let key = name.key.clone();
            let set = args!["XGROUP", "SETID", key, group, last, "ENTRIESREAD", read];
            Some(set)
        });
        groups.chain(expiry).try_for_each(|command| {
            self.push(TargetCommand {
                valid_until: note.deadline,
                on_error: OnError::CopyAgain,
                ..TargetCommand::new(name, command)
            })
        })
    }

    /// Runs `command` on the source for each key in the work list `table`, and passes the result to `write`. Keys that succeed
    /// are removed from the list.
    fn fetch_each(
        &mut self,
        primary: &mut Primary,
        spool: &Spool,
        table: Table,
        command: &Args,
        write: impl Fn(&mut Self, &Name, Fetched) -> Result<()>,
    ) -> Result<()> {
        for page in self.state.pages(table, PAGE) {
            let names = page?;
            primary.talk(|primary, connection| {
                let requests: Vec<_> = names
                    .iter()
                    .map(|name| self.request(primary, name, command))
                    .collect();
                connection
                    .send(&requests.concat())
                    .map_err(|error| primary.broken(error))?;
                names.iter().zip(&requests).try_for_each(|(name, request)| {
                    let last = request
                        .iter()
                        .try_fold(Reply::Nil, |_, _| primary.checked(connection.reply()))?;
                    write(self, name, fetched(primary, spool, &last)?)
                })
            })?;
            self.tick_off(table, &names)?;
            self.job.check_abort()?;
        }
        Ok(())
    }

    fn request(&self, primary: &Primary, name: &Name, command: &Args) -> Vec<Args> {
        let db = self.filter().source_db(name.db.into());
        let key = || name.key.clone();
        let mut request = vec![args!["SELECT", db.to_string()], args!["MULTI"]];
        if primary.is_before_7() {
            let (time, ttl) = (|| args!["TIME"], || args!["PTTL", key()]);
            request.extend([time(), ttl(), time(), ttl(), time()]);
        } else {
            request.push(args!["PEXPIRETIME", key()]);
        }
        request.push([command.clone(), args![key()]].concat());
        request.extend([args!["INFO", "replication"], args!["EXEC"]]);
        request
    }
}

fn fetched<'a>(primary: &Primary, spool: &Spool, replies: &'a Reply) -> Result<Fetched<'a>> {
    let [expiry @ .., reply, info] = items(replies) else {
        return Err(primary.unavailable("a transaction failed"));
    };
    let offset = primary.offset_in(&text(info), &spool.history())?;
    if !spool.wait_for(offset, STREAM_DELAY) {
        return Err(primary.unavailable("the source's replication stream has stalled"));
    }
    Ok(Fetched {
        offset,
        expires: deadline_of(expiry),
        reply,
    })
}

/// Computes a key's absolute expiry time from the source's replies: either `PEXPIRETIME`, or `PTTL` added to the preceding
/// `TIME`. The first `PTTL` is used if the `TIME` replies around it show the same millisecond, and the last one otherwise.
fn deadline_of(replies: &[Reply]) -> Option<u64> {
    let natural = |reply: &Reply| text(reply).parse::<u64>().ok();
    let millis = |time: &Reply| match items(time) {
        [seconds, micros] => natural(seconds)?
            .checked_mul(1000)?
            .checked_add(natural(micros)? / 1000),
        _ => None,
    };
    match replies {
        [at] => natural(at),
        [before, left, after, ..] if millis(before) == millis(after) => {
            millis(before)?.checked_add(natural(left)?)
        }
        [.., before, left, _] => millis(before)?.checked_add(natural(left)?),
        _ => None,
    }
}
