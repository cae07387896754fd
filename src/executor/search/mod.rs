//! The `FT.*` commands in a cluster. The client's node reads the definition from the [catalog](index_catalog), asks each
//! coordinator for its [shard](scatter), and merges the answers. [`redynamo_search`] does the work on each node.

mod cursors;
pub mod index_catalog;
mod pacing;
mod scatter;
mod steps;
mod upkeep;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use self::cursors::AggregateCursors;
use self::index_catalog::Catalog;
use self::pacing::Pacing;
pub use self::steps::StepIndex;
use super::Executor;
use redynamo_base::sort::IndirectSort;
use redynamo_base::timeouts::replication::SEARCH_QUERY;
use redynamo_base::type_settings::QueryDefaults;
use redynamo_cluster::SEARCHES_IN_STEPS;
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
use redynamo_search::refusals::{no_such_index, unknown_argument, unsupported};
use redynamo_search::{
    Allowance, DecodedCache, HybridRequest, IndexDefinition, LocalIndexes, NodeFigures,
    SearchRequest, SearchResult, aggregate_reply, aggregate_rows, for_current_shards, info_reply,
    search_reply, with_defaults,
};

/// The most threads that search at once on a node.
const MAX_THREADS: usize = 16;
const KEYS_PER_DELETION: usize = 256;

pub(super) struct SearchState {
    indexes: LocalIndexes,
    cursors: AggregateCursors,
    threads: Semaphore,
    writing_turn: Semaphore,
    pacing: Pacing,
    /// Notified when this node may have got its first index, and when it stops.
    upkeep_due: Notify,
}

