//! The keys of a backup, written anew as if somebody typed them: whatever deleted them since does not know of these writes.
//!
//! Nodes write their files at different moments, and none has to have all that was acknowledged. So the files of all nodes are read
//! beside each other, wherever they lie. They are sorted alike, by region and row, so that few rows are in memory; of a row a
//! version stays unless one of the files has seen it go.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::{sleep, timeout};

use super::super::Node;
use super::frame::Frame;
use super::read_frame;
use crate::base::id::{Db, NodeId, Region};
use crate::causality::Cell;
use crate::cluster::OUTLOOKS;
use crate::model::RowKey;
use crate::peer::{Request, Response};
use crate::replica::{Hiding, LeafRows, Snapshot};
use crate::replication::admission::Work;
use crate::ring::partition::Partitions;
use crate::storage::backup::Place;

/// Keys that are written side by side.
const KEYS_AT_ONCE: usize = 32;
/// How long another node may take to read a frame.
const PATIENCE: Duration = Duration::from_secs(10);
/// How often it is asked again, and after what pause: it may be starting again.
const TRIES: usize = 12;
const PAUSE: Duration = Duration::from_secs(1);

/// All files of a backup, read beside each other.
struct Files {
    files: Vec<FileOf>,
    partitions: Option<Partitions>,
    /// Where all of them are.
    region: Option<Region>,
    hiding: Hiding,
}

/// One file of a backup.
struct FileOf {
    node: NodeId,
    /// Which of that node's.
    number: u32,
    /// Where its next frame begins; none behind the last.
    place: Option<Place>,
    /// Rows that were read and not taken yet.
    rows: VecDeque<(Bytes, Cell)>,
    /// What its node knew of the region that all files are in; none if that was nothing.
    known: Option<Snapshot>,
    /// The next region in it.
    ahead: Option<(Region, Snapshot)>,
}

impl Node {
    /// Writes the keys of a backup anew, but those that are there.
    pub(super) async fn write_keys_of(self: &Arc<Self>, name: &str) -> Result<(), String> {
        let mut files = self.files_everywhere(name).await?;
        let (mut key, mut under_way) = (Vec::new(), FuturesUnordered::new());
        loop {
            let row = files.next(self, name).await?;
            let (head, ended) = (row.as_ref().and_then(|(row, _)| RowKey::head_of(row)), row.is_none());
            if key.first().is_some_and(|(first, _): &(Bytes, Cell)| RowKey::head_of(first) != head) {
                under_way.push(self.write_key(std::mem::take(&mut key)));
            }
            key.extend(row);
            while under_way.len() >= KEYS_AT_ONCE {
                under_way.next().await.unwrap_or(Ok(()))?;
            }
            if ended {
                return under_way.try_collect().await;
            }
        }
    }

    async fn write_key(self: &Arc<Self>, rows: LeafRows) -> Result<(), String> {
        let Some(db) = rows.first().and_then(|(row, _)| row.first()).map(|db| Db(*db)) else { return Ok(()) };
        if db == Db::OWN {
            // Functions are not deleted by what deletes keys.
            return Ok(());
        }
        if u16::from(db.0) >= self.options.databases {
            return Err(format!("it has a database {} and this node has none: raise databases", db.0));
        }
        let count = rows.len();
        self.coordinator.admission.take_rows(Work::Repair, count, 0).await;
        if self.coordinator.write_anew(db, rows).await? {
            self.backup.lock().rows += count as u64;
        }
        Ok(())
    }

    /// Looks for the files of a backup at all nodes. Those that are away must be too few to have what no other has.
    async fn files_everywhere(&self, name: &str) -> Result<Files, String> {
        let view = self.coordinator.view.load_full();
        let (mut files, mut away) = (Vec::new(), Vec::new());
        for (node, standing) in &view.nodes {
            if *node != self.me && !(standing.live && view.can(*node, OUTLOOKS)) {
                away.push(standing.member.name.clone());
                continue;
            }
            for number in 0.. {
                let mut file = FileOf::new(*node, number);
                if self.read_on(name, &mut file).await?.is_none() {
                    break;
                }
                files.push(FileOf::new(*node, number));
            }
        }
        if files.is_empty() {
            return Err(format!("there is no backup {name}"));
        }
        if away.len() >= usize::from(self.options.write_quorum) {
            let away = away.join(" and ");
            return Err(format!(
                "a part of it may lie at {away}, which cannot be asked for it: start what is down, bring what is older to this \
                 version, or remove it (DYNAMO.REMOVE)"
            ));
        }
        Ok(Files { files, partitions: None, region: None, hiding: Hiding::default() })
    }

