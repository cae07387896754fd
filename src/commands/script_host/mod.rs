//! Runs the commands that a script calls. It is separate from `scripting` because it depends on the full command table.

pub mod on_draft;
pub mod verify;
