//! Backups: all that this node holds, written into a file while clients go on, and such files taken in again.
//!
//! A file has every region as it was at one moment, one after the other, with siblings, counters and dots as they are.
//! Restoring is a sync whose other side is the file, so this node takes in whatever is in it, owner or not; then
//! it goes the ways of everything else: owners pull what is theirs, and what belongs to others only is given back. So a backup
//! fits a cluster of any size, and several nodes' files of the same data merge.
//!
//! What has been deleted in a cluster stays deleted there, whatever is taken in: its clocks know of it. So that is for another
//! cluster than the one that the backup was made in. Where it was deleted, its keys can be written anew, by ordinary writes.

mod anew;
mod frame;
mod history;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use self::frame::{Frame, page_of};
use super::Node;
use crate::base::id::{Db, Region};
use crate::causality::Cell;
use crate::commands::operate::Return;
use crate::env::blocking;
use crate::model::RowKey;
use crate::replica::Copied;
use crate::replication::admission::Work;
use crate::storage::backup::{BackupReader, BackupWriter, Place};

const EXTENSION: &str = "backup";

/// What is being done with backups, or was done last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// What, and whether it goes on.
    pub stage: Stage,
    /// Which backup.
    pub name: String,
    /// When it began and ended, in milliseconds since the Unix epoch.
    pub began_ms: u64,
    /// 0 while it goes on.
    pub ended_ms: u64,
    /// Regions that are done.
    pub regions: u64,
    /// Rows that are done.
    pub rows: u64,
    /// Why it failed.
    pub error: Option<String>,
}

/// How far it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stage {
    /// Nothing was ever asked for.
    #[default]
    None,
    /// Being written.
    Writing,
    /// Written.
    Written,
    /// Being taken in.
    Reading,
    /// Taken in; others are getting what is theirs.
    Spreading,
    /// Taken in, and where it belongs.
    Restored,
}

impl Stage {
    /// As it is shown.
    pub fn name(self) -> &'static str {
        match self {
            Stage::None => "none",
            Stage::Writing => "writing",
            Stage::Written => "written",
            Stage::Reading => "reading",
            Stage::Spreading => "spreading",
            Stage::Restored => "restored",
        }
    }
}

impl Node {
    /// What is being done with backups, or was done last.
    pub fn backup_status(&self) -> BackupStatus {
        self.backup.lock().clone()
    }

    /// Begins to write all that this node holds into the backup `name`.
    ///
    /// # Errors
    /// The whole text for the client.
    pub fn begin_backup(self: &Arc<Self>, name: &str) -> Result<(), String> {
        if self.replica().is_amnesiac() {
            return Err(
                "ERR this node may have forgotten what it held and has not caught up: back up another one".into()
            );
        }
        let path = self.options.backups.join(name).join(format!("{}.{EXTENSION}", self.me));
        self.begin(name, Stage::Writing, move |node| async move { node.write_backup(path).await })
    }

    /// Begins to take in the backup `name`: the files that are here, or, to write its keys anew, those of all nodes.
    ///
    /// # Errors
    /// The whole text for the client; also if all of it would stay deleted.
    pub fn begin_restore(self: &Arc<Self>, name: &str, how: Return) -> Result<(), String> {
        if how == Return::Anew {
            let of = name.to_owned();
            return self.begin(name, Stage::Reading, move |node| async move { node.write_keys_of(&of).await });
        }
        let files = files_of(&self.options.backups.join(name))
            .map_err(|error| format!("ERR there is no backup {name}: {error}"))?;
        if let Some(why) = files.iter().find_map(|file| self.would_stay_deleted(file)) {
            let why = format!("{why}: 'DYNAMO.RESTORE {name} ANEW' writes its keys anew");
            let refused = why.clone();
            self.begin(name, Stage::Reading, move |_| async move { Err(refused) })?;
            return Err(format!("ERR {why}"));
        }
        self.begin(name, Stage::Reading, move |node| async move {
            let mut regions = BTreeSet::new();
            for file in files {
                regions.extend(node.read_backup(file).await?);
            }
            node.spread_restored(regions).await;
            Ok(())
        })
    }

