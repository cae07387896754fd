//! Commands that span regions: multi-key steps, scans and flushes.

mod clear;
pub(crate) mod one_step;
pub(crate) mod scan;
pub(crate) mod sweep_error;
