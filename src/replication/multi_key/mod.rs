//! Commands that span regions: multi-key steps, scans and flushes.

mod clear;
pub mod one_step;
pub mod scan;
pub mod sweep_error;
