//! Requests with which a coordinator obtains a term and learns about earlier terms.

use crate::base::id::{Partition, Region, Term};
use crate::causality::Dot;
use crate::peer::codec::messages;

messages! {
    #[derive(Debug, Clone)]
    pub enum TermRequest: "request" {
        /// I claim these terms: grant them unless you know later ones, and say what you know then.
        16 => Claim(terms: Vec<(Partition, Term)>),
        /// Under which terms were these written, as far as you were told?
        46 => Written { region: Region, dots: Vec<Dot> },
        /// In which of these partitions, and under which terms, have you large writes that are not acknowledged yet?
        53 => Writing(partitions: Vec<Partition>),
    }
}
