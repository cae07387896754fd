//! Requests that announce [large messages](crate::replication::shared::large), and report the progress of long operations.

use crate::base::id::Region;
use crate::causality::text::Loan;
use crate::model::KeySet;
use crate::peer::codec::messages;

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
