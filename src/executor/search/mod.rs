//! The `FT.*` commands in a cluster. The client's node reads the definition from the [catalog](index_catalog), asks each
//! coordinator for its [shard](scatter), and merges the answers. [`redynamo_search`] does the work on each node.

mod cursors;
pub mod index_catalog;
mod scatter;
mod upkeep;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore};

use self::cursors::AggregateCursors;
use self::index_catalog::Catalog;
use super::Executor;
use redynamo_base::id::Partition;
use redynamo_base::sort::IndirectSort;
use redynamo_base::timeouts::replication::SEARCH_QUERY;
use redynamo_commands::acl::needs::{READ, WRITE};
use redynamo_commands::core::credential::Rights;
use redynamo_commands::core::requests::SearchCommand;
use redynamo_commands::{CommandError, resolve};
use redynamo_model::Fault;
use redynamo_peer::ShardTask;
use redynamo_peer::env::blocking;
use redynamo_replica::{INDEXED_DB, Replica};
use redynamo_replication::{CommandResult, Task, arguments};
use redynamo_resp::Reply;
use redynamo_search::refusals::{no_such_index, unknown_argument};
use redynamo_search::{
    Allowance, IndexDefinition, LocalIndexes, SearchRequest, SearchResult, ShardAnswer,
    aggregate_reply, aggregate_rows, info_reply, search_reply,
};

/// The most threads that search at once on a node.
const MAX_THREADS: usize = 16;
const KEYS_PER_DELETION: usize = 256;

pub(super) struct SearchState {
    indexes: LocalIndexes,
    cursors: AggregateCursors,
    threads: Semaphore,
    /// Notified when this node may have got its first index, and when it stops.
    upkeep_due: Notify,
}

impl SearchState {
    pub(super) fn new(replica: &Arc<Replica>) -> SearchState {
        SearchState {
            indexes: LocalIndexes::new(replica.clone()),
            cursors: AggregateCursors::default(),
            threads: Semaphore::new(MAX_THREADS),
            upkeep_due: Notify::new(),
        }
    }
}

#[derive(Clone, Copy)]
pub struct Searcher<'a>(&'a Arc<Executor>);

impl Executor {
    pub fn searcher(self: &Arc<Self>) -> Searcher<'_> {
        Searcher(self)
    }
}

/// As in Redis, a user must have access to every key that an index could hold.
fn check_access(
    rights: Option<&dyn Rights>,
    index: &IndexDefinition,
    access: u8,
) -> SearchResult<()> {
    if rights.is_some_and(|it| {
        !index
            .prefixes
            .iter()
            .all(|prefix| it.has_keys_under(INDEXED_DB, prefix, access))
    }) {
        return Err("NOPERM User does not have the required permissions to query the index".into());
    }
    Ok(())
}