    /// The next frame of a file; none behind the last, and of a file that is not there.
    async fn read_on(&self, name: &str, file: &mut FileOf) -> Result<Option<Frame>, String> {
        let Some(place) = file.place else { return Ok(None) };
        let read = if file.node == self.me {
            let directory = self.options.backups.join(name);
            let number = file.number;
            self.off(move || read_frame(&directory, number, place)).await?
        } else {
            self.ask_for_frame(name, file, place).await?
        };
        file.place = read.as_ref().map(|(_, next)| *next);
        read.map(|(frame, _)| Frame::decode(frame)).transpose().map_err(|error| error.to_string())
    }

    async fn ask_for_frame(&self, name: &str, file: &FileOf, place: Place) -> Result<Option<(Bytes, Place)>, String> {
        let request = Request::Backup { name: name.to_owned(), number: file.number, place };
        let mut why = String::new();
        for _ in 0..TRIES {
            why = match timeout(PATIENCE, self.env.call(file.node, &request)).await {
                Ok(Ok(Response::Backup(read))) => return Ok(read),
                Ok(Ok(Response::Refused(why))) => return Err(format!("{} cannot read its file: {why}", file.node)),
                Ok(Ok(_)) => return Err(format!("{} gave an answer that does not fit", file.node)),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no answer".to_owned(),
            };
            sleep(PAUSE).await;
        }
        Err(format!("{} has a part of it and does not answer: {why}", file.node))
    }
}

impl Files {
    /// The next row, as all files together have it.
    async fn next(&mut self, node: &Node, name: &str) -> Result<Option<(Bytes, Cell)>, String> {
        loop {
            for file in &mut self.files {
                file.fill(node, name, (&mut self.partitions, self.region)).await?;
            }
            let Some(row) = self.files.iter().filter_map(|file| file.rows.front()).map(|(row, _)| row).min().cloned()
            else {
                self.region = self.files.iter().filter_map(|file| file.ahead.as_ref()).map(|(region, _)| *region).min();
                let Some(region) = self.region else { return Ok(None) };
                self.files.iter_mut().for_each(|file| file.enter(region));
                continue;
            };
            let cells: Vec<Cell> = self.files.iter_mut().map(|file| file.take(&row)).collect();
            let known = self.files.iter().map(|file| file.known.as_ref().map(Snapshot::known));
            let copies: Vec<_> = cells.iter().zip(known).filter_map(|(cell, known)| Some((cell, known?))).collect();
            let mut cell = Cell::of_copies(&copies);
            if self.hiding.lets_pass(&row, &mut cell) {
                return Ok(Some((row, cell)));
            }
        }
    }
}

impl FileOf {
    fn new(node: NodeId, number: u32) -> FileOf {
        let place = Some(Place::default());
        FileOf { node, number, place, rows: VecDeque::new(), known: None, ahead: None }
    }

    /// Reads on until there is a row of the region, or it has ended.
    async fn fill(
        &mut self,
        node: &Node,
        name: &str,
        (partitions, region): (&mut Option<Partitions>, Option<Region>),
    ) -> Result<(), String> {
        while self.rows.is_empty() && self.ahead.is_none() {
            match node.read_on(name, self).await? {
                None => return Ok(()),
                Some(Frame::Origin { partitions: theirs, .. }) => {
                    if partitions.replace(theirs).is_some_and(|others| others != theirs) {
                        return Err("its files are of different clusters: restore one after the other".into());
                    }
                }
                Some(Frame::Region(next, _)) if Some(next) <= region => {
                    return Err("the regions of a file are not in order".into());
                }
                Some(Frame::Region(next, known)) => self.ahead = Some((next, known)),
                Some(Frame::Rows(rows)) => self.rows = rows.into(),
            }
        }
        Ok(())
    }

    /// Goes on to a region, if the file has it.
    fn enter(&mut self, region: Region) {
        self.known = self.ahead.take_if(|(next, _)| *next == region).map(|(_, known)| known);
    }

    /// What it has of a row.
    fn take(&mut self, row: &Bytes) -> Cell {
        let is_there = self.rows.front().is_some_and(|(next, _)| next == row);
        let taken = if is_there { self.rows.pop_front() } else { None };
        taken.map(|(_, cell)| cell).unwrap_or_default()
    }
}