impl SearchState {
    pub(super) fn new(replica: &Arc<Replica>) -> SearchState {
        SearchState {
            indexes: LocalIndexes::new(replica.clone()),
            cursors: AggregateCursors::default(),
            threads: Semaphore::new(MAX_THREADS),
            writing_turn: Semaphore::new(1),
            pacing: Pacing::default(),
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

/// A command that reads an index.
#[derive(Clone, Copy)]
struct Inquiry<'a> {
    index: &'a Arc<IndexDefinition>,
    task: &'a Task,
    /// The encoded documents that the command's script or transaction has written before it.
    own_writes: &'a Bytes,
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
    pub fn cache(&self) -> &DecodedCache {
        self.0.search.indexes.cache()
    }

    /// Runs a client's command. `rights` is `None` for an unrestricted user.
    pub async fn run(
        self,
        command: SearchCommand,
        task: &Task,
        rights: Option<&dyn Rights>,
    ) -> CommandResult {
        self.run_after(command, task, rights, &Bytes::new()).await
    }

    /// Runs a command as if a step's [own writes](StepIndex::own_writes) were stored.
    pub async fn run_after(
        self,
        command: SearchCommand,
        task: &Task,
        rights: Option<&dyn Rights>,
        own_writes: &Bytes,
    ) -> CommandResult {
        self.try_run(command, task, rights, own_writes)
            .await
            .map_or_else(|failed| failed, CommandResult::from)
    }

    /// Returns whether no node is left of a release that lacks [`SEARCHES_IN_STEPS`].
    pub fn are_all_nodes_current(self) -> bool {
        self.0.view().load().all_support(SEARCHES_IN_STEPS)
    }

    fn query_defaults(self) -> QueryDefaults {
        self.0.replica().row_cache().type_settings().query
    }

    fn require_current_nodes(self, what: &str) -> SearchResult<()> {
        if !self.are_all_nodes_current() {
            return Err(unsupported(format_args!(
                "While some nodes run release 0.4.0, {what}"
            )));
        }
        Ok(())
    }

    async fn try_run(
        self,
        command: SearchCommand,
        task: &Task,
        rights: Option<&dyn Rights>,
        own_writes: &Bytes,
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
            SearchCommand::Create => {
                if IndexDefinition::parse(args).is_ok_and(|it| it.filter.is_some()) {
                    self.require_current_nodes("FILTER in FT.CREATE")?;
                }
                return self.change_catalog(&|it| it.create(args)).await;
            }
            SearchCommand::DeleteAlias => {
                return self.change_catalog(&|it| it.delete_alias(name)).await;
            }
            _ => {}
        }
        let index = Arc::new(self.find_index(name).await?);
        check_access(rights, &index, READ)?;
        let inquiry = Inquiry {
            index: &index,
            task,
            own_writes,
        };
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
                    self.delete_documents(inquiry).await?;
                }
                self.change_catalog(&|it| it.drop_index(&index.name)).await
            }
            SearchCommand::Info => self.info(inquiry).await,
            SearchCommand::TagValues => {
                let mut tags = Vec::from_iter(
                    self.ask_all(
                        inquiry,
                        ShardTask::Tags {
                            field: call.arg(2).clone(),
                        },
                    )
                    .await?
                    .hits
                    .into_iter()
                    .map(|it| it.key),
                );
                tags.sort_indirect();
                tags.dedup();
                Ok(Reply::Set(tags.into_iter().map(Reply::Bulk).collect()))
            }
            SearchCommand::Cursor => self.use_cursor(inquiry).await,
            SearchCommand::Hybrid => self.hybrid(inquiry).await,
            _ => self.query(command, inquiry).await,
        }
    }

    async fn info(self, inquiry: Inquiry<'_>) -> Result<Reply, CommandResult> {
        let encoded = inquiry.index.encoded.clone();
        let backlog = self
            .on_thread(move |this| this.search.indexes.backlog(&encoded))
            .await?;
        let answer = self.ask_all(inquiry, ShardTask::Statistics).await?;
        let (all_cursors, own_cursors) = self.0.search.cursors.counts(inquiry.index);
        let figures = NodeFigures {
            backlog,
            all_cursors,
            own_cursors,
            most_cursors: cursors::MAX_PER_INDEX,
        };
        Ok(info_reply(
            inquiry.index,
            answer,
            self.0.replica().partitions().count(),
            figures,
        ))
    }

    /// `FT.SEARCH`, `FT.AGGREGATE` and the explanations.
    async fn query(
        self,
        command: SearchCommand,
        inquiry: Inquiry<'_>,
    ) -> Result<Reply, CommandResult> {
        let (index, args) = (
            inquiry.index,
            with_defaults(&inquiry.task.args, self.query_defaults()),
        );
        match command {
            SearchCommand::Explain => Ok(Reply::bulk(SearchRequest::explain(index, &args)?)),
            SearchCommand::ExplainInLines => {
                let text = SearchRequest::explain(index, &args)?.replace('\r', " ");
                Ok(Reply::array(
                    text.split('\n')
                        .map(|it| Reply::Simple(it.to_owned().into())),
                ))
            }
            SearchCommand::Aggregate => {
                let args = if self.are_all_nodes_current() {
                    for_current_shards(&args)
                } else {
                    args
                };
                let request = SearchRequest::of_aggregate(index, &args)?;
                if let Some(options) = request.cursor() {
                    return self.open_cursor(inquiry, (request, args), options).await;
                }
                let answer = self.ask_all(inquiry, ShardTask::Aggregate { args }).await?;
                let finish = move |_: &Executor, allowance: &mut Allowance| {
                    aggregate_rows(&request, answer, allowance)
                        .map(|(total, rows)| aggregate_reply(&request, total, &rows))
                };
                Ok(self.on_search_thread(finish).await?)
            }
            _ => {
                let request = SearchRequest::of_search(index, &args)?;
                let answer = self.ask_all(inquiry, ShardTask::Search { args }).await?;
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

    async fn hybrid(self, inquiry: Inquiry<'_>) -> Result<Reply, CommandResult> {
        let (request, began) = (
            HybridRequest::parse(inquiry.index, &inquiry.task.args, self.query_defaults())?,
            Instant::now(),
        );
        let [text, vector] = request
            .commands
            .clone()
            .map(|args| self.ask_all(inquiry, ShardTask::Aggregate { args }));
        let (text, vector) = tokio::join!(text, vector);
        let (answers, took_ms) = ([text?, vector?], began.elapsed().as_secs_f64() * 1e3);
        Ok(self
            .on_search_thread(move |_, allowance| request.reply(answers, took_ms, allowance))
            .await?)
    }

    /// Deletes the documents before their index, so that the command can be repeated after a failure.
    async fn delete_documents(self, inquiry: Inquiry<'_>) -> Result<(), CommandResult> {
        let (partitions, task) = (
            Vec::from_iter(self.0.replica().partitions().iter()),
            inquiry.task,
        );
        for some in partitions.chunks(partitions.len().div_ceil(16)) {
            for hits in self
                .ask_shards(inquiry, ShardTask::Keys, some)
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
