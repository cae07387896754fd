//! Fetches named rows from a peer, without comparing the rest of their region.

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, TryStreamExt};

use super::{AntiEntropyPuller, SyncError};
use crate::shared::row_queries::split_into_batches;
use redynamo_base::id::{NodeId, Region};
use redynamo_causality::Dot;
use redynamo_model::Delta;
use redynamo_peer::{Response, RowQuestion, SyncRequest};

const MAX_CONCURRENT_BATCHES: usize = 4;

impl AntiEntropyPuller {
    /// Merges a peer's state of any number of distinct rows.
    pub(super) async fn sync_rows(
        &self,
        peer: NodeId,
        region: Region,
        rows: &[Bytes],
    ) -> Result<(), SyncError> {
        let mut running = FuturesUnordered::new();
        for batch in split_into_batches(rows) {
            if running.len() == MAX_CONCURRENT_BATCHES {
                running.try_next().await?;
            }
            running.push(async move {
                let merged = self.sync_row_batch(peer, region, batch).await?;
                let left = (0..batch.len()).filter(|at| !merged[*at]);
                let fetches =
                    Vec::from_iter(left.map(|at| self.sync_row(peer, region, &batch[at])));
                try_join_all(fetches).await.map(drop)
            });
        }
        running.try_collect().await
    }

    /// Merges a peer's state of distinct rows with one request. Returns whether each was merged: the peer leaves out large and busy
    /// rows, which need [`Self::sync_row`].
    pub async fn sync_row_batch(
        &self,
        peer: NodeId,
        region: Region,
        rows: &[Bytes],
    ) -> Result<Vec<bool>, SyncError> {
        let (replica, mut questions) = (&self.core.replica, Vec::new());
        for row in rows.iter().cloned() {
            let dots = replica.reader().read_cell(region, &row)?.dots().collect();
            questions.push(RowQuestion { region, row, dots });
        }
        let request = SyncRequest::Rows(questions);
        let answers = match self.call_peer_with_retry(peer, request).await? {
            Response::Rows(answers) if answers.len() == rows.len() => answers,
            _ => return Err(SyncError::Away),
        };
        let merged = answers.iter().map(Option::is_some).collect();
        let changes = rows.iter().zip(answers);
        let changes = changes.filter_map(|(row, answer)| Some((row.clone(), answer?.change)));
        let delta = Delta {
            rows: changes.collect(),
            ..Delta::new(region)
        };
        replica.apply(&delta, self.core.env.now_ms(), false)?;
        Ok(merged)
    }

    /// Merges a peer's state of one row into the local row.
    pub async fn sync_row(
        &self,
        peer: NodeId,
        region: Region,
        row: &Bytes,
    ) -> Result<(), SyncError> {
        let replica = &self.core.replica;
        let dots = replica.reader().read_cell(region, row)?.dots().collect();
        let mut delta = self.fetch_row_delta(peer, region, row, dots).await?;
        let _turn = self
            .transfers
            .fetch_response_values((peer, region), &mut delta, None)
            .await?;
        replica.apply(&delta, self.core.env.now_ms(), false)?;
        Ok(())
    }

    /// Fetches a peer's versions of a row that are not in `local_dots`, and which of `local_dots` it has superseded. Large values
    /// come as references, to be fetched separately.
    pub async fn fetch_row_delta(
        &self,
        peer: NodeId,
        region: Region,
        row: &Bytes,
        local_dots: Vec<Dot>,
    ) -> Result<Delta, SyncError> {
        let request = SyncRequest::Row {
            region,
            row: row.clone(),
            dots: local_dots,
        };
        match self.call_peer_with_retry(peer, request).await? {
            Response::Row(answer) => Ok(Delta::of_row(region, row.clone(), answer.change)),
            _ => Err(SyncError::Away),
        }
    }
}
