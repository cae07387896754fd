//! Requests that announce [large work](crate::replication::large).

use crate::base::id::Region;
use crate::causality::text::Loan;
use crate::model::KeySet;
use crate::peer::codec::messages;

messages! {
    #[derive(Debug, Clone)]
    pub enum LargeRequest: "request" {
        /// A large request: fetch it from me.
        50 => Lent {
            /// Its encoding.
            loan: Loan,
            /// The region that it is about.
            region: Region,
            /// The keys of its delta; none if it carries a command.
            keys: Option<KeySet>,
        },
        /// I am busy with something large in these regions, and getting on.
        52 => Progress(regions: Vec<Region>),
    }
}
