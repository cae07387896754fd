//! Printing that ignores a closed pipe, where `println!` would panic and abort a subcommand halfway.

use std::fmt::Display;
use std::io::{Write, stderr, stdout};

pub fn print_line(line: impl Display) {
    let _ = writeln!(stdout(), "{line}");
}

pub fn eprint_line(line: impl Display) {
    eprint(format_args!("{line}\n"));
}

/// Writes to the standard error without ending the line.
pub(crate) fn eprint(text: impl Display) {
    let _ = write!(stderr(), "{text}");
}