impl Searcher<'_> {
    /// Runs a client's command. `rights` is `None` for an unrestricted user.
    pub async fn run(
        self,
        command: SearchCommand,
        task: &Task,
        rights: Option<&dyn Rights>,
    ) -> CommandResult {
        self.try_run(command, task, rights)
            .await
            .map_or_else(|failed| failed, CommandResult::from)
    }

    async fn try_run(
        self,
        command: SearchCommand,
        task: &Task,
        rights: Option<&dyn Rights>,
    ) -> Result<Reply, CommandResult> {
        let (args, call) = (&task.args[..], task.as_call());
        let name = call.arg(
            if matches!(
                command,
                SearchCommand::AddAlias | SearchCommand::UpdateAlias | SearchCommand::Cursor
            ) {
                2
            } else {
                1
            },
        );
        match command {
            SearchCommand::List => {
                let catalog = if task.db == INDEXED_DB {
                    self.read_catalog().await?
                } else {
                    Catalog::default()
                };
                return Ok(Reply::Set(
                    catalog.index_names().cloned().map(Reply::Bulk).collect(),
                ));
            }
            SearchCommand::Create if task.db != INDEXED_DB => {
                return Err(Reply::error("Cannot create index on db != 0").into());
            }
            _ if task.db != INDEXED_DB => return Err(no_such_index(name).into()),
            SearchCommand::Create => return self.change_catalog(&|it| it.create(args)).await,
            SearchCommand::DeleteAlias => {
                return self.change_catalog(&|it| it.delete_alias(name)).await;
            }
            _ => {}
        }
        let index = self.find_index(name).await?;
        check_access(rights, &index, READ)?;
        let partitions = self.0.replica().partitions();
        let all = Vec::from_iter(partitions.iter());
        let ask = |work| self.ask_shards(&index, work, &all, task);
        match command {
            SearchCommand::Alter => {
                self.change_catalog(&|it| it.add_fields(&index.name, call.cursor(2)))
                    .await
            }
            SearchCommand::AddAlias | SearchCommand::UpdateAlias => {
                self.change_catalog(&|it| {
                    it.set_alias(call.arg(1), name, command == SearchCommand::UpdateAlias)
                })
                .await
            }
            SearchCommand::Drop | SearchCommand::DropWithDocuments => {
                let mut rest = call.cursor(2);
                let deletes = if command == SearchCommand::Drop {
                    rest.take("DD")
                } else {
                    !rest.take("KEEPDOCS")
                };
                // Older versions of redis-py send an empty argument for no option.
                if let Some(extra) = rest.rest().iter().find(|it| !it.is_empty()) {
                    return Err(unknown_argument(extra).into());
                }
                if deletes {
                    check_access(rights, &index, READ | WRITE)?;
                    self.delete_documents(&index, &all, task).await?;
                }
                self.change_catalog(&|it| it.drop_index(&index.name)).await
            }
            SearchCommand::Info => Ok(info_reply(
                &index,
                ask(ShardTask::Statistics).await?,
                partitions.count(),
            )),
            SearchCommand::TagValues => {
                let mut tags = Vec::from_iter(
                    ask(ShardTask::Tags {
                        field: call.arg(2).clone(),
                    })
                    .await?
                    .hits
                    .into_iter()
                    .map(|it| it.key),
                );
                tags.sort_indirect();
                tags.dedup();
                Ok(Reply::Set(tags.into_iter().map(Reply::Bulk).collect()))
            }
            SearchCommand::Cursor => Ok(self.0.search.cursors.run(&index.encoded, &call)?),
            SearchCommand::Aggregate => {
                let request = SearchRequest::of_aggregate(&index, args)?;
                let answer = ask(ShardTask::Aggregate {
                    args: args.to_vec(),
                })
                .await?;
                self.finish_aggregation(index.encoded.clone(), request, answer)
                    .await
            }
            _ => {
                let request = SearchRequest::of_search(&index, args)?;
                let answer = ask(ShardTask::Search {
                    args: args.to_vec(),
                })
                .await?;
                if self
                    .0
                    .replica()
                    .long_work_registry()
                    .reaches_long_work_threshold(answer.hits.len())
                {
                    self.0.env().step_aside();
                }
                Ok(search_reply(&request, answer))
            }
        }
    }

    async fn finish_aggregation(
        self,
        index: Bytes,
        request: SearchRequest,
        answer: ShardAnswer,
    ) -> Result<Reply, CommandResult> {
        let finish = move |this: &Executor, allowance: &mut Allowance| {
            let (total, rows) = aggregate_rows(&request, answer, allowance)?;
            match request.cursor() {
                Some(options) => {
                    this.search
                        .cursors
                        .open(this.env().random(), index, rows, options)
                }
                None => Ok(aggregate_reply(total, &rows)),
            }
        };
        Ok(self.on_search_thread(finish).await?)
    }

    /// Deletes the documents before their index, so that the command can be repeated after a failure.
    async fn delete_documents(
        self,
        index: &IndexDefinition,
        partitions: &[Partition],
        task: &Task,
    ) -> Result<(), CommandResult> {
        for some in partitions.chunks(partitions.len().div_ceil(16)) {
            for hits in self
                .ask_shards(index, ShardTask::Keys, some, task)
                .await?
                .hits
                .chunks(KEYS_PER_DELETION)
            {
                let args = arguments(
                    ["DEL".into()]
                        .into_iter()
                        .chain(hits.iter().map(|it| it.key.clone())),
                );
                let deleted =
                    Box::pin(
                        self.0
                            .run(Task::new(resolve(&args)?, args, INDEXED_DB, task.quorum)),
                    )
                    .await;
                if deleted.reply.is_error() {
                    return Err(CommandResult::unknown_outcome(deleted.error_text()));
                }
            }
        }
        Ok(())
    }

    /// Runs a query beside the threads that serve clients, within its limits.
    async fn on_search_thread<T: Send + 'static>(
        self,
        work: impl FnOnce(&Executor, &mut Allowance) -> SearchResult<T> + Send + 'static,
    ) -> SearchResult<T> {
        let _turn = self.0.search.threads.acquire().await;
        let run = move |this: &Executor| {
            let deadline_ms = this.env().uptime_ms() + SEARCH_QUERY.as_millis() as u64;
            let must_end = || {
                this.env().uptime_ms() > deadline_ms
                    || this
                        .replica()
                        .write_acceptance()
                        .check_operational()
                        .is_err()
            };
            work(this, &mut Allowance::new(&must_end))
        };
        self.on_thread(run).await
    }

    async fn on_thread<T: Send + 'static>(
        self,
        work: impl FnOnce(&Executor) -> SearchResult<T> + Send + 'static,
    ) -> SearchResult<T> {
        let this = self.0.clone();
        let stopped = || CommandError::from(Fault::NoWrites("this node is stopping".into()));
        blocking(&**self.0.env(), move || work(&this))
            .await
            .ok_or_else(stopped)?
    }
}
