//! A black-box test of strict serializability, by the method of Jepsen's Elle.
//!
//! Clients append unique elements to lists and read whole lists. A read thus shows the order of all earlier writes of its key,
//! and these orders, with real time, say which step must come before which. No search for a serial order is needed: there is
//! one unless the dependencies form a cycle.

pub mod check;
mod graph;
pub mod history;
pub mod requests;
pub mod workload;