    /// One at a time.
    fn begin<F>(
        self: &Arc<Self>,
        name: &str,
        stage: Stage,
        work: impl FnOnce(Arc<Node>) -> F + Send + 'static,
    ) -> Result<(), String>
    where
        F: Future<Output = Result<(), String>> + Send,
    {
        let mut status = self.backup.lock();
        if status.began_ms > 0 && status.ended_ms == 0 {
            return Err(format!("ERR this node is still {} the backup {}", status.stage.name(), status.name));
        }
        *status = BackupStatus { stage, name: name.to_owned(), began_ms: self.env.now_ms(), ..BackupStatus::default() };
        let node = self.clone();
        self.env.spawn(Box::pin(async move {
            let done = work(node.clone()).await;
            let mut status = node.backup.lock();
            status.ended_ms = node.env.now_ms().max(1);
            match done {
                Ok(()) if stage == Stage::Writing => status.stage = Stage::Written,
                Ok(()) => status.stage = Stage::Restored,
                Err(error) => {
                    tracing::warn!(backup = status.name, %error, "a backup ended early");
                    status.error = Some(error);
                }
            }
        }));
        Ok(())
    }

    async fn write_backup(self: &Arc<Self>, path: PathBuf) -> Result<(), String> {
        let origin =
            Frame::Origin { cluster: self.membership().cluster, partitions: self.replica().partitions() }.encoded();
        let mut writer = self
            .off(move || {
                let mut writer = BackupWriter::create(&path)?;
                writer.put(&origin)?;
                io::Result::Ok(writer)
            })
            .await?;
        let replica = self.replica();
        // While owners change, what others have by now is kept here until it is written: their backup may have begun before they did.
        let regions: Vec<_> = replica.regions().map(|region| (region, replica.pin(region))).collect();
        for (region, _pinned) in regions {
            let replica = self.replica().clone();
            let Some(Copied { known, mut rows }) = self.off(move || replica.copy_region(region)).await? else {
                continue;
            };
            let begins = Frame::Region(region, known).encoded();
            writer = self.off(move || writer.put(&begins).map(|()| writer)).await?;
            loop {
                let (page, rest) = self.off(move || page_of(&mut rows).map(|page| (page, rows))).await?;
                if page.is_empty() {
                    break;
                }
                let (count, frame) = (page.len(), Frame::Rows(page).encoded());
                self.coordinator.admission.take_rows(Work::Repair, count, frame.len()).await;
                (writer, rows) = self.off(move || writer.put(&frame).map(|()| (writer, rest))).await?;
                self.backup.lock().rows += count as u64;
            }
            self.backup.lock().regions += 1;
        }
        self.off(move || writer.finish()).await
    }

    /// Why nothing would come of taking in a file, as far as its beginning tells: what it holds was deleted here since. Damage is
    /// for whoever reads all of it to find.
    fn would_stay_deleted(&self, path: &Path) -> Option<String> {
        let mut reader = BackupReader::open(path).ok()?;
        loop {
            match Frame::decode(reader.read().ok()??).ok()? {
                Frame::Origin { cluster, .. } if cluster == self.membership().cluster => {
                    return Some(
                        "it was made in this very cluster, where what was deleted since stays deleted".to_owned(),
                    );
                }
                Frame::Rows(rows) => {
                    let partitions = self.replica().partitions();
                    let removed = |(row, cell): &&(Bytes, Cell)| {
                        let region = RowKey::token_of(row)
                            .zip(row.first())
                            .map(|(token, db)| Region { db: Db(*db), partition: partitions.of_token(token) });
                        region.is_some_and(|region| self.replica().has_removed(region, row, cell).unwrap_or(false))
                    };
                    let gone = rows.iter().filter(removed).count();
                    return (gone * 2 > rows.len())
                        .then(|| "most of it was deleted here since, and would stay deleted".to_owned());
                }
                _ => {}
            }
        }
    }

    /// Runs what blocks on the disk elsewhere, and says an error as a text.
    async fn off<T: Send + 'static, E: ToString + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, String> {
        let done = blocking(&*self.env, work).await;
        done.ok_or("the node is stopping")?.map_err(|error| error.to_string())
    }
}

/// The files of a backup, of all nodes that are there.
fn files_of(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
    let mut files: Vec<PathBuf> = entries.collect::<io::Result<_>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == EXTENSION));
    files.sort();
    if files.is_empty() { Err(io::Error::new(io::ErrorKind::NotFound, "no file of it is whole")) } else { Ok(files) }
}

/// The frame at a place of one of the files of a backup, and where the next one begins; none behind the last, and of a file that
/// is not there.
pub(super) fn read_frame(directory: &Path, number: u32, place: Place) -> io::Result<Option<(Bytes, Place)>> {
    let files = files_of(directory).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(Vec::new()),
        _ => Err(error),
    })?;
    let Some(file) = files.get(number as usize) else { return Ok(None) };
    let mut reader = BackupReader::resume(file, place)?;
    Ok(reader.read()?.map(|frame| (frame, reader.place())))
}
