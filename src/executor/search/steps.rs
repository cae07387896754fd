//! Searches in a script or transaction, which see the documents that it has written so far.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::SemaphorePermit;

use super::Searcher;
use redynamo_base::type_settings::QueryDefaults;
use redynamo_commands::core::requests::SearchCommand;
use redynamo_model::Draft;
use redynamo_replication::CommandResult;
use redynamo_search::{
    HybridRequest, IndexDefinition, SearchRequest, SearchResult, encode_own_writes, with_defaults,
};

/// What an evaluation, which cannot wait, must know to prepare a search.
#[derive(Clone)]
pub struct StepIndex {
    definition: Arc<IndexDefinition>,
    defaults: QueryDefaults,
}

impl<'a> Searcher<'a> {
    /// Steps that search and write outdate each other's searches, so a node runs them in turn.
    pub async fn wait_for_turn_to_write(self) -> Option<SemaphorePermit<'a>> {
        self.0.search.writing_turn.acquire().await.ok()
    }

    /// `None` if the index does not exist.
    pub async fn index_for_step(self, name: &Bytes) -> Result<Option<StepIndex>, CommandResult> {
        let Some(definition) = self.find_index_if_any(name).await? else {
            return Ok(None);
        };
        Ok(Some(StepIndex {
            definition: Arc::new(definition),
            defaults: self.query_defaults(),
        }))
    }
}

impl StepIndex {
    /// Returns what the command needs of the documents that a draft has changed, for [`Searcher::run_after`]. Empty if there are none.
    pub fn own_writes(
        &self,
        command: SearchCommand,
        args: &[Bytes],
        draft: &mut Draft,
    ) -> SearchResult<Bytes> {
        let (index, query) = (&*self.definition, || with_defaults(args, self.defaults));
        let requests = match command {
            SearchCommand::Search => SearchRequest::of_search(index, &query()).map(|it| vec![it]),
            SearchCommand::Aggregate => {
                SearchRequest::of_aggregate(index, &query()).map(|it| vec![it])
            }
            SearchCommand::Hybrid => {
                HybridRequest::parse(index, args, self.defaults).map(|it| it.rankings.into())
            }
            _ => Ok(Vec::new()),
        };
        // A wrong command gets its error when it runs, after the check of its user's rights.
        encode_own_writes(index, &requests.unwrap_or_default(), draft)
    }
}
