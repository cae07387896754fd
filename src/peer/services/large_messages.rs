//! Requests that announce [large messages](redynamo_replication::shared::large), and report the progress of long operations.

use crate::codec::messages;
use redynamo_base::id::Region;
use redynamo_causality::text::Loan;
use redynamo_model::KeySet;

messages! {
    #[derive(Debug, Clone)]
    pub enum LargeRequest: "request" {
        /// Announces a large request, which the receiver must fetch from the sender in parts.
        50 => Lent {
            /// The handle for fetching the encoded request.
            loan: Loan,
            region: Region,
            /// The keys that the request's delta changes; `None` if the request is a command.
            keys: Option<KeySet>,
        },
        /// Reports that large commands or transfers in these regions are progressing, so that the receiver extends its timeouts.
        52 => Progress(regions: Vec<Region>),
    }
}
