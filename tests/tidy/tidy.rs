//! The rules of this codebase that neither the compiler nor clippy checks, one module for each topic.
//!
//! Each check is a function of source text, and has a test with deliberate violations.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod builds;
mod citations;
mod files;
mod imports;
mod names;
mod outcomes;
mod source;
mod style;
mod tiers;
mod types;
mod walls;
