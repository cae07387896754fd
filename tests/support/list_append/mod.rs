//! A black-box test of strict serializability, by the method of Jepsen's Elle.
//!
//! Clients append unique elements to lists and read whole lists, so each read reveals the order of its key's earlier writes.
//! These orders and real time define dependencies between transactions. A serial order exists unless they form a cycle.

pub mod check;
mod graph;
pub mod history;
pub mod requests;
pub mod workload;
