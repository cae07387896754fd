//! How far this site has merged the other. That is stored in the internal database, by the steps that merge.
//!
//! Each such step expects the record that its writer stored last. A node that takes the link over changes the record first, so no
//! step of its predecessor commits afterwards.

use std::sync::Arc;

use bytes::Bytes;

use super::{SiteError, SiteResult};
use redynamo_base::id::{Db, Region};
use redynamo_base::wire::{Wire, wire};
use redynamo_commands::core::session::Quorum;
use redynamo_executor::Executor;
use redynamo_executor::export::RegionPositions;
use redynamo_executor::scripts::script::INTERNAL_DB_QUORUM;
use redynamo_replica::RegionPosition;
use redynamo_replication::shared::site::EXPECT;
use redynamo_replication::shared::transaction::build_exec_task;
use redynamo_replication::{Task, arguments};
use redynamo_resp::parts::items;
use redynamo_resp::{Arguments, Reply};
use redynamo_ring::Token;

/// Without stand-ins, which would not have the record.
const QUORUM: Quorum = Quorum {
    strict: Some(true),
    ..INTERNAL_DB_QUORUM
};
/// With one hash tag, so that both keys have one coordinator.
const RECORD_KEY: Bytes = Bytes::from_static(b"{link}");
const POSITIONS_KEY: Bytes = Bytes::from_static(b"{link}positions");

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LinkRecord {
    /// Names the [`ProgressWriter`].
    writer: u64,
    /// The epoch of the last whole batch. The positions of an earlier one say nothing about the present rows.
    pub(super) epoch: u64,
    /// The last epoch in which this site became the home. This record decides that, and the membership follows.
    pub(super) home_epoch: u64,
    pub(super) is_partial: bool,
    /// The time of the last whole batch's cut, by this site's clock.
    pub(super) moment_ms: Option<u64>,
    /// The time of that cut by the other site's clock.
    pub(super) their_moment_ms: u64,
    /// Why the site does not follow at present.
    pub(super) problem: String,
}

wire!(struct LinkRecord { writer, epoch, home_epoch, is_partial, moment_ms, their_moment_ms, problem });

pub(super) struct ProgressWriter<'a> {
    executor: &'a Arc<Executor>,
    /// `None` if this writer leaves the record to another.
    stored: Option<Bytes>,
    /// What the next step stores.
    pub(super) record: LinkRecord,
}

/// Returns whether this node coordinates the record, and is thus the one to follow.
pub(super) fn is_coordinated_here(executor: &Executor) -> bool {
    let partition = executor
        .replica()
        .partitions()
        .of_token(Token::of(&RECORD_KEY));
    let view = executor.view().load();
    view.coordinator(partition) == Some(view.me)
}

async fn run(executor: &Arc<Executor>, task: Task) -> SiteResult<Reply> {
    let done = Box::pin(executor.run(task)).await;
    let done = done.fetch_whole_reply().await;
    if done.reply.is_error() {
        return Err(SiteError::Step(done.error_text()));
    }
    Ok(done.reply.into_whole())
}

async fn read(executor: &Arc<Executor>, command: &'static str, key: Bytes) -> SiteResult<Reply> {
    let args = arguments([command.into(), key]);
    let spec = redynamo_commands::resolve(&args).map_err(|_| SiteError::NotRunning)?;
    run(executor, Task::new(spec, args, Db::OWN, QUORUM)).await
}

async fn read_stored(executor: &Arc<Executor>) -> SiteResult<(Bytes, LinkRecord)> {
    match read(executor, "GET", RECORD_KEY).await? {
        Reply::Bulk(stored) => Ok((stored.clone(), LinkRecord::from_bytes(stored)?)),
        _ => Ok(Default::default()),
    }
}

pub(super) async fn read_record(executor: &Arc<Executor>) -> SiteResult<LinkRecord> {
    Ok(read_stored(executor).await?.1)
}

/// Returns the positions of the other site's regions when they were last merged.
pub(super) async fn read_positions(executor: &Arc<Executor>) -> SiteResult<RegionPositions> {
    let values = read(executor, "HVALS", POSITIONS_KEY).await?;
    let decode = |value: &Reply| match value {
        Reply::Bulk(bytes) => Ok(<(Region, RegionPosition)>::from_bytes(bytes.clone())?),
        _ => Err(SiteError::Misanswered),
    };
    items(&values).iter().map(decode).collect()
}

impl<'a> ProgressWriter<'a> {
    /// Reads the record. The first commit ends the work of all other writers.
    pub(super) async fn open(executor: &'a Arc<Executor>) -> SiteResult<ProgressWriter<'a>> {
        let (stored, mut record) = read_stored(executor).await?;
        record.writer = executor.env().random();
        Ok(ProgressWriter {
            executor,
            stored: Some(stored),
            record,
        })
    }

    /// Returns a writer that stores only positions, beside the one that has the record.
    pub(super) fn without_record(executor: &'a Arc<Executor>) -> ProgressWriter<'a> {
        ProgressWriter {
            executor,
            stored: None,
            record: LinkRecord::default(),
        }
    }

    pub(super) async fn store(&mut self) -> SiteResult<()> {
        self.commit(Vec::new(), RegionPositions::new()).await
    }

    /// Runs `commands` as one step, with the record and these positions. After an error, the writer must be opened again.
    pub(super) async fn commit(
        &mut self,
        mut commands: Vec<(Db, Arguments)>,
        positions: RegionPositions,
    ) -> SiteResult<()> {
        let record = self.record.to_bytes();
        let mut own = match self.stored.clone() {
            Some(stored) => vec![
                arguments([EXPECT.name.into(), RECORD_KEY, stored]),
                arguments(["SET".into(), RECORD_KEY, record.clone()]),
            ],
            None => vec![arguments(["EXISTS".into(), RECORD_KEY])],
        };
        if !positions.is_empty() {
            let fields = positions
                .into_iter()
                .flat_map(|it| [it.0.to_bytes(), it.to_bytes()]);
            own.push(arguments(
                ["HSET".into(), POSITIONS_KEY].into_iter().chain(fields),
            ));
        }
        // A transaction cannot return to the internal database.
        let internal = Vec::from_iter(commands.extract_if(.., |it| it.0 == Db::OWN));
        let changes_definitions = !internal.is_empty();
        let all = own.iter().map(|it| (Db::OWN, it));
        let all = all.chain(internal.iter().chain(&commands).map(|it| (it.0, &it.1)));
        let mut task = build_exec_task(Db::OWN, QUORUM, &[], all);
        task.options.any_keys = true;
        let replies = run(self.executor, task).await?;
        if let Some(Reply::Error(text)) = items(&replies).iter().find(|it| it.is_error()) {
            return Err(SiteError::Step(String::from_utf8_lossy(text).into_owned()));
        }
        self.stored = self.stored.is_some().then_some(record);
        if changes_definitions {
            let executor = self.executor.clone();
            let announce = async move { executor.announce_definitions().await };
            self.executor.env().spawn(Box::pin(announce));
        }
        Ok(())
    }
}
