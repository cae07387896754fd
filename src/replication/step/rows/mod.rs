//! The rows that a runner fetches from the coordinators of its keys: how a coordinator [answers](row_answers) its queries, and how
//! the runner [holds](fetched_key) the rows of one key.

pub(super) mod fetched_key;
pub(super) mod row_answers;
