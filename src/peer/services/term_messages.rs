//! Requests with which a coordinator obtains a term and learns about earlier terms.

use crate::codec::messages;
use redynamo_base::id::{Partition, Term};

messages! {
    #[derive(Debug, Clone)]
    pub enum TermRequest: "request" {
        /// Claims terms. The receiver grants each unless it knows a later one, and returns its latest terms.
        16 => Claim(terms: Vec<(Partition, Term)>),
        /// Asks in which of these partitions, and under which terms, the receiver has unacknowledged large writes.
        53 => Writing(partitions: Vec<Partition>),
        /// Asks for which of these partitions the receiver would welcome the sender as coordinator. Changes no term.
        94 => PreVote(partitions: Vec<Partition>),
    }
}
