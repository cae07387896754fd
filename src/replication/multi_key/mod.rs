//! Commands whose keys lie in several regions: as one step, or scanning or clearing all.

mod clear;
pub mod one_step;
pub mod scan;
pub mod sweep_error;
