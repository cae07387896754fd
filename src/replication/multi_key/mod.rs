//! Commands whose keys lie in several regions: scattered over them, run as a sequence of steps, or scanning or clearing all.

mod clear;
pub mod element_export;
mod lists;
pub mod one_step;
pub mod scan;
mod scatter;
mod sort;
pub mod steps;
pub mod sweep_error;
