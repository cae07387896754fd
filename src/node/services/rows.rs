//! Answers to reads: what this node has of a row that the asker lacks, and the other way round.
//!
//! An answer waits for the commit of what it tells, since the asker may count this node among those that have it.

use bytes::Bytes;

use super::Node;
use super::answer::{Answer, now, refused, stranger};
use crate::base::id::{NodeId, Region};
use crate::causality::{Dot, RowAnswer, Text};
use crate::model::KeySet;
use crate::peer::{Response, RowQuestion};
use crate::storage::Ticket;

/// Most bytes of versions in one answer to several questions.
const ANSWER_BYTES: usize = 64 << 10;

impl Node {
    /// Answers [`Request::Row`](crate::peer::Request::Row).
    pub(super) fn answer_row(
        &self,
        from: NodeId,
        region: Region,
        row: &Bytes,
        dots: &[Dot],
    ) -> Answer {
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        // The peer would take the rows that this node has lost for never written.
        if self.replica().identity().is_amnesiac() {
            return now(Response::NonVoting);
        }
        match self.replica().answer(region, row, dots) {
            Ok(answer) => {
                let transfers = &self.coordinator.transfers;
                let answer = transfers.to_answer(from, Some(region), Response::Row(answer));
                self.stored(self.replica().submitted(region), answer)
            }
            Err(fault) => now(refused(fault)),
        }
    }

    /// Answers [`Request::Rows`](crate::peer::Request::Rows).
    pub(super) fn answer_rows(&self, questions: &[RowQuestion]) -> Answer {
        let (mut room, mut ticket) = (ANSWER_BYTES, Ticket::default());
        let answer = |question: &RowQuestion| {
            let answer = self.answer_at_once(question)?;
            let payloads = answer.change.new.iter().map(|version| &version.payload);
            if payloads
                .clone()
                .any(|it| it.text().and_then(Text::large).is_some())
            {
                return None;
            }
            room = room.checked_sub(payloads.map(|it| it.data_len()).sum())?;
            ticket = ticket.max(self.replica().submitted(question.region));
            Some(answer)
        };
        let answers = questions.iter().map(answer).collect();
        self.stored(ticket, Response::Rows(answers))
    }

    /// None if the question has to wait, or would be refused.
    fn answer_at_once(&self, RowQuestion { region, row, dots }: &RowQuestion) -> Option<RowAnswer> {
        let is_free = self.replica().knows(*region)
            && !self.replica().identity().is_amnesiac()
            && self.coordinator.scripts.running.holding(*region).is_none()
            && !self.are_keys_taken(*region, &|| KeySet::of_row(row));
        is_free.then(|| self.replica().answer(*region, row, dots).ok())?
    }
}
